//! Keeps an unresponsive WAL archive from blocking a promotion, or a standby that could stream.
//!
//! Before it leaves recovery or streams a new timeline, PostgreSQL asks the archive for the next segment and for history files, one after the other.
//! It waits for each as long as the `restore_command` takes (`RestoreArchivedFile` in `xlogarchive.c`). A file that the command does not supply
//! counts as absent.

use std::time::Duration;

use howdah_core::types::Moment;
use howdah_support::clock;
use rustix::process::Signal;

use crate::process::{Postmaster, Process};
use crate::promote::{receivers, titled};

/// The timeout for a file, until one has timed out. A responsive archive needs a fraction of it.
const FILE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for each file after the first timeout.
const SHORT_TIMEOUT: Duration = Duration::from_millis(500);
/// The time between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How many files a standby gives up on its way to streaming. A change of timeline takes about half of that. After that its upstream may lack the
/// WAL, and a slow archive may be the only source.
const FILES_OF_A_STANDBY: usize = 16;

/// Terminates restore commands that wait too long for the archive, until the future is dropped. `is_ours` recognises, by its command line, the
/// process that may be sent SIGTERM. The shell around that process must turn the signal into an ordinary failure, or the server exits too.
pub async fn give_up(postmaster: &Postmaster, is_ours: fn(&str) -> bool) -> ! {
    let mut time_limit = FILE_TIMEOUT;
    while let Some(fetch) = slow_fetch(postmaster, is_ours, time_limit, || false).await {
        tracing::warn!("the WAL archive does not answer; the promotion continues without it");
        // The process may have just exited by itself.
        let _ = fetch.signal(Signal::TERM);
        time_limit = SHORT_TIMEOUT;
    }
    std::future::pending().await
}

/// Like [`give_up`], for a standby whose upstream `accepts` connections. It returns once the standby streams, or has given up enough files.
pub async fn make_way_for_streaming(
    postmaster: &Postmaster,
    is_ours: fn(&str) -> bool,
    accepts: impl AsyncFn() -> bool,
) {
    let is_streaming = || streaming_receiver(postmaster).is_some();
    let (mut time_limit, mut files) = (FILE_TIMEOUT, 0);
    while files < FILES_OF_A_STANDBY {
        let Some(fetch) = slow_fetch(postmaster, is_ours, time_limit, is_streaming).await else {
            return;
        };
        if accepts().await {
            if files == 0 {
                tracing::warn!(
                    "the WAL archive does not answer; this standby turns to its upstream"
                );
            }
            // The process may have just exited by itself.
            let _ = fetch.signal(Signal::TERM);
            (time_limit, files) = (SHORT_TIMEOUT, files + 1);
        }
    }
}

/// Waits until the standby has streamed and lost its connection, or has exited.
pub async fn end_of_streaming(postmaster: &Postmaster) {
    while postmaster.is_alive() {
        match streaming_receiver(postmaster) {
            Some(receiver) => return receiver.exited().await,
            None => tokio::time::sleep(FILE_TIMEOUT).await,
        }
    }
}

/// The receiver, if it has received WAL and does not wait at the end of a timeline.
fn streaming_receiver(postmaster: &Postmaster) -> Option<Process> {
    let mut all = receivers(postmaster).into_iter();
    all.find(|it| {
        it.command_line()
            .is_some_and(|title| title.contains(" streaming "))
    })
}

/// Waits for a restore command that has run for `time_limit`. Returns `None` if the server exits, or if there is none and the search `is_over`.
async fn slow_fetch(
    postmaster: &Postmaster,
    is_ours: fn(&str) -> bool,
    time_limit: Duration,
    is_over: impl Fn() -> bool,
) -> Option<Process> {
    let mut waiting: Option<(i32, Moment)> = None;
    while postmaster.is_alive() {
        // A standby may wait for its upstream for hours, and each look reads all of /proc.
        tokio::time::sleep(if waiting.is_some() {
            POLL_INTERVAL
        } else {
            time_limit / 4
        })
        .await;
        let startup = titled(postmaster, "startup");
        let mut commands = startup.iter().flat_map(Process::descendants);
        let Some(found) = commands.find(|it| it.command_line().is_some_and(|line| is_ours(&line)))
        else {
            if is_over() {
                return None;
            }
            waiting = None;
            continue;
        };
        waiting.take_if(|(pid, _)| *pid != found.pid());
        let (_, since) = *waiting.get_or_insert((found.pid(), clock::now()));
        if clock::now().since(since) >= time_limit {
            return Some(found);
        }
    }
    None
}
