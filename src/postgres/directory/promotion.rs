//! The marker file of a promotion that PostgreSQL has been asked for. Nothing else shows the promotion until the server has left recovery, so a newly
//! started agent would mistake the server for an ordinary standby.
//!
//! The marker names the postmaster, because a pending promotion ends with it: the next postmaster discards the request (`RemovePromoteSignalFiles` in
//! PostgreSQL's `PostmasterMain`). So the marker need not survive a reboot, and has no effect in a copy of the directory.

use std::fs;
use std::path::Path;

use crate::control::{self, ControlState};
use crate::directory::is_standby;
use crate::files::promotion_deadline;
use crate::files::write::FileError;
use crate::process::pidfile::PidFile;

const MARKER_FILE: &str = ".howdah-promotion";

/// The postmaster's PID and start time, from its lock file.
fn postmaster(data_dir: &Path) -> Option<String> {
    let file = PidFile::read(data_dir)?;
    Some(format!("{} {}", file.pid, file.start_time?))
}

/// Records that the local postmaster is about to be promoted. Without a lock file the postmaster is about to exit, and the marker is empty.
pub fn write(data_dir: &Path) -> Result<(), FileError> {
    let mark = data_dir.join(MARKER_FILE);
    let name = postmaster(data_dir).unwrap_or_default();
    fs::write(&mark, name).map_err(FileError::wrap("write", &mark))
}

/// Whether the local postmaster was asked to leave recovery and has not done so yet.
#[must_use]
pub fn is_pending(data_dir: &Path) -> bool {
    let marker = fs::read_to_string(data_dir.join(MARKER_FILE)).ok();
    // The server removes its signal file before it runs `recovery_end_command`, which may take any time.
    let is_ending =
        || control::read_file(data_dir).is_ok_and(|it| it.state == ControlState::InArchiveRecovery);
    marker.is_some() && marker == postmaster(data_dir) && (is_standby(data_dir) || is_ending())
}

/// Removes the marker and the deadline once they are obsolete.
pub fn remove(data_dir: &Path) {
    promotion_deadline::remove(data_dir);
    if let Err(error) = fs::remove_file(data_dir.join(MARKER_FILE)) {
        tracing::debug!("the mark of a promotion: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_pending_as_long_as_this_postmaster_is_a_standby() {
        let data = tempfile::tempdir().unwrap();
        let data = data.path();
        let start = |pid: i32, at: i64| {
            let lines = format!("{pid}\n{}\n{at}\n", data.display());
            fs::write(data.join("postmaster.pid"), lines).unwrap();
        };
        start(7, 1000);
        fs::write(data.join("standby.signal"), "").unwrap();
        assert!(!is_pending(data));
        write(data).unwrap();
        assert!(is_pending(data));
        start(7, 1060);
        assert!(!is_pending(data), "the next postmaster knows nothing of it");
        start(7, 1000);
        fs::remove_file(data.join("standby.signal")).unwrap();
        assert!(!is_pending(data), "it is done");
        fs::write(data.join("standby.signal"), "").unwrap();
        remove(data);
        assert!(!is_pending(data));
    }
}
