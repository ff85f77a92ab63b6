//! The failsafe protocol between agents, over the simulated network. A leader asks, and each member promises not to take the leader key.

use std::collections::BTreeSet;

use howdah::ha::decision::PeerTarget;
use howdah::ha::observation::{FailsafeView, Outcome, Promise, StoreView};
use howdah::ha::{ATTEMPTS, Recipient, objection};
use howdah::types::{MemberName, Moment, Role};

use super::agent::{AgentEvent, Phase};
use super::{TTL, World};
use crate::invariants;
use crate::store::{Op, Reply};

/// The pause between attempts to read the silent store during a failsafe round, in milliseconds.
const STORE_AGAIN: u64 = 200;

/// This agent's failsafe promise, and its own attempts to get the leader key. The two exclude each other.
#[derive(Debug, Default)]
pub(super) struct PromiseLock {
    word: Option<Promise>,
    /// The term of leadership for which the promise was made.
    leadership: u64,
    races: bool,
}

impl PromiseLock {
    /// Whether this agent may try to get the key now. If so, it makes no promise until `lost` is called.
    pub(super) fn may_try(&mut self, now: Moment) -> bool {
        let bound = self.word(now).is_some();
        self.races |= !bound;
        !bound
    }

    pub(super) fn lost(&mut self) {
        self.races = false;
    }

    fn word(&self, now: Moment) -> Option<Promise> {
        self.word.clone().filter(|word| word.until > now)
    }
}

/// The leader's record of the members' promises.
#[derive(Debug, Default)]
pub(super) struct Agreement {
    pub(super) until: Option<Moment>,
    bound_until: Option<Moment>,
    round: Option<Round>,
    /// Identifies the term of leadership for which the members in `asked` were asked. A new term begins after every release.
    leadership: Option<u64>,
    asked: BTreeSet<MemberName>,
}

/// A leader's request for a promise.
#[derive(Debug, Clone, Copy)]
pub(super) struct FailsafeRequest {
    by: usize,
    refused: bool,
    leadership: u64,
}

/// One round of failsafe requests to all members.
#[derive(Debug)]
struct Round {
    /// When the requests were sent: in true time, and by the leader's clock.
    sent: (Moment, Moment),
    attempt: u64,
    open: BTreeSet<MemberName>,
    yes: BTreeSet<MemberName>,
    refused: bool,
    /// The leader also retries the store during this round.
    probes: bool,
    /// The leader tells the members that the store rejects its requests.
    refused_by_store: bool,
    leadership: u64,
}

impl World {
    pub(super) fn failsafe_view(&self, node: usize) -> FailsafeView {
        let now = self.local(node);
        let Some(agent) = self.nodes[node].agent.as_ref() else {
            return FailsafeView::default();
        };
        FailsafeView {
            promise: agent.promise_lock.word(now),
            agreed_until: agent.agreement.until,
            bound_until: agent.agreement.bound_until.filter(|until| *until > now),
        }
    }

    /// Whether this leader may have to ask the members. If so, its store requests must leave time for that.
    pub(super) fn may_need_failsafe(&self, node: usize) -> bool {
        let n = &self.nodes[node];
        n.agent.as_ref().is_some_and(|agent| {
            let topology = agent.last.as_ref().and_then(|last| last.failsafe.as_ref());
            agent.dynamic.failsafe
                && !agent.dynamic.pause
                && agent.held.is_some()
                && topology.is_some_and(|topology| topology.contains_key(&n.name))
        })
    }

    pub(super) fn ask_failsafe(&mut self, node: usize, targets: &[PeerTarget]) {
        self.order += 1;
        let id = self.order;
        let time_limit = targets.iter().map(|asked| asked.time_limit).max();
        let time_limit = time_limit.unwrap_or_default();
        let limit = self.budget(node, time_limit * ATTEMPTS);
        let attempt = u64::try_from(time_limit.min(limit / ATTEMPTS).as_millis())
            .unwrap_or(0)
            .max(1);
        let sent = (self.now, self.local(node));
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        let leadership = *agent.agreement.leadership.get_or_insert(id);
        let names = targets.iter().map(|asked| asked.name.clone());
        agent.agreement.asked.extend(names);
        agent.phase = Phase::Agreeing;
        agent.waiting = id;
        (agent.sent, agent.recent) = (sent, false);
        let probes = agent
            .obs
            .as_ref()
            .is_some_and(|obs| matches!(obs.store, StoreView::Silent { .. }));
        let refused_by_store = agent
            .obs
            .as_ref()
            .is_some_and(|obs| matches!(obs.store, StoreView::Silent { refuses: true, .. }));
        agent.agreement.round = Some(Round {
            sent,
            attempt,
            open: targets.iter().map(|asked| asked.name.clone()).collect(),
            yes: BTreeSet::new(),
            refused: false,
            probes,
            refused_by_store,
            leadership,
        });
        if probes {
            self.agent_at(node, 1, AgentEvent::Probe { id });
        }
        self.expect_silence(node);
        for asked in targets {
            self.question(node, id, &asked.name, 0);
        }
        self.round_goes_on(node);
    }

    /// Sends a failsafe request to one member. No answer after the last attempt counts as a refusal.
    pub(super) fn question(&mut self, node: usize, id: u64, peer: &MemberName, attempt: u8) {
        let round = self.nodes[node]
            .agent
            .as_mut()
            .and_then(|agent| agent.agreement.round.as_mut());
        let Some(round) = round.filter(|round| round.open.contains(peer)) else {
            return;
        };
        if u32::from(attempt) == ATTEMPTS {
            self.hear_word(node, peer, false);
            return;
        }
        let time_limit = round.attempt;
        let (refused, leadership) = (round.refused_by_store, round.leadership);
        let again = AgentEvent::Question {
            id,
            peer: peer.clone(),
            attempt: attempt + 1,
        };
        self.agent_at(node, time_limit, again);
        let Some(member) = self
            .index(peer)
            .filter(|member| self.reaches(node, *member) && self.nodes[*member].agent.is_some())
        else {
            return;
        };
        if let Some(delay) = self.between_agents() {
            let request = FailsafeRequest {
                by: node,
                refused,
                leadership,
            };
            self.agent_at(member, delay, AgentEvent::Asked { request, id });
        }
    }

    /// Returns the delay of a message between agents in milliseconds, or `None` if the message is lost.
    fn between_agents(&mut self) -> Option<u64> {
        let (loss, most) = (self.network.peer_loss, self.network.peer_delay);
        (!self.rng.per_mille(loss)).then(|| self.rng.between(1, most.max(4)))
    }

    /// Answers a leader's failsafe request, even while the member's loop is waiting for something else.
    pub(super) fn asked(&mut self, node: usize, request: FailsafeRequest, id: u64) {
        let by = request.by;
        let leader = &self.nodes[by].name;
        let promise = Promise {
            leader: leader.clone(),
            conn_url: format!("postgres://{leader}:5432/postgres"),
            api_url: format!("http://{leader}:8008/patroni"),
            until: self.local(node) + TTL,
        };
        let yes = self.gives_word(node, promise, request);
        self.say(|| {
            let answer = if yes { "gives" } else { "refuses" };
            format!("n{node}: {answer} its word to n{by}")
        });
        if self.reaches(by, node)
            && let Some(delay) = self.between_agents()
        {
            let peer = self.nodes[node].name.clone();
            self.agent_at(by, delay, AgentEvent::Word { id, peer, yes });
        }
    }

    fn gives_word(&mut self, node: usize, promise: Promise, request: FailsafeRequest) -> bool {
        let now = self.local(node);
        let answers = self.hears_store(node);
        let role = self.nodes[node]
            .agent
            .as_ref()
            .map(|agent| self.role(node, agent));
        let n = &mut self.nodes[node];
        let Some(agent) = n.agent.as_mut() else {
            return false;
        };
        let primary = matches!(role, Some(Role::Primary | Role::Promoted));
        let recent = agent.heard.is_some_and(|heard| now.since(heard) < TTL);
        let known = agent.last.as_ref().filter(|_| recent);
        let objects = known.is_some_and(|cluster| {
            let asks = howdah::ha::FailsafeRequest {
                leader: &promise.leader,
                api_url: &promise.api_url,
                refused: request.refused,
            };
            let listener = Recipient {
                me: &n.name,
                tags: &n.tags,
                cluster,
                answers,
                lists_silent_members: false,
            };
            objection(&asks, &listener).is_some()
        });
        if !agent.dynamic.failsafe || primary || objects || agent.promise_lock.races {
            return false;
        }
        let before = agent.promise_lock.word(now);
        let first = before.is_none_or(|word| word.leader != promise.leader);
        agent.promise_lock.word = Some(promise);
        agent.promise_lock.leadership = request.leadership;
        if first {
            self.wake(node);
        }
        true
    }

    /// Releases the members from their promises, because this node takes no more writes. Each may race for the key once the release reaches it.
    pub(super) fn free_members(&mut self, node: usize) {
        let name = self.nodes[node].name.clone();
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        agent.held = None;
        agent.promise_lock.lost();
        let agreement = std::mem::take(&mut agent.agreement);
        let Some(leadership) = agreement.leadership else {
            return;
        };
        for member in agreement.asked {
            let Some(member) = self.index(&member).filter(|it| self.reaches(node, *it)) else {
                continue;
            };
            if let Some(delay) = self.between_agents() {
                let by = name.clone();
                self.agent_at(member, delay, AgentEvent::Released { by, leadership });
            }
        }
    }

    /// Ends this member's promise if it was made to the leader `by` for this term of leadership.
    pub(super) fn released(&mut self, node: usize, by: &MemberName, leadership: u64) {
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        let promise_lock = &mut agent.promise_lock;
        let word = promise_lock
            .word
            .take_if(|word| word.leader == *by && promise_lock.leadership == leadership);
        if word.is_some() {
            self.say(|| format!("n{node}: is released from its word by {by}"));
            self.wake(node);
        }
    }

    /// Records a member's answer. The caller passes `yes = false` for a member that never answered.
    pub(super) fn hear_word(&mut self, node: usize, peer: &MemberName, yes: bool) {
        let round = self.nodes[node]
            .agent
            .as_mut()
            .and_then(|agent| agent.agreement.round.as_mut());
        if let Some(round) = round
            && round.open.remove(peer)
        {
            round.refused |= !yes;
            if yes {
                round.yes.insert(peer.clone());
            }
            self.round_goes_on(node);
        }
    }

    /// Ends the round once no answer is outstanding. If all members agreed, the lease lasts for one `ttl` from when the requests were sent.
    fn round_goes_on(&mut self, node: usize) {
        let name = self.nodes[node].name.clone();
        let local = self.local(node);
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        let Some(round) = agent.agreement.round.take_if(|round| round.open.is_empty()) else {
            return;
        };
        let (sent, shown) = round.sent;
        agent.agreement.bound_until = Some(local + TTL);
        agent.waiting = 0;
        agent.phase = Phase::Deciding;
        if !round.refused
            && let Some(held) = &mut agent.held
        {
            held.sent = held.sent.max(shown);
            held.expires = held.expires.max(shown + TTL);
            agent.agreement.until = Some(shown + TTL);
        }
        if let Some(obs) = agent.obs.as_mut() {
            obs.tried.failsafe = Some(if round.refused {
                Outcome::Refused
            } else {
                Outcome::Done
            });
        }
        if !round.refused {
            self.say(|| format!("n{node}: all members agree: {:?}", round.yes));
            let mut said = round.yes;
            said.insert(name);
            invariants::agreed(self, node, &said, sent + TTL);
            self.keep_alive(node);
            self.promise(node);
        }
        self.decide(node);
    }

    /// Ends the round as refused, without waiting for the outstanding answers.
    pub(super) fn nobody_agrees(&mut self, node: usize) {
        let agent = self.nodes[node].agent.as_mut();
        if let Some(round) = agent.and_then(|agent| agent.agreement.round.as_mut()) {
            round.open.clear();
            round.refused = true;
            self.round_goes_on(node);
        }
    }

    /// Retries the silent store during a failsafe round.
    pub(super) fn probe(&mut self, node: usize, id: u64) {
        self.agent_at(node, STORE_AGAIN, AgentEvent::Probe { id });
        self.post(node, id, Op::Load { latest: true }, false);
    }

    /// Abandons the round, because the store has answered before all members have.
    pub(super) fn store_came_back(&mut self, node: usize, reply: Option<Box<Reply>>) {
        let now = self.local(node);
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        let Some(_) = agent.agreement.round.take_if(|round| round.probes) else {
            return;
        };
        agent.agreement.bound_until = Some(now + TTL);
        if let Some(obs) = agent.obs.as_mut() {
            obs.tried.failsafe = Some(Outcome::Unknown);
            if let Some(reply) = reply {
                obs.store = StoreView::Fresh(reply.cluster);
            }
        }
        self.decide(node);
    }
}
