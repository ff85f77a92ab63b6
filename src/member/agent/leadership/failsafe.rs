//! The agent's part of failsafe mode (spec/ha.md §14). A leader asks, and each member promises not to take the leader key.
//!
//! A member must answer even while its loop waits for the store, so a task in front of the loop ([`Responder`]) does it. [`PromiseLock`] is the
//! interlock between the two: a member that has promised does not try for the leader key, and one that tries makes no promise.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use howdah_core::cluster::Cluster;
use howdah_core::ha::decision::PeerTarget;
use howdah_core::ha::observation::{FailsafeView, Observation, Outcome, Promise, StoreView};
use howdah_core::ha::{
    ATTEMPTS, Eligibility, FailsafeRequest, Objection, Recipient, is_failover_requested, objection,
};
use howdah_core::lease::DEFAULT_TTL;
use howdah_core::mutex::lock;
use howdah_core::types::{Lsn, MemberName, Moment, Role};
use howdah_support::clock;

use super::leftover::Leftover;
use crate::agent::Agent;
use crate::agent::distance::RoundTrips;
use crate::agent::server::{LeftServer, Notice, Server};
use crate::dcs::{Freshness, Store};
use crate::node::Snapshot;
use crate::peers::{FailsafeOutcome, FailsafePing, FailsafeRelease};

/// How long a member waits for its own store request before it answers a leader to which it may object. A store grants or denies access within
/// milliseconds, and one that hangs gives no reason to object to the leader.
const STORE_CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a former primary waits for the members that it releases. A missed release is harmless, because their promises expire.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between attempts to read the silent store while the members are asked.
const STORE_RETRY_DELAY: Duration = Duration::from_millis(200);

/// This node's failsafe promise, and its own attempts to get the leader key. The two exclude each other.
#[derive(Debug, Clone, Default)]
pub struct PromiseLock(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    given: Option<GivenPromise>,
    /// This node holds the key, or has a request for it in flight.
    races: bool,
    /// The longest `ttl` that this agent has had in force. A leader that does not state its own may not know that `ttl` was lowered.
    longest_ttl: Duration,
}

/// A promise made to a leader, with the slot positions that this leader reported.
#[derive(Debug, Clone)]
pub struct GivenPromise {
    pub promise: Promise,
    /// Slot name → position.
    pub slots: BTreeMap<String, Lsn>,
    /// Identifies the term of leadership for which the promise was made.
    leadership: Option<String>,
}

impl PromiseLock {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// Makes the promise, and returns whether it is a new one. Returns `None` if this node leads or is trying to.
    fn give(&self, ping: FailsafePing, now: Moment, ttl: Duration) -> Option<bool> {
        let mut state = self.state();
        if state.races {
            return None;
        }
        // The leader waits out its own `ttl` before a switchover, so a longer promise would keep its successor from taking the key.
        let length = ping.ttl.unwrap_or(state.longest_ttl.max(ttl));
        let earlier = state.given.as_ref().map(|given| given.promise.until);
        let until = earlier.unwrap_or(now).max(now + length);
        let first = state
            .given
            .as_ref()
            .is_none_or(|given| given.promise.until <= now || given.promise.leader != ping.name);
        state.given = Some(GivenPromise {
            promise: Promise {
                leader: ping.name,
                conn_url: ping.conn_url,
                api_url: ping.api_url,
                until,
            },
            slots: ping.slots,
            leadership: ping.leadership,
        });
        Some(first)
    }

    /// Ends the promise if it was made for this leader and term, because that leader has stopped writing. Returns whether it did.
    fn release(&self, release: &FailsafeRelease) -> bool {
        let mut state = self.state();
        let given = state.given.take_if(|given| {
            given.promise.leader == release.name
                && given.leadership.as_ref() == Some(&release.leadership)
        });
        given.is_some()
    }

    /// Records a `ttl` that this node has seen in force.
    pub(crate) fn note_ttl(&self, ttl: Duration) {
        let mut state = self.state();
        state.longest_ttl = state.longest_ttl.max(ttl);
    }

    /// Whether this node may try to get the key now. If so, it makes no promise until [`PromiseLock::lost`].
    pub(crate) fn may_try(&self, now: Moment) -> bool {
        let mut state = self.state();
        let bound = state
            .given
            .as_ref()
            .is_some_and(|given| given.promise.until > now);
        state.races |= !bound;
        !bound
    }

    /// Records that this node failed to get the key, or has lost it.
    pub(crate) fn lost(&self) {
        self.state().races = false;
    }

    /// Returns the promise in force, if there is one.
    pub fn given(&self, now: Moment) -> Option<GivenPromise> {
        self.state()
            .given
            .clone()
            .filter(|given| given.promise.until > now)
    }
}

/// What the loop has last published about this member, as far as the answer to a leader depends on it.
#[derive(Debug, Clone)]
pub(crate) struct Standing {
    name: MemberName,
    pub(crate) eligibility: Eligibility,
    pub(crate) role: Role,
    pub(crate) failsafe_mode: bool,
    pub(crate) is_quorum_mode: bool,
    pub(crate) ttl: Duration,
    pub(crate) snapshot: Option<Snapshot>,
    pub(crate) position: Option<Lsn>,
}

impl Standing {
    fn starting(name: MemberName) -> Standing {
        Standing {
            name,
            eligibility: Eligibility::default(),
            role: Role::Uninitialized,
            failsafe_mode: false,
            is_quorum_mode: false,
            ttl: DEFAULT_TTL,
            snapshot: None,
            position: None,
        }
    }
}

/// Answers failsafe requests and releases without the loop.
#[derive(Clone)]
pub struct Responder {
    pub(crate) promise_lock: PromiseLock,
    pub(crate) standing: Arc<Mutex<Standing>>,
    pub(crate) round_trips: RoundTrips,
    store: Store,
}

impl Responder {
    #[must_use]
    pub fn new(me: MemberName, store: Store) -> Responder {
        Responder {
            promise_lock: PromiseLock::default(),
            standing: Arc::new(Mutex::new(Standing::starting(me))),
            round_trips: RoundTrips::default(),
            store,
        }
    }

    /// Begins to answer before the first turn, if the cached settings and the server allow it. A leader that has also lost the store cannot wait
    /// until this member reaches it.
    pub fn open_early(
        &self,
        failsafe_mode: bool,
        ttl: Duration,
        leftover: Option<&Leftover<impl LeftServer>>,
    ) -> bool {
        let mut standing = lock(&self.standing);
        standing.failsafe_mode = failsafe_mode && leftover.is_some_and(|it| !it.runs_a_primary());
        standing.ttl = ttl;
        standing.failsafe_mode
    }

    /// Returns the answer to a leader's request, and whether the loop must be woken.
    pub async fn answer(&self, ping: FailsafePing) -> (FailsafeOutcome, bool) {
        let view = lock(&self.standing).clone();
        let is_named = |it: &Snapshot| is_failover_requested(&it.cluster, &view.name);
        let may_object =
            ping.refused || ping.cannot_serve || view.snapshot.as_ref().is_some_and(is_named);
        let heard = match may_object {
            true => {
                // A read from the embedded store takes two round trips.
                let limit = STORE_CHECK_TIMEOUT + self.round_trips.longest() * 2;
                ask_own_store(&self.store, &view, limit).await
            }
            false => StoreStatus::known(&view, self.store.lists_silent_members()),
        };
        answer(ping, &view, &heard, &self.promise_lock, clock::now())
    }

    /// Returns whether the release has ended a promise. The loop must then be woken.
    pub fn release(&self, release: &FailsafeRelease) -> bool {
        let (released, name) = (self.promise_lock.release(release), &release.name);
        if released {
            tracing::info!(
                "failsafe mode: {name} has stopped and no longer needs this member's promise"
            );
        }
        released
    }
}

/// What this member knows from its own access to the store.
struct StoreStatus {
    /// The cluster, and when it was read.
    snapshot: Option<(Arc<Cluster>, Moment)>,
    /// The store was queried for this failsafe request, and has answered.
    answers: bool,
    lists_silent_members: bool,
}

impl StoreStatus {
    fn known(view: &Standing, lists_silent_members: bool) -> StoreStatus {
        let snapshot = view.snapshot.as_ref();
        StoreStatus {
            snapshot: snapshot.map(|it| (Arc::clone(&it.cluster), it.read_at)),
            answers: false,
            lists_silent_members,
        }
    }
}

/// Reads the store afresh. A member that shares the leader's credentials is refused too, but finds that out only by asking.
async fn ask_own_store(store: &Store, view: &Standing, limit: Duration) -> StoreStatus {
    let known = StoreStatus::known(view, store.lists_silent_members());
    match tokio::time::timeout(limit, store.load(Freshness::Latest)).await {
        Ok(Ok(cluster)) => StoreStatus {
            snapshot: Some((Arc::new(cluster), clock::now())),
            answers: true,
            ..known
        },
        Ok(Err(_)) | Err(_) => known,
    }
}

/// Returns the answer to a leader's failsafe request, and whether the loop must be woken.
fn answer(
    ping: FailsafePing,
    view: &Standing,
    heard: &StoreStatus,
    promise_lock: &PromiseLock,
    now: Moment,
) -> (FailsafeOutcome, bool) {
    if !view.failsafe_mode {
        return (FailsafeOutcome::NotEnabled, false);
    }
    let primary = match view.role {
        Role::Primary | Role::Promoted => true,
        Role::Replica | Role::StandbyLeader | Role::Demoted | Role::Uninitialized => false,
    };
    if primary || ping.name == view.name {
        return (FailsafeOutcome::RunningAsLeader, false);
    }
    // A snapshot older than one `ttl` does not show who leads.
    let recent = heard.snapshot.as_ref();
    let recent = recent.filter(|(_, read_at)| now.since(*read_at) < view.ttl);
    let request = FailsafeRequest {
        leader: &ping.name,
        api_url: &ping.api_url,
        refused: ping.refused,
        cannot_serve: ping.cannot_serve,
    };
    let objection = recent.and_then(|(cluster, _)| {
        let recipient = Recipient {
            me: &view.name,
            eligibility: &view.eligibility,
            cluster,
            answers: heard.answers,
            lists_silent_members: heard.lists_silent_members,
            is_quorum_mode: view.is_quorum_mode,
        };
        objection(&request, &recipient)
    });
    if let Some(objection) = objection {
        let outcome = match objection {
            Objection::AnotherLeads(leader) => FailsafeOutcome::AnotherLeads(leader),
            Objection::Removed => FailsafeOutcome::Removed,
            Objection::Refused => FailsafeOutcome::Refused,
            Objection::CannotServe => FailsafeOutcome::CannotServe,
            Objection::FailoverRequested => FailsafeOutcome::FailoverRequested,
        };
        return (outcome, false);
    }
    if is_from_other_cluster(&ping, view) {
        return (FailsafeOutcome::Stranger, false);
    }
    let (name, ttl) = (ping.name.clone(), view.ttl);
    let Some(first) = promise_lock.give(ping, now, ttl) else {
        return (FailsafeOutcome::RunningAsLeader, false);
    };
    if first {
        tracing::info!("failsafe mode: {name} continues as the leader without the store");
    }
    (FailsafeOutcome::Accepted(view.position), first)
}

/// Whether the request comes from the leader of another cluster, one of whose members had this member's address. Not every program checks whom it
/// asks. Without a snapshot of the store, the cluster's members are unknown and the result is `false`.
fn is_from_other_cluster(ping: &FailsafePing, view: &Standing) -> bool {
    let Some(snapshot) = &view.snapshot else {
        return false;
    };
    let cluster = &snapshot.cluster;
    let listed = cluster.failsafe.iter().flatten();
    let members = cluster.members.values();
    let members = members.filter_map(|member| Some((&member.name, member.api_url.as_ref()?)));
    let mut known = listed.chain(members).peekable();
    known.peek().is_some()
        && !known.any(|(name, api_url)| *name == ping.name && *api_url == ping.api_url)
}

/// The failsafe promises that the members have made to this leader.
#[derive(Debug, Default)]
pub struct Agreement {
    /// Until when the promises of all members hold, if all have agreed.
    pub until: Option<Moment>,
    /// Until when at least one member may be bound by a promise.
    pub(crate) bound_until: Option<Moment>,
    /// The WAL positions that the members reported.
    pub positions: BTreeMap<MemberName, Lsn>,
    /// Identifies the term of leadership for which the members were asked. It changes after every release.
    leadership: Option<String>,
    /// The members that were asked in this term, with their API URLs.
    asked: BTreeMap<MemberName, String>,
}

impl Agreement {
    /// Ends the agreement. It is not needed once the store has confirmed the lease, or the lease is gone.
    pub(crate) fn end(&mut self) {
        self.until = None;
        self.positions.clear();
    }
}

impl Agent {
    /// The core's view of failsafe mode.
    pub(crate) fn failsafe_view(&self, now: Moment) -> FailsafeView {
        FailsafeView {
            promise: self
                .failsafe
                .promise_lock
                .given(now)
                .map(|given| given.promise),
            agreed_until: self.failsafe.agreement.until,
            bound_until: self
                .failsafe
                .agreement
                .bound_until
                .filter(|until| *until > now),
        }
    }

    /// Until when failsafe mode is active on this member, for display.
    pub fn failsafe_until(&self, now: Moment) -> Option<Moment> {
        let given = self
            .failsafe
            .promise_lock
            .given(now)
            .map(|given| given.promise.until);
        self.failsafe.agreement.until.max(given)
    }

    /// Whether this leader may need failsafe mode. It must then give up on the store early enough to ask the members in time.
    pub(crate) fn may_need_failsafe(&self) -> bool {
        let listed = self
            .last_cluster
            .as_ref()
            .and_then(|cluster| cluster.failsafe.as_ref())
            .is_some_and(|topology| topology.contains_key(&self.me));
        self.settings.failsafe_mode && !self.settings.pause && self.lead.is_held() && listed
    }

    /// Asks all members to agree, and retries a silent store meanwhile. If all agree, the lease holds for another `ttl` from when they were asked.
    pub(crate) async fn ask_failsafe(
        &mut self,
        server: &mut impl Server,
        targets: &[PeerTarget],
        obs: &mut Observation,
    ) {
        let sent = clock::now();
        let attempt = targets.iter().map(|asked| asked.time_limit).max();
        let attempt = self
            .monitors
            .round_trips
            .longest_timeout(attempt.unwrap_or_default());
        let limit = self.budget(attempt * ATTEMPTS);
        let refused = matches!(obs.store, StoreView::Silent { refuses: true, .. });
        let ping = self.failsafe_ping(server, refused);
        let named = targets
            .iter()
            .map(|it| (it.name.clone(), it.api_url.clone()));
        self.failsafe.agreement.asked.extend(named);
        let silent = matches!(obs.store, StoreView::Silent { .. });
        let store = Arc::clone(&self.store);
        let asking = self.ask_to_agree(targets, &ping, limit, attempt);
        let round = self.await_within(limit * 2, asking);
        let answers = tokio::select! {
            biased;
            answers = round => Ok(answers),
            cluster = await_store(&store), if silent => Err(cluster),
        };
        let now = clock::now();
        let bound_until = &mut self.failsafe.agreement.bound_until;
        *bound_until = (*bound_until).max(Some(now + self.settings.ttl));
        obs.failsafe.bound_until = self.failsafe.agreement.bound_until;
        let answers = match answers {
            Ok(answers) => answers,
            Err(cluster) => {
                self.note_store_response(sent);
                self.note_store_recovered();
                obs.store = self.remember(server, cluster);
                obs.tried.failsafe = Some(Outcome::Unknown);
                return;
            }
        };
        let mut agreed = answers.is_ok();
        for (name, answer) in answers.into_iter().flatten() {
            match answer {
                Ok(position) => {
                    if let Some(lsn) = position {
                        self.failsafe.agreement.positions.insert(name, lsn);
                    }
                }
                Err(refusal) => {
                    tracing::warn!("member {name} does not agree to failsafe mode: {refusal}");
                    agreed = false;
                }
            }
        }
        obs.tried.failsafe = Some(if agreed {
            Outcome::Done
        } else {
            Outcome::Refused
        });
        if agreed {
            self.extend_by_agreement(sent);
        }
        obs.failsafe = self.failsafe_view(now);
    }

    fn extend_by_agreement(&mut self, sent: Moment) {
        // A member whose agent is restarted goes by the published length, which may not have been raised yet.
        let published = self
            .last_cluster
            .as_ref()
            .and_then(|it| it.primaries.failsafe_ttl);
        let until = sent + self.settings.ttl.min(published.unwrap_or(Duration::MAX));
        let Some(held) = self.lead.held() else {
            return;
        };
        let (sent, expires) = (held.sent.max(sent), held.expires.max(until));
        if self.failsafe.agreement.until.is_none() {
            tracing::warn!(
                "failsafe mode: all members agree that this leader continues without the store"
            );
        }
        self.lead.extend_lease(sent, expires);
        self.failsafe.agreement.until = Some(until);
        self.confirm_lease();
    }

    /// Releases the members from their promises, so that they may try for the key at once. This node accepts no writes any more, and will not without
    /// the key. The rest of the lease is dropped first, so that nothing here can start under it again.
    pub(crate) async fn release_promises(
        &mut self,
        server: &mut impl Server,
        obs: &mut Observation,
    ) {
        if self.lead.end().is_some() {
            server.notify(self, Notice::NotLeader);
        }
        self.failsafe.promise_lock.lost();
        let agreement = std::mem::take(&mut self.failsafe.agreement);
        obs.failsafe.bound_until = None;
        obs.failsafe.agreed_until = None;
        let Some(leadership) = agreement.leadership else {
            return;
        };
        let name = self.me.clone();
        let release = FailsafeRelease { name, leadership };
        self.release_members(&agreement.asked, &release, RELEASE_TIMEOUT)
            .await;
    }

    /// Builds the request body: `{"name", "conn_url", "api_url", "slots"}` (spec/rest-api.md §13), and the fields that Patroni lacks.
    fn failsafe_ping(&mut self, server: &mut impl Server, refused: bool) -> FailsafePing {
        let leadership = &mut self.failsafe.agreement.leadership;
        let leadership = leadership.get_or_insert_with(|| self.peers.new_leadership());
        let leadership = Some(leadership.clone());
        let slots = server.slot_positions();
        FailsafePing {
            name: self.me.clone(),
            conn_url: self.addresses.conn_url.clone(),
            api_url: self.addresses.api_url.clone(),
            slots,
            refused,
            cannot_serve: self.memory.should_be_replaced(),
            leadership,
            ttl: Some(self.settings.ttl),
        }
    }
}

/// Resolves with a snapshot when the store answers again.
async fn await_store(store: &Store) -> Cluster {
    loop {
        if let Ok(cluster) = store.load(Freshness::Latest).await {
            return cluster;
        }
        tokio::time::sleep(STORE_RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(secs: u64) -> Moment {
        Moment(Duration::from_secs(secs))
    }

    fn ping(from: &str) -> FailsafePing {
        FailsafePing {
            name: MemberName::new(from).unwrap(),
            conn_url: format!("postgres://{from}"),
            api_url: format!("http://{from}/patroni"),
            slots: BTreeMap::new(),
            refused: false,
            cannot_serve: false,
            leadership: Some("first".to_owned()),
            ttl: None,
        }
    }

    /// Answers from what this member already knows, without asking the store.
    fn answer(
        ping: FailsafePing,
        view: &Standing,
        promise_lock: &PromiseLock,
        now: Moment,
    ) -> (FailsafeOutcome, bool) {
        super::answer(
            ping,
            view,
            &StoreStatus::known(view, false),
            promise_lock,
            now,
        )
    }

    fn view() -> Standing {
        let mut view = Standing::starting(MemberName::new("a").unwrap());
        view.failsafe_mode = true;
        view.ttl = Duration::from_secs(30);
        view.role = Role::Replica;
        view
    }

    #[test]
    fn a_word_binds_for_one_ttl_and_the_race_excludes_it() {
        let promise_lock = PromiseLock::default();
        let (answered, first) = answer(ping("b"), &view(), &promise_lock, at(100));
        assert_eq!((answered, first), (FailsafeOutcome::Accepted(None), true));
        let again = answer(ping("b"), &view(), &promise_lock, at(110));
        assert_eq!(again, (FailsafeOutcome::Accepted(None), false));
        assert!(!promise_lock.may_try(at(139)), "bound until 140");
        assert_eq!(
            promise_lock.given(at(139)).unwrap().promise.leader.as_str(),
            "b"
        );
        assert!(promise_lock.may_try(at(140)) && promise_lock.given(at(140)).is_none());
        let racing = answer(ping("b"), &view(), &promise_lock, at(141));
        assert_eq!(racing.0, FailsafeOutcome::RunningAsLeader);
        promise_lock.lost();
        let (answered, _) = answer(ping("b"), &view(), &promise_lock, at(142));
        assert_eq!(answered, FailsafeOutcome::Accepted(None));
    }

    #[test]
    fn only_the_leadership_that_is_over_releases_from_a_word() {
        let promise_lock = PromiseLock::default();
        let release = |leadership: &str| {
            promise_lock.release(&FailsafeRelease {
                name: MemberName::new("b").unwrap(),
                leadership: leadership.to_owned(),
            })
        };
        answer(ping("b"), &view(), &promise_lock, at(100));
        assert!(!release("another") && !promise_lock.may_try(at(101)));
        assert!(release("first") && promise_lock.may_try(at(101)));
        promise_lock.lost();
        // The leader leads again, and the first release arrives a second time.
        let again = FailsafePing {
            leadership: Some("second".to_owned()),
            ..ping("b")
        };
        answer(again, &view(), &promise_lock, at(110));
        assert!(!release("first") && !promise_lock.may_try(at(139)));
    }

    #[test]
    fn a_refused_leader_gets_the_word_unless_the_store_answers_here() {
        let refused = || FailsafePing {
            refused: true,
            ..ping("b")
        };
        let cluster = Arc::new(Cluster::default());
        let heard = |answers| StoreStatus {
            snapshot: Some((Arc::clone(&cluster), at(100))),
            answers,
            lists_silent_members: false,
        };
        let promise_lock = PromiseLock::default();
        let outcome_if =
            |answers| super::answer(refused(), &view(), &heard(answers), &promise_lock, at(100)).0;
        assert_eq!(outcome_if(true), FailsafeOutcome::Refused);
        assert!(promise_lock.may_try(at(100)), "no promise was given");
        promise_lock.lost();
        assert_eq!(outcome_if(false), FailsafeOutcome::Accepted(None));
    }

    #[test]
    fn a_longer_ttl_that_was_in_force_counts_if_the_leader_states_none() {
        let promise_lock = PromiseLock::default();
        promise_lock.note_ttl(Duration::from_secs(60));
        answer(ping("b"), &view(), &promise_lock, at(100));
        assert!(!promise_lock.may_try(at(159)) && promise_lock.may_try(at(160)));
    }

    #[test]
    fn a_longer_ttl_that_only_the_leader_knows_counts() {
        let promise_lock = PromiseLock::default();
        let ttl = Some(Duration::from_secs(120));
        answer(
            FailsafePing { ttl, ..ping("b") },
            &view(),
            &promise_lock,
            at(100),
        );
        assert!(!promise_lock.may_try(at(219)) && promise_lock.may_try(at(220)));
    }

    #[test]
    fn a_promise_lasts_the_stated_ttl_and_is_never_shortened() {
        let promise_lock = PromiseLock::default();
        promise_lock.note_ttl(Duration::from_secs(600));
        let bound_until = |seconds, now| {
            let ttl = Some(Duration::from_secs(seconds));
            answer(
                FailsafePing { ttl, ..ping("b") },
                &view(),
                &promise_lock,
                at(now),
            );
            promise_lock.given(at(now)).unwrap().promise.until
        };
        assert_eq!(bound_until(120, 100), at(220));
        assert_eq!(bound_until(10, 110), at(220));
        assert_eq!(bound_until(10, 300), at(310));
    }

    #[test]
    fn who_is_refused() {
        let refused = |change: &dyn Fn(&mut Standing)| {
            let mut view = view();
            change(&mut view);
            let promise_lock = PromiseLock::default();
            let outcome = answer(ping("b"), &view, &promise_lock, at(100)).0;
            assert!(
                promise_lock.given(at(100)).is_none(),
                "no promise with {outcome:?}"
            );
            outcome
        };
        assert_eq!(
            refused(&|view| view.failsafe_mode = false),
            FailsafeOutcome::NotEnabled
        );
        for role in [Role::Primary, Role::Promoted] {
            assert_eq!(
                refused(&|view| view.role = role),
                FailsafeOutcome::RunningAsLeader
            );
        }
        let led_by = |who: &str| crate::node::Snapshot {
            cluster: Arc::new(howdah_core::cluster::Cluster {
                leader: Some(howdah_core::cluster::Leader {
                    name: MemberName::new(who).unwrap(),
                    revision: howdah_core::types::Revision(1),
                    session: None,
                }),
                ..howdah_core::cluster::Cluster::default()
            }),
            read_at: at(95),
        };
        assert_eq!(
            refused(&|view| view.snapshot = Some(led_by("c"))),
            FailsafeOutcome::AnotherLeads(MemberName::new("c").unwrap())
        );
        let of_members = |url: &str| {
            let name = MemberName::new("b").unwrap();
            let cluster = howdah_core::cluster::Cluster {
                failsafe: Some([(name, url.to_owned())].into()),
                ..howdah_core::cluster::Cluster::default()
            };
            Some(crate::node::Snapshot {
                cluster: Arc::new(cluster),
                read_at: at(5),
            })
        };
        assert_eq!(
            refused(&|view| view.snapshot = of_members("http://elsewhere/patroni")),
            FailsafeOutcome::Stranger
        );
        let mut ours = view();
        ours.snapshot = of_members("http://b/patroni");
        let accepted = answer(ping("b"), &ours, &PromiseLock::default(), at(100)).0;
        assert_eq!(accepted, FailsafeOutcome::Accepted(None));
        let mut view = view();
        view.snapshot = Some(led_by("b"));
        let accepted = answer(ping("b"), &view, &PromiseLock::default(), at(100)).0;
        assert_eq!(accepted, FailsafeOutcome::Accepted(None));
    }
}
