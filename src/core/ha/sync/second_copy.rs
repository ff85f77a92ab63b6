//! Keeps a primary from acknowledging commits alone because its standbys are away (docs/guarantees.md#synchronous-commits-survive-a-failover).
//!
//! With two standbys, the loss of one stops nothing. The loss of both is more likely a fault near the primary, which may be the next to fail. So once
//! the `sync` document names standbys, commits wait for one of them, as in the strict mode. That holds after a planned stop of the last one too. Unlike
//! in the strict mode, a primary that has had no standby serves alone.

use super::memory::Standbys;
use crate::cluster::Cluster;
use crate::ha::decision::{Data, Job};
use crate::ha::observation::{JobEnd, JobView};
use crate::ha::turn::Turn;

pub(super) fn note(turn: &mut Turn<'_>) {
    let (obs, known) = (turn.obs, &mut turn.memory.sync.second_copy);
    if let JobView::Finished {
        job:
            Job::Bootstrap
            | Job::Restart {
                data: Data::Restored | Data::Upgraded,
                ..
            },
        end: JobEnd::Done | JobEnd::StoppedAt(_),
    } = &obs.job
    {
        known.standbys = Standbys::Outdated;
    }
    let Some(cluster) = obs.cluster() else { return };
    let is_replaced = (cluster.leader.as_ref()).is_some_and(|it| it.name != obs.me);
    if is_replaced || (known.standbys == Standbys::ReliedOn && cluster.sync.leader.is_none()) {
        known.standbys = Standbys::AsPublished;
    }
    for member in cluster.members.values() {
        let Some(host) = member.api_host() else {
            continue;
        };
        if member.tags.never_sync() && !member.tags.is_leaving_sync() || member.tags.nostream {
            known.unwilling.insert(host.to_owned());
        } else {
            known.unwilling.remove(host);
        }
    }
}

/// Whether commits must wait if no standby is left.
pub(super) fn is_required(turn: &Turn<'_>) -> bool {
    let (settings, known) = (&turn.obs.settings, &turn.memory.sync.second_copy);
    let Some(cluster) = turn.obs.last_known() else {
        return false;
    };
    let willing = (settings.standby_hosts.iter()).filter(|it| !known.unwilling.contains(*it));
    let is_relied_on = match known.standbys {
        Standbys::Outdated => false,
        Standbys::ReliedOn => true,
        Standbys::AsPublished => !cluster.sync.standbys.is_empty(),
    };
    willing.count() >= 2 && is_relied_on
}

/// Records what a running primary has found. `is_settled` means that the document names the standbys that stream from it now.
pub(super) fn note_plan(turn: &mut Turn<'_>, cluster: &Cluster, is_settled: bool) {
    let is_required = is_required(turn);
    let known = &mut turn.memory.sync.second_copy.standbys;
    *known = match *known {
        Standbys::Outdated if !is_settled && !cluster.sync.standbys.is_empty() => *known,
        _ if is_required => Standbys::ReliedOn,
        _ => Standbys::AsPublished,
    };
}
