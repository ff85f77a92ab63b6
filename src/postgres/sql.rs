//! Connections to local and remote PostgreSQL servers, and a few one-line statements.
//!
//! Every wait has a limit: connecting, and each statement both in the server (`statement_timeout`) and here, so that a server
//! that has stopped answering cannot hold the agent up. Nothing is retried here.

mod error;
pub mod probe;
pub(crate) mod search_path;
mod session;
pub mod session_settings;
pub(crate) mod shared_name;

mod blocked;
mod closing;

use std::fmt;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

// A quoted literal is safe whether `standard_conforming_strings` is on or off.
use futures_util::future::BoxFuture;
use howdah_core::lease::MAX_ROUND_TRIP;
use howdah_core::types::SystemId;
use tokio::sync::oneshot;
use tokio_postgres::NoTls;
use tokio_postgres::config::ChannelBinding;

use self::session::version_before_ten;
use super::files::conninfo::Upstream;
use crate::protocol::ready::local_address;
use crate::protocol::tls::{Connector, SslMode};
use crate::protocol::wire::{Address, Replication};
use crate::{Credentials, LocalHost, Settings};
use closing::{Driver, Presence};

pub use self::error::SqlError;
pub use self::session::{Session, SystemIdentity};
pub(crate) use self::session::{age_sql, other_clients};
pub use closing::Stopping;
pub use postgres_protocol::escape::{
    escape_identifier as quote_identifier, escape_literal as quote_literal,
};

/// How long a connection may take to be established (spec §2).
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The round trips that are added to the timeout of a connection: for TLS, SCRAM and the checks of the server.
const ROUND_TRIPS_PER_LOGIN: u32 = 12;
/// How long a statement may take in the server (spec §2).
pub(crate) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(2);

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
            .map(|it| tokio::time::timeout(limit, crate::protocol::wire::ping(it, &parameters)));
        let answers = futures_util::future::join_all(pings).await;
        answers
            .into_iter()
            .flatten()
            .any(|it| it != crate::protocol::wire::Ping::NoResponse)
    }

    /// Keeps the session, with its locks, until the server's shutdown ends it. Other local sessions leave before that ([`Stopping`]).
    #[must_use]
    pub(crate) fn until_shutdown(mut self) -> Target {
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
    pub(crate) fn for_extensions(mut self) -> Target {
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
    pub fn connect(&self) -> BoxFuture<'_, Result<Session, SqlError>> {
        Box::pin(blocked::connect(self))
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
        let began = howdah_support::clock::now();
        let kind = self.replication.then_some(kind);
        let stream = Replication::new(address.connect().await?, kind, Some(heir));
        round_trip.get_or_init(|| howdah_support::clock::now().since(began));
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

#[cfg(test)]
mod tests {
    use super::*;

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
