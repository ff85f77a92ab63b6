//! Derives the [`Permit`] from an observation.

use crate::cluster::Cluster;
use crate::ha::facts::lease;
use crate::ha::observation::{LeaseView, Observation, Outcome};
use crate::ha::permit::{Ground, Permit};
use crate::ha::turn::Turn;
use crate::lease::before;

use super::{failsafe, members_lease, unleased};

impl Permit {
    /// `is_creating` means that this member creates the cluster and has yet to take its key.
    pub(in crate::ha) fn of(turn: &Turn<'_>, is_creating: bool) -> Permit {
        let is_waived = unleased::is_lease_waived(turn.obs);
        let ground = match turn.obs.lease {
            _ if is_waived => (!unleased::is_replaced(turn)).then_some(Ground::Pause),
            Some(lease) => under_lease(turn, lease),
            None => is_creating.then_some(Ground::Bootstrap),
        };
        Permit {
            ground,
            expires: turn.obs.lease.map(|it| it.expires),
            is_waived,
        }
    }

    /// Whether init and the watchdog must keep their last deadline, even if the lease is gone.
    #[must_use]
    pub fn needs_guards(self, obs: &Observation) -> bool {
        !self.is_waived && lease::is_or_may_become_primary(obs)
    }
}

/// The ground that the lease on record gives, unless it has run out or the store contradicts it.
fn under_lease(turn: &Turn<'_>, lease: LeaseView) -> Option<Ground> {
    let obs = turn.obs;
    let has_run_out = obs.now >= before(lease.expires, obs.settings.stop_margin);
    if has_run_out || obs.holder.frozen || obs.cluster().is_some_and(members_lease::is_revoked) {
        return None;
    }
    let has_key = turn.leads || obs.cluster().is_none();
    if failsafe::is_agreed(turn) && (has_key || obs.cluster().is_some_and(Cluster::is_unlocked)) {
        return Some(Ground::Failsafe);
    }
    let ground = match &obs.holder.confirmed {
        Some(tenure) if !tenure.heard_by.is_empty() => Ground::MembersLease,
        Some(_) | None => Ground::Lease,
    };
    (has_key && obs.tried.renew != Some(Outcome::Refused)).then_some(ground)
}
