//! The files with which the agent tells PostgreSQL's `archive_command` and `restore_command` what they may do with the stanza. They take effect at
//! once, without a reload, and whoever has promoted the server.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use howdah_core::stanza::branch::Foreign;
use howdah_core::types::Timeline;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use tokio::fs::File;

/// The script that reads the actions, and its name in the work directory.
pub(crate) const SCRIPT: (&str, &str) = ("gate.sh", include_str!("gate.sh"));
/// The action for the running primary. Every start of the server removes it, because the disk may be a copy.
pub(crate) const RUNNING: &str = "running.gate";
/// The action for the WAL that this member has left when it stopped leading.
pub(crate) const STOPPED: &str = "stopped.gate";
/// The timelines for which standbys leave the archive alone, as an [`Action::Discard`].
pub(crate) const STANDBY: &str = "standby.gate";
/// pgBackRest's configuration while some repositories get no WAL. A comment in its first line has `archive` if WAL counts as archived without them or
/// else `hold`, and then the variables to unset.
pub(crate) const SELECTION: &str = "selection.conf";
/// The script leaves an empty file with this suffix for each segment that pgBackRest has not taken.
pub(crate) const REFUSED_SUFFIX: &str = ".refused";
/// The directory with the segments in whose place the archive has another history.
pub(crate) const FORKED: &str = "forked";

/// What happens to WAL that is ready to be archived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    /// It goes to the archive, except for these segments.
    Archive(Vec<Foreign>),
    /// PostgreSQL keeps it, for this reason.
    Hold(String),
    /// It is dropped, because the stanza will never take it and the disk would fill up.
    Discard,
}

/// A stanza's directory, as a line for the script. The inode changes if a share is mounted over it, and that may have another cluster's stanza.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Directory(String);

impl Directory {
    /// Looks at the directory, which need not exist.
    pub(crate) fn at(path: impl AsRef<Path>) -> Directory {
        let path = path.as_ref();
        let inode = path.metadata().map_or(0, |it| it.ino());
        let name = path.to_str().filter(|it| !it.contains('\n'));
        Directory(name.map_or_else(String::new, |name| format!("{inode} {name}\n")))
    }
}

impl Action {
    /// Like [`Action::text`], but WAL goes to the archive only while the directories are the same.
    #[must_use]
    pub(crate) fn text_for(&self, newest: Timeline, directories: &[Directory]) -> String {
        let mut text = self.text(newest);
        if let Action::Archive(_) = self {
            text.extend(directories.iter().map(|it| it.0.as_str()));
        }
        text
    }

    /// The file that applies this action to all timelines up to `newest`.
    #[must_use]
    pub(crate) fn text(&self, newest: Timeline) -> String {
        // `G` sorts after every character that can follow in a name.
        let range = |it: &Foreign| match it.is_whole() {
            true => format!("{:08X}-{}G", it.timeline().0, it.last),
            false => format!("{}-{}G", it.first, it.last),
        };
        let (word, details) = match self {
            Action::Archive(barred) => (
                "archive",
                barred.iter().map(range).collect::<Vec<_>>().join(" "),
            ),
            Action::Hold(reason) => ("hold", reason.replace(char::is_control, " ")),
            Action::Discard => ("discard", String::new()),
        };
        format!("{word} {:08X}G {details}\n", newest.0)
    }
}

/// Makes a recovery's `restore_command` treat these segments as absent. PostgreSQL cannot tell them from its own history's.
#[must_use]
pub(crate) fn without(barred: &[Foreign], restore_command: &str) -> String {
    let checks = barred.iter().map(|Foreign { first, last, .. }| {
        format!(r#"(LC_ALL=C; [ {first} ">" %f ] || [ %f ">" {last} ]) || exit 1; "#)
    });
    checks.chain([restore_command.to_owned()]).collect()
}

/// Waits until the script is not storing this WAL file, and keeps it from doing so until the result is dropped. Two programs would write to one
/// temporary file in the repository, and with encryption each writes other bytes.
pub(crate) async fn lock(wal: &Path) -> Option<File> {
    const POLL_INTERVAL: Duration = Duration::from_millis(50);

    // NFS grants this lock only on a file that is open for writing.
    let file = File::options().write(true).open(wal).await.ok()?;
    while flock(&file, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Some(file)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use super::*;

    const FIRST: &str = "000000010000000000000005";
    const SECOND: &str = "000000020000000000000005";

    /// Runs the script as the archiver of a server that is stopping, and so does not wait. Returns whether it succeeds, and whether it archives.
    fn offer(dir: &Path, name: &str) -> (bool, bool) {
        for (file, text) in [SCRIPT, (name, "WAL"), ("postmaster.pid", "1\nstopping\n")] {
            fs::write(dir.join(file), text).unwrap();
        }
        let mut script = Command::new("/bin/sh");
        script
            .current_dir(dir)
            .arg(dir.join(SCRIPT.0))
            .args([name, name, "cat"]);
        let output = script.output().unwrap();
        (output.status.success(), output.stdout == b"WAL")
    }

    #[test]
    fn only_timelines_with_an_action_are_archived() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(offer(dir.path(), FIRST), (false, false));
        for (action, expected) in [
            (Action::Archive(Vec::new()), (true, true)),
            (
                Action::Hold("$(touch run) *\nnext".to_owned()),
                (false, false),
            ),
            (Action::Discard, (true, false)),
        ] {
            fs::write(dir.path().join(RUNNING), action.text(Timeline(1))).unwrap();
            assert_eq!(offer(dir.path(), FIRST), expected);
            for name in [SECOND, "00000002.history"] {
                assert_eq!(offer(dir.path(), name), (false, false));
            }
        }
        assert!(!dir.path().join("run").exists());
        fs::write(dir.path().join("standby.signal"), "").unwrap();
        assert_eq!(offer(dir.path(), SECOND), (true, true));
    }

    #[test]
    fn nothing_is_archived_to_a_directory_that_the_agent_has_not_seen() {
        let dir = tempfile::tempdir().unwrap();
        let (stanza, absent) = (dir.path().join(r" a\ b"), dir.path().join("absent"));
        fs::create_dir(&stanza).unwrap();
        let seen = [Directory::at(&absent), Directory::at(&stanza)];
        let decide = |action: Action| {
            fs::write(
                dir.path().join(RUNNING),
                action.text_for(Timeline(1), &seen),
            )
            .unwrap();
            offer(dir.path(), FIRST)
        };
        assert_eq!(decide(Action::Archive(Vec::new())), (true, true));
        fs::rename(&stanza, dir.path().join("covered")).unwrap();
        fs::create_dir(&stanza).unwrap();
        assert_eq!(decide(Action::Archive(Vec::new())), (false, false));
        assert_eq!(decide(Action::Discard), (true, false));
    }

    #[tokio::test]
    async fn the_agent_and_the_script_lock_the_file_that_they_store_and_no_other() {
        const PROBE: [&str; 3] = ["sh", "-c", r#"flock -n -E 7 "$0" true"#];

        let dir = tempfile::tempdir().unwrap();
        let action = Action::Archive(Vec::new()).text(Timeline(1));
        for (file, text) in [SCRIPT, (RUNNING, &action), (FIRST, "WAL"), (SECOND, "WAL")] {
            fs::write(dir.path().join(file), text).unwrap();
        }
        let is_locked = |script: &[&str], file: &[&str]| {
            let mut command = Command::new("env");
            command
                .current_dir(&dir)
                .args(script)
                .args(PROBE)
                .args(file);
            command.status().unwrap().code() == Some(7)
        };
        let script = ["sh", "./gate.sh", FIRST, FIRST];
        assert!(is_locked(&script, &[FIRST]));
        assert!(!is_locked(&script, &[SECOND]));

        let _lock = lock(&dir.path().join(FIRST)).await;
        assert!(is_locked(&[], &[FIRST]));
        assert!(!is_locked(&[], &[SECOND]));
        assert!(lock(&dir.path().join("recycled")).await.is_none());
    }

    #[test]
    fn only_a_repeated_partial_segment_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(SCRIPT.0), SCRIPT.1).unwrap();
        fs::write(
            dir.path().join(RUNNING),
            Action::Archive(Vec::new()).text(Timeline(1)),
        )
        .unwrap();
        for (status, suffix, expected) in
            [(45, ".partial", 0), (103, ".partial", 103), (45, "", 45)]
        {
            let mut script = Command::new("/bin/sh");
            script.arg(dir.path().join(SCRIPT.0)).args([
                &format!("{FIRST}{suffix}"),
                "path",
                "sh",
                "-c",
                &format!("exit {status}"),
            ]);
            assert_eq!(script.status().unwrap().code(), Some(expected));
            assert_eq!(
                dir.path().join(format!("{FIRST}{REFUSED_SUFFIX}")).exists(),
                suffix.is_empty()
            );
        }
    }

    #[test]
    fn barred_segments_are_neither_archived_nor_restored() {
        let dir = tempfile::tempdir().unwrap();
        let barred = vec![Foreign::from(FIRST.parse().unwrap())];
        fs::write(
            dir.path().join(RUNNING),
            Action::Archive(barred.clone()).text(Timeline(2)),
        )
        .unwrap();
        for (name, passes) in [
            ("000000010000000000000004", true),
            (FIRST, false),
            ("00000001000000A000000000", false),
            ("00000002.history", true),
            (SECOND, true),
        ] {
            assert_eq!(offer(dir.path(), name), (true, passes), "{name}");
            assert_eq!(dir.path().join(FORKED).join(name).exists(), !passes);
            let fetch = without(&barred, "true").replace("%f", name);
            let status = Command::new("/bin/sh").args(["-c", &fetch]).status();
            assert_eq!(status.unwrap().success(), passes, "{name}");
        }
    }

    /// Debian 12 has no shell that compares by the locale, so this `[` refuses any but `C`.
    #[test]
    fn names_are_compared_by_their_bytes() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(RUNNING), Action::Discard.text(Timeline(2))).unwrap();
        fs::write(
            dir.path().join("howdah.newest_history"),
            "00000002.history\n",
        )
        .unwrap();
        let strict =
            r#"function [ { [[ $2 != ">" ]] || echo "${LC_ALL:-other}"; builtin [ "$@"; }"#;
        let limited = howdah_postgres::files::newer_history::limited("true");
        for script in [
            SCRIPT.1,
            &without(&[Foreign::whole(Timeline(2))], "true"),
            &limited,
        ] {
            let script = format!("{strict}\n{}", script.replace("%f", "00000002.history"));
            let mut shell = Command::new("bash");
            shell.current_dir(&dir).env_remove("LC_ALL").args([
                "-c",
                &script,
                "./gate.sh",
                "00000002.history",
                "path",
            ]);
            assert_eq!(shell.output().unwrap().stdout, b"C\n", "{script}");
        }
    }
}
