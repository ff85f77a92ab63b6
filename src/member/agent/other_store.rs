//! Finds peers that use another store although the configuration does not show it: a copy of the store, or another one behind the same address.
//!
//! Two stores may have the same content, so the check is a trial: the member adds a tag to its document, and asks its peers whether they see it.
//! A tag is the only free text that Patroni's `/cluster` passes on. A peer that does not answer proves nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use howdah_core::cluster::{Cluster, Member, Tags};
use howdah_core::ha::is_store_in_use;
use howdah_core::ha::observation::{
    Directory, FormerStore, Observation, Outcome, Peer, Position, StoreView,
};
use howdah_core::types::{MemberName, Role};

use super::Agent;
use super::server::Server;
use crate::dcs::Freshness;
use crate::peers::Listing;

/// Its value identifies the process.
pub const TAG: &str = "store_check";
/// Names the peer that was found in another store. The last member to arrive finds nobody there, and would trust the copy's outdated voters.
const FOUND_TAG: &str = "other_store";
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a peer is asked again within that time. Patroni answers from a cache, which a watch updates.
const REPEAT_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub struct StoreCheck {
    /// The `api_url` of this member's peers from before its start. A disk that was copied to make another cluster has none, and waits for nobody.
    peers: BTreeMap<MemberName, String>,
    /// Those that have not seen the tag.
    unconfirmed: BTreeSet<MemberName>,
    /// The peer that was found in another store.
    found: Option<MemberName>,
    /// The leader of the last trial, and whether it seemed to serve.
    tried_under: Option<(MemberName, bool)>,
    is_tagged: bool,
}

enum Reply {
    /// The peer leads in this store, so the cluster lives here.
    Leads,
    /// The peer sees the tag, and an election can compare its WAL, if it has any.
    Arrived,
    /// The peer sees the tag. Its API opens before it replaces its document, which may have come with a copy and say that its server runs.
    Starting,
    OtherStore(Listing),
}

impl StoreCheck {
    #[must_use]
    pub fn of(peers: BTreeMap<MemberName, String>, found: Option<MemberName>) -> StoreCheck {
        StoreCheck {
            unconfirmed: peers.keys().cloned().collect(),
            peers,
            found,
            ..StoreCheck::default()
        }
    }

    #[must_use]
    pub fn found(&self) -> Option<&MemberName> {
        self.found.as_ref()
    }

    pub(super) fn add_tags(&self, tags: &mut Tags, instance: &str) {
        if self.is_tagged {
            tags.written.insert(TAG.to_owned(), instance.into());
            tags.written.extend(
                self.found()
                    .map(|it| (FOUND_TAG.to_owned(), it.as_str().into())),
            );
        }
    }

    pub(super) fn former_store(&self) -> Option<FormerStore> {
        self.found.as_ref().map(|peer| FormerStore {
            name: format!("the store of {peer}"),
            may_have_moved: false,
            peers: self.peers.keys().cloned().collect(),
            unconfirmed: self.unconfirmed.clone(),
        })
    }

    /// Doubts the primaries that the store does not list. An election waits for them, but would go ahead while they hand over elsewhere.
    pub(super) fn note_primaries(&mut self, answers: &[Peer], cluster: &Cluster) {
        let primaries = answers
            .iter()
            .filter(|peer| peer.answer.as_ref().is_some_and(|it| !it.in_recovery))
            .map(|it| it.name.clone())
            .filter(|it| self.peers.contains_key(it) && !cluster.members.contains_key(it));
        self.unconfirmed.extend(primaries);
    }

    fn settle(&mut self) {
        *self = StoreCheck {
            peers: std::mem::take(&mut self.peers),
            ..StoreCheck::default()
        };
    }

    fn note(&mut self, me: &MemberName, cluster: &Cluster, replies: &BTreeMap<MemberName, Reply>) {
        if replies.values().any(|it| matches!(it, Reply::Leads)) {
            return self.settle();
        }
        let was_found = self.found.is_some();
        for (peer, reply) in replies {
            if let (None, Reply::OtherStore(listing)) = (&self.found, reply) {
                tracing::warn!(
                    "{peer} does not see what this member writes, so it uses another store; give all members the same store"
                );
                self.found = Some(peer.clone());
                let others = listing.members.iter().filter(|(name, _)| *name != me);
                self.peers.extend(
                    others.filter_map(|(name, it)| Some((name.clone(), it.api_url.clone()?))),
                );
            }
        }
        let found_by = |peer: &Member| {
            tag_of(peer)?;
            MemberName::new(peer.tags.written.get(FOUND_TAG)?.as_str()?).ok()
        };
        self.found = self
            .found
            .take()
            .or_else(|| cluster.members.values().find_map(found_by));
        // Nobody is confirmed before this member has given up a key with its name, because it would resume that key without an election.
        let has_copied_key = self.found.is_some() && cluster.is_led_by(me);
        if has_copied_key || self.found.is_some() != was_found {
            self.unconfirmed = self.peers.keys().cloned().collect();
        }
        self.unconfirmed.retain(|it| match replies.get(it) {
            Some(Reply::Leads | Reply::Arrived) => has_copied_key,
            Some(Reply::Starting) => self.found.is_some(),
            Some(Reply::OtherStore(_)) | None => true,
        });
    }
}

fn tag_of(member: &Member) -> Option<&str> {
    member.tags.written.get(TAG)?.as_str()
}

/// The leader, if its document says that it serves and has passed its own check. That document may have come with a copy.
fn serving_leader(cluster: &Cluster) -> Option<&MemberName> {
    let leader = cluster.leader_member()?;
    (is_store_in_use(cluster) && tag_of(leader).is_none()).then_some(&leader.name)
}

impl Agent {
    /// Makes the trial if it is due, and then renews `obs`. It is due once per leader, and in each turn in which this member could take the key.
    pub(super) async fn compare_stores(&mut self, server: &mut impl Server, obs: &mut Observation) {
        let check = &mut self.store_check;
        let is_primary = matches!(obs.postgres.position, Some(Position::Primary { .. }));
        // A standby cluster has no writer.
        if obs.settings.standby_cluster.is_some()
            || (self.lead.is_held() && (check.found.is_none() || is_primary))
        {
            return check.settle();
        }
        let Some(cluster) = obs.cluster() else { return };
        let leader = cluster.leader.as_ref().filter(|it| it.name != self.me);
        let leader = leader.map(|it| (it.name.clone(), serving_leader(cluster).is_some()));
        let is_due = check.found.is_some()
            || (!check.unconfirmed.is_empty() && (leader.is_none() || leader != check.tried_under));
        let could_lead = !obs.stopping
            && !self.lead.is_held()
            && obs.postgres.directory != Directory::Empty
            && self.former_store.is_none();
        if is_due && could_lead {
            let is_made = self.make_trial(server, obs).await;
            let store = self.load(server, Freshness::Latest).await;
            if let StoreView::Fresh(cluster) = &store {
                server.take_dynamic_configuration(self, cluster);
            }
            *obs = self.observation(server, store).await;
            if !is_made {
                // The store has failed the first step of the check.
                obs.tried.acquire = Some(Outcome::Unknown);
                return;
            }
            self.store_check.tried_under = leader;
        }
        // The tag stays between trials, because each change of it wakes the peers.
        self.store_check.is_tagged &=
            self.store_check.found.is_some() || obs.cluster().is_some_and(Cluster::is_unlocked);
    }

    /// Returns `false` if the store has not taken the tag, or has not kept it.
    async fn make_trial(&mut self, server: &mut impl Server, obs: &mut Observation) -> bool {
        self.store_check.is_tagged = true;
        self.announce_and_wait(server, obs).await;
        obs.store = self.load(server, Freshness::Latest).await;
        let Some(cluster) = obs.cluster().filter(|it| self.has_own_tag(it)) else {
            return false;
        };
        let replies = self.ask_all_for_tag(cluster).await;
        if replies
            .values()
            .any(|it| matches!(it, Reply::OtherStore(_)))
        {
            let later = self.load(server, Freshness::Latest).await;
            if !matches!(later, StoreView::Fresh(it) if self.has_own_tag(&it)) {
                return false;
            }
        }
        self.store_check.note(&self.me, cluster, &replies);
        true
    }

    fn has_own_tag(&self, cluster: &Cluster) -> bool {
        cluster.members.get(&self.me).and_then(tag_of) == Some(self.duplicates.me())
    }

    async fn ask_all_for_tag(&self, cluster: &Cluster) -> BTreeMap<MemberName, Reply> {
        let unconfirmed = self.store_check.unconfirmed.iter();
        let asked: BTreeSet<_> = unconfirmed.chain(serving_leader(cluster)).collect();
        let ask =
            async |peer: &MemberName| Some((peer.clone(), self.ask_for_tag(peer, cluster).await?));
        let mut pending: FuturesUnordered<_> = asked.into_iter().map(ask).collect();
        let mut replies = BTreeMap::new();
        while !replies.values().any(|it| matches!(it, Reply::Leads))
            && let Some(reply) = pending.next().await
        {
            replies.extend(reply);
        }
        replies
    }

    async fn ask_for_tag(&self, peer: &MemberName, cluster: &Cluster) -> Option<Reply> {
        let document = cluster.members.get(peer);
        let published = document.and_then(|it| it.api_url.as_ref());
        let address = self.address(peer, published.or(self.store_check.peers.get(peer))?);
        let limit = self.budget(self.monitors.round_trips.longest_timeout(ANSWER_TIMEOUT));
        let mut reply = None;
        let asking = async {
            let instance = loop {
                let listing = self.peers.listing(&address, limit).await?;
                let tag = listing
                    .members
                    .get(&self.me)
                    .and_then(|it| it.store_check.as_deref());
                if tag == Some(self.duplicates.me()) {
                    break listing.instance;
                }
                // The address may have gone to a member of another cluster.
                if !listing.members.contains_key(peer) || self.store_check.found.is_some() {
                    return None;
                }
                reply = Some(Reply::OtherStore(listing));
                tokio::time::sleep(REPEAT_INTERVAL).await;
            };
            let current = document.filter(|it| instance.is_none() || it.instance == instance);
            reply = Some(match current.and_then(|it| it.role) {
                Some(Role::Uninitialized) => Reply::Arrived,
                _ => Reply::Starting,
            });
            let status = self.peers.status(&address, limit).await.answer?;
            Some(
                match !status.in_recovery && serving_leader(cluster) == Some(peer) {
                    true => Reply::Leads,
                    false => Reply::Arrived,
                },
            )
        };
        let last = tokio::time::timeout(limit, asking).await;
        last.ok().flatten().or(reply)
    }
}
