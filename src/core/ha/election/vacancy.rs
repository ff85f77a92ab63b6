//! The proof that the last leader is out, without which no standby goes for the leader key (S1).
//!
//! A hand-over needs none, because the leader itself gives the key away after its shutdown checkpoint (`switchover`).

use crate::cluster::Cluster;
use crate::ha::decision::{Step, Why};
use crate::ha::eligibility::{Key, Route};
use crate::ha::turn::{Turn, Vacancy};
use crate::ha::writing::{death, failsafe, members_lease, unleased};

use super::lone;

impl Vacancy {
    /// The vacancy that the observation proves, if any.
    pub(in crate::ha) fn of(turn: &Turn<'_>) -> Option<Vacancy> {
        let cluster = turn.obs.cluster()?;
        if failsafe::promise(turn).is_some() {
            return None;
        }
        let Some(leader) = &cluster.leader else {
            return Some(Vacancy::Free);
        };
        // After a major upgrade, only a standby that has the upgraded data may succeed the leader (`upgrade`).
        let is_ours = turn.system_id().is_some() && turn.system_id() == cluster.system_id();
        // A requested change of leader has its own rules.
        if !death::applies(turn.obs, cluster) || cluster.failover.is_some() || !is_ours {
            return None;
        }
        if members_lease::is_revoked(cluster) {
            return Some(Vacancy::Revoked(leader.name.clone()));
        }
        death::is_proven(turn.obs).then(|| Vacancy::Died(leader.name.clone()))
    }

    /// The step by which the winner of the election takes the key.
    pub(super) fn fill(&self, turn: &mut Turn<'_>, cluster: &Cluster, route: Route) -> (Step, Why) {
        turn.memory.sync.note_elected(cluster.sync.revision);
        let Some(leader) = self.holder().cloned() else {
            let why = lone::older_data(turn, cluster).unwrap_or(Why::Racing);
            return turn.eligibility.acquire_or_rest(route, Key::Free, why);
        };
        // That member may not know that the pause is over, which matters unless its standbys have stopped receiving.
        let has_stopped_receiving = matches!(self, Vacancy::StandbysStopped(_))
            && unleased::dependent_primary(turn, cluster) == Some(&leader);
        if let Some(member) =
            unleased::other_primary(turn, cluster).filter(|_| !has_stopped_receiving)
        {
            return (Step::Rest, Why::AwaitingUnleased { member });
        }
        if let Vacancy::Died(_) = self {
            return death::await_last_wal(turn, &leader).unwrap_or_else(|| {
                turn.eligibility
                    .acquire_or_rest(route, Key::Vacated, Why::LeaderDied { leader })
            });
        }
        let failure = turn.obs.failure_report_on(&leader).map(|it| it.failure);
        turn.eligibility
            .acquire_or_rest(route, Key::Vacated, Why::TakingOver { leader, failure })
    }
}
