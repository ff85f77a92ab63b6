//! Clients that connect to a Service at a steady rate. Each opens its own connection and writes one row.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use howdah::clock;
use howdah::postgres::Credentials;
use howdah::postgres::files::conninfo::Upstream;
use howdah::postgres::sql::Target;
use howdah::types::Moment;

use crate::docker::wait_until;
use crate::machines::TIMEOUT;

const INTERVAL: Duration = Duration::from_millis(100);
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of consecutive successful writes that counts as steady. They take longer than Kubernetes needs to react to a change.
const STEADY: usize = 30;

struct Attempt {
    id: u64,
    began: Moment,
    ended: Moment,
    /// The start time of the server that acknowledged the row, or the error.
    outcome: Result<String, String>,
}

pub(crate) struct Writer {
    address: SocketAddr,
    target: Target,
    /// The attempts, in the order in which they ended. The clients stop when this is dropped.
    attempts: Arc<Mutex<Vec<Attempt>>>,
}

fn block_on<F: Future>(future: F) -> F::Output {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build().unwrap().block_on(future)
}

/// Runs `sql` on a new connection and returns the first value of the result.
async fn query(target: &Target, sql: &str) -> Result<String, String> {
    let work = async { target.connect().await?.simple(sql).await };
    let answer = tokio::time::timeout(CLIENT_TIMEOUT, work).await;
    let rows = answer
        .map_err(|it| it.to_string())?
        .map_err(|it| it.to_string())?;
    Ok(rows
        .into_iter()
        .flatten()
        .flatten()
        .next()
        .unwrap_or_default())
}

async fn write(address: SocketAddr, target: Target, attempts: Weak<Mutex<Vec<Attempt>>>) {
    for id in (0..).take_while(|_| attempts.strong_count() > 0) {
        let (attempts, target) = (attempts.clone(), target.clone());
        tokio::spawn(async move {
            let began = clock::now();
            let sql = format!(
                "INSERT INTO via_{} VALUES ({id}) RETURNING pg_postmaster_start_time()",
                address.port()
            );
            let outcome = query(&target, &sql).await;
            if let Some(attempts) = attempts.upgrade() {
                let ended = clock::now();
                attempts.lock().unwrap().push(Attempt {
                    id,
                    began,
                    ended,
                    outcome,
                });
            }
        });
        tokio::time::sleep(INTERVAL).await;
    }
}

impl Writer {
    /// The clients use the database that has their role's name, and TLS if the server offers it.
    pub(crate) fn start(address: SocketAddr, role: &str) -> Writer {
        let credentials = Credentials {
            username: Some(role.to_owned()),
            password: Some("choose-one".into()),
            ..Credentials::default()
        };
        let server = Upstream::from_url(&format!("postgres://{address}")).unwrap();
        let target = Target::remote(&server, role, &credentials)
            .personal()
            .connect_limit(CLIENT_TIMEOUT);
        let create = format!(
            "CREATE TABLE IF NOT EXISTS via_{} (id bigint)",
            address.port()
        );
        wait_until("the Service leads to the leader", TIMEOUT, || {
            block_on(query(&target, &create)).is_ok()
        });
        let attempts = Arc::default();
        let shared = Arc::downgrade(&attempts);
        let writing = write(address, target.clone(), shared);
        std::thread::spawn(move || block_on(writing));
        Writer {
            address,
            target,
            attempts,
        }
    }

    pub(crate) fn await_steady(&self) {
        let begin = clock::now();
        wait_until("writes succeed steadily", TIMEOUT, || {
            let attempts = self.attempts.lock().unwrap();
            let recent = attempts.iter().rev().filter(|it| it.began > begin);
            recent.take_while(|it| it.outcome.is_ok()).count() >= STEADY
        });
    }

    /// The time and server of each acknowledgement, starting with the last one before `begin`.
    fn acknowledged_since(&self, begin: Moment) -> Vec<(Moment, String)> {
        let attempts = self.attempts.lock().unwrap();
        let all = attempts
            .iter()
            .filter_map(|it| Some((it.ended, it.outcome.clone().ok()?)));
        let mut all: Vec<_> = all.collect();
        all.split_off(all.partition_point(|(at, _)| *at < begin) - 1)
    }

    pub(crate) fn has_new_server_since(&self, begin: Moment) -> bool {
        self.acknowledged_since(begin)
            .windows(2)
            .any(|pair| pair[0].1 != pair[1].1)
    }

    pub(crate) fn outage_since(&self, begin: Moment) -> Duration {
        let moments = self.acknowledged_since(begin).into_iter().map(|(at, _)| at);
        let moments: Vec<Moment> = moments.chain([clock::now()]).collect();
        moments
            .windows(2)
            .map(|pair| pair[1].since(pair[0]))
            .max()
            .unwrap()
    }

    pub(crate) fn failures_since(&self, begin: Moment) -> Vec<String> {
        let attempts = self.attempts.lock().unwrap();
        let recent = attempts.iter().filter(|it| it.began > begin);
        recent.filter_map(|it| it.outcome.clone().err()).collect()
    }

    /// Checks that every acknowledged row exists, and returns their number.
    pub(crate) fn assert_nothing_lost(self) -> usize {
        self.await_steady();
        let mut attempts = std::mem::take(&mut *self.attempts.lock().unwrap());
        attempts.retain(|it| it.outcome.is_ok());
        let all = format!(
            "SELECT string_agg(id::text, ' ') FROM via_{}",
            self.address.port()
        );
        let found = block_on(query(&self.target, &all)).unwrap();
        let found: HashSet<u64> = found.split(' ').map(|id| id.parse().unwrap()).collect();
        let lost: Vec<u64> = attempts
            .iter()
            .map(|it| it.id)
            .filter(|id| !found.contains(id))
            .collect();
        assert!(lost.is_empty(), "{lost:?}");
        attempts.len()
    }
}
