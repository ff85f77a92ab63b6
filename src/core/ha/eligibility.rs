//! The one answer to "may this member lead?"
//!
//! A member has any number of [`Reason`]s against it. [`effects`] says what each of them means on each [`Route`] to the leader key. This member's
//! reasons are found once per decision (`detection`), and a peer's follow from its answer. Only [`Eligibility::acquire`] builds a step that takes the key.
//!
//! Which of several eligible members leads is the election's question, and whether the last leader is out is the vacancy's.

use crate::cluster::{Member, Tags};

use super::decision::{Step, Why, Write};
use super::observation::PeerAnswer;

/// Something that speaks against a member as the leader. Of several reasons, the first in this order is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// It has changed to another kind of store, and its peers may have a leader in the former one.
    OtherStore,
    /// Its promotion has failed within the last `ttl`, or its watchdog could not be armed.
    FailedRecently,
    /// Its tags forbid it to lead.
    NoFailover,
    /// Its disk has accepted no write for `disk_timeout`.
    HungDisk,
    /// The files of its data directory do not belong together.
    Unusable,
    /// Its control file cannot be read, so no timeline can be reserved for it.
    Unidentified,
    /// The cluster has gone on without its data.
    LeftBehind,
    /// Its history has diverged from the cluster's, by more than a failover may lose.
    Diverged,
    /// The synchronous state does not let it stand.
    NotSynchronous,
    /// It lacks commits that a synchronous leader has published as acknowledged.
    LacksCommits,
    /// It was found running as a standby, and its primary has yet to create the cluster in the store.
    BeforePrimary,
    /// Its running server fails its clients.
    NotServing,
    /// Its data has pages with wrong checksums.
    Damaged,
    /// It fails `candidate_checks`: it has no space, cannot use its directory, or its API does not answer.
    FailsChecks,
    /// Its history has diverged from a leader's or the remote primary's, by however little.
    OtherHistory,
    /// It reports `cannot_serve`, which stands for `LeftBehind` or one of the four reasons above. Only peers have this reason.
    CannotServe,
    /// It has more WAL, and has neither taken the key nor sent that WAL in time. Only peers have this reason.
    Overdue,
    /// It requires a watchdog, and the device is unusable.
    NoWatchdog,
    /// It has made a failsafe promise to another leader.
    Promised,
    /// It is behind the cluster's timeline.
    OlderTimeline,
    /// It lacks more WAL than `maximum_lag_on_failover` allows. As in Patroni, an election on request does not look at that.
    Lags,
    /// It is behind the cluster's timeline, and `check_timeline` is on.
    TimelineCheck,
    /// The start of its server or its agent has failed.
    StartFailed,
    /// It has the failure for which the leader asks to be replaced.
    NoBetterOff,
}

/// A way in which a member comes to lead, or is counted on to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// A standby takes a vacant key after comparing itself with the others. A standby cluster elects its leader in the same way.
    Election,
    /// A synchronous standby takes the key before its lease has ended.
    TakeOver,
    /// The candidate of an operator's failover takes the free key.
    Failover,
    /// The candidate of a switchover takes the free key. In a synchronous mode it needs an election.
    Switchover,
    /// The only member takes the key in order to start its primary again. With a store of its own, it also does so as a standby.
    LoneStart,
    /// A member without data takes the `initialize` lock.
    Bootstrap,
    /// A named candidate takes the free key of a paused cluster.
    Pause,
    /// The member that follows the remote primary takes the free key of a paused standby cluster.
    StandbyCluster,
    /// A primary takes its key again, or a member takes up a key that has its name.
    Resume,
    /// A standby that has the key is promoted.
    Promotion,
    /// A leader makes way for a peer, on request or because it has failed.
    HandOver,
    /// The API accepts a request that names a peer, and an election waits for the candidate of a failover.
    Request,
    /// At a start, the listed members wait for the one that has the best copy.
    RollCall,
}

/// What a reason means on a route, in ascending order of weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    Ignored,
    /// The member leads only if no other can, or none has within one `ttl`.
    GoesLast,
    Bars,
}

/// The effect of a reason on each route, in the order of [`Route`]. The columns differ on purpose:
///
/// - `TakeOver` is the strictest, because a member that it bars only waits for the election at the end of the lease. One that is no better off
///   stops receiving last, and may then be the only one with every commit.
/// - `Election` lets an impaired member lead, because that is better than no leader. It bars an older timeline only if Patroni would.
/// - `Failover` is how an operator gives commits up. Like Patroni, it skips the watchdog, which the leader arms before it promotes.
/// - `Switchover` relies on the leader, which has checked the candidate on the route `HandOver`.
/// - `LoneStart` has no other member to prefer, and `Bootstrap` no data to judge.
/// - `Pause` arms no watchdog and judges no disk, and the operator decides when to try again.
/// - `StandbyCluster` and `Resume` change no server's role. Without the key, a primary could not hand over, and would have to stop at once.
/// - `Promotion` checks the data again, because a key that was found or handed over has not been acquired on another route.
/// - `HandOver` sees only what a peer's answer shows.
/// - `Request` makes Patroni's checks. A problem may be over when the request is due, and the operator is assumed to know of it.
/// - `RollCall` comes before the store, which may be as old as the disks. A member that has not served since its start asks for it before an
///   election, a take-over or a start under its old key.
#[rustfmt::skip]
fn effects(reason: Reason) -> [Effect; Route::RollCall as usize + 1] {
    use Effect::{Bars, GoesLast as Last, Ignored as ____};
    match reason {
        //                         elec  take  fail  swit  lone  boot  paus  stby  resu  prom  hand  requ  roll
        Reason::OtherStore     => [Bars, Bars, ____, Bars, Bars, ____, Bars, ____, Bars, Bars, ____, ____, ____],
        Reason::FailedRecently => [Bars, Bars, Bars, Bars, Bars, ____, ____, ____, ____, ____, ____, ____, ____],
        Reason::NoFailover     => [Bars, Bars, Bars, Bars, Bars, Bars, Bars, Bars, ____, ____, Bars, Bars, Bars],
        Reason::HungDisk       => [Bars, Bars, Bars, Bars, Bars, Bars, ____, ____, ____, ____, Bars, ____, Bars],
        Reason::Unusable       => [Bars, Bars, Bars, Bars, Bars, ____, Bars, ____, ____, Bars, ____, ____, Bars],
        Reason::Unidentified   => [Bars, Bars, Bars, Bars, Bars, ____, Bars, ____, ____, Bars, ____, ____, ____],
        Reason::LeftBehind     => [Bars, Bars, ____, Bars, Bars, ____, Bars, ____, ____, Bars, Bars, ____, Bars],
        Reason::Diverged       => [Bars, Bars, ____, Bars, Bars, ____, Bars, ____, ____, Bars, Bars, ____, Bars],
        Reason::NotSynchronous => [Bars, Bars, ____, ____, ____, ____, Bars, ____, ____, ____, Bars, ____, ____],
        Reason::LacksCommits   => [Bars, Bars, ____, ____, ____, ____, Bars, ____, ____, ____, ____, ____, ____],
        Reason::BeforePrimary  => [Bars, Bars, ____, ____, Bars, ____, ____, ____, ____, ____, ____, ____, ____],
        Reason::NotServing     => [Last, Bars, ____, ____, ____, ____, Last, ____, ____, ____, Bars, ____, Bars],
        Reason::Damaged        => [Last, Bars, ____, ____, ____, ____, Last, ____, ____, ____, Bars, ____, Bars],
        Reason::FailsChecks    => [Last, Bars, ____, ____, ____, ____, Last, ____, ____, ____, Bars, ____, Bars],
        Reason::OtherHistory   => [Last, Bars, ____, ____, ____, ____, Last, ____, ____, ____, Bars, ____, Bars],
        Reason::CannotServe    => [Last, Bars, ____, ____, ____, ____, Last, ____, ____, ____, Bars, ____, Bars],
        Reason::Overdue        => [Last, ____, ____, ____, ____, ____, Last, ____, ____, ____, ____, ____, ____],
        Reason::NoWatchdog     => [Bars, Bars, ____, ____, Bars, Bars, ____, ____, ____, ____, Bars, Bars, Bars],
        Reason::Promised       => [Bars, Bars, Bars, Bars, Bars, Bars, Bars, Bars, Bars, ____, ____, ____, ____],
        Reason::OlderTimeline  => [____, Bars, ____, ____, ____, ____, ____, ____, ____, ____, ____, ____, ____],
        Reason::Lags           => [Bars, Bars, ____, ____, ____, ____, ____, ____, ____, ____, Bars, ____, ____],
        Reason::TimelineCheck  => [Bars, Bars, ____, ____, ____, ____, ____, ____, ____, ____, Bars, ____, ____],
        Reason::StartFailed    => [____, ____, ____, ____, ____, ____, ____, ____, ____, ____, ____, ____, Bars],
        Reason::NoBetterOff    => [____, Last, ____, ____, ____, ____, ____, ____, ____, ____, ____, ____, ____],
    }
}

/// The state of the key that a member acquires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Key {
    Free,
    /// It has this member's name, but the agent has no lease on record.
    Mine,
    /// It has the name of a leader that is proven to be out.
    Vacated,
    /// There is no cluster yet. The member that creates one also leads it.
    Uninitialized,
    /// This member has just created the cluster.
    First,
}

/// The reasons against one member, each with the words in which it is reported. The default has none.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Eligibility {
    reasons: Vec<(Reason, Why)>,
    /// An operator has asked for a failover to this member.
    is_forced: bool,
}

impl Eligibility {
    #[must_use]
    pub fn of_tags(tags: &Tags) -> Eligibility {
        Eligibility::default().with(
            Reason::NoFailover,
            tags.never_leads().then_some(Why::NoFailover),
        )
    }

    /// What a member's document in the store shows.
    #[must_use]
    pub(crate) fn of_document(member: &Member) -> Eligibility {
        Eligibility::of_tags(&member.tags)
            .with_problem(Reason::CannotServe, member.cannot_serve.clone())
    }

    /// What a member's answer shows (spec/ha.md §6.2).
    #[must_use]
    pub(crate) fn of_answer(answer: &PeerAnswer) -> Eligibility {
        Eligibility::of_tags(&answer.tags)
            .with_problem(Reason::CannotServe, answer.cannot_serve.then(String::new))
            .with(
                Reason::NoWatchdog,
                answer.watchdog_failed.then_some(Why::WatchdogUnusable),
            )
    }

    /// Adds `reason` if it was found.
    #[must_use]
    pub fn with(mut self, reason: Reason, found: Option<Why>) -> Eligibility {
        self.reasons.extend(found.map(|why| (reason, why)));
        self
    }

    pub(super) fn with_problem(self, reason: Reason, found: Option<String>) -> Eligibility {
        self.with(reason, found.map(|because| Why::CannotServe { because }))
    }

    /// Lets an operator's failover override the same reasons in a pause and at the promotion as on its own route.
    pub(super) fn forced_if(self, is_forced: bool) -> Eligibility {
        Eligibility { is_forced, ..self }
    }

    fn effect_of(&self, reason: Reason, route: Route) -> Effect {
        let on = |route: Route| effects(reason)[route as usize];
        match route {
            Route::Pause | Route::Promotion if self.is_forced => on(route).min(on(Route::Failover)),
            _ => on(route),
        }
    }

    /// The weightiest effect that any reason has on `route`.
    #[must_use]
    pub fn effect(&self, route: Route) -> Effect {
        let all = self
            .reasons
            .iter()
            .map(|(reason, _)| self.effect_of(*reason, route));
        all.max().unwrap_or(Effect::Ignored)
    }

    /// Whether nothing bars the member on `route`, or makes it go last.
    #[must_use]
    pub fn is_clear(&self, route: Route) -> bool {
        self.effect(route) == Effect::Ignored
    }

    fn first(&self, route: Route, effect: Effect) -> Option<Why> {
        let those = self
            .reasons
            .iter()
            .filter(|(reason, _)| self.effect_of(*reason, route) == effect);
        those
            .min_by_key(|(reason, _)| *reason)
            .map(|(_, why)| why.clone())
    }

    /// What bars the member on `route`, if anything does.
    #[must_use]
    pub fn bar(&self, route: Route) -> Option<Why> {
        self.first(route, Effect::Bars)
    }

    /// What makes the member go last on `route`, if anything does.
    pub(super) fn goes_last(&self, route: Route) -> Option<Why> {
        self.first(route, Effect::GoesLast)
    }

    /// The step by which this member takes `key`, with `why` as its reason.
    ///
    /// # Errors
    /// Returns what bars the member on `route`.
    pub(super) fn acquire(&self, route: Route, key: Key, why: Why) -> Result<(Step, Why), Why> {
        if let Some(bar) = self.bar(route) {
            return Err(bar);
        }
        let step = match key {
            Key::Free => Step::Acquire,
            Key::Mine => Step::Adopt,
            Key::Vacated => Step::TakeOver,
            Key::Uninitialized => Step::Write(Write::LockInitialize),
            Key::First => Step::Take,
        };
        Ok((step, why))
    }

    /// Like [`Eligibility::acquire`], for a member that has nothing else to do if it is barred.
    pub(super) fn acquire_or_rest(&self, route: Route, key: Key, why: Why) -> (Step, Why) {
        self.acquire(route, key, why)
            .unwrap_or_else(|bar| (Step::Rest, bar))
    }
}

impl PeerAnswer {
    /// Whether the API accepts this member as the candidate of a switchover or a failover.
    #[must_use]
    pub fn may_be_requested(&self) -> bool {
        Eligibility::of_answer(self).is_clear(Route::Request)
    }
}
