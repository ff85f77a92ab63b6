//! The findings about what stands between clients and the server: the router and the pooler.

use serde::{Deserialize, Serialize};

use super::Facts;
use super::findings::{Finding, finding};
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

pub(super) fn findings(facts: &Facts) -> Vec<Finding> {
    let Ports { has_router, pooler } = facts.ports;
    let mut found = Vec::new();
    match pooler {
        Some(PoolerState::LacksProgram) => found.push(finding(
            "pooler",
            "the pooler cannot run, because there is no PgBouncer 1.21 or later",
            "Install one, as the images for PostgreSQL 17 and later have, or turn the pooler off (in the production mode, PATRONI_POOLER_LISTEN=off).",
        )),
        Some(PoolerState::Down) => found.push(finding(
            "pooler",
            "the pooler is not running",
            "Unless the member has only just started, look for the reason in its log.",
        )),
        Some(PoolerState::LeaksSessions) => found.push(finding(
            "pooler-reset",
            "the pooler does not reset server connections between clients, so one can run another's unnamed statement (lib/pq, pg8000) and get its settings",
            "Move such applications to the router's port, and set PATRONI_POOLER_PARAMETERS='{server_reset_query_always: 1}', which turns this into errors.",
        )),
        Some(PoolerState::Sound) | None => {}
    }
    let lines = facts.server.iter().flat_map(|it| &it.access.by_address);
    let lines: Vec<String> = lines.map(u32::to_string).collect();
    if (has_router || pooler.is_some()) && !lines.is_empty() {
        let noun = if lines.len() == 1 { "line" } else { "lines" };
        found.push(finding(
            "client-addresses",
            format!(
                "pg_hba.conf's rules about addresses do not hold for clients of the router and the pooler, which arrive from a member's address ({noun} {})",
                lines.join(", ")
            ),
            "Restrict those ports with a firewall, and let pg_hba.conf decide by role, password or client certificate.",
        ));
    }
    found
}
