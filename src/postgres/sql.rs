//! Connections to local and remote PostgreSQL servers, and a few one-line statements.
//!
//! Every wait has a limit: connecting, and each statement both in the server (`statement_timeout`) and here, so that a server
//! that has stopped answering cannot hold the agent up. Nothing is retried here.

mod blocked;
mod closing;

use std::fmt;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

// A quoted literal is safe whether `standard_conforming_strings` is on or off.
pub use postgres_protocol::escape::{
    escape_identifier as quote_identifier, escape_literal as quote_literal,
};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_postgres::config::ChannelBinding;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, NoTls, Row, SimpleQueryMessage};

use super::files::conninfo::Upstream;
use super::session_settings;
use super::tls::{Connector, SslMode, TlsError};
use super::wire::{Address, Replication, Stream};
use crate::lease::MAX_ROUND_TRIP;
use crate::ready::local_address;
use crate::types::{Lsn, PgVersion, SystemId, Timeline};
use crate::{Credentials, LocalHost, Settings};
pub use closing::Stopping;
use closing::{Driver, Presence};

/// How long a connection may take to be established (spec §2).
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The round trips that are added to the timeout of a connection: for TLS, SCRAM and the checks of the server.
const ROUND_TRIPS_PER_LOGIN: u32 = 12;
/// How long a statement may take in the server (spec §2).
pub const STATEMENT_TIMEOUT: Duration = Duration::from_secs(2);

/// How much longer than the server's `statement_timeout` the client waits for an answer.
const CLIENT_TIMEOUT_MARGIN: Duration = Duration::from_secs(1);

/// Where and as whom to connect, and what the session is for.
#[derive(Clone)]
pub struct Target {
    addresses: Vec<Address>,
    /// A fallback address of the same server, which is tried if the server refuses the user.
    detour: Option<Address>,
    /// The data directory of a local server.
    data_dir: Option<PathBuf>,
    database: String,
    credentials: Credentials,
    application_name: String,
    connect_limit: Duration,
    statement_limit: Option<Duration>,
    replication: bool,
    /// The replication connection is to a database, and accepts SQL too.
    is_logical: bool,
    writable: bool,
    /// The system identifier that the server must have, or `None` to accept any.
    system_id: Option<SystemId>,
    /// The session runs a user's own statements, with the server's settings for that user.
    personal: bool,
    /// Any database will do ([`Target::any_database`]).
    is_flexible: bool,
    /// See [`Target::held_logins`].
    held_logins: usize,
    /// Settings that must be in force during the login.
    at_login: Vec<(&'static str, &'static str)>,
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Target")
            .field("addresses", &self.addresses)
            .field("database", &self.database)
            .field("user", &self.credentials.username)
            .finish_non_exhaustive()
    }
}

impl Target {
    /// The local server, as the superuser. If it rejects the configured password over TCP, the Unix socket is tried. That may still admit the agent,
    /// as it does in every cluster that we created with initdb.
    #[must_use]
    pub fn local(settings: &Settings) -> Target {
        let host = settings.local_host();
        let address = local_address(settings, &host);
        let target = Target::new(vec![address], &settings.database, &settings.superuser);
        let detour = match host {
            LocalHost::Tcp(_) => Some(local_address(settings, &LocalHost::DefaultSocket)),
            LocalHost::Socket(_) | LocalHost::DefaultSocket => None,
        };
        Target {
            detour,
            data_dir: Some(settings.data_dir.clone()),
            connect_limit: settings.answer_timeout.unwrap_or(CONNECT_TIMEOUT),
            statement_limit: settings.answer_timeout.or(target.statement_limit),
            ..target
        }
    }

    /// The local server on a replication connection.
    #[must_use]
    pub fn local_replication(settings: &Settings) -> Target {
        let address = local_address(settings, &settings.local_replication_host());
        Target {
            data_dir: Some(settings.data_dir.clone()),
            ..Target::new(vec![address], &settings.database, &settings.replication).replication()
        }
    }

    /// A remote server, whose hosts are tried in order (spec §6.1).
    #[must_use]
    pub fn remote(upstream: &Upstream, database: &str, credentials: &Credentials) -> Target {
        let ports: Vec<&str> = upstream.port.split(',').collect();
        let addresses = upstream
            .host
            .split(',')
            .enumerate()
            .map(|(n, host)| {
                let port = ports
                    .get(n)
                    .or(ports.last())
                    .and_then(|p| p.parse().ok())
                    .unwrap_or(5432);
                match host {
                    "" => Address::Unix("/var/run/postgresql".into(), port),
                    path if path.starts_with('/') => Address::Unix(path.into(), port),
                    host => Address::Tcp(host.to_owned(), port),
                }
            })
            .collect();
        let database = upstream.dbname.as_deref().unwrap_or(database);
        // The first may be waiting on a connection that has silently broken.
        Target::new(addresses, database, credentials).held_logins(2)
    }

    fn new(addresses: Vec<Address>, database: &str, credentials: &Credentials) -> Target {
        Target {
            addresses,
            detour: None,
            data_dir: None,
            database: database.to_owned(),
            credentials: credentials.clone(),
            application_name: "Patroni".to_owned(),
            connect_limit: CONNECT_TIMEOUT,
            statement_limit: Some(STATEMENT_TIMEOUT),
            replication: false,
            is_logical: false,
            writable: false,
            system_id: None,
            personal: false,
            is_flexible: false,
            held_logins: 1,
            at_login: Vec::new(),
        }
    }

    /// Sets how many unfinished logins the server may hold before no other is made ([`blocked`]).
    #[must_use]
    pub fn held_logins(mut self, count: usize) -> Target {
        self.held_logins = count;
        self
    }

    /// Whether a server answers at any of the addresses within `limit`, whatever it says.
    pub async fn answers(&self, limit: Duration) -> bool {
        let parameters = [("user", "postgres")];
        let pings = self
            .addresses
            .iter()
            .map(|it| tokio::time::timeout(limit, super::wire::ping(it, &parameters)));
        let answers = futures_util::future::join_all(pings).await;
        answers
            .into_iter()
            .flatten()
            .any(|it| it != super::wire::Ping::NoResponse)
    }

    /// Keeps the session, with its locks, until the server's shutdown ends it. Other local sessions leave before that ([`Stopping`]).
    #[must_use]
    pub fn until_shutdown(mut self) -> Target {
        self.data_dir = None;
        self
    }

    /// Fires no login triggers. It needs a superuser, and PostgreSQL 17.
    #[must_use]
    pub fn without_triggers(mut self) -> Target {
        self.at_login.push(("event_triggers", "off"));
        self
    }

    /// Prepares for `CREATE EXTENSION` ([`session_settings::PATH_FOR_EXTENSIONS`]).
    #[must_use]
    pub fn for_extensions(mut self) -> Target {
        self.at_login.push(session_settings::PATH_FOR_EXTENSIONS);
        self
    }

    /// Prepares for a user's own statements, which run with the server's settings for that user and without our timeout.
    #[must_use]
    pub fn personal(mut self) -> Target {
        self.personal = true;
        self.statement_limit(None)
    }

    /// Sets the `application_name`.
    #[must_use]
    pub fn named(mut self, application_name: &str) -> Target {
        application_name.clone_into(&mut self.application_name);
        self
    }

    /// Connects to another database on the same server.
    #[must_use]
    pub fn database(mut self, database: &str) -> Target {
        database.clone_into(&mut self.database);
        self
    }

    /// Connects to `template1` while a lock keeps new sessions out of the database. Such a session is [`Session::is_stopgap`].
    #[must_use]
    pub fn any_database(mut self) -> Target {
        self.is_flexible = true;
        self
    }

    /// Sets the timeout for connecting to each address.
    #[must_use]
    pub fn connect_limit(mut self, limit: Duration) -> Target {
        self.connect_limit = limit;
        self
    }

    /// Sets the timeout per statement. `None` means no limit.
    #[must_use]
    pub fn statement_limit(mut self, limit: Option<Duration>) -> Target {
        self.statement_limit = limit;
        self
    }

    /// Makes this a replication connection, which accepts only replication commands.
    #[must_use]
    pub fn replication(mut self) -> Target {
        self.replication = true;
        self
    }

    /// Makes this a replication connection to the database, which also accepts SQL without parameters.
    #[must_use]
    pub fn logical_replication(mut self) -> Target {
        self.is_logical = true;
        self.replication()
    }

    /// Accepts only a primary. It does not matter whether transactions there are read-only by default.
    #[must_use]
    pub fn writable(mut self) -> Target {
        self.writable = true;
        self
    }

    /// Accepts only a server with this system identifier, because another cluster's server may have taken over the address. `None` accepts any.
    #[must_use]
    pub fn of_system(mut self, system_id: Option<SystemId>) -> Target {
        self.system_id = system_id;
        self
    }

    /// Connects to the first address that accepts.
    ///
    /// # Errors
    /// No address accepts the connection. The error is that of the last address.
    pub async fn connect(&self) -> Result<Session, SqlError> {
        // A login's future is large, and would be part of the future of every caller.
        Box::pin(blocked::connect(self)).await
    }

    async fn connect_to_any_address(&self) -> Result<Session, SqlError> {
        let mut last = SqlError::Timeout("connecting");
        for address in &self.addresses {
            match self.log_in(address).await {
                Ok(session) => return Ok(session),
                Err(error) => last = error,
            }
        }
        if let Some(address) = self.detour.as_ref().filter(|_| last.is_refusal())
            && let Ok(mut session) = self.log_in(address).await
        {
            session.refused = Some(last);
            return Ok(session);
        }
        Err(last)
    }

    async fn log_in(&self, address: &Address) -> Result<Session, SqlError> {
        let mut login = blocked::Login::begin(self, address).await?;
        let mut outcome = login.within(self.connect_limit).await;
        if outcome.is_none()
            && let Some(round_trip) = login.round_trip.get()
        {
            outcome = login
                .within(MAX_ROUND_TRIP.min(*round_trip) * ROUND_TRIPS_PER_LOGIN)
                .await;
        }
        outcome.unwrap_or(Err(SqlError::Timeout("connecting")))
    }

    /// `round_trip` receives the time that the first TCP handshake has taken.
    async fn connect_to(
        &self,
        address: &Address,
        round_trip: &OnceLock<Duration>,
    ) -> Result<Session, SqlError> {
        let mode = match address {
            Address::Unix(..) => SslMode::Disable,
            Address::Tcp(..) if self.binds_channel(address) => SslMode::Require,
            Address::Tcp(..) => SslMode::of(&self.credentials)?,
        };
        let session = match mode {
            SslMode::Disable => {
                self.attempt(
                    address,
                    round_trip,
                    tokio_postgres::config::SslMode::Disable,
                )
                .await?
            }
            // `allow` and `prefer` fall back to the other kind of connection, in the same order as in libpq.
            SslMode::Allow => match self
                .attempt(
                    address,
                    round_trip,
                    tokio_postgres::config::SslMode::Disable,
                )
                .await
            {
                Err(error) if error.is_refusal() => {
                    self.attempt(
                        address,
                        round_trip,
                        tokio_postgres::config::SslMode::Require,
                    )
                    .await?
                }
                other => other?,
            },
            SslMode::Prefer => match self
                .attempt(address, round_trip, tokio_postgres::config::SslMode::Prefer)
                .await
            {
                Err(error) if error.is_refusal() || error.is_tls() => {
                    self.attempt(
                        address,
                        round_trip,
                        tokio_postgres::config::SslMode::Disable,
                    )
                    .await?
                }
                other => other?,
            },
            SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull => {
                self.attempt(
                    address,
                    round_trip,
                    tokio_postgres::config::SslMode::Require,
                )
                .await?
            }
        };
        if self
            .at_login
            .contains(&session_settings::PATH_FOR_EXTENSIONS)
        {
            session.execute(session_settings::FIXED_PATH_SQL).await?;
        }
        if !self.replication && !self.personal {
            match session
                .simple(session_settings::REMAINING_SETTINGS_SQL)
                .await
            {
                Err(error) if error.is_connection() => return Err(error),
                Err(error) => tracing::debug!("some settings stay as they are: {error}"),
                Ok(_) => {}
            }
        }
        if let Some(wanted) = &self.system_id {
            let found = match self.replication {
                true => Some(session.identify_system().await?.system_id),
                false => session.system_id().await?,
            };
            if let Some(found) = found.filter(|found| found != wanted) {
                let wanted = wanted.clone();
                return Err(SqlError::OtherSystem { found, wanted });
            }
        }
        if self.writable && session.is_in_recovery().await? {
            return Err(SqlError::ReadOnly);
        }
        Ok(session)
    }

    async fn attempt(
        &self,
        address: &Address,
        round_trip: &OnceLock<Duration>,
        mode: tokio_postgres::config::SslMode,
    ) -> Result<Session, SqlError> {
        let mut config = tokio_postgres::Config::new();
        let user = match &self.credentials.username {
            Some(user) => user.clone(),
            None => operating_system_user().unwrap_or_else(|| "postgres".to_owned()),
        };
        config
            .user(user)
            .dbname(&self.database)
            .application_name(&self.application_name)
            .options(self.options())
            .ssl_mode(mode)
            // A binding that nobody has asked for would fail behind a proxy that ends TLS.
            .channel_binding(match self.binds_channel(address) {
                true => ChannelBinding::Require,
                false => ChannelBinding::Disable,
            });
        if let Some(password) = &self.credentials.password {
            config.password(password.expose());
        }
        if self.credentials.sslnegotiation.as_deref() == Some("direct")
            && mode == tokio_postgres::config::SslMode::Require
        {
            config.ssl_negotiation(tokio_postgres::config::SslNegotiation::Direct);
        }
        let kind = if self.is_logical { "database" } else { "true" };
        let ((heir, inherited), (alive, dropped)) = (oneshot::channel(), oneshot::channel());
        let (stream_after_driver, stream) = match self.replication {
            true => (Some(inherited), None),
            false => (None, Some(inherited)),
        };
        let driver = Driver {
            presence: Presence::at(self.data_dir.as_deref())?,
            dropped,
            stream,
        };
        let began = crate::clock::now();
        let kind = self.replication.then_some(kind);
        let stream = Replication::new(address.connect().await?, kind, Some(heir));
        round_trip.get_or_init(|| crate::clock::now().since(began));
        let (client, before_ten, driver) = match address {
            Address::Tcp(host, _) if mode != tokio_postgres::config::SslMode::Disable => {
                let connector = Connector::new(&self.credentials, host)?;
                let (client, connection) = config.connect_raw(stream, connector).await?;
                let before_ten = connection
                    .parameter("server_version")
                    .and_then(version_before_ten);
                (client, before_ten, tokio::spawn(driver.run(connection)))
            }
            _ => {
                let (client, connection) = config.connect_raw(stream, NoTls).await?;
                let before_ten = connection
                    .parameter("server_version")
                    .and_then(version_before_ten);
                (client, before_ten, tokio::spawn(driver.run(connection)))
            }
        };
        Ok(Session {
            refused: None,
            is_stopgap: false,
            client,
            before_ten,
            driver,
            _alive: alive,
            limit: self
                .statement_limit
                .map(|limit| limit + CLIENT_TIMEOUT_MARGIN),
            stream_after_driver,
        })
    }

    fn binds_channel(&self, address: &Address) -> bool {
        matches!(address, Address::Tcp(..))
            && self.credentials.channel_binding.as_deref() == Some("require")
    }

    fn options(&self) -> String {
        if self.personal {
            return String::new();
        }
        let limit = self.statement_limit.map_or(0, |limit| limit.as_millis());
        // A physical replication connection has no database, so there are no settings of a database owner to override.
        match self.replication && !self.is_logical {
            true => format!("-c statement_timeout={limit}"),
            false => session_settings::options(
                &[
                    &[("statement_timeout", &*limit.to_string())],
                    &self.at_login[..],
                ]
                .concat(),
            ),
        }
    }
}

/// libpq's default user: the name of this process's user, if it has one.
pub(super) fn operating_system_user() -> Option<String> {
    let uid = rustix::process::geteuid().as_raw().to_string();
    let passwd = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    passwd.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        (fields.nth(1)? == uid).then(|| name.to_owned())
    })
}

/// Why a statement has no result.
#[derive(Debug, thiserror::Error)]
pub enum SqlError {
    /// Nothing listens at the address, or the network is broken.
    #[error("cannot connect to PostgreSQL: {0}")]
    Connect(#[from] std::io::Error),
    /// TLS is not possible as configured.
    #[error("cannot connect to PostgreSQL: {0}")]
    Tls(#[from] TlsError),
    /// The server returned an error, or the connection broke.
    #[error("{}", describe(.0))]
    Postgres(#[from] tokio_postgres::Error),
    /// The server did not answer in time.
    #[error("PostgreSQL did not answer in time ({0})")]
    Timeout(&'static str),
    /// The local server would refuse the login, so none was tried.
    #[error("PostgreSQL is starting up or shutting down")]
    NotAccepting,
    /// A primary was required, but the server is in recovery.
    #[error("the server is in recovery and accepts no writes")]
    ReadOnly,
    /// The server has another system identifier than the required one.
    #[error(
        "another cluster's server has this address: its system identifier is {found}, not {wanted}"
    )]
    OtherSystem {
        /// The server's system identifier.
        found: SystemId,
        /// This cluster's system identifier.
        wanted: SystemId,
    },
    /// The server's answer does not have the documented form.
    #[error("unexpected answer from PostgreSQL: {0}")]
    Unexpected(String),
}

fn describe(error: &tokio_postgres::Error) -> String {
    match (error.as_db_error(), std::error::Error::source(error)) {
        (Some(db), _) => format!("PostgreSQL: {} ({})", db.message(), db.code().code()),
        (None, Some(source)) => format!("PostgreSQL: {error}: {source}"),
        (None, None) => format!("PostgreSQL: {error}"),
    }
}

impl SqlError {
    /// The hint in the server's error message, if there is one.
    #[must_use]
    pub fn hint(&self) -> Option<&str> {
        match self {
            SqlError::Postgres(error) => error.as_db_error()?.hint(),
            SqlError::Connect(_)
            | SqlError::Tls(_)
            | SqlError::Timeout(_)
            | SqlError::NotAccepting
            | SqlError::ReadOnly
            | SqlError::OtherSystem { .. }
            | SqlError::Unexpected(_) => None,
        }
    }

    /// The SQLSTATE, if the server sent one.
    #[must_use]
    pub fn code(&self) -> Option<&str> {
        match self {
            SqlError::Postgres(error) => error.code().map(tokio_postgres::error::SqlState::code),
            SqlError::NotAccepting => Some("57P03"),
            _ => None,
        }
    }

    /// Whether the server runs but refuses all connections, because it is starting, stopping, or in recovery without hot standby.
    #[must_use]
    pub fn is_not_accepting_connections(&self) -> bool {
        self.code() == Some("57P03")
    }

    /// Whether the statement was cancelled, as by the statement timeout.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.code() == Some("57014")
    }

    /// Whether the server did not answer, or answered only that it cannot serve at present. Any other error counts as an answer: a server that
    /// rejects a password is responsive.
    #[must_use]
    pub fn is_unresponsive(&self) -> bool {
        match self {
            SqlError::Connect(_) | SqlError::Timeout(_) | SqlError::NotAccepting => true,
            SqlError::Postgres(error) => match self.code() {
                Some(code) => code == "57014" || code.starts_with("57P"),
                None => {
                    let cause = std::error::Error::source(error);
                    let broken = cause.is_some_and(|cause| cause.is::<std::io::Error>());
                    error.is_closed() || broken && !self.is_tls()
                }
            },
            SqlError::Tls(_)
            | SqlError::ReadOnly
            | SqlError::OtherSystem { .. }
            | SqlError::Unexpected(_) => false,
        }
    }

    /// Whether the server itself is at fault, so that every client fails alike. A full server is not, because another would be just as full.
    #[must_use]
    pub fn is_server_failure(&self) -> bool {
        let is_broken = |code: &str| {
            code != "53300"
                && ["53", "58", "XX"]
                    .iter()
                    .any(|class| code.starts_with(class))
        };
        self.is_unresponsive() || self.code().is_some_and(is_broken)
    }

    /// What an operator can do about it, where that is known.
    #[must_use]
    pub fn remedy(&self) -> Option<&'static str> {
        match self.code()? {
            code if code.starts_with("28") => Some(
                "configure the password that this user has in the database (PATRONI_SUPERUSER_PASSWORD), or change it there to the configured one (ALTER ROLE … PASSWORD)",
            ),
            "3D000" => Some("create that database, or set postgresql.database to another one"),
            _ => None,
        }
    }

    /// Whether the connection failed rather than the statement, so that a new connection might succeed.
    #[must_use]
    pub fn is_connection(&self) -> bool {
        match self {
            SqlError::Connect(_) | SqlError::Timeout(_) | SqlError::NotAccepting => true,
            SqlError::Postgres(error) => {
                error.is_closed()
                    || error.code().is_none()
                    || self
                        .code()
                        .is_some_and(|code| code.starts_with("08") || code.starts_with("57P"))
            }
            _ => false,
        }
    }

    /// Whether the server rejected the user's authentication on this kind of connection.
    pub fn is_refusal(&self) -> bool {
        self.code().is_some_and(|code| code.starts_with("28"))
    }

    /// The TLS handshake failed.
    pub(super) fn is_tls(&self) -> bool {
        match self {
            SqlError::Tls(_) => true,
            SqlError::Postgres(error) => error.to_string().contains("TLS"),
            _ => false,
        }
    }
}

pub struct Session {
    /// Why the server refused the configured address, if this session uses the fallback.
    refused: Option<SqlError>,
    /// The session is in `template1`, where it makes CREATE DATABASE wait, so it must not be kept.
    pub is_stopgap: bool,
    client: Client,
    /// The version that a server before 10 has announced. Such a server knows no `SHOW` on a replication connection.
    before_ten: Option<PgVersion>,
    driver: JoinHandle<()>,
    /// Tells the driver when this is dropped.
    _alive: oneshot::Sender<()>,
    /// The client-side timeout for an answer.
    limit: Option<Duration>,
    /// Receives a replication connection once the driver has ended.
    stream_after_driver: Option<oneshot::Receiver<Box<dyn Stream>>>,
}

/// Reads a version such as `9.6.3`.
fn version_before_ten(announced: &str) -> Option<PgVersion> {
    let mut numbers = announced
        .strip_prefix("9.")?
        .split(|c: char| !c.is_ascii_digit());
    let mut next = || numbers.next()?.parse::<u8>().ok().map(u32::from);
    Some(PgVersion(90_000 + next()? * 100 + next().unwrap_or(0)))
}

/// What `IDENTIFY_SYSTEM` answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SystemIdentity {
    /// The database system identifier.
    pub system_id: SystemId,
    /// The current timeline. On a standby, the one that it replays.
    pub timeline: Timeline,
    /// The flush position. On a standby, the position that it has received.
    pub position: Lsn,
}

/// One line of a timeline's history: an ancestor timeline and where it was left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ancestor {
    /// The ancestor.
    pub timeline: Timeline,
    /// Where its successor branched off.
    pub switch: Lsn,
    /// The reason that PostgreSQL recorded for the switch.
    pub reason: String,
}

impl Session {
    /// Ends the driver and returns the connection, which must be an idle replication connection.
    pub(super) async fn into_stream(mut self) -> Result<Box<dyn Stream>, SqlError> {
        self.driver.abort();
        let stream = match self.stream_after_driver.take() {
            Some(stream) => stream.await.ok(),
            None => None,
        };
        stream
            .ok_or_else(|| SqlError::Unexpected("this is not a replication connection".to_owned()))
    }

    /// The driver's client, for operations that have no method here.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Why the server refused the configured address, if this session uses the fallback.
    #[must_use]
    pub fn refused(&self) -> Option<&SqlError> {
        self.refused.as_ref()
    }

    /// Whether the connection is known to be closed.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    async fn limited<T>(
        &self,
        what: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, SqlError> {
        match self.limit {
            None => Ok(what.await?),
            Some(limit) => match tokio::time::timeout(limit, what).await {
                Ok(result) => Ok(result?),
                Err(_) => Err(SqlError::Timeout("query")),
            },
        }
    }

    /// Runs one statement with parameters and returns its rows.
    ///
    /// # Errors
    /// The statement fails or times out, or the connection breaks.
    pub async fn query(
        &self,
        statement: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, SqlError> {
        self.limited(self.client.query(statement, parameters)).await
    }

    /// Runs one statement and returns its only row.
    ///
    /// # Errors
    /// Fails like [`Session::query`], and also if the result does not have exactly one row.
    pub async fn query_one(
        &self,
        statement: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Row, SqlError> {
        self.limited(self.client.query_one(statement, parameters))
            .await
    }

    /// Runs statements without parameters and returns their rows as text. A replication connection supports only this simple query protocol.
    ///
    /// # Errors
    /// A statement fails or times out, or the connection breaks.
    pub async fn simple(&self, statements: &str) -> Result<Vec<Vec<Option<String>>>, SqlError> {
        let messages = self.limited(self.client.simple_query(statements)).await?;
        let rows = messages.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(
                (0..row.len())
                    .map(|n| row.try_get(n).ok().flatten().map(str::to_owned))
                    .collect(),
            ),
            _ => None,
        });
        Ok(rows.collect())
    }

    /// Runs statements without looking at their rows.
    ///
    /// # Errors
    /// A statement fails or times out, or the connection breaks.
    pub async fn execute(&self, statements: &str) -> Result<(), SqlError> {
        self.limited(self.client.batch_execute(statements)).await
    }

    /// The server's version.
    ///
    /// # Errors
    /// The query fails, or its result is not a version number.
    pub async fn version(&self) -> Result<PgVersion, SqlError> {
        if let Some(version) = self.before_ten {
            return Ok(version);
        }
        let text = self.single("SHOW server_version_num").await?;
        text.parse()
            .map(PgVersion)
            .map_err(|_| SqlError::Unexpected(text))
    }

    /// Whether the server is in recovery.
    ///
    /// # Errors
    /// The query fails.
    pub async fn is_in_recovery(&self) -> Result<bool, SqlError> {
        Ok(self.single("SELECT pg_catalog.pg_is_in_recovery()").await? == "t")
    }

    /// Whether the server is in recovery, for a replication connection, which cannot call functions. Requires PostgreSQL 14 or later.
    ///
    /// # Errors
    /// The query fails.
    pub async fn replicates_in_recovery(&self) -> Result<bool, SqlError> {
        Ok(self.single("SHOW in_hot_standby").await? == "on")
    }

    /// The server's system identifier, or `None` if the function for it is missing (before 9.6) or this role may not call it.
    ///
    /// # Errors
    /// The query fails for another reason.
    pub async fn system_id(&self) -> Result<Option<SystemId>, SqlError> {
        if self
            .before_ten
            .is_some_and(|version| version < PgVersion(90_600))
        {
            return Ok(None);
        }
        let asked = self
            .single("SELECT system_identifier FROM pg_catalog.pg_control_system()")
            .await;
        match asked {
            Ok(text) => Ok(text.parse().ok()),
            Err(error) if matches!(error.code(), Some("42883" | "42501")) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn single(&self, statement: &str) -> Result<String, SqlError> {
        self.simple(statement)
            .await?
            .into_iter()
            .next()
            .and_then(|row| row.into_iter().next().flatten())
            .ok_or_else(|| SqlError::Unexpected(format!("{statement}: no value")))
    }

    /// Runs `CHECKPOINT`, for which the session should have no statement limit. From 19 on, unlogged relations are flushed too.
    ///
    /// # Errors
    /// The statement fails.
    pub async fn checkpoint(&self, version: PgVersion) -> Result<(), SqlError> {
        let statement = if version.at_least(19) {
            "CHECKPOINT (FLUSH_UNLOGGED)"
        } else {
            "CHECKPOINT"
        };
        self.execute(statement).await
    }

    /// Ends every client backend except this one. Returns how many were signalled.
    ///
    /// # Errors
    /// The query fails.
    pub async fn terminate_clients(&self) -> Result<usize, SqlError> {
        let statement = &format!(
            "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity WHERE {}",
            other_clients(self.version().await?)
        );
        Ok(self.simple(statement).await?.len())
    }

    /// `IDENTIFY_SYSTEM`, on a replication connection.
    ///
    /// # Errors
    /// The command fails, or its result cannot be parsed.
    pub async fn identify_system(&self) -> Result<SystemIdentity, SqlError> {
        let rows = self.simple("IDENTIFY_SYSTEM").await?;
        let row = rows.first().map(Vec::as_slice);
        let parsed = match row {
            Some([Some(system_id), Some(timeline), Some(position), ..]) => (|| {
                Some(SystemIdentity {
                    system_id: system_id.parse().ok()?,
                    timeline: Timeline(timeline.parse().ok()?),
                    position: position.parse().ok()?,
                })
            })(),
            _ => None,
        };
        parsed.ok_or_else(|| SqlError::Unexpected(format!("IDENTIFY_SYSTEM: {row:?}")))
    }

    /// `TIMELINE_HISTORY`, on a replication connection: the ancestors of a timeline, oldest first.
    ///
    /// # Errors
    /// The command fails, for example because the server does not have the history file (SQLSTATE 58P01).
    pub async fn timeline_history(&self, timeline: Timeline) -> Result<Vec<Ancestor>, SqlError> {
        // The first timeline has no ancestors and no history file. Asking for it would leave an error in the server's log.
        if timeline <= Timeline(1) {
            return Ok(Vec::new());
        }
        let rows = self.simple(&format!("TIMELINE_HISTORY {timeline}")).await?;
        let content = rows
            .into_iter()
            .next()
            .and_then(|row| row.into_iter().nth(1).flatten());
        let content = content
            .ok_or_else(|| SqlError::Unexpected("TIMELINE_HISTORY: no content".to_owned()))?;
        Ok(parse_history(&content))
    }
}

/// The condition for the rows of `pg_stat_activity` that are other clients' sessions. It reads no query text, which may be in any encoding.
pub(super) fn other_clients(version: PgVersion) -> String {
    // Before PostgreSQL 10 the view has no `backend_type`, and shows workers and WAL senders as sessions.
    let kind = match version.at_least(10) {
        true => "backend_type = 'client backend'",
        false => {
            "pg_catalog.left(query, 12) <> 'autovacuum: ' AND pid NOT IN (SELECT pid FROM pg_catalog.pg_stat_replication)"
        }
    };
    format!("{kind} AND pid <> pg_catalog.pg_backend_pid()")
}

/// Parses a timeline history file. Lines that are not entries are skipped, as PostgreSQL skips comments.
#[must_use]
pub fn parse_history(content: &str) -> Vec<Ancestor> {
    content
        .lines()
        .filter_map(|line| {
            let mut fields = line.trim().splitn(3, ['\t', ' ']);
            Some(Ancestor {
                timeline: Timeline(fields.next()?.parse().ok()?),
                switch: fields.next()?.parse().ok()?,
                reason: fields.next().unwrap_or_default().trim().to_owned(),
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_files() {
        let text = "1\t0/3000148\tno recovery target specified\n\n# comment\n2\t1/50000A0\tbefore 2000-01-01 00:00:00+00\n";
        let history = parse_history(text);
        assert_eq!(history.len(), 2);
        assert_eq!(
            (history[1].timeline, history[1].switch),
            (Timeline(2), Lsn(0x1_0500_00A0))
        );
        assert_eq!(history[0].reason, "no recovery target specified");
    }

    #[test]
    fn remote_addresses() {
        let upstream = Upstream {
            host: "a,/run/pg,b".to_owned(),
            port: "1,2".to_owned(),
            dbname: None,
        };
        let target = Target::remote(&upstream, "postgres", &Credentials::default());
        assert_eq!(
            target.addresses,
            [
                Address::Tcp("a".to_owned(), 1),
                Address::Unix("/run/pg".into(), 2),
                Address::Tcp("b".to_owned(), 2)
            ]
        );
        assert!(target.options().contains("search_path"));
        assert_eq!(target.replication().options(), "-c statement_timeout=2000");
    }
}
