//! Random histories of a cluster with an archive, checked against a model of what must be restorable.
//!
//! A seed decides what happens to one or two real members with PostgreSQL and pgBackRest. The model tracks which rows exist at each moment. At the end,
//! what the cluster offers is restored and compared: all of it for every hundredth seed, and a sample for the others. `HOWDAH_ARCHIVE_EVERYTHING=1`
//! restores all of it for every seed. `HOWDAH_ARCHIVE_SEEDS` sets the number of seeds, and `HOWDAH_ARCHIVE_SEED` runs one.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "a test may panic, and prints what it measured"
)]

#[allow(dead_code, reason = "the simulator uses the rest")]
#[path = "../../rust/sim/rng.rs"]
mod rng;

mod aging;
mod ask;
mod copies;
mod foreign;
mod history;
mod members;
mod model;
mod planted;
mod repository;
mod returns;
mod rules;
mod site;
mod template;
mod upgrades;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use ask::Checked;
use history::History;
use rules::Extent;
use site::Site;
use template::Template;
use testkit::containers::docker::{image_with_older, setting, try_run_once};
use testkit::members::Member as _;
use testkit::processes::{cluster, small};

/// The default number of seeds.
const SEEDS: u64 = 2;

/// It is set where this program runs in an image, which has several major versions of PostgreSQL.
const IN_IMAGE: &str = "HOWDAH_ARCHIVE_IN_IMAGE";

/// How many histories run at once per CPU. They spend most of their time waiting.
const HISTORIES_PER_CPU: usize = 4;

/// How many lines from the end of the member's log are shown when a rule is broken.
const LINES: usize = 80;

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Runs one history. The error lists what happened and which rule was broken.
fn run(template: &Template, history: &History, seed: u64) -> Result<(), String> {
    let mut told = Vec::new();
    let mut going = || -> Checked<()> {
        let mut site = Site::start(template, history)?;
        let mut going = || -> Checked<()> {
            for step in &history.steps {
                site.take(*step)?;
            }
            rules::at_the_end(&mut site, seed, history.extent)
        };
        let done = going();
        told.clone_from(&site.told);
        for node in site.members().iter().filter(|_| done.is_err()) {
            let log = node.log();
            let lines: Vec<&str> = log.lines().filter(|line| !line.starts_with(' ')).collect();
            let last = &lines[lines.len().saturating_sub(LINES)..];
            told.extend(last.iter().map(|line| format!("    {}: {line}", node.name)));
        }
        done
    };
    let done = catch_unwind(AssertUnwindSafe(&mut going)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        Err(text.unwrap_or_else(|| "a panic".to_owned()))
    });
    done.map_err(|broken| format!("{}\n\n{broken}", told.join("\n")))
}

#[test]
fn whatever_is_offered_can_be_restored_with_17() {
    in_image(17);
}

#[test]
fn whatever_is_offered_can_be_restored_with_18() {
    in_image(18);
}

/// Runs the calling test again in an image, which has the pgBackRest that is shipped with this major version.
fn in_image(major: u32) {
    if setting(IN_IMAGE).is_some() {
        return run_histories();
    }
    let program = std::env::current_exe().unwrap();
    let built = std::path::Path::new(env!("CARGO_BIN_EXE_howdah")).parent();
    let built = built.unwrap().display();
    // SYS_ADMIN lets a history mount a small file system to fill a repository. SYS_PTRACE lets the harness find its processes in /proc.
    let options = format!(
        "--init --no-healthcheck --network=none --user=0 --cap-add=SYS_ADMIN --cap-add=SYS_PTRACE --security-opt=apparmor=unconfined \
         --tmpfs=/tmp:exec -e {IN_IMAGE}=1 -e HOWDAH_ARCHIVE_SEED -e HOWDAH_ARCHIVE_SEEDS -e HOWDAH_ARCHIVE_EVERYTHING"
    );
    let (volume, image) = (
        format!("--volume={built}:{built}:ro"),
        image_with_older(major),
    );
    let test = format!("whatever_is_offered_can_be_restored_with_{major}");
    let mut words = Vec::from_iter(options.split(' '));
    words.extend([&volume, "--entrypoint", program.to_str().unwrap(), &image]);
    words.extend(["--nocapture", "--exact", &test]);
    let printed = try_run_once(&words).unwrap_or_else(|printed| panic!("{printed}"));
    assert!(printed.contains("ok. 1 passed"), "{printed}");
}

/// Runs the history of every seed, several in parallel.
fn run_histories() {
    let one = number("HOWDAH_ARCHIVE_SEED");
    let first = one.unwrap_or(0);
    let seeds = number("HOWDAH_ARCHIVE_SEEDS").or(one.map(|_| 1));
    let seeds = seeds.unwrap_or(SEEDS);
    let template = Template::shared();
    let whole = Template::whole();
    let everything = number("HOWDAH_ARCHIVE_EVERYTHING") == Some(1);
    let option = if everything { " EVERYTHING=1" } else { "" };
    let next = AtomicU64::new(first);
    let ended = AtomicU64::new(0);
    let broken = Mutex::new(Vec::new());
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= first + seeds {
                return;
            }
            let mut history = history::of(seed);
            if everything {
                history.extent = Extent::Everything;
            }
            let needs_whole = history.has_upgrades() || history.has_standby;
            let done = run(if needs_whole { &whole } else { &template }, &history, seed);
            let count = ended.fetch_add(1, Ordering::Relaxed) + 1;
            if count.is_multiple_of(10) {
                println!("{count} histories");
            }
            if let Err(text) = done {
                println!(
                    "seed {seed} broke a rule\n{text}\nagain: make archive SEED={seed}{option}\n"
                );
                broken.lock().unwrap().push(seed);
            }
        }
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from) * HISTORIES_PER_CPU;
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(work);
        }
    });
    let broken = broken.into_inner().unwrap();
    assert!(
        broken.is_empty(),
        "{} of {seeds} histories broke a rule: seeds {broken:?}",
        broken.len()
    );
}
