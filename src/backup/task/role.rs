//! Which member does what for the backups, and when that changes.

use super::survey::Reader;
use crate::clock;
use crate::stanza::{Trust, ownership};
use crate::types::{Moment, PgState, Timeline};
use crate::view::node::{NodeView, ViewReceiver};

/// Whether this member is responsible for the backups: it is the leader, its PostgreSQL takes writes, and this is not a standby cluster.
/// Until its cutover, a move leaves the repository alone, so that another move can use it.
pub(super) fn is_responsible(view: &NodeView, now: Moment) -> bool {
    view.takes_writes(now)
        && view.system_id.is_some()
        && !view.settings.standby_cluster
        && !view
            .configuration
            .as_deref()
            .is_some_and(crate::moving::is_closed)
}

/// The timeline of a member that [is responsible](is_responsible).
pub(super) fn primary_timeline(view: &NodeView) -> Option<Timeline> {
    let status = view.postgres.as_ref().filter(|it| it.is_writable())?;
    status
        .timeline
        .filter(|_| is_responsible(view, clock::now()))
}

/// Which archived files are this cluster's, or `None` while the store is away.
pub(in crate::host) fn trust(view: &NodeView) -> Option<Trust> {
    Some(ownership::trust(&view.snapshot.as_ref()?.cluster.primaries))
}

/// What this member knows better than the archive.
pub(super) fn reader(view: &NodeView) -> Reader {
    Reader {
        system_id: view.system_id.clone(),
        timeline: primary_timeline(view),
        unarchived: (view.current_cluster(clock::now()))
            .and_then(|it| it.status.unarchived.clone()),
    }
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
