//! Rules for the source code that the compiler does not enforce.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

mod circles;
mod citations;
mod crates;
mod documents;
mod monitoring;
mod publish;
mod secrets;
mod sections;
mod suites;
mod text;

use std::path::{Path, PathBuf};
use std::process::Command;

/// The path and contents of every text file below a folder of the repository.
fn texts(folder: &str) -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut found = Vec::new();
    let mut open: Vec<PathBuf> = vec![root.join(folder)];
    while let Some(path) = open.pop() {
        if path.is_dir() {
            open.extend(
                std::fs::read_dir(&path)
                    .unwrap()
                    .map(|entry| entry.unwrap().path()),
            );
        } else if let Ok(text) = std::fs::read_to_string(&path) {
            let name = path.strip_prefix(root).unwrap();
            found.push((name.to_string_lossy().into_owned(), text));
        }
    }
    found.sort();
    found
}

fn sources(folder: &str) -> Vec<(String, String)> {
    let mut found = texts(folder);
    found.retain(|(path, _)| path.ends_with(".rs"));
    found
}

fn is_test(path: &str) -> bool {
    path.ends_with("tests.rs") || path.contains("/tests/")
}

/// The files of a module: `src/core/ha.rs` and everything below `src/core/ha/`.
fn module(name: &str) -> Vec<(String, String)> {
    let (file, folder) = (format!("src/{name}.rs"), format!("src/{name}/"));
    sources("src")
        .into_iter()
        .filter(|(path, _)| *path == file || path.starts_with(&folder))
        .collect()
}

/// The lines of code that contain a banned word. Comments are ignored.
fn offences(files: &[(String, String)], banned: &[&str]) -> Vec<String> {
    let mut offences = Vec::new();
    for (path, text) in files {
        for (number, line) in text.lines().enumerate() {
            let code = line.split("//").next().unwrap();
            if let Some(word) = banned.iter().find(|word| code.contains(**word)) {
                offences.push(format!("{path}:{}: {word}", number + 1));
            }
        }
    }
    offences
}

#[test]
fn the_core_is_pure() {
    let core = [module("core/ha"), module("core/lease"), module("core/init")].concat();
    assert!(core.len() > 5, "the core was not found");
    let banned = [
        "tokio",
        "async fn",
        ".await",
        "std::fs",
        "std::net",
        "serde",
        "tracing",
        "clock::",
        "rand::",
        "SystemTime",
        "Instant",
    ];
    let offences = offences(&core, &banned);
    assert!(offences.is_empty(), "{}", offences.join("\n"));
}

#[test]
fn only_eligibility_builds_a_step_that_takes_the_key() {
    let mut core = module("core/ha");
    // `causes` only matches on such a step.
    core.retain(|(path, _)| {
        !["/eligibility.rs", "/causes.rs", "/tests"]
            .iter()
            .any(|it| path.contains(it))
    });
    let offences = offences(
        &core,
        &[
            "Step::Acquire",
            "Step::Adopt",
            "Step::Take",
            "Write::LockInitialize",
        ],
    );
    assert!(offences.is_empty(), "{}", offences.join("\n"));
}

/// The simulator runs the member crate, and must get the same history from the same seed.
#[test]
fn the_loop_is_deterministic() {
    let member = sources("src/member");
    let banned = [
        "tokio::spawn",
        "spawn_blocking",
        "JoinSet",
        "std::thread",
        "std::fs",
        "std::net",
    ];
    let offences = offences(&member, &banned);
    assert!(offences.is_empty(), "{}", offences.join("\n"));
    for (path, text) in member {
        let mut selects = text.split("select! {").skip(1);
        assert!(
            selects.all(|it| it.trim_start().starts_with("biased;")),
            "{path}"
        );
    }
}

/// Nothing would notice the end of a task that is spawned and forgotten. So every spawn outside the runner is counted here, with what ends it.
#[test]
fn lifelong_tasks_are_started_by_the_runner() {
    let allowed = [
        // These end with the answer to one request.
        ("src/host/commands.rs", 8),
        ("src/host/instance/logins.rs", 1),
        ("src/host/tasks/citus.rs", 1),
        ("src/backup/task/ownership.rs", 1),
        // These do one piece of work for the loop.
        ("src/host/instance.rs", 1),
        ("src/host/instance/callbacks.rs", 1),
        ("src/host/instance/candidate.rs", 1),
        ("src/host/instance/slots.rs", 4),
        ("src/host/instance/slots/consumers.rs", 1),
        ("src/host/instance/stall_probe/database.rs", 1),
        ("src/host/instance/stall_probe/wal_progress.rs", 2),
        ("src/host/leadership/frozen_commits.rs", 1),
        ("src/host/roll_call.rs", 1),
        // This ends when the standbys have followed an upgrade, or after an hour.
        ("src/host/tasks/upgrade/finish.rs", 1),
        // The agent itself: a timer, a watch and the wait for a stop in `start`, and the API and its way to the loop, whose end fails the health check.
        ("src/host/start.rs", 4),
        ("src/host/leadership/failsafe.rs", 2),
    ];
    let mut found = Vec::new();
    for (path, text) in ["src/host", "src/backup", "src/moving"]
        .into_iter()
        .flat_map(sources)
    {
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        let spawns = code.matches("spawn_local(").count() + code.matches("tokio::spawn(").count();
        let expected = allowed
            .iter()
            .find(|(file, _)| *file == path)
            .map_or(0, |(_, count)| *count);
        if spawns != expected && !is_test(&path) {
            found.push(format!("{path} spawns {spawns} tasks, not {expected}; start a lifelong one with howdah_member::task"));
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn no_module_is_called_mod() {
    let files = [sources("src"), sources("tests")].concat();
    let offences: Vec<_> = files
        .iter()
        .filter(|(path, _)| path.ends_with("/mod.rs"))
        .map(|(path, _)| path)
        .collect();
    assert!(offences.is_empty(), "{offences:?}");
}

/// `ls src` is the first thing that a newcomer reads.
#[test]
fn the_top_level_is_small() {
    let files = sources("src");
    let mut top: Vec<&str> = (files.iter())
        .filter_map(|(path, _)| path.split(['/', '.']).nth(1))
        .filter(|name| !["lib", "main"].contains(name))
        .collect();
    top.sort_unstable();
    top.dedup();
    assert!(top.len() <= 17, "{top:?}");
}

/// One module reads the clock and one reads the environment. All other code receives these values from them.
#[test]
fn clocks_and_environment_have_one_reader() {
    let rules: [(&[&str], &[&str]); 2] = [
        (
            &["src/support/clock.rs"],
            &[
                "SystemTime::now",
                "Instant::now",
                "Utc::now",
                "Local::now",
                "clock_gettime",
            ],
        ),
        // Init's guard and the test of crash points each pass a private variable to their child.
        (
            &[
                "src/config/env.rs",
                "src/config/env/children.rs",
                "src/init/guard.rs",
                "src/postgres/operations/tests.rs",
            ],
            &["env::var", "env::set_var", "env::remove_var"],
        ),
    ];
    let mut found = Vec::new();
    for (readers, banned) in rules {
        let mut others = sources("src");
        let all = others.len();
        others.retain(|(path, _)| !readers.contains(&path.as_str()));
        assert_eq!(others.len() + readers.len(), all, "{readers:?} have moved");
        found.extend(offences(&others, banned));
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

/// Programs must be started through `binaries::command`, which decides what they inherit. Otherwise they would have the agent's passwords in their
/// environment, and libpq's variables could redirect their connections. `binaries::run` keeps their output from exhausting memory.
#[test]
fn programs_inherit_what_one_place_decides() {
    let starters = [
        "src/postgres/process/binaries.rs",
        // These start Howdah itself, and the helper that gives it ownership of its volume.
        "src/init/lib.rs",
        "src/init/container.rs",
        // A child that only sleeps, with an empty environment.
        "src/init/lifeline.rs",
        "src/main.rs",
        // This starts the members of a test cluster, which need their variables.
        "src/commands/test_cluster/process.rs",
        // Commands that a user runs keep the user's environment: an editor, a pager, a server's version query and Patroni's helpers.
        "src/ctl/dynamic.rs",
        "src/config/sample.rs",
        "src/commands/helpers/wale.rs",
    ];
    let mut others = sources("src");
    let all = others.len();
    others.retain(|(path, _)| !starters.contains(&path.as_str()));
    assert_eq!(others.len() + starters.len(), all, "a file has moved");
    others.retain(|(path, _)| !is_test(path));
    for (_, text) in &mut others {
        let tests = text.find("#[cfg(test)]\nmod tests {");
        text.truncate(tests.unwrap_or(text.len()));
    }
    let banned = ["Command::new(", "wait_with_output", ".output()"];
    let found = offences(&others, &banned);
    assert!(found.is_empty(), "{}", found.join("\n"));
}

/// Safety rule S4: data is deleted by `directory::remove`, which takes the reason. Every other recursive deletion is counted here, so that
/// a new one has to explain why it cannot hit a data directory.
#[test]
fn data_is_deleted_in_one_place() {
    let allowed = [
        // Keys and certificates.
        ("src/backup/task/tls_identity.rs", 1),
        // Dumps that have been imported.
        ("src/moving/import.rs", 1),
        // PgBouncer's configuration.
        ("src/router/pooler/files.rs", 1),
        // The file layer, which offers it to `directory::remove`.
        ("src/postgres/directory/disk.rs", 1),
        // A logical slot that a new copy replaces.
        ("src/postgres/wal/slot_copy.rs", 1),
    ];
    let mut found = Vec::new();
    for (path, text) in sources("src") {
        if path == "src/postgres/directory/removal.rs" || is_test(&path) {
            continue;
        }
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        let calls =
            code.matches("remove_dir_all").count() + code.matches("disk::remove_all").count();
        let listed = allowed.iter().find(|(file, _)| *file == path);
        let expected = listed.map_or(0, |(_, calls)| *calls);
        if calls != expected {
            found.push(format!("{path}: remove_dir_all is used {calls} times, not {expected}; delete data with directory::remove"));
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

/// A file that is renamed before its content is on disk is empty after a power failure.
#[test]
fn files_are_renamed_in_two_places() {
    // The second is the layer that the crash points interrupt. A log needs no such care.
    let allowed = [
        "support/durable.rs",
        "directory/disk.rs",
        "telemetry/rotated.rs",
    ];
    let found = offences(&product_code(&allowed), &["fs::rename(", ".persist("]);
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn only_the_spool_touches_the_marks_of_the_archive() {
    // An upgrade creates the empty directory. A `restore_command` marks the placeholder that it leaves, as PostgreSQL marks what it restores.
    let others = product_code(&[
        "wal/spool.rs",
        "upgrade/standby.rs",
        "files/newer_history.rs",
    ]);
    let banned = ["archive_status", "howdah-unarchived", "howdah-refused"];
    let found = offences(&others, &banned);
    assert!(found.is_empty(), "{}", found.join("\n"));
}

/// The files of `src` without their tests, except those with one of these endings.
fn product_code(except: &[&str]) -> Vec<(String, String)> {
    let mut files = sources("src");
    files.retain(|(path, _)| !is_test(path) && !except.iter().any(|it| path.ends_with(it)));
    for (_, text) in &mut files {
        text.truncate(text.find("#[cfg(test)]\nmod tests {").unwrap_or(text.len()));
    }
    files
}

/// A test that needs an earlier program builds it (`tests/support/install/last-release.sh`). Each copy would stay in every clone for ever.
#[test]
fn no_program_is_in_the_repository() {
    let listed = Command::new("git")
        .args(["ls-files", "-z"])
        .output()
        .unwrap();
    let files = Vec::from_iter(
        str::from_utf8(&listed.stdout)
            .unwrap()
            .split_terminator('\0'),
    );
    assert!(files.len() > 100, "{listed:?}");
    for file in files.into_iter().filter(|it| !it.contains(".tar.")) {
        let unpack = |program| {
            Command::new(program)
                .args(["-dc", file])
                .output()
                .unwrap()
                .stdout
        };
        let contents = match file.rsplit('.').next() {
            Some("xz") => unpack("xz"),
            Some("gz") => unpack("gzip"),
            // A file that has been deleted is listed until the next commit.
            _ => std::fs::read(file).unwrap_or_default(),
        };
        assert!(!contents.starts_with(b"\x7fELF"), "{file} is a program");
    }
}

/// `make planted` is too slow for every change, so a patch could otherwise rot unnoticed.
#[test]
fn the_planted_faults_apply() {
    let patches = texts("tests/support/planted");
    assert!(patches.len() > 20, "the patches were not found");
    for (path, _) in patches {
        let applied = Command::new("git")
            .args(["apply", "--check", &path])
            .output()
            .unwrap();
        assert!(
            applied.status.success(),
            "{path}: {}",
            String::from_utf8_lossy(&applied.stderr)
        );
    }
}

#[test]
fn the_chart_has_the_version_of_the_program() {
    let (chart, version) = (
        texts("compose/kubernetes/chart/Chart.yaml").remove(0).1,
        env!("CARGO_PKG_VERSION"),
    );
    assert!(
        chart.contains(&format!(
            "\nversion: {version}\nappVersion: \"{version}\"\n"
        )),
        "{chart}"
    );
}
