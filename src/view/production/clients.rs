//! What stands between clients and the server: the router and the pooler.

use serde::{Deserialize, Serialize};

use crate::config::Config;

/// A member's router and pooler.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Ports {
    pub has_router: bool,
    /// What the pooler has last reported, if one is configured.
    pub pooler: Option<PoolerState>,
}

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
        }
    }
}
