//! The agents that a member has seen at work in its own store.
//!
//! A leader whose stanza was last held by one of them has succeeded that agent. A copied store has the original's documents too, but nobody changes
//! them there. So an agent counts only once its document has changed.

use std::collections::{BTreeMap, VecDeque};

use crate::cluster::{Cluster, Member};
use crate::types::MemberName;

/// How many agents are remembered. The successor of an earlier one makes a claim.
const MAX_REMEMBERED: usize = 256;

#[derive(Debug, Clone, Default)]
pub struct SeenAgents {
    documents: BTreeMap<MemberName, Member>,
    /// Their [`Member::instance`], with the last one to be seen at the end.
    instances: VecDeque<String>,
}

impl SeenAgents {
    pub fn note(&mut self, cluster: &Cluster) {
        for (name, member) in &cluster.members {
            let has_changed = match self.documents.get(name) {
                // The store gives out the session.
                Some(last) => {
                    *last
                        != Member {
                            session: last.session.clone(),
                            ..member.clone()
                        }
                }
                None => false,
            };
            if let Some(instance) = member.instance.as_ref().filter(|_| has_changed) {
                self.instances.retain(|it| it != instance);
                self.instances.push_back(instance.clone());
            }
        }
        self.instances
            .drain(..self.instances.len().saturating_sub(MAX_REMEMBERED));
        self.documents.clone_from(&cluster.members);
    }

    #[must_use]
    pub fn contains(&self, instance: &str) -> bool {
        self.instances.iter().any(|it| it == instance)
    }
}
