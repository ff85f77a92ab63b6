//! Keeps an unresponsive WAL archive from blocking a promotion.
//!
//! Before it leaves recovery, PostgreSQL asks the archive for the next segment and for history files, one after the other. It waits for each as long
//! as the `restore_command` takes (`RestoreArchivedFile` in `xlogarchive.c`). A file that the command does not supply counts as absent.

use std::convert::Infallible;
use std::time::Duration;

use rustix::process::Signal;

use crate::clock;
use crate::postgres::process::{Postmaster, Process};
use crate::postgres::promote::titled;

/// The timeout for a file, until one has timed out. A responsive archive needs a fraction of it.
const FILE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for each file after the first timeout.
const SHORT_TIMEOUT: Duration = Duration::from_millis(500);
/// The time between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Terminates restore commands that wait too long for the archive, until the future is dropped. `is_ours` recognises, by its command line, the
/// process that may be sent SIGTERM. The shell around that process must turn the signal into an ordinary failure, or the server exits too.
pub async fn give_up(postmaster: &Postmaster, is_ours: impl Fn(&str) -> bool) -> Infallible {
    let mut time_limit = FILE_TIMEOUT;
    let mut waiting: Option<(Process, crate::types::Moment)> = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let startup = titled(postmaster, "startup");
        let mut commands = startup.iter().flat_map(Process::descendants);
        let found = commands.find(|it| it.command_line().is_some_and(|line| is_ours(&line)));
        let now = clock::now();
        waiting = match (found, waiting) {
            (None, _) => None,
            (Some(found), Some((known, since))) if known.pid() == found.pid() => {
                if now.since(since) >= time_limit {
                    tracing::warn!(
                        "the WAL archive does not answer; the promotion continues without it"
                    );
                    // The process may have just exited by itself.
                    let _ = found.signal(Signal::TERM);
                    time_limit = SHORT_TIMEOUT;
                }
                Some((known, since))
            }
            (Some(found), _) => Some((found, now)),
        };
    }
}
