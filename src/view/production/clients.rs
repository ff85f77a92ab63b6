//! What stands between clients and the server: the router and the pooler.

use howdah_config::Config;
use serde::{Deserialize, Serialize};

pub use howdah_postgres::upkeep::application::LoginFailure;

/// A member's router and pooler.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Ports {
    pub has_router: bool,
    /// What the pooler has last reported, if one is configured.
    pub pooler: Option<PoolerState>,
    /// A client of the pooler waits until another one disconnects.
    pub blocks_clients: bool,
}

pub const BLOCKED_CLIENTS: &str = "clients of the pooler wait until others disconnect: in session mode each keeps a server connection, and the pooler may open no more";
pub const BLOCKED_CLIENTS_REMEDY: &str = "If they keep no session state, set PATRONI_POOLER_PARAMETERS='{pool_mode: transaction}'. Otherwise raise max_connections, or PATRONI_POOLER_SIZE if you have set it.";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PoolerState {
    /// There is no PgBouncer that is recent enough.
    LacksProgram,
    Down,
    /// What a client leaves on a server connection reaches the next client.
    LeaksSessions,
    Sound,
}

impl Ports {
    pub(super) fn of(config: &Config) -> Ports {
        Ports {
            has_router: config.router.is_wanted(),
            pooler: config.pooler.listen.as_ref().map(|_| PoolerState::Down),
            blocks_clients: false,
        }
    }
}

/// A login as the application that has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedLogin {
    pub role: String,
    pub database: String,
    /// The port, as a message names it.
    pub through: String,
    pub failure: LoginFailure,
    /// The rules admit the application from other addresses, so it may well use PostgreSQL's own port.
    pub has_address_rule: bool,
}

/// What to do about clients that the pooler has refused for this startup parameter.
#[must_use]
pub fn refused_parameter_advice(name: &str) -> String {
    format!(
        "the pooler has refused a client for the startup parameter {name}. Remove it from the connection and use `ALTER ROLE … SET {name}`, or use \
         the router's port. To drop it unread, add it to ignore_startup_parameters in PATRONI_POOLER_PARAMETERS, beside extra_float_digits"
    )
}
