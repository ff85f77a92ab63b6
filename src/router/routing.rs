//! From what members say to where connections go, and which of them end. Pure: no sockets, no clock.
//!
//! The whole state is looked at each time. What a member says of itself counts for as long as it is heard; of one that is not, because
//! its agent is being restarted or its host is gone, the others say what its document in the store says. Who holds the leader key is said
//! by whoever knows the key's latest revision. What members of another cluster say counts for nothing, whatever its name is.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use crate::peers::{Introduction, Sought};
use crate::pooler::Primary;
use crate::types::{MemberName, Revision, SystemId};

use super::report::{Availability, Listed, Report, Seen};

/// Which of the two ports a connection came to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Port {
    /// Read-write: the primary.
    Primary,
    /// Read-only: a replica.
    Replica,
}

impl Port {
    /// The name of the role that this port leads to.
    pub(super) fn name(self) -> &'static str {
        match self {
            Port::Primary => "primary",
            Port::Replica => "replicas",
        }
    }
}

/// What may be set about replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Rules {
    /// Bytes that one may be behind; `None`: any number.
    pub(super) maximum_lag: Option<u64>,
    /// The primary takes their place while there is none.
    pub(super) read_from_primary: bool,
}

/// A server that connections can go to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Backend {
    pub(super) name: MemberName,
    /// Host and port, as the member publishes them.
    pub(super) host: String,
    pub(super) port: u16,
    /// The resolved addresses of the host, filled in by the thread that can look names up.
    pub(super) addresses: Vec<SocketAddr>,
}

/// Where connections go, and which may stay where they are.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Routes {
    pub(super) primary: Option<Backend>,
    pub(super) replicas: Vec<Backend>,
    /// Every server of the cluster that runs, for what does not name its own.
    servers: Vec<Backend>,
    /// Members that may still be the primary of somebody's session; `None`: nothing is known.
    writers: Option<BTreeSet<MemberName>>,
    /// Members of the cluster.
    readers: Option<BTreeSet<MemberName>>,
}

impl Routes {
    /// Whether a session of this port may stay at this member.
    pub(super) fn keeps(&self, port: Port, member: &MemberName) -> bool {
        let kept = match port {
            Port::Primary => &self.writers,
            Port::Replica => &self.readers,
        };
        kept.as_ref().is_none_or(|kept| kept.contains(member))
    }

    /// Whether a session of this port is better off elsewhere: one that reads, at the primary, while there are replicas.
    pub(super) fn has_better(&self, port: Port, member: &MemberName) -> bool {
        let is_here = |backend: &Backend| backend.name == *member;
        let stands_in = self.replicas.iter().any(is_here);
        let leads = self.primary.as_ref().is_some_and(is_here);
        port == Port::Replica && leads && !stands_in && !self.replicas.is_empty()
    }

    /// Every server that is named here.
    pub(super) fn backends_mut(&mut self) -> impl Iterator<Item = &mut Backend> {
        let leading = self.primary.iter_mut().chain(&mut self.replicas);
        leading.chain(&mut self.servers)
    }

    /// Where sessions of this port may be, whoever has routed them.
    pub(super) fn in_use(&self, port: Port) -> &[Backend] {
        match (port, &self.primary) {
            (Port::Primary, Some(primary)) => std::slice::from_ref(primary),
            _ => &self.servers,
        }
    }
}

/// In the place of a member's address.
pub(super) const STORE: &str = "";

/// Which cluster somebody speaks of.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct ClusterIdentity {
    scope: String,
    /// See [`Seen::system_ids`].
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

/// Everything that was said last, by the address at which it was said.
#[derive(Debug, Default)]
pub(super) struct RoutingState {
    /// The cluster's name; empty: that of whoever speaks.
    scope: String,
    /// Who knows which cluster this is: the store, or the agent beside this router. `None`: whatever most say.
    judge: Option<String>,
    /// Addresses that were given and have not been heard or tried.
    unheard: BTreeSet<String>,
    ours: ClusterIdentity,
    told: BTreeMap<String, ReceivedReport>,
    /// Who answers at addresses at which nobody tells anything by itself.
    owners: BTreeMap<String, Introduction>,
    count: u64,
}

#[derive(Debug)]
struct ReceivedReport {
    /// Who said it, and what of itself; `None`: the store.
    itself: Option<(MemberName, Availability)>,
    whose: ClusterIdentity,
    /// The last that it knew of the store.
    seen: Option<Seen>,
    /// How late that is: the leader key's revision, and whether the key was seen to vanish after it.
    rank: (Revision, bool),
    is_heard: bool,
    /// The store answers it.
    is_current: bool,
    /// The order in which things were said.
    at: u64,
}

impl RoutingState {
    /// Of this cluster, or of that of whoever is at the `seeds`.
    pub(super) fn new(
        scope: &str,
        judge: Option<String>,
        seeds: &BTreeSet<String>,
    ) -> RoutingState {
        RoutingState {
            scope: scope.to_owned(),
            judge,
            unheard: seeds.clone(),
            ..RoutingState::default()
        }
    }

    /// Takes in what a member said at this address.
    pub(super) fn hear(&mut self, url: &str, report: Report) {
        self.owners.remove(url);
        let its_own = report.system_id.map(|id| vec![id]);
        let whose = ClusterIdentity {
            scope: report.scope,
            system_ids: match &report.cluster {
                Some(seen) => seen.system_ids.clone(),
                None => its_own,
            },
        };
        let itself = Some((report.member, report.itself));
        self.take(url, itself, whose, report.cluster);
    }

    /// Takes in what the store says, where it is asked itself.
    pub(super) fn hear_store(&mut self, seen: Option<Seen>) {
        let whose = ClusterIdentity {
            scope: self.scope.clone(),
            system_ids: match &seen {
                Some(seen) => seen.system_ids.clone(),
                None => self.ours.system_ids.clone(),
            },
        };
        self.take(STORE, None, whose, seen);
    }

    fn take(
        &mut self,
        url: &str,
        itself: Option<(MemberName, Availability)>,
        whose: ClusterIdentity,
        cluster: Option<Seen>,
    ) {
        self.count += 1;
        // Another cluster's revisions have nothing to do with those before.
        let before = (self.told.remove(url)).filter(|before| before.whose.agrees(&whose));
        let rank = before.as_ref().map_or((Revision(0), true), |it| it.rank);
        let rank = match &cluster {
            None => rank,
            Some(Seen {
                leader: Some((_, revision)),
                ..
            }) => (*revision, false),
            Some(Seen { leader: None, .. }) => (rank.0, true),
        };
        let told = ReceivedReport {
            itself,
            whose,
            is_current: cluster.is_some(),
            seen: cluster.or(before.and_then(|before| before.seen)),
            rank,
            is_heard: true,
            at: self.count,
        };
        self.told.insert(url.to_owned(), told);
        self.unheard.remove(url);
        self.judge_whose();
    }

    /// Which cluster this is: the one that most speak for, and as before if as many speak for another one.
    fn judge_whose(&mut self) {
        let judge = self.judge.as_ref().and_then(|judge| self.told.get(judge));
        let judge = judge.map(|told| &told.whose);
        let is_named =
            |told: &&ReceivedReport| self.scope.is_empty() || told.whose.scope == self.scope;
        let all = || self.told.values().filter(is_named);
        // A member may be heard at two addresses, the one that was given and its own.
        let votes = |whose: &ClusterIdentity| {
            let agree = all().filter(|told| told.whose.agrees(whose));
            let names = agree.filter_map(|told| Some(&told.itself.as_ref()?.0));
            names.collect::<BTreeSet<_>>().len()
        };
        let chosen = judge.or_else(|| {
            let all = all().map(|told| &told.whose);
            all.max_by_key(|whose| {
                let is_before = whose.agrees(&self.ours);
                (whose.system_ids.is_some(), votes(whose), is_before)
            })
        });
        // Who does not say whose data it means takes nothing back.
        let is_news = |it: &&ClusterIdentity| it.system_ids.is_some() || !it.agrees(&self.ours);
        if let Some(chosen) = chosen.filter(is_news).cloned() {
            self.ours = chosen;
        }
    }

    /// What was said of this cluster.
    fn ours(&self) -> impl Iterator<Item = &ReceivedReport> {
        let told = self.told.values();
        told.filter(|told| told.whose.agrees(&self.ours))
    }

    /// Nobody speaks at this address any more; what was said there is all that is known.
    pub(super) fn lose(&mut self, url: &str) {
        self.unheard.remove(url);
        if let Some(told) = self.told.get_mut(url) {
            told.is_heard = false;
            told.is_current = false;
        }
    }

    /// Nobody is asked at this address any more.
    pub(super) fn forget(&mut self, url: &str) {
        self.told.remove(url);
        self.owners.remove(url);
    }

    /// Who answers at this address.
    pub(super) fn hear_owner(&mut self, url: &str, owner: Introduction) {
        self.owners.insert(url.to_owned(), owner);
    }

    /// A member as it has to introduce itself.
    fn sought(&self, name: &MemberName) -> Sought {
        Sought {
            scope: self.ours.scope.clone(),
            name: name.clone(),
            system_ids: self.ours.system_ids.clone().unwrap_or_default(),
        }
    }

    /// Where to ask something of this member, and who has to answer there.
    pub(super) fn whom_to_ask(&self, name: &MemberName) -> Option<(String, Sought)> {
        let members = &self.latest()?.members;
        let member = members.iter().find(|member| member.name == *name)?;
        Some((member.api_url.clone()?, self.sought(name)))
    }

    /// Who has the address of this member instead of it, if somebody has.
    fn stranger(&self, member: &Listed) -> Option<String> {
        let url = member.api_url.as_ref()?;
        if self.own_word(&member.name).is_some() {
            return None;
        }
        let sought = self.sought(&member.name);
        let told = self.told.get(url).filter(|told| told.is_heard);
        match told.and_then(|told| Some((&told.whose, told.itself.as_ref()?))) {
            Some((whose, (name, _))) => {
                let said = Introduction {
                    scope: Some(whose.scope.clone()),
                    name: Some(name.to_string()),
                    system_id: whose
                        .system_ids
                        .iter()
                        .flatten()
                        .next_back()
                        .map(|id| id.to_string()),
                };
                let is_foreign = !whose.agrees(&self.ours);
                let unnamed = || "a member of another cluster has this address".to_owned();
                sought.other(&said).or_else(|| is_foreign.then(unnamed))
            }
            None => sought.other(self.owners.get(url)?),
        }
    }

    /// Members whose address somebody else has, and who.
    pub(super) fn strangers(&self) -> BTreeMap<MemberName, String> {
        let members = self.latest().map_or(&[][..], |seen| &seen.members);
        // The members of a new cluster learn its identifier one after the other, and none of them is a stranger for that.
        let is_being_created = |member: &&Listed| {
            let told = member.api_url.as_ref().and_then(|url| self.told.get(url));
            told.is_some_and(|told| {
                let mut ids = [&told.whose.system_ids, &self.ours.system_ids]
                    .into_iter()
                    .flatten();
                told.whose.scope == self.ours.scope && ids.any(Vec::is_empty)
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

    /// The addresses of everybody's REST API.
    pub(super) fn api_urls(&self) -> impl Iterator<Item = &str> {
        let members = self.latest().map_or(&[][..], |seen| &seen.members);
        members
            .iter()
            .filter_map(|member| member.api_url.as_deref())
    }

    /// Addresses at which members of this cluster speak.
    pub(super) fn speakers(&self) -> Vec<String> {
        let heard = self.told.iter().filter(|(_, told)| told.is_heard);
        let members = heard.filter(|(_, told)| told.itself.is_some());
        let ours = members.filter(|(_, told)| told.whose.agrees(&self.ours));
        ours.map(|(url, _)| url.clone()).collect()
    }

    /// The latest that anybody knows of the store. Revisions begin anew with a new store, so who is silent is asked last.
    fn latest(&self) -> Option<&Seen> {
        // Configured members that have not reported yet could say that this is another cluster.
        if self.judge.is_none() && self.ours().count() <= self.unheard.len() {
            return None;
        }
        let known = self.ours().filter(|told| told.seen.is_some());
        let latest = known.max_by_key(|told| (told.is_current, told.rank, told.at));
        latest?.seen.as_ref()
    }

    /// What a member says of itself now.
    fn own_word(&self, member: &MemberName) -> Option<Availability> {
        let last = self.heard().filter(|(_, name, _)| *name == member);
        last.max_by_key(|(at, ..)| *at).map(|(.., itself)| itself)
    }

    /// Members that speak, and when they did last.
    fn heard(&self) -> impl Iterator<Item = (u64, &MemberName, Availability)> {
        let heard = self.ours().filter(|told| told.is_heard);
        heard.filter_map(|told| {
            let (name, itself) = told.itself.as_ref()?;
            Some((told.at, name, *itself))
        })
    }

    /// What a pooler has to know of the primary that these routes lead to.
    pub(super) fn primary(&self, routes: &Routes) -> Primary {
        let leader = self.latest().and_then(|seen| seen.leader.as_ref());
        let leader = leader.map(|(name, _)| name);
        let leader = leader.or(routes.primary.as_ref().map(|backend| &backend.name));
        let itself = leader.and_then(|name| self.own_word(name));
        match &routes.primary {
            _ if itself.is_some_and(|itself| itself.draining) => Primary::Drains,
            Some(_) => Primary::Serves,
            None => Primary::Absent,
        }
    }

    pub(super) fn routes(&self, rules: Rules) -> Routes {
        let Some(seen) = self.latest() else {
            return Routes::default();
        };
        let availability = |member: &Listed| match self.own_word(&member.name) {
            Some(own) => own,
            None if self.stranger(member).is_some() => Availability::default(),
            None => member.availability,
        };
        let find = |name: &MemberName| seen.members.iter().find(|member| member.name == *name);
        let holder = match &seen.leader {
            Some((name, _)) => find(name),
            // Management is paused, and the primary goes on without the key.
            None => (seen.members.iter())
                .find(|member| self.own_word(&member.name).is_some_and(|own| own.primary)),
        };
        let primary = holder.filter(|member| availability(member).primary);
        let is_near = |lag| rules.maximum_lag.is_none_or(|most| lag <= most);
        let mut replicas: Vec<Backend> = (seen.members.iter())
            .filter(|member| holder.is_none_or(|holder| holder.name != member.name))
            .filter(|member| availability(member).replica && is_near(availability(member).lag))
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
            // One that is being stopped by its agent tells its clients why they are disconnected.
            (None, None) => heard.clone(),
        };
        let running = seen
            .members
            .iter()
            .filter(|member| availability(member).runs);
        let servers = running.filter_map(backend).collect();
        let members = seen.members.iter().map(|member| member.name.clone());
        Routes {
            primary: primary.and_then(backend),
            replicas,
            servers,
            writers: Some(writers),
            readers: Some(members.chain(heard).collect()),
        }
    }
}

fn backend(member: &Listed) -> Option<Backend> {
    let (host, port) = member.address.clone()?;
    Some(Backend {
        name: member.name.clone(),
        host,
        port,
        addresses: Vec::new(),
    })
}

#[cfg(test)]
mod tests;
