//! Asks the members to extend this leader's lease, and tells init how long it holds. The core decides the rest (`ha::writing::members_lease`).
//!
//! This runs beside the loop, because the members' answers must keep extending the lease while the loop waits for the store.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use howdah_core::cluster::{Cluster, Member, Tenure, wire};
use howdah_core::ha::ledger::{Holder, Limit};
use howdah_core::ha::observation::Outcome;
use howdah_core::ha::{self, Observation};
use howdah_core::lease::{members_interval, members_term};
use howdah_core::types::MemberName;
use howdah_support::clock;
use tokio::sync::{Notify, watch};

use crate::agent::Agent;
use crate::dcs::{Document, Expect};
use crate::init::Init;
use crate::node::MembersLedger;
use crate::peers::Peers;

/// The handle of the task that asks the members. Dropping it ends the task.
pub struct MembersLease {
    shared: Rc<Shared>,
    requests: watch::Sender<Option<Requests>>,
    /// The reason why `silence_failover_timeout` has no effect has been logged.
    has_warned: bool,
}

/// The members that are asked to extend the lease, and the terms of the request.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Requests {
    generation: u64,
    timeout: Duration,
    members: Vec<GrantorAddress>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct GrantorAddress {
    name: MemberName,
    api_url: String,
    /// The agent process that must answer. Any other process at that address refuses.
    instance: String,
}

impl GrantorAddress {
    /// Returns `None` for Patroni's members, which publish no instance.
    fn of(member: &Member) -> Option<GrantorAddress> {
        Some(GrantorAddress {
            name: member.name.clone(),
            api_url: member.api_url.clone()?,
            instance: member.instance.clone()?,
        })
    }
}

struct Shared {
    ledger: MembersLedger,
    guard: Rc<dyn Init>,
    /// The limit that was last sent to init.
    sent_to_init: RefCell<Limit>,
    /// There is no init, or the last message to it could not be sent, so a freeze cannot be relied on.
    is_unguarded: Cell<bool>,
    wakeup: Notify,
}

impl Shared {
    /// Changes the record and sends its limit to init. Returns whether init knows the limit.
    fn update(&self, change: impl FnOnce(&mut Holder)) -> bool {
        let mut holder = self.ledger.holder();
        change(&mut holder);
        let mut sent_to_init = self.sent_to_init.borrow_mut();
        let at = match holder.limit() {
            limit if limit == *sent_to_init => return true,
            Limit::Inherited => return true,
            Limit::Unlimited => None,
            Limit::Until(at) => Some(at),
        };
        let sent = self.guard.freeze_at(at);
        let is_unguarded = sent.is_err() || !self.guard.is_active();
        let was_unguarded = self.is_unguarded.replace(is_unguarded);
        match sent {
            Ok(()) => *sent_to_init = holder.limit(),
            Err(_) if was_unguarded => {}
            Err(error) => {
                tracing::error!("{error}");
                self.wakeup.notify_one();
            }
        }
        *sent_to_init == holder.limit()
    }
}

impl MembersLease {
    pub(crate) fn new(client: Rc<dyn Peers>, ledger: MembersLedger, guard: Rc<dyn Init>) -> Self {
        let shared = Rc::new(Shared {
            ledger,
            is_unguarded: Cell::new(!guard.is_active()),
            guard,
            sent_to_init: RefCell::default(),
            wakeup: Notify::new(),
        });
        let (requests, wanted) = watch::channel(None);
        tokio::task::spawn_local(run(client, wanted, Rc::clone(&shared)));
        MembersLease {
            shared,
            requests,
            has_warned: false,
        }
    }

    /// Brings the records and the observation up to date with each other, before each decision.
    pub(crate) fn observe(&mut self, obs: &mut Observation) {
        let is_set = obs.settings.silence_failover_timeout.is_some();
        let obstacle = if self.shared.is_unguarded.get() {
            obs.settings.silence_failover_timeout = None;
            Some("no init process guards it; set PATRONI_GUARD=on")
        } else {
            (obs.settings.watchdog_required).then_some("watchdog.mode is required")
        };
        if let Some(obstacle) = obstacle.filter(|_| is_set)
            && !std::mem::replace(&mut self.has_warned, true)
        {
            tracing::warn!(
                "silence_failover_timeout has no effect while this member leads, because {obstacle}"
            );
        }
        self.shared.update(|holder| ha::track_tenure(holder, obs));
        obs.holder = self.shared.ledger.holder().view(obs.now);
        obs.grant = self.shared.ledger.grantor().report(obs.now);
        let confirmed = obs.holder.confirmed.as_ref();
        let requests = confirmed
            .filter(|it| !it.timeout.is_zero())
            .map(|tenure| Requests {
                generation: tenure.generation,
                timeout: tenure.timeout,
                members: ha::grantors(obs)
                    .into_iter()
                    .filter_map(GrantorAddress::of)
                    .collect(),
            });
        super::update(&self.requests, requests);
    }

    /// Refuses this generation of `tenure` and all earlier ones from here on.
    pub(crate) fn close(&self, generation: Option<u64>) {
        self.shared.ledger.grantor().close(generation);
    }

    pub(crate) fn is_frozen(&self) -> bool {
        self.shared.ledger.is_frozen(clock::now())
    }

    /// Whether init has frozen this server, possibly at an earlier agent's deadline. A query would then only waste the time needed to thaw it.
    pub fn has_frozen(&self, is_suspended: impl FnOnce() -> bool) -> bool {
        let is_inherited = self.shared.ledger.holder().limit() == Limit::Inherited;
        self.is_frozen() || (is_inherited && is_suspended())
    }

    /// Resolves when members have begun or ceased to answer, or PostgreSQL was frozen or thawed.
    pub(crate) async fn changed(&self) {
        self.shared.wakeup.notified().await;
    }
}

impl Agent {
    /// Writes `tenure`. Init learns of a leader's new restrictions before the store does.
    pub(crate) async fn write_tenure(&mut self, tenure: Tenure, seen: &Cluster) -> Outcome {
        let shared = Rc::clone(&self.monitors.members_lease.shared);
        let (is_mine, sent) = (tenure.leader == self.me, clock::now());
        if is_mine
            && !shared.update(|holder| holder.sending(&tenure, sent))
            && !tenure.heard_by.is_empty()
        {
            return Outcome::Refused;
        }
        let expect = Expect::unchanged(seen.tenure_revision);
        let text = wire::tenure_text(&tenure);
        let outcome = self.put(Document::Tenure, &text, expect).await;
        if is_mine && outcome == Outcome::Done {
            shared.update(|holder| holder.written(tenure, sent));
        }
        outcome
    }
}

async fn run(
    client: Rc<dyn Peers>,
    mut wanted: watch::Receiver<Option<Requests>>,
    shared: Rc<Shared>,
) {
    loop {
        let requests = wanted.borrow_and_update().clone();
        let changed = match requests {
            None => wanted.changed().await,
            Some(requests) => tokio::select! {
                biased;
                never = renew_periodically(&*client, &requests, &shared) => match never {},
                changed = wanted.changed() => changed,
            },
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Asks every member at each interval, without waiting for the slow ones.
async fn renew_periodically(client: &dyn Peers, requests: &Requests, shared: &Shared) -> ! {
    let ask = |member| ask(client, member, requests, shared);
    let mut ticks = tokio::time::interval(members_interval(requests.timeout));
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut calls = FuturesUnordered::new();
    let mut last = None;
    loop {
        tokio::select! {
            biased;
            _ = ticks.tick() => calls.extend(requests.members.iter().map(ask)),
            Some(()) = calls.next() => {}
        }
        let view = Some(shared.ledger.holder().view(clock::now()));
        if view != last {
            last = view;
            shared.wakeup.notify_one();
        }
    }
}

async fn ask(client: &dyn Peers, member: &GrantorAddress, requests: &Requests, shared: &Shared) {
    let (sent, generation) = (clock::now(), requests.generation);
    let limit = (members_term(requests.timeout) / 2).min(Duration::from_secs(5));
    let asking = client.extend_lease(&member.api_url, &member.instance, generation, limit);
    match asking.await {
        Ok(grant) => {
            shared.update(|holder| holder.answered(&member.name, generation, sent, grant));
        }
        Err(why) => tracing::debug!("{} has not extended the lease: {why}", member.name),
    }
}
