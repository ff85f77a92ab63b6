//! Works around a database in which a lock on a catalog keeps every new session waiting, as a VACUUM FULL does behind a forgotten transaction.
//!
//! The server and its other databases are healthy then. A login that waits for such a lock has no timeout and does not notice that its client has
//! gone, so each attempt would use up a connection, in the end those that are reserved for the operator. A login whose caller has given up is
//! therefore kept until the server ends it, and no other is made meanwhile.

use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use howdah_core::mutex::lock;
use howdah_core::types::Moment;
use howdah_support::clock;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use super::{Address, Session, SqlError, Target};

const OTHER_DATABASE: &str = "template1";
/// How long a login may take before it counts as held, and the other database is tried too.
const HEAD_START: Duration = Duration::from_millis(500);
/// A login is given up after this time, in case its connection has silently broken.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(3600);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The kept logins: the server, the database and the role, and when each began.
static KEPT: Mutex<Vec<(String, Moment)>> = Mutex::new(Vec::new());

/// An entry of [`KEPT`], which is removed however its login ends.
struct Entry((String, Moment));

impl Drop for Entry {
    fn drop(&mut self) {
        let mut kept = lock(&KEPT);
        if let Some(at) = kept.iter().position(|it| *it == self.0) {
            kept.swap_remove(at);
        }
    }
}

fn key(target: &Target, address: &Address) -> String {
    format!(
        "{address:?} {} {:?}",
        target.database, target.credentials.username
    )
}

fn is_blocked(target: &Target, address: &Address) -> bool {
    let key = key(target, address);
    let is_held =
        |(its, began): &&(String, Moment)| *its == key && clock::now().since(*began) >= HEAD_START;
    !target.replication && lock(&KEPT).iter().filter(is_held).count() >= target.held_logins
}

type Attempt = Pin<Box<dyn Future<Output = Result<Session, SqlError>> + Send>>;

/// A login at one address, which goes on in the background if it is dropped after it has reached the server.
pub(super) struct Login {
    attempt: Option<Attempt>,
    /// The time that the first TCP handshake has taken.
    pub(super) round_trip: Arc<OnceLock<Duration>>,
    /// `None` for a replication connection, which opens no database.
    entry: Option<(String, Moment)>,
    is_local: bool,
}

impl Login {
    /// Waits until the server holds few enough earlier logins.
    pub(super) async fn begin(target: &Target, address: &Address) -> Result<Login, SqlError> {
        let unblocked = async {
            while is_blocked(target, address) {
                sleep(POLL_INTERVAL).await;
            }
        };
        let waited = timeout(target.connect_limit, unblocked).await;
        waited.map_err(|_| SqlError::Timeout("an earlier login still waits, as it does when a lock keeps new sessions out of the database"))?;
        let round_trip = Arc::new(OnceLock::new());
        let own = (target.clone(), address.clone(), round_trip.clone());
        Ok(Login {
            attempt: Some(Box::pin(
                async move { own.0.connect_to(&own.1, &own.2).await },
            )),
            round_trip,
            entry: (!target.replication).then(|| (key(target, address), clock::now())),
            is_local: target.detour.is_some() || matches!(address, Address::Unix(..)),
        })
    }

    /// The result, or `None` if there is none within `limit`.
    pub(super) async fn within(&mut self, limit: Duration) -> Option<Result<Session, SqlError>> {
        let result = timeout(limit, self.attempt.as_mut()?).await.ok()?;
        self.attempt = None;
        Some(result)
    }
}

impl Drop for Login {
    fn drop(&mut self) {
        let attempt = self
            .attempt
            .take()
            .filter(|_| self.round_trip.get().is_some());
        if let (Some(attempt), Some(entry), Ok(runtime)) =
            (attempt, self.entry.take(), Handle::try_current())
        {
            lock(&KEPT).push(entry.clone());
            let (entry, limit) = (
                Entry(entry),
                if self.is_local {
                    Duration::MAX
                } else {
                    REMOTE_TIMEOUT
                },
            );
            runtime.spawn(async move {
                let _entry = entry;
                let _ = timeout(limit, attempt).await;
            });
        }
    }
}

pub(super) async fn connect(target: &Target) -> Result<Session, SqlError> {
    if !target.is_flexible {
        return target.connect_to_any_address().await;
    }
    if target.addresses.iter().all(|it| is_blocked(target, it)) {
        return stopgap(target).await;
    }
    let other = async {
        sleep(HEAD_START).await;
        stopgap(target).await
    };
    tokio::select! {
        biased;
        connected = target.connect_to_any_address() => connected,
        Ok(session) = other => Ok(session),
    }
}

async fn stopgap(target: &Target) -> Result<Session, SqlError> {
    let target = target.clone().database(OTHER_DATABASE);
    let mut session = target.connect_to_any_address().await?;
    session.is_stopgap = true;
    Ok(session)
}
