//! Computes from the members' reports where connections go and which ones must end. This module is pure: no sockets, no clock.
//!
//! The routes are computed from the whole state each time. A member's own report counts while its stream is connected. Otherwise, for example while
//! its agent restarts or its host is gone, its document in the store counts, as the other members report it. The holder of the leader key is taken
//! from the report with the key's latest revision. Reports from another cluster are ignored, even if it has the same name.

mod report;
mod stale;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use howdah_core::types::{MemberName, Revision, SystemId};

use crate::identity::{ExpectedIdentity, ReportedIdentity};
use core::net::{IpAddr, SocketAddr};

pub use report::{Availability, ClusterSnapshot, ListedMember, Report, gets_wal};
use stale::StaleStandbys;

/// Which of the two ports a connection came to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Port {
    /// Read-write: the primary.
    Primary,
    /// Read-only: a replica.
    Replica,
}

impl Port {
    /// The name of the role that this port leads to.
    pub fn name(self) -> &'static str {
        match self {
            Port::Primary => "primary",
            Port::Replica => "replicas",
        }
    }
}

/// The settings for routing to replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rules {
    /// The most bytes that a replica may lag, or `None` for no limit.
    pub maximum_lag: Option<u64>,
    /// Whether the primary takes read-only connections while no replica is available.
    pub read_from_primary: bool,
}

/// A server that connections can go to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend {
    pub name: MemberName,
    /// Host and port, as the member publishes them.
    pub host: String,
    pub port: u16,
    /// The resolved addresses of the host, filled in by the thread that can look names up.
    pub addresses: Vec<SocketAddr>,
}

/// Where new connections go, and which existing ones may stay.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Routes {
    pub primary: Option<Backend>,
    pub replicas: Vec<Backend>,
    /// The primary that is about to stop, and gets no new clients.
    pub stopping_primary: Option<Backend>,
    /// Every running server of the cluster. Used for cancel requests, which name no server.
    servers: Vec<Backend>,
    /// A leader may have been replaced without knowing it. A commit that is cancelled there would report success and be lost.
    pub drops_cancels: bool,
    /// This router's member is partitioned from the cluster (`partition`).
    pub is_partitioned: bool,
    /// The members that are about to stop, each with the local ports of the sessions that it ends itself.
    pub draining: BTreeMap<MemberName, Vec<u16>>,
    /// The running standbys that get no readers, because the leader's WAL does not reach them (`stale`).
    pub stale: BTreeSet<MemberName>,
    /// The members on which read-write sessions may stay, or `None` if nothing is known yet.
    writers: Option<BTreeSet<MemberName>>,
    /// The members on which read-only sessions may stay, or `None` if nothing is known yet.
    readers: Option<BTreeSet<MemberName>>,
}

impl Routes {
    /// Whether a session of this port may stay at this member.
    pub fn keeps(&self, port: Port, member: &MemberName) -> bool {
        let kept = match port {
            Port::Primary => &self.writers,
            Port::Replica => &self.readers,
        };
        kept.as_ref().is_none_or(|kept| kept.contains(member))
    }

    /// Whether a session should move: it is read-only and on the primary, although replicas are available.
    pub fn has_better(&self, port: Port, member: &MemberName) -> bool {
        let is_here = |backend: &Backend| backend.name == *member;
        let stands_in = self.replicas.iter().any(is_here);
        let leads = self.primary.as_ref().is_some_and(is_here);
        port == Port::Replica && leads && !stands_in && !self.replicas.is_empty()
    }

    /// Every backend in these routes.
    pub fn backends_mut(&mut self) -> impl Iterator<Item = &mut Backend> {
        let routed = self.primary.iter_mut().chain(&mut self.replicas);
        routed
            .chain(&mut self.stopping_primary)
            .chain(&mut self.servers)
    }

    /// The servers that may have sessions of this port, through any router.
    pub fn in_use(&self, port: Port) -> &[Backend] {
        match (port, &self.primary) {
            (Port::Primary, Some(primary)) => std::slice::from_ref(primary),
            _ => &self.servers,
        }
    }
}

/// The key under which the store's own snapshots are kept, in place of a member's URL.
pub const STORE_KEY: &str = "";

/// Identifies the cluster that a report describes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct ClusterIdentity {
    scope: String,
    /// See [`ClusterSnapshot::system_ids`].
    system_ids: Option<Vec<SystemId>>,
}

impl ClusterIdentity {
    fn agrees(&self, other: &ClusterIdentity) -> bool {
        let is_same_data = match (&self.system_ids, &other.system_ids) {
            (Some(these), Some(those)) => {
                these == those || these.iter().any(|id| those.contains(id))
            }
            _ => true,
        };
        self.scope == other.scope && is_same_data
    }
}

/// The last report from each URL, and the cluster that the router follows.
#[derive(Debug, Default)]
pub struct RoutingState {
    /// The cluster's name. If it is empty, it is taken from the members' reports.
    scope: String,
    /// The source that decides which cluster to follow: the store, or the agent beside this router. With `None`, the majority decides.
    authority: Option<String>,
    /// The seed URLs that have neither reported nor failed yet.
    pending_seeds: BTreeSet<String>,
    ours: ClusterIdentity,
    reports: BTreeMap<String, ReceivedReport>,
    /// The identity of the member at each URL that streams no reports.
    owners: BTreeMap<String, ReportedIdentity>,
    /// The last holder of the leader key, as it was last listed. In failsafe mode it goes on as the primary after its keys have expired.
    last_leader: Option<ListedMember>,
    stale: StaleStandbys,
    count: u64,
}

#[derive(Debug)]
struct ReceivedReport {
    /// The reporting member and its own availability, or `None` for the store.
    itself: Option<(MemberName, Availability)>,
    /// See [`Report::spared_ports`].
    spared_ports: Option<Vec<u16>>,
    /// See [`Report::failsafe`].
    failsafe: Vec<ListedMember>,
    cluster_id: ClusterIdentity,
    /// The source's last snapshot of the store.
    seen: Option<ClusterSnapshot>,
    /// How recent `seen` is: the leader key's revision, and whether the key was seen to vanish after it.
    rank: (Revision, bool),
    is_connected: bool,
    /// Whether the source can currently read the store.
    is_current: bool,
    /// The sequence number of the report.
    at: u64,
}

impl ReceivedReport {
    fn fork(&self) -> Option<&str> {
        self.seen.as_ref()?.fork.as_deref()
    }
}

impl RoutingState {
    /// Creates the state for the cluster `scope`. If `scope` is empty, the members at the `seeds` determine the cluster.
    pub fn new(scope: &str, authority: Option<String>, seeds: &BTreeSet<String>) -> RoutingState {
        RoutingState {
            scope: scope.to_owned(),
            authority,
            pending_seeds: seeds.clone(),
            ..RoutingState::default()
        }
    }

    /// Records a member's report from this URL.
    pub fn hear(&mut self, url: &str, report: Report) {
        self.owners.remove(url);
        let its_own = report.system_id.map(|id| vec![id]);
        let cluster_id = ClusterIdentity {
            scope: report.scope,
            system_ids: match &report.cluster {
                Some(seen) => seen.system_ids.clone(),
                None => its_own,
            },
        };
        let itself = Some((report.member, report.itself));
        self.take(url, itself, cluster_id, report.cluster);
        if let Some(received) = self.reports.get_mut(url) {
            received.spared_ports = report.spared_ports;
            received.failsafe = report.failsafe;
        }
    }

    /// Records a snapshot that the router has read from the store itself.
    pub fn record_store_snapshot(&mut self, seen: Option<ClusterSnapshot>) {
        let cluster_id = ClusterIdentity {
            scope: self.scope.clone(),
            system_ids: match &seen {
                Some(seen) => seen.system_ids.clone(),
                None => self.ours.system_ids.clone(),
            },
        };
        self.take(STORE_KEY, None, cluster_id, seen);
    }

    fn take(
        &mut self,
        url: &str,
        itself: Option<(MemberName, Availability)>,
        cluster_id: ClusterIdentity,
        cluster: Option<ClusterSnapshot>,
    ) {
        self.count += 1;
        // Revisions of different clusters cannot be compared.
        let before =
            (self.reports.remove(url)).filter(|before| before.cluster_id.agrees(&cluster_id));
        let rank = before.as_ref().map_or((Revision(0), true), |it| it.rank);
        let rank = match cluster.as_ref().map(|seen| &seen.leader) {
            None => rank,
            Some(Some((_, revision))) => (*revision, false),
            Some(None) => (rank.0, true),
        };
        let received = ReceivedReport {
            itself,
            spared_ports: None,
            failsafe: Vec::new(),
            cluster_id,
            is_current: cluster.is_some(),
            seen: cluster.or(before.and_then(|before| before.seen)),
            rank,
            is_connected: true,
            at: self.count,
        };
        self.reports.insert(url.to_owned(), received);
        self.pending_seeds.remove(url);
        self.choose_cluster();
        if let Some(seen) = self.latest()
            && let Some((name, _)) = &seen.leader
            && let Some(leader) = seen.members.iter().find(|member| member.name == *name)
        {
            self.last_leader = Some(leader.clone());
        }
    }

    /// The members in the store. Until another member has the key, that includes the last leader and those that failsafe mode has made known.
    fn members(&self) -> impl Iterator<Item = &ListedMember> {
        let seen = self.latest();
        let listed = seen.map_or(&[][..], |seen| &seen.members);
        let is_vacant = seen.is_none_or(|seen| seen.leader.is_none());
        let reported = self
            .ours()
            .filter(|it| it.is_connected)
            .flat_map(|it| &it.failsafe);
        let unlisted = (self.last_leader.iter().chain(reported))
            .filter(move |known| is_vacant && listed.iter().all(|it| it.name != known.name));
        listed.iter().chain(unlisted)
    }

    /// Decides which cluster to follow: that of `authority`, or else the one that most members report. A tie keeps the current choice.
    fn choose_cluster(&mut self) {
        let authority = self
            .authority
            .as_ref()
            .and_then(|authority| self.reports.get(authority));
        let authority = authority.map(|received| &received.cluster_id);
        let is_named = |received: &&ReceivedReport| {
            self.scope.is_empty() || received.cluster_id.scope == self.scope
        };
        let all = || self.reports.values().filter(is_named);
        // Count names, because a member may report at two URLs: a seed and its own.
        let votes = |cluster_id: &ClusterIdentity| {
            let agree = all().filter(|received| received.cluster_id.agrees(cluster_id));
            let names = agree.filter_map(|received| Some(&received.itself.as_ref()?.0));
            names.collect::<BTreeSet<_>>().len()
        };
        let chosen = authority.or_else(|| {
            let all = all().map(|received| &received.cluster_id);
            all.max_by_key(|cluster_id| {
                let is_before = cluster_id.agrees(&self.ours);
                (
                    cluster_id.system_ids.is_some(),
                    votes(cluster_id),
                    is_before,
                )
            })
        });
        // A report without system identifiers does not erase the known ones.
        let is_new = |it: &&ClusterIdentity| it.system_ids.is_some() || !it.agrees(&self.ours);
        if let Some(chosen) = chosen.filter(is_new).cloned() {
            self.ours = chosen;
        }
    }

    /// The reports that describe the followed cluster.
    fn ours(&self) -> impl Iterator<Item = &ReceivedReport> {
        // A volume that has continued alone has the same name and data, and higher revisions.
        let fork = (self.authority.as_ref()).and_then(|it| self.reports.get(it)?.fork());
        self.reports.values().filter(move |received| {
            received.cluster_id.agrees(&self.ours)
                && fork
                    .zip(received.fork())
                    .is_none_or(|(ours, theirs)| ours == theirs)
        })
    }

    /// Records that the stream from this URL is disconnected. Its last report is kept.
    pub fn lose(&mut self, url: &str) {
        self.pending_seeds.remove(url);
        if let Some(received) = self.reports.get_mut(url) {
            received.is_connected = false;
            received.is_current = false;
        }
    }

    /// Drops everything about a URL that is no longer followed.
    pub fn forget(&mut self, url: &str) {
        self.reports.remove(url);
        self.owners.remove(url);
    }

    /// Records which member answers at this URL.
    pub fn record_identity(&mut self, url: &str, owner: ReportedIdentity) {
        self.owners.insert(url.to_owned(), owner);
    }

    /// The identity with which the member `name` must introduce itself.
    fn expected_identity(&self, name: &MemberName) -> ExpectedIdentity {
        ExpectedIdentity {
            scope: self.ours.scope.clone(),
            name: name.clone(),
            system_ids: self.ours.system_ids.clone().unwrap_or_default(),
        }
    }

    /// Returns the URL of a member's REST API, and the identity that must answer there.
    pub fn api_endpoint(&self, name: &MemberName) -> Option<(String, ExpectedIdentity)> {
        let member = self.members().find(|member| member.name == *name)?;
        Some((member.api_url.clone()?, self.expected_identity(name)))
    }

    /// Describes who answers at this member's URL, if it is not the member itself.
    fn stranger(&self, member: &ListedMember) -> Option<String> {
        let url = member.api_url.as_ref()?;
        if self.self_reported_availability(&member.name).is_some() {
            return None;
        }
        let expected = self.expected_identity(&member.name);
        let received = self
            .reports
            .get(url)
            .filter(|received| received.is_connected);
        match received.and_then(|received| Some((&received.cluster_id, received.itself.as_ref()?)))
        {
            Some((cluster_id, (name, _))) => {
                let reported = ReportedIdentity {
                    scope: Some(cluster_id.scope.clone()),
                    name: Some(name.to_string()),
                    system_id: cluster_id
                        .system_ids
                        .iter()
                        .flatten()
                        .next_back()
                        .map(|id| id.to_string()),
                };
                let is_foreign = !cluster_id.agrees(&self.ours);
                let unnamed = || "a member of another cluster has this address".to_owned();
                expected
                    .other(&reported)
                    .or_else(|| is_foreign.then(unnamed))
            }
            None => expected.other(self.owners.get(url)?),
        }
    }

    /// The members at whose URL another member answers, each with a description of that one.
    pub fn misdirected_members(&self) -> BTreeMap<MemberName, String> {
        let members = self.latest().map_or(&[][..], |seen| &seen.members);
        // The members of a new cluster learn its system identifier one after the other. That does not make them members of another cluster.
        let is_being_created = |member: &&ListedMember| {
            let received = member
                .api_url
                .as_ref()
                .and_then(|url| self.reports.get(url));
            received.is_some_and(|received| {
                let mut ids = [&received.cluster_id.system_ids, &self.ours.system_ids]
                    .into_iter()
                    .flatten();
                received.cluster_id.scope == self.ours.scope && ids.any(Vec::is_empty)
            })
        };
        let found = members
            .iter()
            .filter(|member| !is_being_created(member))
            .map(|member| (&member.name, self.stranger(member)));
        found
            .filter_map(|(name, who)| Some((name.clone(), who?)))
            .collect()
    }

    /// The configured name of the cluster, or else the reported one.
    pub fn scope(&self) -> &str {
        match self.scope.as_str() {
            "" => &self.ours.scope,
            configured => configured,
        }
    }

    /// The name of the cluster that the members report, if none of them reports the configured one.
    pub fn other_scope(&self) -> Option<&str> {
        let mut scopes = self.reports.values().map(|it| it.cluster_id.scope.as_str());
        let first = scopes.clone().next()?;
        (!self.scope.is_empty() && scopes.all(|it| it != self.scope)).then_some(first)
    }

    /// The URLs of all members' REST APIs.
    pub fn api_urls(&self) -> impl Iterator<Item = &str> {
        self.members()
            .filter_map(|member| member.api_url.as_deref())
    }

    /// The seeds, and the URLs of the members that report at none of them. A router without the secret could not open those that need TLS.
    pub fn urls_to_follow(&self, seeds: &BTreeSet<String>) -> BTreeSet<String> {
        let heard = seeds
            .iter()
            .filter_map(|it| self.reports.get(it))
            .filter(|it| it.is_connected && it.cluster_id.agrees(&self.ours));
        let heard: Vec<&MemberName> = heard
            .filter_map(|it| Some(&it.itself.as_ref()?.0))
            .collect();
        let others = self.members().filter(|it| !heard.contains(&&it.name));
        others
            .filter_map(|it| it.api_url.as_ref())
            .chain(seeds)
            .cloned()
            .collect()
    }

    /// The URLs at which members of this cluster currently stream reports.
    pub fn reporting_urls(&self) -> Vec<String> {
        let heard = self
            .reports
            .iter()
            .filter(|(_, received)| received.is_connected);
        let members = heard.filter(|(_, received)| received.itself.is_some());
        let ours = members.filter(|(_, received)| received.cluster_id.agrees(&self.ours));
        ours.map(|(url, _)| url.clone()).collect()
    }

    /// The most recent snapshot of the store. Sources that can currently read the store take precedence, because a new store restarts revisions.
    fn latest(&self) -> Option<&ClusterSnapshot> {
        // Configured members that have not reported yet could say that this is another cluster.
        if self.authority.is_none() && self.ours().count() <= self.pending_seeds.len() {
            return None;
        }
        let known = self.ours().filter(|received| received.seen.is_some());
        let latest = known.max_by_key(|received| (received.is_current, received.rank, received.at));
        latest?.seen.as_ref()
    }

    /// A member's availability according to its own latest report, or `None` if it is not connected.
    fn self_reported_availability(&self, member: &MemberName) -> Option<Availability> {
        let last = self.heard().filter(|(_, name, _)| *name == member);
        last.max_by_key(|(at, ..)| *at).map(|(.., itself)| itself)
    }

    /// Whether nobody has the leader key, and a connected member has promised this one not to take it. Only a primary that serves asks for that.
    fn has_promise(&self, leader: &MemberName) -> bool {
        let mut known = (self.ours().filter(|it| it.is_connected)).flat_map(|it| &it.failsafe);
        // A leader lists the members whose promises it has, too, but without their servers.
        known.any(|it| it.name == *leader && it.address.is_some())
            && self.latest().is_some_and(|seen| seen.leader.is_none())
    }

    /// The connected members, each with the sequence number and the availability of its last report.
    fn heard(&self) -> impl Iterator<Item = (u64, &MemberName, Availability)> {
        let heard = self.ours().filter(|received| received.is_connected);
        heard.filter_map(|received| {
            let (name, itself) = received.itself.as_ref()?;
            Some((received.at, name, *itself))
        })
    }

    /// The cluster's `drain_timeout`, if it is set and known.
    pub fn drain_timeout(&self) -> Option<Duration> {
        self.latest()?.drain_timeout
    }

    /// The number of members in the store.
    pub fn member_count(&self) -> usize {
        self.latest().map_or(0, |seen| seen.members.len())
    }

    /// Whether the router hears neither the store, nor a primary, nor most members. Patroni's members cannot be heard, so with one it never is.
    pub fn is_alone(&self) -> bool {
        let heard: BTreeSet<&MemberName> = self.heard().map(|(_, name, _)| name).collect();
        let count = self.member_count();
        count > 1
            && heard.len() * 2 <= count
            && self.owners.is_empty()
            && !self.ours().any(|received| received.is_current)
            && !self.heard().any(|(.., itself)| itself.primary)
    }

    /// Whether the leader has said that it is ending its sessions.
    #[must_use]
    pub fn is_primary_draining(&self, routes: &Routes) -> bool {
        let leader = self.latest().and_then(|seen| seen.leader.as_ref());
        let leader = leader.map(|(name, _)| name);
        let leader = leader.or(routes.primary.as_ref().map(|backend| &backend.name));
        let itself = leader.and_then(|name| self.self_reported_availability(name));
        itself.is_some_and(|itself| itself.draining)
    }

    /// A member's availability, from the best source that there is.
    fn availability(&self, member: &ListedMember) -> Availability {
        match self.self_reported_availability(&member.name) {
            Some(own) => own,
            None if self.stranger(member).is_some() => Availability::default(),
            None if self.has_promise(&member.name) => Availability {
                primary: true,
                runs: true,
                ..Availability::default()
            },
            None => member.availability,
        }
    }

    /// The member that leads.
    fn holder(&self) -> Option<&ListedMember> {
        let seen = self.latest()?;
        match &seen.leader {
            Some((name, _)) => seen.members.iter().find(|member| member.name == *name),
            // In a paused cluster and in failsafe mode, the primary keeps running without the key.
            None => self.members().find(|member| {
                member.address.is_some()
                    && (self.self_reported_availability(&member.name))
                        .map_or_else(|| self.has_promise(&member.name), |own| own.primary)
            }),
        }
    }

    pub fn routes(&self, rules: Rules) -> Routes {
        let Some(seen) = self.latest() else {
            return Routes::default();
        };
        let availability = |member: &ListedMember| self.availability(member);
        let find = |name: &MemberName| seen.members.iter().find(|member| member.name == *name);
        let holder = self.holder();
        let primary = holder.filter(|member| availability(member).primary);
        let is_near = |lag| rules.maximum_lag.is_none_or(|most| lag <= most);
        let mut replicas: Vec<Backend> = (seen.members.iter())
            .filter(|member| holder.is_none_or(|holder| holder.name != member.name))
            .filter(|member| availability(member).replica && is_near(availability(member).lag))
            .filter(|member| !self.stale.contains(&member.name))
            .filter_map(backend)
            .collect();
        if replicas.is_empty() && rules.read_from_primary {
            let stand_in = holder.filter(|member| availability(member).runs);
            replicas.extend(stand_in.and_then(backend));
        }
        let heard: BTreeSet<MemberName> = self.heard().map(|(_, name, _)| name.clone()).collect();
        let writers = match (&seen.leader, primary) {
            (Some((name, _)), _) => BTreeSet::from([name.clone()]),
            (None, Some(primary)) => BTreeSet::from([primary.name.clone()]),
            // Keep the sessions of connected members: a server that its agent stops tells its clients itself why they are disconnected.
            (None, None) => heard.clone(),
        };
        let running = seen
            .members
            .iter()
            .filter(|member| availability(member).runs);
        let servers = running.filter_map(backend).collect();
        let stale = (seen.members.iter())
            .filter(|member| availability(member).replica && self.stale.contains(&member.name));
        let members = seen.members.iter().map(|member| member.name.clone());
        let is_sorted = |name: &MemberName| find(name).is_none_or(|it| !availability(it).missorted);
        let keeps_readers = |name: &MemberName| is_sorted(name) && !self.stale.contains(name);
        Routes {
            primary: primary.and_then(backend),
            stopping_primary: holder
                .filter(|member| availability(member).draining)
                .and_then(backend),
            replicas,
            servers,
            drops_cancels: seen.members.iter().any(|it| availability(it).isolated),
            is_partitioned: false,
            draining: (self.ours().filter(|it| it.is_connected))
                .filter_map(|it| Some((it.itself.as_ref()?.0.clone(), it.spared_ports.clone()?)))
                .collect(),
            stale: stale.map(|member| member.name.clone()).collect(),
            writers: Some(writers),
            readers: Some(members.chain(heard).filter(keeps_readers).collect()),
        }
    }
}

/// Whether this is a loopback address or `localhost`, as opposed to a name that happens to resolve to one.
pub fn is_loopback_name(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|it| it.is_loopback())
}

fn backend(member: &ListedMember) -> Option<Backend> {
    let (host, port) = member.address.clone()?;
    Some(Backend {
        name: member.name.clone(),
        host,
        port,
        addresses: Vec::new(),
    })
}
