//! Which member does what for the backups, and when that changes.

use crate::clock;
use crate::types::{Moment, PgState};
use crate::view::node::{NodeView, ViewReceiver};

/// Whether this member is responsible for the backups: it is the leader, its PostgreSQL takes writes, and this is not a standby cluster.
pub(super) fn is_responsible(view: &NodeView, now: Moment) -> bool {
    view.takes_writes(now) && view.system_id.is_some() && !view.settings.standby_cluster
}

/// Whether this member runs the trial restores. The first running replica does, or the leader if there is none.
pub(super) fn is_tester(view: &NodeView, now: Moment) -> bool {
    let Some(cluster) = view.current_cluster(now) else {
        return false;
    };
    let leader = cluster.leader.as_ref().map(|leader| &leader.name);
    let mut replicas = (cluster.members.values())
        .filter(|it| Some(&it.name) != leader && it.state == Some(PgState::Running));
    match replicas.next() {
        Some(first) => first.name == view.name,
        None => leader == Some(&view.name),
    }
}

/// Completes when this member begins or ceases to lead.
pub(super) async fn leadership_changed(mut view: ViewReceiver) {
    let leads = view.borrow_and_update().is_leader(clock::now());
    while view.changed().await.is_ok() {
        if view.borrow_and_update().is_leader(clock::now()) != leads {
            return;
        }
    }
}

/// Completes when this member stops being responsible for the backups ([`is_responsible`]).
pub(super) async fn responsibility_ended(mut view: ViewReceiver) {
    loop {
        let now = clock::now();
        let until = {
            let view = view.borrow_and_update();
            view.leader_until.filter(|_| is_responsible(&view, now))
        };
        let Some(until) = until else { return };
        tokio::select! {
            changed = view.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(now.until(until)) => {}
        }
    }
}
