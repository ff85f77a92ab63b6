//! Makes PostgreSQL check the lease as the last step of a promotion, so that a host which was frozen meanwhile does not open for writes on waking.
//!
//! The agent and init wake together with the server, and would only race it. So a standby's `recovery_end_command` waits for as long as the deadline
//! in [`FILE`] has passed. That file names the postmaster by its start time, so it holds up no other server, and no promotion by hand.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use crate::files::write::FileError;
use crate::process::pidfile::PidFile;

/// The setting that runs the check.
pub const SETTING: &str = "recovery_end_command";

/// Holds the postmaster's start time and the deadline, in the data directory.
const FILE: &str = ".howdah-deadline";
/// The only clock that a shell reads without starting a program. It goes on while the host is suspended.
const UPTIME: &str = "/proc/uptime";

/// The command that runs the user's `own`, keeps its exit status, and then checks the deadline.
#[must_use]
pub fn command(own: &str) -> String {
    let check = format!(
        r#"{{ read me; read me; read me; }} <postmaster.pid; while [ -r {FILE} ] && read of end <{FILE} && [ "$of" = "$me" ] && IFS=. read now rest <{UPTIME} && [ "$now" -ge "$end" ]; do sleep 0.1; done"#
    );
    match own.trim() {
        "" => check,
        // The configuration was copied from a member.
        _ if own.contains(&check) => own.to_owned(),
        _ => format!(
            "(eval '{}'); status=$?; {check}; exit $status",
            own.replace('\'', r"'\''")
        ),
    }
}

/// Lets the local postmaster's promotion end within the time that is `left`. That is asked last, so a freeze in between cannot extend it.
pub fn set(data_dir: &Path, left: impl FnOnce() -> Duration) -> Result<(), FileError> {
    let (Some(started), Some(now)) = (
        PidFile::read(data_dir).and_then(|it| it.start_time),
        uptime(),
    ) else {
        return Ok(());
    };
    let (path, end) = (data_dir.join(FILE), now.saturating_add(left()).as_secs());
    // The line is overwritten in place, so that a reader never finds the file empty.
    let file = fs::File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path);
    file.and_then(|it| it.write_all_at(format!("{started} {end:012}\n").as_bytes(), 0))
        .map_err(FileError::wrap("write", &path))
}

/// Lifts the deadline of a promotion that has ended or has not begun.
pub fn remove(data_dir: &Path) {
    if let Err(error) = fs::remove_file(data_dir.join(FILE)) {
        tracing::debug!("the deadline of a promotion: {error}");
    }
}

fn uptime() -> Option<Duration> {
    let seconds = fs::read_to_string(UPTIME)
        .ok()?
        .split(' ')
        .next()?
        .parse()
        .ok()?;
    Duration::try_from_secs_f64(seconds).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_waits_only_after_the_deadline_of_this_postmaster() {
        const WAITS: i32 = 9;
        let data = tempfile::tempdir().unwrap();
        let data = data.path();
        let start = |at: i64| {
            fs::write(
                data.join("postmaster.pid"),
                format!("7\n{}\n{at}\n", data.display()),
            )
            .unwrap()
        };
        let status = |own: &str| {
            let script = format!("sleep() {{ exit {WAITS}; }}; {}", command(own));
            let mut shell = std::process::Command::new("/bin/sh");
            shell
                .args(["-c", &script])
                .current_dir(data)
                .status()
                .unwrap()
                .code()
                .unwrap()
        };
        let own = "cd /; exec sh -c 'exit 3' # the user's";
        start(1000);
        assert_eq!((status(""), status(own)), (0, 3), "a promotion by hand");
        set(data, || Duration::ZERO).unwrap();
        assert_eq!((status(""), status(own)), (WAITS, WAITS));
        set(data, || Duration::from_secs(600)).unwrap();
        assert_eq!((status(""), status(own)), (0, 3), "a renewed lease");
        set(data, || Duration::ZERO).unwrap();
        start(1060);
        assert_eq!(status(""), 0, "another postmaster");
        assert_eq!(command(&command(own)), command(own));
    }
}
