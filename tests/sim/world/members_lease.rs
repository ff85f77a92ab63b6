//! Models how the agent's task and init maintain the members' lease. The leader requests extensions, and init freezes a primary that gets none.

use howdah::cluster::{Grant, Tenure};
use howdah::ha::ledger::{Grantor, Holder, HolderView, Limit};
use howdah::lease::members_interval;
use howdah::types::{MemberName, Moment};

use super::World;
use super::agent::AgentEvent;

/// One agent's records.
#[derive(Debug)]
pub(super) struct MembersLease {
    holder: Holder,
    pub(super) grantor: Grantor,
    targets: Vec<MemberName>,
    next_request: Moment,
    shown: HolderView,
}

impl MembersLease {
    pub(super) fn new(now: Moment) -> MembersLease {
        MembersLease {
            holder: Holder::default(),
            grantor: Grantor::new(now),
            targets: Vec::new(),
            next_request: now,
            shown: HolderView::default(),
        }
    }
}

/// An answer on its way to the leader.
#[derive(Debug)]
pub(super) struct Extension {
    by: MemberName,
    edition: u64,
    sent: Moment,
    grant: Grant,
}

impl World {
    /// Whether init has frozen PostgreSQL on this node.
    pub(crate) fn is_server_frozen(&self, node: usize) -> bool {
        self.nodes[node].freeze_at.is_some_and(|at| self.now >= at)
    }

    fn update_holder(&mut self, node: usize, change: impl FnOnce(&mut Holder)) {
        let n = &mut self.nodes[node];
        let Some(agent) = n.agent.as_mut() else {
            return;
        };
        change(&mut agent.members_lease.holder);
        match agent.members_lease.holder.limit() {
            Limit::Inherited => {}
            Limit::Unlimited => n.freeze_at = None,
            Limit::Until(at) => n.freeze_at = Some(n.clock.when(at)),
        }
    }

    /// Brings the records and the observation up to date with each other, before each decision.
    pub(super) fn observe_members_lease(&mut self, node: usize) {
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        let (Some(obs), lease) = (agent.obs.as_mut(), &mut agent.members_lease) else {
            return;
        };
        howdah::ha::track_tenure(&mut lease.holder, obs);
        obs.holder = lease.holder.view(obs.now);
        obs.grant = lease.grantor.report(obs.now);
        let grantors = howdah::ha::grantors(obs).into_iter();
        lease.targets = grantors.map(|member| member.name.clone()).collect();
        self.update_holder(node, |_| {});
    }

    pub(super) fn sending_tenure(&mut self, node: usize, tenure: &Tenure) {
        let now = self.local(node);
        if tenure.leader == self.nodes[node].name {
            self.update_holder(node, |holder| holder.sending(tenure, now));
        }
    }

    pub(super) fn tenure_written(&mut self, node: usize, tenure: &Tenure, sent: Moment) {
        if tenure.leader == self.nodes[node].name {
            self.update_holder(node, |holder| holder.written(tenure.clone(), sent));
        }
    }

    pub(super) fn extended(&mut self, node: usize, it: &Extension) {
        self.update_holder(node, |holder| {
            holder.answered(&it.by, it.edition, it.sent, it.grant)
        });
    }

    pub(super) fn ask_for_members_leases(&mut self) {
        for node in 0..self.nodes.len() {
            let agent = self.nodes[node].agent.as_ref();
            let tenure = agent.and_then(|agent| agent.members_lease.holder.confirmed());
            let Some(tenure) = tenure.filter(|it| !it.timeout.is_zero() && !self.frozen(node))
            else {
                continue;
            };
            let (edition, interval) = (tenure.edition, members_interval(tenure.timeout));
            let sent = self.local(node);
            let lease = &mut self.nodes[node].agent.as_mut().unwrap().members_lease;
            if sent < lease.next_request {
                continue;
            }
            lease.next_request = sent + interval;
            let view = lease.holder.view(sent);
            let is_news = lease.shown != view;
            lease.shown = view;
            for by in lease.targets.clone() {
                if let Some(grant) = self.answer_request(node, &by, edition) {
                    let delay = self.rng.between(1, self.network.peer_delay.max(4));
                    let extension = Extension {
                        by,
                        edition,
                        sent,
                        grant,
                    };
                    self.agent_at(node, delay, AgentEvent::Extended(extension));
                }
            }
            if is_news {
                self.wake(node);
            }
        }
    }

    fn answer_request(&mut self, leader: usize, by: &MemberName, edition: u64) -> Option<Grant> {
        let is_there = |it: &usize| self.reaches(leader, *it) && !self.frozen(*it);
        let member = self.index(by).filter(is_there)?;
        let now = self.local(member);
        let grantor = &mut self.nodes[member].agent.as_mut()?.members_lease.grantor;
        let grant = grantor.answer(edition, now);
        grant.filter(|_| !self.rng.per_mille(self.network.peer_loss))
    }
}
