//! Why a connection or a statement has failed.

use howdah_core::types::SystemId;

use crate::protocol::tls::TlsError;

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
    pub(crate) fn is_unresponsive(&self) -> bool {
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
    pub(crate) fn is_tls(&self) -> bool {
        match self {
            SqlError::Tls(_) => true,
            SqlError::Postgres(error) => error.to_string().contains("TLS"),
            _ => false,
        }
    }
}
