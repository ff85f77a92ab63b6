//! Plans the contents of the Citus coordinator's `pg_dist_node`, and the statements that produce them (spec/ha.md §20). Pure: no I/O, no clock.
//!
//! A group is a PostgreSQL cluster of its own; group 0 is the coordinator's. The row of a group's primary always keeps its `nodeid`, because shards
//! refer to it. So a change of primary moves addresses between rows. `host:port` is unique in the table, so two rows swap addresses by way of a host
//! that does not exist (`-demoted`). While an open transaction has changed a primary's address, Citus makes queries to that group wait. This is how
//! traffic is paused.
//!
//! [`event_queue`] decides the order of events, and `agent::tasks::citus` applies the changes.

pub(crate) mod event_queue;

use std::collections::BTreeSet;
use std::fmt;

use howdah_core::cluster::{Cluster, Member};
use howdah_core::types::{MemberName, PgState, Role};
use howdah_postgres::sql::quote_literal;

pub(crate) use howdah_core::types::COORDINATOR;

/// The suffix for the host name of a primary that is about to stop.
const DEMOTED_SUFFIX: &str = "-demoted";

/// Reads the table: `nodeid`, `groupid`, `nodename`, `nodeport`, whether it is the primary's row.
pub(crate) const SELECT_NODES: &str = "SELECT nodeid, groupid, nodename, nodeport, noderole::pg_catalog.text = 'primary' \
     FROM pg_catalog.pg_dist_node WHERE nodecluster = 'default' ORDER BY nodeid";

/// A server's address, which is unique in `pg_dist_node`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Address {
    /// Host name or address, without brackets.
    pub host: String,
    pub port: u16,
}

impl Address {
    /// The address in a member's `conn_url`, or `None` if it has none or several.
    #[must_use]
    pub(crate) fn of(member: &Member) -> Option<Address> {
        let url = howdah_postgres::files::conninfo::Upstream::from_url(member.conn_url.as_deref()?)
            .ok()?;
        let port = match url.port.as_str() {
            "" => 5432,
            port => port.parse().ok()?,
        };
        (!url.host.contains(',')).then_some(Address {
            host: url.host,
            port,
        })
    }

    fn demoted(&self) -> Address {
        Address {
            host: format!("{}{DEMOTED_SUFFIX}", self.host),
            port: self.port,
        }
    }

    /// The real address of a primary that was about to stop.
    fn undemoted(&self) -> Address {
        let host = self.host.strip_suffix(DEMOTED_SUFFIX).unwrap_or(&self.host);
        Address {
            host: host.to_owned(),
            port: self.port,
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// One row of `pg_dist_node`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Row {
    /// `nodeid`.
    pub id: i32,
    /// `groupid`.
    pub group: u32,
    /// `nodename` and `nodeport`.
    pub address: Address,
    /// `noderole`.
    pub primary: bool,
}

/// The addresses that a group's rows should have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Wanted {
    /// Where writes go.
    pub primary: Address,
    /// Where reads may go.
    pub secondaries: BTreeSet<Address>,
}

/// The rows that a group should have according to the store: its leader, and every running standby that may serve reads. Returns `None` unless the
/// leader runs as a primary.
#[must_use]
pub(crate) fn wanted(cluster: &Cluster) -> Option<Wanted> {
    let leader = cluster.leader_member()?;
    let runs = |member: &&Member| member.state == Some(PgState::Running);
    let leads = runs(&leader) && leader.role == Some(Role::Primary);
    let primary = Address::of(leader).filter(|_| leads)?;
    let secondaries = cluster
        .members
        .values()
        .filter(runs)
        .filter(|member| member.role == Some(Role::Replica) && !member.tags.noloadbalance)
        .filter(|member| member.name != leader.name)
        .filter_map(Address::of)
        .filter(|address| *address != primary)
        .collect();
    Some(Wanted {
        primary,
        secondaries,
    })
}

/// The address of the group's leader, or `None` if that is not the member named `leader`.
#[must_use]
pub(crate) fn leader_address(cluster: &Cluster, leader: &MemberName) -> Option<Address> {
    let member = cluster.leader_member()?;
    Address::of(member).filter(|_| member.name == *leader)
}

/// One change of the table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    Add {
        address: Address,
        group: u32,
        primary: bool,
    },
    /// Gives a row another address.
    Move {
        id: i32,
        to: Address,
    },
    Remove {
        address: Address,
    },
}

impl Change {
    /// The SQL statement for this change. `cooldown_ms` is how long a change of a primary waits for running queries before it ends them.
    #[must_use]
    pub(crate) fn sql(&self, cooldown_ms: u32) -> String {
        let place = |address: &Address| {
            format!(
                "{}, {}",
                quote_literal(&address.host).trim_start(),
                address.port
            )
        };
        match self {
            Change::Add {
                address,
                group,
                primary,
            } => format!(
                "SELECT pg_catalog.citus_add_node({}, {group}, '{}', 'default')",
                place(address),
                if *primary { "primary" } else { "secondary" }
            ),
            Change::Move { id, to } => format!(
                "SELECT pg_catalog.citus_update_node({id}, {}, true, {cooldown_ms})",
                place(to)
            ),
            Change::Remove { address } => {
                format!("SELECT pg_catalog.citus_remove_node({})", place(address))
            }
        }
    }
}

/// The changes that pause a group's traffic before its primary stops. The primary's row gets an address that does not exist, and queries to the group
/// wait for as long as the transaction is open.
#[must_use]
pub(crate) fn pause(rows: &[Row]) -> Vec<Change> {
    let holder = rows.iter().find(|row| row.primary);
    let parked = holder.map(|row| (row.id, row.address.undemoted().demoted()));
    parked
        .filter(|(_, to)| !taken(rows, to))
        .map(|(id, to)| Change::Move { id, to })
        .into_iter()
        .collect()
}

/// The changes that give the primary's row this address. If a secondary's row had it, that row gets the former primary's address. Empty if the
/// primary's row already has the address.
#[must_use]
pub(crate) fn swap(rows: &[Row], group: u32, primary: &Address) -> Vec<Change> {
    let candidate = rows
        .iter()
        .find(|row| !row.primary && row.address == *primary);
    let remove = |row: &Row| Change::Remove {
        address: row.address.clone(),
    };
    let Some(holder) = rows.iter().find(|row| row.primary) else {
        let add = Change::Add {
            address: primary.clone(),
            group,
            primary: true,
        };
        return candidate.map(remove).into_iter().chain([add]).collect();
    };
    if holder.address == *primary {
        return Vec::new();
    }
    let promote = Change::Move {
        id: holder.id,
        to: primary.clone(),
    };
    let Some(candidate) = candidate else {
        return vec![promote];
    };
    let former = holder.address.undemoted();
    let parked = (holder.address == former).then(|| former.demoted());
    let in_the_way = match &parked {
        Some(parked) => taken(rows, parked),
        None => taken(rows, &former),
    };
    if in_the_way {
        // No sequence of this module's changes leaves such rows. Remove the candidate's row, because no shard refers to it.
        return vec![remove(candidate), promote];
    }
    let park = parked.map(|to| Change::Move { id: holder.id, to });
    let demote = Change::Move {
        id: candidate.id,
        to: former,
    };
    park.into_iter().chain([demote, promote]).collect()
}

/// The changes that bring a group's rows in line with `wanted`. If the primary changes, the rest is left for the next call, because secondaries are
/// added and removed only while the primary's row is correct. Rows of secondaries that are gone are reused for new ones.
#[must_use]
pub(crate) fn settle(rows: &[Row], group: u32, wanted: &Wanted) -> Vec<Change> {
    let changes = swap(rows, group, &wanted.primary);
    if !changes.is_empty() {
        return changes;
    }
    let mut gone = rows
        .iter()
        .filter(|row| !row.primary && !wanted.secondaries.contains(&row.address));
    let new = wanted
        .secondaries
        .iter()
        .filter(|address| !taken(rows, address));
    let mut changes = Vec::new();
    let mut added = Vec::new();
    for address in new {
        match gone.next() {
            Some(row) => changes.push(Change::Move {
                id: row.id,
                to: address.clone(),
            }),
            None => added.push(Change::Add {
                address: address.clone(),
                group,
                primary: false,
            }),
        }
    }
    changes.extend(gone.map(|row| Change::Remove {
        address: row.address.clone(),
    }));
    changes.extend(added);
    changes
}

fn taken(rows: &[Row], address: &Address) -> bool {
    rows.iter().any(|row| row.address == *address)
}

/// Whether Citus made this slot to move or split a shard. Only Citus may drop such a slot (spec/postgres-management.md §11.5).
#[must_use]
pub(crate) fn is_own_slot(name: &str, plugin: Option<&str>) -> bool {
    match plugin {
        Some("pgoutput") => name.starts_with("citus_shard_move_slot_"),
        Some("citus") => name.starts_with("citus_shard_split_slot_"),
        Some(_) | None => false,
    }
}

#[cfg(test)]
mod tests;
