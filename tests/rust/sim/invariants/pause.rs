//! While the cluster is paused, PostgreSQL is not started, stopped or promoted unless an operator asks for it (spec/ha.md §11).

use howdah_core::ha::decision::{Job, StopPurpose};

use crate::world::World;

/// Checks that `job` is allowed on a node that knows that the cluster is paused.
pub(crate) fn begun_in_pause(world: &mut World, node: usize, job: &Job) {
    let name = &world.nodes[node].name;
    let named = world.nodes[node].is_named(name);
    let known = world.nodes[node].knows.cluster.as_ref();
    let is_listed = known.is_some_and(|it| it.primaries.unleased.contains_key(name));
    let asked = match job {
        Job::Restart { .. } => true,
        Job::Replace { because, .. } => because.on_request(),
        Job::Stop { purpose, .. } => {
            let request = world.store.cluster.failover.as_ref();
            // The candidate of a manual failover asks a primary without the key to stop.
            let is_asked = request.is_some_and(|it| it.candidate.is_some());
            // A server whose files cannot be read counts as a primary, which another leader overrules.
            let is_unknown = world.nodes[node].unreadable.is_some();
            // A primary keeps to its lease until it knows that the store lists it as running without one.
            matches!(purpose, StopPurpose::Switchover | StopPurpose::Maintenance)
                || (*purpose == StopPurpose::StoreSilent && !is_listed)
                || (*purpose == StopPurpose::LostLease && (is_asked || is_unknown))
        }
        // If an earlier agent began the promotion, this job only waits for it.
        Job::Promote => named || world.nodes[node].pg.promoting,
        // A comparison only reads. A server that a switchover has stopped, or that an operator has asked for, is brought back by the usual jobs.
        Job::CheckDivergence { .. } => true,
        Job::Rewind { .. } | Job::StartStandby { .. } | Job::StartPrimary { .. } => {
            world.nodes[node].comes_back
        }
        Job::CrashRecovery => {
            world.nodes[node].comes_back || world.nodes[node].knows.is_asked_to_start
        }
        // Standbys keep following the leader (spec/ha.md §11). Before PostgreSQL 13, that takes a restart.
        Job::RestartToFollow { .. } => true,
        // A requested reinitialization has failed and is retried.
        Job::Clone { .. } => world.nodes[node].comes_back,
        Job::Bootstrap | Job::CopySlots { .. } => false,
    };
    if !asked {
        let detail = format!("n{node} begins {job:?} while the cluster is paused");
        world.fail("pause", detail);
    }
}
