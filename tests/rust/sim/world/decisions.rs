//! Watches the decisions of the core inside the agents, for the trace, the invariants and the coverage.

use std::collections::BTreeSet;
use std::sync::Arc;

use howdah_core::cluster::{Cluster, FailoverRequest};
use howdah_core::ha::decision::{Decision, Job, Step, StopPurpose, Why};
use howdah_core::ha::observation::{JobView, Request, StoreView};
use howdah_core::ha::{Memory, Observation};
use howdah_core::types::{MemberName, Moment};

use super::World;
use super::scheduler::{polled, with};
use crate::invariants;

/// A turn with more steps than this does not come to rest.
const STEPS_MAX: u32 = 23;

/// What a node's agent knew at its last decision.
#[derive(Debug, Default)]
pub(crate) struct Knowledge {
    /// When it decided, in true time.
    pub(crate) at: Option<Moment>,
    pub(crate) cluster: Option<Arc<Cluster>>,
    pub(crate) why: Option<Why>,
    pub(crate) has_job: bool,
    pub(crate) is_stopping: bool,
    pub(crate) cannot_serve: bool,
    /// An operator has requested a restart while the server is not up.
    pub(crate) is_asked_to_start: bool,
    /// The end of the members' failsafe agreement, by the node's clock.
    pub(crate) agreed_until: Option<Moment>,
    /// The members that have agreed in the last failsafe round, and until when in true time.
    pub(super) round: Option<(BTreeSet<MemberName>, Moment)>,
}

impl Knowledge {
    pub(crate) fn request(&self) -> Option<&FailoverRequest> {
        self.cluster.as_ref()?.failover.as_ref()
    }
}

/// Calls the core under test.
pub(super) fn decide(obs: &Observation, memory: &Memory) -> Decision {
    with(|world| {
        let decision = (world.core)(obs, memory);
        world.record(polled(), obs, &decision);
        world.check(polled(), obs, &decision);
        decision
    })
}

impl World {
    fn record(&mut self, node: usize, obs: &Observation, decision: &Decision) {
        let Decision {
            step, why, memory, ..
        } = decision;
        self.coverage.note(obs, decision);
        if self.nodes[node].knows.why.as_ref() != Some(why) || *step != Step::Rest {
            self.nodes[node].knows.why = Some(why.clone());
            self.say(|| match step {
                Step::AskPeers { targets } => {
                    format!("n{node}: AskPeers {} | {why}", targets.len())
                }
                Step::AskFailsafe { targets } => {
                    format!("n{node}: AskFailsafe {} | {why}", targets.len())
                }
                _ => format!("n{node}: {step:?} | {why}"),
            });
        }
        let n = &mut self.nodes[node];
        if n.knows.cannot_serve != memory.cannot_serve().is_some() {
            // Members that asked earlier do not know about this change.
            (n.knows.cannot_serve, n.known_since) = (!n.knows.cannot_serve, self.now);
        }
        n.knows.at = Some(self.now);
        if let StoreView::Fresh(cluster) = &obs.store {
            n.knows.cluster = Some(Arc::clone(cluster));
        }
        n.knows.has_job = matches!(obs.job, JobView::Running { .. });
        n.knows.is_stopping = matches!(
            obs.job,
            JobView::Running {
                job: Job::Stop { .. },
                ..
            }
        );
        n.knows.is_asked_to_start =
            matches!(obs.requests.first(), Some(Request::Restart { .. })) && !n.is_up();
        n.knows.agreed_until = obs.failsafe.agreed_until;
        n.comes_back |= match step {
            Step::Start(Job::Stop { purpose, .. }) => *purpose == StopPurpose::Switchover,
            Step::Start(Job::Replace { because, .. }) => because.on_request(),
            Step::Answer { result } => result.is_ok() && n.knows.is_asked_to_start,
            _ => false,
        };
        if let Step::AskFailsafe { .. } = step {
            n.knows.round = Some((BTreeSet::new(), self.now + obs.settings.ttl));
            self.agrees(node, &obs.me);
        }
    }

    /// Records that `member` has agreed to the last failsafe round of `leader`.
    pub(super) fn agrees(&mut self, leader: usize, member: &MemberName) {
        if let Some((mut said, until)) = self.nodes[leader].knows.round.take() {
            said.insert(member.clone());
            invariants::agreed(self, leader, &said, until);
            self.nodes[leader].knows.round = Some((said, until));
        }
    }

    /// An agent that has yet to reach the store knows only what the last one has cached, which a hung disk prevents.
    fn knows_of_pause(&self, node: usize) -> bool {
        let n = &self.nodes[node];
        let cached = &self.settings[n.cached_settings().unwrap_or(0)].0;
        n.settings.pause && (n.knows.cluster.is_some() || cached.pause)
    }

    fn check(&mut self, node: usize, obs: &Observation, Decision { step, why, .. }: &Decision) {
        if obs.tried.steps > STEPS_MAX {
            self.fail(
                "rest",
                format!("n{node}: the turn does not come to rest: {step:?}"),
            );
        }
        if let Why::SteppingDown { .. } = why {
            invariants::steps_down(self, node);
        }
        match step {
            Step::Release { .. } => invariants::gives_away(self, node),
            Step::HandOver { to, publish } => {
                invariants::gives_away(self, node);
                invariants::hands_over(self, node, obs, to, *publish);
            }
            Step::Start(job) if self.knows_of_pause(node) && self.store.dynamic.pause => {
                invariants::begun_in_pause(self, node, job);
            }
            _ => {}
        }
    }
}
