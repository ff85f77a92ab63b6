//! Interrupts each operation on each layout at every call, lets the member go on, and checks three rules:
//!
//! 1. A complete copy survives wherever one was promised.
//! 2. An incomplete directory never starts.
//! 3. The member finishes without an operator.
//!
//! Each test runs in a mount namespace of its own, so mount points and full volumes are real. A killed agent loses nothing that it has written,
//! and a power cut loses what was not synced ([`power`]).

mod faults;
mod layouts;
mod member;
mod power;
mod programs;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use faults::Fault;
use layouts::{Layout, Machine};
use member::{Member, Operation};

/// Passes the temporary directory to the process in the namespace.
const ROOT_VARIABLE: &str = "HOWDAH_TEST_CRASH_ROOT";

macro_rules! crash_tests {
    ($($name:ident: $operation:ident,)*) => {$(
        #[test]
        fn $name() {
            match std::env::var_os(ROOT_VARIABLE) {
                Some(root) => explore(root.as_ref(), Operation::$operation),
                None => run_in_namespace(stringify!($name)),
            }
        }
    )*};
}

crash_tests! {
    initdb: Initdb,
    failed_bootstrap: FailedBootstrap,
    clone_after_a_lost_volume: Clone,
    reinit: Reinit,
    overwrite_in_place: Overwrite,
    set_aside_diverged: Diverged,
    set_aside_unrewindable: Unrewindable,
    rewind: Rewind,
    restore_in_place: Restore,
    upgrade_the_leader: Upgrade,
    revert_an_upgrade: Revert,
    upgrade_a_standby: LinkStandby,
    clone_an_upgrade: CloneUpgrade,
    clone_an_undone_upgrade: CloneUndo,
}

#[tokio::test(start_paused = true)]
async fn planted_upgrade_without_its_sync_is_found() {
    let Some(root) = std::env::var_os(ROOT_VARIABLE) else {
        return run_in_namespace("planted_upgrade_without_its_sync_is_found");
    };
    let machine = Machine::mount(root.as_ref(), Layout::Plain);
    programs::install(&machine);
    power::SKIPS_DATA_DIRECTORIES.set(true);
    let member = Member::new(&machine, Operation::Upgrade);
    let after_the_end = |fault| member.live_through(Some((fault, usize::MAX)));
    after_the_end(Fault::Kill).await.unwrap();
    after_the_end(Fault::PowerCut).await.unwrap_err();
}

fn run_in_namespace(name: &str) {
    let root = tempfile::tempdir().unwrap();
    let mut unshare = Command::new("unshare");
    if !rustix::process::geteuid().is_root() {
        unshare.args(["--user", "--map-root-user"]);
    }
    let (_, module) = module_path!().split_once("::").unwrap();
    let output = unshare
        .arg("--mount")
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", &format!("{module}::{name}")])
        // Every program's command copies the environment, which adds up over thousands of runs.
        .env_clear()
        .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
        .env(ROOT_VARIABLE, root.path().canonicalize().unwrap())
        .output()
        .expect("unshare is installed");
    let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(printed.contains("ok. 1 passed"), "{printed}");
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn explore(root: &Path, operation: Operation) {
    // For each broken rule, the first run that broke it.
    let mut broken = BTreeMap::new();
    for layout in Layout::ALL.into_iter().filter(|it| operation.runs_on(*it)) {
        let machine = Machine::mount(root, layout);
        programs::install(&machine);
        let member = Member::new(&machine, operation);
        let mut note = |result: anyhow::Result<()>, when: String| {
            if let Err(error) = result {
                broken
                    .entry(format!("{layout:?}: {error:#}"))
                    .or_insert(when);
            }
        };
        note(member.live_through(None).await, "no fault".to_owned());
        let calls = faults::calls();
        let result = member
            .live_through(Some((Fault::PowerCut, calls.len())))
            .await;
        note(result, "a power cut after the last call".to_owned());
        for (number, call) in calls.into_iter().enumerate() {
            for fault in Fault::ALL.into_iter().filter(|it| it.applies_to(&call)) {
                let result = member.live_through(Some((fault, number))).await;
                assert_eq!(faults::calls()[number].action, call.action, "runs differ");
                note(result, format!("{fault:?} at call {number}, {call:?}"));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

/// A change that goes around the file layer would be neither interrupted nor stopped by a kill.
#[test]
fn every_change_goes_through_the_file_layer() {
    let modules = "creation/clone directory directory/clone_locations directory/exchange directory/exchange/contents directory/filling directory/outside \
                   directory/own_files directory/removal directory/set_aside directory/unusable operations rewind rewind/own_wal upgrade \
                   upgrade/marks upgrade/user_files";
    let changes = "fs::write fs::rename fs::remove fs::create fs::copy fs::set fs::hard_link symlink( File:: OpenOptions DirBuilder renameat";
    for module in modules.split_whitespace() {
        let path = format!("{}/{module}.rs", env!("CARGO_MANIFEST_DIR"));
        let text = fs::read_to_string(path).unwrap();
        let code = text.lines().take_while(|line| *line != "mod tests {");
        for line in code.filter(|line| !line.trim_start().starts_with("//")) {
            let line = line.replace("is_symlink", "");
            assert!(
                !changes.split(' ').any(|it| line.contains(it)),
                "{module}: {line}"
            );
        }
    }
}
