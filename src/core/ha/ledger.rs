//! The bookkeeping of the members' lease (`ha::writing::members_lease`), on the leader and on each member.
//!
//! Requests and answers do not wait for a turn, so the agent and the simulator keep these records beside the loop and show them to the core.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::cluster::{Grant, Tenure};
use crate::lease::members_term;
use crate::types::{MemberName, Moment};

/// A member's record of the leases that it has extended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Grantor {
    /// The highest generation that this member refuses to extend. It is `None` until the store has been read, because an earlier agent may have closed
    /// any generation up to the present one.
    closed: Option<u64>,
    extended: Moment,
}

impl Grantor {
    /// The record of an agent that starts at `now`. Its predecessor may have extended a lease a moment ago.
    #[must_use]
    pub fn new(now: Moment) -> Grantor {
        Grantor {
            closed: None,
            extended: now,
        }
    }

    /// Permanently refuses this generation and all earlier ones.
    pub fn close(&mut self, generation: Option<u64>) {
        self.closed = self.closed.max(generation);
    }

    /// Answers a leader's request. The lease is extended if `generation` is above the closed one in the answer.
    pub fn answer(&mut self, generation: u64, now: Moment) -> Option<Grant> {
        if generation > self.closed? {
            self.extended = self.extended.max(now);
        }
        self.report(now)
    }

    #[must_use]
    pub fn report(&self, now: Moment) -> Option<Grant> {
        Some(Grant {
            closed: self.closed?,
            age: now.since(self.extended),
        })
    }
}

/// How long the members' lease lets PostgreSQL run on this member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Limit {
    /// The limit that an earlier agent gave to init still applies.
    #[default]
    Inherited,
    Unlimited,
    /// Init freezes PostgreSQL at this moment.
    Until(Moment),
}

/// A leader's record of its lease.
#[derive(Debug, Clone, Default)]
pub struct Holder {
    limit: Limit,
    /// The last `tenure` that the store has confirmed under the present leader key.
    confirmed: Option<Tenure>,
    /// A later write has not been confirmed, and may or may not be in force.
    in_doubt: bool,
    /// The members that are listed in every `tenure` that may be in force.
    counted: BTreeSet<MemberName>,
    /// The shortest term of every `tenure` that may be in force.
    term: Duration,
    /// When the first and the last request of each member's unbroken run of answers were sent.
    answers: BTreeMap<MemberName, (Moment, Moment)>,
    /// The highest generation that a member has closed.
    closed: u64,
}

/// What the core sees of a [`Holder`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HolderView {
    /// The last `tenure` that the store has confirmed under the present leader key.
    pub confirmed: Option<Tenure>,
    /// A later write may be in force, or may yet arrive.
    pub in_doubt: bool,
    /// The lease has run out, so init has frozen PostgreSQL or is about to.
    pub frozen: bool,
    /// The members that have been answering for a whole timeout.
    pub steady: BTreeSet<MemberName>,
    /// The highest generation that a member has closed.
    pub closed: u64,
}

impl Holder {
    #[must_use]
    pub fn limit(&self) -> Limit {
        self.limit
    }

    /// Whether the lease has run out, so that init freezes PostgreSQL.
    #[must_use]
    pub fn is_frozen(&self, now: Moment) -> bool {
        matches!(self.limit, Limit::Until(until) if now >= until)
    }

    /// The `tenure` to ask the members about.
    #[must_use]
    pub fn confirmed(&self) -> Option<&Tenure> {
        self.confirmed.as_ref()
    }

    /// Notes a write that is about to be sent. Its restrictions apply from here on, because its answer may be lost.
    pub fn sending(&mut self, tenure: &Tenure, now: Moment) {
        self.in_doubt = true;
        if tenure.heard_by.is_empty() {
            return;
        }
        let term = members_term(tenure.timeout);
        if let Limit::Until(until) = self.limit {
            self.counted.retain(|name| tenure.heard_by.contains(name));
            self.term = self.term.min(term);
            self.limit = Limit::Until(until.min(now + term));
        } else {
            self.counted.clone_from(&tenure.heard_by);
            self.term = term;
            self.limit = Limit::Until(now + term);
        }
    }

    /// Notes that the store has confirmed a write. That starts a term, because members watch each generation for a whole timeout.
    pub fn written(&mut self, tenure: Tenure, sent: Moment) {
        self.term = members_term(tenure.timeout);
        self.counted.clone_from(&tenure.heard_by);
        if tenure.heard_by.is_empty() {
            self.limit = Limit::Unlimited;
        }
        self.extend(sent);
        (self.confirmed, self.in_doubt) = (Some(tenure), false);
    }

    /// Notes a member's answer to a request for `generation`.
    pub fn answered(&mut self, member: &MemberName, generation: u64, sent: Moment, grant: Grant) {
        self.closed = self.closed.max(grant.closed);
        let run = self.answers.entry(member.clone()).or_insert((sent, sent));
        if sent.since(run.1) > self.term / 2 {
            run.0 = sent;
        }
        run.1 = run.1.max(sent);
        if generation > grant.closed && self.counted.contains(member) {
            self.extend(sent);
        }
    }

    fn extend(&mut self, sent: Moment) {
        if let Limit::Until(until) = &mut self.limit {
            *until = (*until).max(sent + self.term);
        }
    }

    /// Notes that this member has no leader key. The limit stays, and nothing extends it.
    pub(super) fn end(&mut self) {
        *self = Holder {
            limit: self.limit,
            ..Holder::default()
        };
    }

    /// Notes that no `tenure` limits the server here.
    pub(super) fn lift(&mut self) {
        self.limit = Limit::Unlimited;
    }

    #[must_use]
    pub fn view(&self, now: Moment) -> HolderView {
        let timeout = self.confirmed.as_ref().map(|tenure| tenure.timeout);
        let steady = self.answers.iter().filter(|(_, (first, last))| {
            now.since(*last) <= self.term / 2 && timeout.is_some_and(|it| last.since(*first) >= it)
        });
        HolderView {
            confirmed: self.confirmed.clone(),
            in_doubt: self.in_doubt,
            frozen: self.is_frozen(now),
            steady: steady.map(|(name, _)| name.clone()).collect(),
            closed: self.closed,
        }
    }
}
