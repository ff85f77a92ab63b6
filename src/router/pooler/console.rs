//! PgBouncer's console, which this user reaches through the Unix socket without a password.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use howdah_postgres::upkeep::pooler::ROLE;
use howdah_support::clock;
use howdah_view::routers::pooler::PoolerCounters;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage, SimpleQueryRow};

use super::share::PoolUse;

/// The name of the console's database and of its user.
const CONSOLE: &str = "pgbouncer";
/// The timeout of one command, including the login.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(1);
/// How long logins to the server get to complete, and how often that is checked. It is half of the default `drain_timeout`.
const LOGIN_WAIT: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(2));
/// More connections than any server admits.
const ENDLESS_POOL_SIZE: u32 = 1 << 18;

/// A row of `SHOW POOLS`. A name that is not UTF-8 is `None`.
pub(super) struct Pool {
    pub(super) role: Option<String>,
    pub(super) database: Option<String>,
    pub(super) is_logging_in: bool,
}

/// A session on the console. It is opened when needed.
pub(super) struct Console {
    address: tokio_postgres::Config,
    client: Option<Client>,
    /// This session has overridden the configured limits on server connections.
    pub(super) has_changed_limits: bool,
}

impl Console {
    /// `socket` has the directory and the port of PgBouncer's socket.
    pub(super) fn new(mut socket: tokio_postgres::Config) -> Console {
        socket.user(CONSOLE).dbname(CONSOLE);
        Console {
            address: socket,
            client: None,
            has_changed_limits: false,
        }
    }

    pub(super) async fn run(&mut self, command: &str) -> anyhow::Result<Vec<SimpleQueryRow>> {
        let running = async {
            let client = match self.client.take().filter(|client| !client.is_closed()) {
                Some(client) => client,
                None => {
                    let (client, connection) = self.address.connect(NoTls).await?;
                    tokio::spawn(connection);
                    client
                }
            };
            self.client.insert(client).simple_query(command).await
        };
        let answer = tokio::time::timeout(COMMAND_TIMEOUT, running).await;
        let failed = || format!("run {command} on PgBouncer's console");
        let rows = answer
            .with_context(failed)?
            .with_context(failed)?
            .into_iter();
        let rows = rows.filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        Ok(rows.collect())
    }

    /// Sets each parameter to a number, or to PgBouncer's default.
    pub(super) async fn set(&mut self, parameters: &[(&str, Option<&str>)]) -> anyhow::Result<()> {
        let rows = self.run("SHOW CONFIG").await?;
        for &(name, value) in parameters {
            let row = rows.iter().find(|it| text(it, "key") == Some(name));
            let value = value.or_else(|| text(row?, "default"));
            let value = value.with_context(|| format!("PgBouncer has no default for {name}"))?;
            self.run(&format!("SET {name} = {value}")).await?;
        }
        Ok(())
    }

    /// The figures of all pools, except for the limit. Howdah's own sessions do not count as active clients.
    pub(super) async fn counters(&mut self) -> anyhow::Result<PoolerCounters> {
        let mut all = PoolerCounters {
            is_up: true,
            ..PoolerCounters::default()
        };
        for pool in self.run("SHOW POOLS").await? {
            if is_of_application(&pool) {
                all.clients_active += number(&pool, "cl_active");
            }
            all.clients_waiting += number(&pool, "cl_waiting");
            all.servers_active += number(&pool, "sv_active");
            let wait = number(&pool, "maxwait") * 1_000_000 + number(&pool, "maxwait_us");
            all.longest_wait_micros = all.longest_wait_micros.max(wait);
        }
        Ok(all)
    }

    /// What the applications' pools use, except for those that have no connection and want none.
    pub(super) async fn pools(&mut self) -> anyhow::Result<Vec<PoolUse>> {
        let rows = self.run("SHOW POOLS").await?;
        let pools = rows
            .iter()
            .filter(|pool| is_of_application(pool))
            .map(|pool| {
                let states = ["sv_active", "sv_idle", "sv_used", "sv_tested"];
                let servers: u64 = states.iter().map(|state| number(pool, state)).sum();
                PoolUse {
                    servers: u32::try_from(servers).unwrap_or(u32::MAX),
                    waiting: u32::try_from(number(pool, "cl_waiting")).unwrap_or(u32::MAX),
                    cancels_after_login: has_cancel_request(pool) && is_logging_in(pool),
                }
            });
        Ok(pools
            .filter(|it| it.servers > 0 || it.waiting > 0)
            .collect())
    }

    /// Every pool that connects to the server, including the one for look-ups.
    pub(super) async fn all_pools(&mut self) -> anyhow::Result<Vec<Pool>> {
        let rows = self.run("SHOW POOLS").await?;
        let rows = rows
            .iter()
            .filter(|it| text(it, "database") != Some(CONSOLE));
        let pool = |row| Pool {
            role: text(row, "user").map(str::to_owned),
            database: text(row, "database").map(str::to_owned),
            is_logging_in: is_logging_in(row),
        };
        Ok(rows.map(pool).collect())
    }

    /// Lets out the cancel requests for which PgBouncer opens no connection. The caller restores the limits afterwards.
    ///
    /// PgBouncer opens none for a pool that has twice its size, as a pool may after it was made smaller. A lasting larger size would let the other pools
    /// grow. So the size is lifted for a moment, while `max_db_connections`, which does not apply to cancel requests, keeps logins back.
    pub(super) async fn pass_cancel_requests(&mut self) -> anyhow::Result<()> {
        let is_stuck = |it: &SimpleQueryRow| has_cancel_request(it) && !is_logging_in(it);
        if self.run("SHOW POOLS").await?.iter().any(is_stuck) {
            self.limit_logins(ENDLESS_POOL_SIZE).await?;
            self.await_no_pool(has_cancel_request).await?;
        }
        Ok(())
    }

    /// Whether PgBouncer is paused, and no application has a transaction left.
    pub(super) async fn is_drained(&mut self) -> anyhow::Result<bool> {
        let is_paused = (self.run("SHOW STATE").await?.iter())
            .any(|row| text(row, "key") == Some("paused") && text(row, "value") == Some("yes"));
        let is_busy =
            |pool: &SimpleQueryRow| is_of_application(pool) && number(pool, "sv_active") > 0;
        Ok(is_paused && !self.run("SHOW POOLS").await?.iter().any(is_busy))
    }

    /// Disconnects the clients with these addresses, which rolls their transactions back.
    pub(super) async fn disconnect(&mut self, clients: &[SocketAddr]) -> anyhow::Result<()> {
        for row in self.run("SHOW CLIENTS").await? {
            let host = text(&row, "addr").and_then(|host| host.parse::<std::net::IpAddr>().ok());
            let is_it = |it: &&SocketAddr| {
                host.map(|host| host.to_canonical()) == Some(it.ip())
                    && number(&row, "port") == u64::from(it.port())
            };
            if let Some(client) = clients.iter().find(is_it) {
                let id = text(&row, "id").context("that needs PgBouncer 1.24 or later")?;
                self.run(&format!("KILL_CLIENT {id}")).await?;
                tracing::info!("pooler: disconnected {client}, whose host does not answer");
            }
        }
        Ok(())
    }

    /// Whether an application is connected or logging in.
    pub(super) async fn has_clients(&mut self) -> anyhow::Result<bool> {
        // A client that completes its login between the two commands is counted by the first.
        let is_logging_in = |it: &SimpleQueryRow| {
            text(it, "list") == Some("login_clients") && number(it, "items") > 0
        };
        // Howdah's own sessions use the Unix socket. A client whose user is being looked up is in no application's pool.
        let is_of_client =
            |it: &SimpleQueryRow| is_of_application(it) || text(it, "addr") != Some("unix");
        // The list of clients comes last, because it may be long.
        Ok(self.run("SHOW LISTS").await?.iter().any(is_logging_in)
            || self.counters().await?.clients_active > 0
            || self.run("SHOW CLIENTS").await?.iter().any(is_of_client))
    }

    /// Keeps PgBouncer from opening server connections until it is resumed or reloaded, and waits for those that are logging in. Returns whether they finished.
    ///
    /// `PAUSE` and `RECONNECT` close a connection that is being opened, even one for a cancel request. PgBouncer takes that for a failed login, and
    /// disconnects every client of the pool that sends a query before the next login has succeeded.
    pub(super) async fn stop_logins(&mut self) -> anyhow::Result<bool> {
        // A cancel request may exceed the limit until the pool has twice its size.
        self.limit_logins(0).await?;
        self.await_no_pool(is_logging_in).await
    }

    async fn limit_logins(&mut self, pool_size: u32) -> anyhow::Result<()> {
        self.has_changed_limits = true;
        self.run("SET max_db_connections = 1").await?;
        self.run(&format!("SET default_pool_size = {pool_size}"))
            .await
            .map(drop)
    }

    /// Waits until no pool meets the condition. Returns `false` if that takes too long.
    async fn await_no_pool(
        &mut self,
        condition: fn(&SimpleQueryRow) -> bool,
    ) -> anyhow::Result<bool> {
        let began = clock::now();
        while self.run("SHOW POOLS").await?.iter().any(condition) {
            if clock::now().since(began) >= LOGIN_WAIT.0 {
                return Ok(false);
            }
            tokio::time::sleep(LOGIN_WAIT.1).await;
        }
        Ok(true)
    }
}

fn is_logging_in(pool: &SimpleQueryRow) -> bool {
    number(pool, "sv_login") > 0
}

fn has_cancel_request(pool: &SimpleQueryRow) -> bool {
    number(pool, "cl_waiting_cancel_req") > 0
}

fn is_of_application(pool: &SimpleQueryRow) -> bool {
    !matches!(text(pool, "database"), Some(CONSOLE | ROLE))
}

/// A column's value, or `None` if it is missing or not UTF-8.
fn text<'a>(row: &'a SimpleQueryRow, column: &str) -> Option<&'a str> {
    row.try_get(column).ok().flatten()
}

fn number(row: &SimpleQueryRow, column: &str) -> u64 {
    text(row, column)
        .and_then(|text| text.parse().ok())
        .unwrap_or(0)
}
