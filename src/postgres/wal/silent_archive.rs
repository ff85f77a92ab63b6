//! An archive that does not answer while a standby is to be promoted.
//!
//! Before it leaves recovery PostgreSQL asks the archive for the next segment and for history files, one after the other, and waits for
//! each as long as the `restore_command` takes (`RestoreArchivedFile` in `xlogarchive.c`). What is not there by then counts as absent.

use std::convert::Infallible;
use std::time::Duration;

use rustix::process::Signal;

use crate::clock;
use crate::postgres::process::{Postmaster, Process};
use crate::postgres::promote::titled;

/// For the first file. An archive that answers needs a fraction of it.
const PATIENCE: Duration = Duration::from_secs(2);
/// For each one after that was in vain.
const LESS_PATIENCE: Duration = Duration::from_millis(500);
/// The time between two checks.
const PERIOD: Duration = Duration::from_millis(100);

/// Ends the commands that wait for the archive, until it is dropped. `is_ours`: tells by its command line the process that may be ended with
/// SIGTERM; the shell around it must make an ordinary failure of that, or the server ends with it.
pub async fn give_up(postmaster: &Postmaster, is_ours: impl Fn(&str) -> bool) -> Infallible {
    let mut patience = PATIENCE;
    let mut waiting: Option<(Process, crate::types::Moment)> = None;
    loop {
        tokio::time::sleep(PERIOD).await;
        let startup = titled(postmaster, "startup");
        let mut commands = startup.iter().flat_map(Process::descendants);
        let found = commands.find(|it| it.command_line().is_some_and(|line| is_ours(&line)));
        let now = clock::now();
        waiting = match (found, waiting) {
            (None, _) => None,
            (Some(found), Some((known, since))) if known.pid() == found.pid() => {
                if now.since(since) >= patience {
                    tracing::warn!(
                        "the WAL archive does not answer; the promotion goes on without it"
                    );
                    // It may have ended by itself in this moment.
                    let _ = found.signal(Signal::TERM);
                    patience = LESS_PATIENCE;
                }
                Some((known, since))
            }
            (Some(found), _) => Some((found, now)),
        };
    }
}
