//! Begins and ends the agent's sessions so that the server has nothing to log.
//!
//! A server complains of a client that vanishes while it is being answered, and a fast shutdown logs a FATAL line for each session that it ends. So
//! a dropped session gets a moment to finish, and the sessions with a local server leave before that is [told to stop](Stopping).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use howdah_core::mutex::lock;
use rustix::process::{Pid, test_kill_process};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use super::SqlError;
use crate::process::pidfile::{PidFile, Status};
use crate::protocol::wire::Stream;

/// How long a session that is no longer wanted may wait for the end of its last statement.
const LINGER: Duration = Duration::from_secs(1);

/// The number of stops in progress, by data directory. Each login and each session has a receiver.
static STOPS: Mutex<BTreeMap<PathBuf, watch::Sender<usize>>> = Mutex::new(BTreeMap::new());

fn stops_of(data_dir: &Path) -> watch::Sender<usize> {
    let mut all = lock(&STOPS);
    all.retain(|_, it| it.receiver_count() > 0 || it.sender_count() > 1);
    all.entry(data_dir.to_owned()).or_default().clone()
}

/// A server that is starting logs each login as FATAL too. One that was killed meanwhile has left its status behind.
fn is_starting(data_dir: &Path) -> bool {
    let file = PidFile::read(data_dir).filter(|it| it.status == Some(Status::Starting));
    (file.and_then(|it| Pid::from_raw(it.pid))).is_some_and(|it| test_kill_process(it).is_ok())
}

/// Keeps this process's sessions out of a local server, until it is dropped.
pub struct Stopping(watch::Sender<usize>);

impl Stopping {
    /// Ends the sessions, and waits at most `limit` for that.
    pub async fn begin(data_dir: &Path, limit: Duration) -> Stopping {
        let stopping = Stopping(stops_of(data_dir));
        stopping.0.send_modify(|count| *count += 1);
        if !limit.is_zero() {
            let _is_late = timeout(limit, stopping.0.closed()).await.is_err();
        }
        stopping
    }
}

impl Drop for Stopping {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

/// A login or a session for which a stop of its server waits. One with a remote server has no receiver.
pub(super) struct Presence(Option<watch::Receiver<usize>>);

impl Presence {
    pub(super) fn at(data_dir: Option<&Path>) -> Result<Presence, SqlError> {
        let Some(data_dir) = data_dir else {
            return Ok(Presence(None));
        };
        let stops = stops_of(data_dir).subscribe();
        let is_stopping = *stops.borrow() > 0;
        match is_stopping || is_starting(data_dir) {
            true => Err(SqlError::NotAccepting),
            false => Ok(Presence(Some(stops))),
        }
    }

    async fn stop(&mut self) {
        if let Some(stops) = &mut self.0
            && stops.wait_for(|count| *count > 0).await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }
}

/// A connection's task. It runs until the session is dropped, or its server is about to stop.
pub(super) struct Driver {
    pub presence: Presence,
    /// Resolves when the session is dropped.
    pub dropped: oneshot::Receiver<()>,
    /// Gets the stream from a connection that has been dropped.
    pub stream: Option<oneshot::Receiver<Box<dyn Stream>>>,
}

impl Driver {
    /// Errors are reported through the client.
    pub(super) async fn run(
        mut self,
        connection: impl Future<Output = Result<(), tokio_postgres::Error>>,
    ) {
        let lingering = async {
            let _never_sent = self.dropped.await;
            tokio::time::sleep(LINGER).await;
        };
        tokio::select! {
            ended = connection => {
                if let Err(error) = ended {
                    tracing::debug!(%error, "connection to PostgreSQL ended");
                }
            }
            () = lingering => {}
            () = self.presence.stop() => {}
        }
        let Some(mut stream) = self.stream.and_then(|mut it| it.try_recv().ok()) else {
            return;
        };
        // The server closes its end only when the session's process exits.
        let leaving = async {
            let _is_closed = stream.shutdown().await.is_err();
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
        };
        let _is_late = timeout(LINGER, leaving).await.is_err();
    }
}
