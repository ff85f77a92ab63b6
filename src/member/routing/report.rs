//! What a member tells routers about itself and the cluster.

use std::time::Duration;

use howdah_core::cluster::{Cluster, Initialize, Member, Tags, agent_version, lag};
use howdah_core::types::{MemberName, PgState, ReplicationState, Revision, Role, SystemId};

/// The first version of Patroni whose members publish their `replication_state`.
const PUBLISHES_REPLICATION_STATE: (u32, u32, u32) = (3, 0, 4);

/// Finds the host and port in a member's `conn_url`.
type AddressOf = fn(&str) -> Option<(String, u16)>;

/// One event: the member's whole report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The cluster's name.
    pub scope: String,
    pub member: MemberName,
    /// The system identifier of the member's data directory, if it has one.
    pub system_id: Option<SystemId>,
    /// The member's own availability, which is more reliable than its document in the store.
    pub itself: Availability,
    /// Set once routers are to end their sessions to this member between transactions. It has the client ports of those that must stay.
    pub spared_ports: Option<Vec<u16>>,
    /// The member's last snapshot of the store, or `None` if the store does not answer.
    pub cluster: Option<ClusterSnapshot>,
    /// The members that failsafe mode has made known, and that the store may not list: the leader that has this member's promise, or the members
    /// whose promises this leader has.
    pub failsafe: Vec<ListedMember>,
}

/// Which connections a member can take.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Availability {
    /// The member leads, and its PostgreSQL takes writes.
    pub primary: bool,
    /// The member is a running replica that takes part in load balancing.
    pub replica: bool,
    /// The member's PostgreSQL answers queries, in any role.
    pub runs: bool,
    /// PostgreSQL is about to stop as planned, and its sessions are being ended between transactions.
    pub draining: bool,
    /// The member leads, hears nobody, and may have been replaced.
    pub isolated: bool,
    /// The member's system does not sort text as the indexes do, so its queries would miss rows.
    pub missorted: bool,
    /// See [`gets_wal`].
    pub gets_wal: Option<bool>,
    /// The bytes of WAL that the member has not replayed.
    pub lag: u64,
}

/// The part of a snapshot of the store that routers need.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterSnapshot {
    /// The holder of the leader key, and the key's revision. A higher revision is more recent.
    pub leader: Option<(MemberName, Revision)>,
    /// The system identifiers that the members' data may have. Empty before the cluster is initialised, and `None` if unknown.
    pub system_ids: Option<Vec<SystemId>>,
    /// The id of the cluster's [`howdah_core::cluster::Fork`]. Empty if it has none, and `None` if unknown.
    pub fork: Option<String>,
    pub members: Vec<ListedMember>,
    /// The cluster's `drain_timeout`, if it is set.
    pub drain_timeout: Option<Duration>,
    /// The cluster's `ttl`. It is `None` in a snapshot from a member of 0.4.0, which does not say who streams either.
    pub ttl: Option<Duration>,
    /// The holder of the leader key leads a standby cluster.
    pub has_standby_leader: bool,
}

/// One member, as its document in the store describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedMember {
    pub name: MemberName,
    /// The host and port of the member's PostgreSQL.
    pub address: Option<(String, u16)>,
    /// The URL of the member's REST API.
    pub api_url: Option<String>,
    /// The standby from which the member streams, by its tag `replicatefrom`.
    pub cascades_from: Option<MemberName>,
    /// The availability according to the member's document.
    pub availability: Availability,
}

impl ClusterSnapshot {
    /// Extracts what routers need from a snapshot of the store, except for the settings.
    #[must_use]
    pub fn of(cluster: &Cluster, address_of: AddressOf) -> ClusterSnapshot {
        let leader = cluster.leader.as_ref();
        ClusterSnapshot {
            leader: leader.map(|leader| (leader.name.clone(), leader.revision)),
            system_ids: match cluster.initialize {
                Initialize::Absent | Initialize::InProgress => Some(Vec::new()),
                Initialize::Done(_) | Initialize::Invalid(_) => {
                    Some(cluster.system_ids()).filter(|ids| !ids.is_empty())
                }
            },
            members: (cluster.members.values())
                .map(|member| listed(cluster, member, address_of))
                .collect(),
            fork: Some(
                (cluster.primaries.fork.as_ref()).map_or_else(String::new, |it| it.id.clone()),
            ),
            drain_timeout: None,
            ttl: None,
            has_standby_leader: (cluster.leader_member())
                .is_some_and(|it| it.role == Some(Role::StandbyLeader)),
        }
    }
}

/// Whether a member gets WAL as it is meant to: it streams, or its tag `nostream` makes it follow the archive. `answered` says whether its last status
/// query succeeded. Returns `None` for a running server that could not be asked, which may well stream.
#[must_use]
pub fn gets_wal(
    tags: &Tags,
    state: PgState,
    answered: bool,
    replication: Option<ReplicationState>,
) -> Option<bool> {
    if tags.nostream || replication == Some(ReplicationState::Streaming) {
        return Some(true);
    }
    (answered || state != PgState::Running).then_some(false)
}

/// Describes a member from its document. Routers use this while they get no report from the member itself.
fn listed(cluster: &Cluster, member: &Member, address_of: AddressOf) -> ListedMember {
    let runs = member.state == Some(PgState::Running) && !member.is_missorted;
    let leads = cluster.is_led_by(&member.name);
    let replayed = member.replay_lsn.or(member.xlog_location);
    let tells = agent_version(member).is_some_and(|it| it >= PUBLISHES_REPLICATION_STATE);
    let answered = member.xlog_location.is_some();
    let upstream = (cluster.upstream_of(member))
        .filter(|it| !cluster.is_led_by(&it.name) && !member.tags.nostream);
    ListedMember {
        name: member.name.clone(),
        cascades_from: upstream.map(|it| it.name.clone()),
        address: (member.conn_url.as_deref()).and_then(address_of),
        api_url: member.api_url.clone(),
        availability: Availability {
            primary: runs && leads && member.role == Some(Role::Primary),
            replica: runs
                && !leads
                && !member.tags.noloadbalance
                && member.role == Some(Role::Replica),
            runs,
            draining: false,
            isolated: false,
            missorted: member.is_missorted,
            gets_wal: (member.state.filter(|_| tells)).and_then(|state| {
                gets_wal(&member.tags, state, answered, member.replication_state)
            }),
            lag: replayed.map_or(0, |replayed| lag::behind_optime(cluster, replayed)),
        },
    }
}
