//! Clients that connect to a Service at a steady rate. Each opens its own connection and writes one row.

use std::net::SocketAddr;
use std::time::Duration;

use howdah_core::types::Moment;
use howdah_postgres::Credentials;
use howdah_postgres::files::conninfo::Upstream;
use howdah_postgres::sql::Target;
use howdah_support::clock;
use testkit::containers::client::block_on;
use testkit::judge::{Server, assert_kept, outage};
use testkit::recorder::{CREATE_TABLE, Habit, Recorder, Route};

use crate::docker::wait_until;
use crate::machines::TIMEOUT;

const INTERVAL: Duration = Duration::from_millis(100);
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of consecutive successful writes that counts as steady. They take longer than Kubernetes needs to react to a change.
const STEADY: usize = 30;

#[derive(Clone)]
struct Service(Target);

impl Server for Service {
    fn select(&self, sql: &str) -> Result<String, String> {
        let work = async { self.0.connect().await?.simple(sql).await };
        let answer = block_on(async { tokio::time::timeout(CLIENT_TIMEOUT, work).await });
        let rows = answer
            .map_err(|it| it.to_string())?
            .map_err(|it| it.to_string())?;
        Ok(Vec::from_iter(rows.into_iter().flatten().flatten()).join("\n"))
    }
}

pub(crate) struct Clients {
    service: Service,
    pub(crate) recorder: Recorder,
}

impl Clients {
    /// The clients use the database that has their role's name, and TLS if the server offers it.
    pub(crate) fn start(address: SocketAddr, role: &str) -> Clients {
        let credentials = Credentials {
            username: Some(role.to_owned()),
            password: Some("choose-one".into()),
            ..Credentials::default()
        };
        let server = Upstream::from_url(&format!("postgres://{address}")).unwrap();
        let target = Target::remote(&server, role, &credentials)
            .personal()
            .connect_limit(CLIENT_TIMEOUT);
        let service = Service(target.clone());
        wait_until("the Service leads to the leader", TIMEOUT, || {
            service.select(CREATE_TABLE).is_ok()
        });
        let route = Route {
            connect: Box::new(move || {
                let service = Service(target.clone());
                Ok(Box::new(move |sql| service.select(sql)))
            }),
            habit: Habit::ConnectsForEachRow,
            server: "pg_postmaster_start_time()".to_owned(),
            padding: 0,
        };
        Clients {
            service,
            recorder: Recorder::through([route], INTERVAL),
        }
    }

    pub(crate) fn await_steady(&self) {
        let begin = clock::now();
        wait_until("writes succeed steadily", TIMEOUT, || {
            let since = self
                .recorder
                .failures_since(begin)
                .iter()
                .map(|it| it.0)
                .max()
                .unwrap_or(begin);
            self.recorder
                .acks()
                .iter()
                .filter(|it| it.sent > since)
                .count()
                >= STEADY
        });
    }

    pub(crate) fn has_new_server_since(&self, begin: Moment) -> bool {
        self.recorder
            .between(begin, clock::now())
            .windows(2)
            .any(|pair| pair[0].node != pair[1].node)
    }

    pub(crate) fn outage_since(&self, begin: Moment) -> Duration {
        outage(&self.recorder.acks(), begin, clock::now())
    }

    /// Checks that every acknowledged row exists, and returns their number.
    pub(crate) fn assert_nothing_lost(self) -> usize {
        self.await_steady();
        let acks = self.recorder.finish();
        assert_kept(&acks, &self.service);
        acks.len()
    }
}
