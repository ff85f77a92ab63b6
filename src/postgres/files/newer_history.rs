//! Keeps a standby from following timelines in the WAL archive that are not the cluster's own.
//!
//! A standby follows the newest timeline for which it finds a history file, searching upwards from its own (`recovery_target_timeline = latest`;
//! `findNewestTimeLine` in PostgreSQL's `timeline.c`). The archive may have foreign history files. They come from a primary that was lost before any
//! standby had received from it, or from a restored copy that archived to the same place. A server that is past the start of such a timeline does not
//! start ("requested timeline … is not a child of this server's history"). Any other server stops following its leader.
//!
//! A standby's `restore_command` therefore fetches no history file newer than the one named in [`LIMIT_FILE`], which is updated as the cluster's timeline
//! advances. That needs neither a restart nor a reload, in any PostgreSQL release.
//!
//! A promotion must see those files, because its timeline needs a number that the archive does not have. But PostgreSQL looks for a newer timeline to
//! follow once more after it has been told to promote. So [`MASK_FILE`] then takes the limit's place. For a newer file that the archive
//! has, the command leaves a [placeholder](crate::server::skipped_history) in the WAL directory, from which no timeline descends, and fails. PostgreSQL
//! would archive a restored file again under `archive_mode = always`.

use howdah_core::types::Timeline;

/// The file that names the newest history file to restore. It is in the data directory, where PostgreSQL runs the command. If it is missing, there is
/// no limit.
pub(crate) const LIMIT_FILE: &str = "howdah.newest_history";
/// The name of [`LIMIT_FILE`] during a promotion.
pub(crate) const MASK_FILE: &str = "howdah.promoting_history";
/// A history file without entries.
pub(crate) const PLACEHOLDER: &str = "# This number was given to another promotion.\n";

/// Prefixes a `restore_command` with the check of the limit. An exit status above 125, as from a missing or killed program, becomes an ordinary
/// failure. It would otherwise stop the server, which may well be able to stream from its leader.
#[must_use]
pub fn limited(restore_command: &str) -> String {
    let is_above = |file| {
        format!(r#"[ -r {file} ] && read -r newest <{file} && (LC_ALL=C; [ %f ">" "$newest" ])"#)
    };
    let (is_refused, is_masked) = (is_above(LIMIT_FILE), is_above(MASK_FILE));
    let placeholder = PLACEHOLDER.trim_end();
    // The restored file may be a link into the archive.
    let replace = format!(
        r#"rm -f "%p"; wal=$(dirname "%p"); [ -e "$wal/%f" ] || {{ echo "{placeholder}" >"%p" && sync "%p" && touch "$wal/archive_status/%f.done" && mv "%p" "$wal/%f"; }}"#
    );
    format!(
        r#"masked=; trap 'status=$?; [ $status -le 125 ] || exit 1; [ $status$masked != 0yes ] || {{ {replace}; exit 1; }}' EXIT; case %f in *.history) if {is_refused}; then exit 1; elif {is_masked}; then masked=yes; fi;; esac; {restore_command}"#
    )
}

/// The name of the timeline's history file, followed by a newline, without which the shell's `read` fails.
pub fn file_name(timeline: Timeline) -> String {
    format!("{:08X}.history\n", timeline.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;
    use std::process::Command;

    /// Runs the command as PostgreSQL does: substitutes the file name and calls the shell in the data directory.
    fn restores(data_dir: &Path, file: &str) -> bool {
        let command =
            limited("test %f != 000000010000000000000009 # of the user").replace("%f", file);
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &command]).current_dir(data_dir);
        shell.status().unwrap().success()
    }

    #[test]
    fn a_command_that_cannot_work_does_not_end_the_server() {
        for (command, status) in [
            ("no-such-program-here %p", 1),
            ("sh -c 'kill -9 $$'", 1),
            ("exit 74", 74),
            ("true", 0),
        ] {
            let mut shell = Command::new("/bin/sh");
            let ended = shell.args(["-c", &limited(command)]).status().unwrap();
            assert_eq!(ended.code(), Some(status), "{command}");
        }
    }

    #[test]
    fn a_promotion_gets_placeholders_for_the_files_above_the_limit_that_exist() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(MASK_FILE), file_name(Timeline(2))).unwrap();
        std::fs::create_dir_all(dir.path().join("wal/archive_status")).unwrap();
        let read = |file: &str| std::fs::read_to_string(dir.path().join("wal").join(file)).ok();
        for (file, is_restored, left) in [
            ("00000002.history", true, None),
            ("00000003.history", false, Some(PLACEHOLDER)),
            ("00000004.history", false, None),
            ("000000030000000000000001", true, None),
        ] {
            let command = limited("test %f != 00000004.history && echo real >%p");
            let mut shell = Command::new("/bin/sh");
            shell.args(["-c", &command.replace("%f", file).replace("%p", "wal/new")]);
            let status = shell.current_dir(&dir).status().unwrap();
            assert_eq!(status.success(), is_restored, "{file}");
            assert_eq!(read("new").as_deref(), is_restored.then_some("real\n"));
            assert_eq!(read(file).as_deref(), left, "{file}");
        }
    }

    #[test]
    fn history_files_above_the_limit_are_not_restored() {
        let dir = tempfile::tempdir().unwrap();
        let files = ["00000009.history", "0000000A.history", "0000000B.history"];
        let restored = || files.map(|file| restores(dir.path(), file));
        assert_eq!(restored(), [true; 3], "without a limit");
        std::fs::write(dir.path().join(LIMIT_FILE), file_name(Timeline(10))).unwrap();
        assert_eq!(restored(), [true, true, false]);
        assert!(
            restores(dir.path(), "0000000B0000000000000001"),
            "a segment"
        );
        assert!(
            !restores(dir.path(), "000000010000000000000009"),
            "the command decides"
        );
    }
}
