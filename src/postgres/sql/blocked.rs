//! Works around a database in which a lock on a catalog keeps every new session waiting, as a VACUUM FULL does behind a forgotten transaction.
//!
//! The server and its other databases are healthy then. A login that waits for such a lock has no timeout and does not notice that its client has
//! gone, so each attempt would use up a connection. One attempt is therefore kept until it ends, and no other is made meanwhile.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{Session, SqlError, Target};
use crate::mutex::lock;

const OTHER_DATABASE: &str = "template1";
/// How long a login may take before the other database is tried too.
const HEAD_START: Duration = Duration::from_millis(500);
/// The attempt is given up after this time, in case its connection has silently broken.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3600);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The databases in which an attempt waits, each with its server's addresses.
static BLOCKED: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// An entry of [`BLOCKED`], which is removed however its attempt ends.
struct Entry(String);

impl Drop for Entry {
    fn drop(&mut self) {
        let mut blocked = lock(&BLOCKED);
        if let Some(at) = blocked.iter().position(|it| *it == self.0) {
            blocked.swap_remove(at);
        }
    }
}

pub(super) async fn connect(target: &Target) -> Result<Session, SqlError> {
    let key = format!("{:?} {}", target.addresses, target.database);
    let is_blocked = || !target.replication && lock(&BLOCKED).contains(&key);
    if target.is_flexible && is_blocked() {
        return stopgap(target).await;
    }
    let unblocked = async {
        while is_blocked() {
            sleep(POLL_INTERVAL).await;
        }
    };
    let waited = timeout(target.connect_limit, unblocked).await;
    waited.map_err(|_| SqlError::Timeout("a lock keeps new sessions out of the database"))?;
    if !target.is_flexible {
        return target.connect_to_any_address().await;
    }
    let patient = target.clone().connect_limit(ATTEMPT_TIMEOUT);
    let mut attempt = Box::pin(async move { patient.connect_to_any_address().await });
    let other = async {
        sleep(HEAD_START).await;
        match stopgap(target).await {
            Ok(session) => session,
            Err(_) => std::future::pending().await,
        }
    };
    let session = tokio::select! {
        biased;
        connected = &mut attempt => return connected,
        session = other => session,
        () = sleep(target.connect_limit) => return Err(SqlError::Timeout("connecting")),
    };
    lock(&BLOCKED).push(key.clone());
    let entry = Entry(key);
    tokio::spawn(async move {
        let _entry = entry;
        let _ = attempt.await;
    });
    Ok(session)
}

async fn stopgap(target: &Target) -> Result<Session, SqlError> {
    let target = target.clone().database(OTHER_DATABASE);
    let mut session = target.connect_to_any_address().await?;
    session.is_stopgap = true;
    Ok(session)
}
