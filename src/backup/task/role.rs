//! Which member does what for the backups, and when that changes.

use anyhow::ensure;
use howdah_core::cluster::{Cluster, Primaries};
use howdah_core::stanza::{Trust, ownership};
use howdah_core::types::{Moment, PgState, Timeline};
use howdah_member::dcs::{Dcs, edit};
use howdah_member::task::{MemberView, ViewReceiver};
use howdah_support::clock;

use crate::context::Context;
use crate::repository::scan::ClusterFacts;

/// Whether this member is responsible for the backups: it is the leader, its PostgreSQL takes writes, and this is not a standby cluster.
/// Until its cutover, a move leaves the cluster's stanza alone, so that another move can use it.
pub(super) fn is_responsible(view: &dyn MemberView, now: Moment) -> bool {
    view.takes_writes(now)
        && view.system_id().is_some()
        && !view.is_standby_cluster()
        && !view
            .configuration()
            .is_some_and(|it| howdah_core::moving::is_closed(it))
}

/// The timeline of a member that [is responsible](is_responsible).
pub(super) fn primary_timeline(view: &dyn MemberView) -> Option<Timeline> {
    view.timeline()
        .filter(|_| view.is_writable() && is_responsible(view, clock::now()))
}

/// Which archived files are this cluster's, or `None` while the store is away.
pub fn trust(view: &dyn MemberView) -> Option<Trust> {
    Some(ownership::trust(&view.last_cluster()?.primaries))
}

/// What this member knows better than the archive.
pub(super) fn cluster_facts(view: &dyn MemberView) -> ClusterFacts {
    ClusterFacts {
        system_id: view.system_id().cloned(),
        predecessor: None,
        timeline: primary_timeline(view),
        unarchived: (view.current_cluster(clock::now()))
            .and_then(|it| it.status.unarchived.clone()),
    }
}

/// Whether this member runs the trial restores. The first running replica does, or the leader if there is none.
pub(super) fn is_tester(view: &dyn MemberView, now: Moment) -> bool {
    let Some(cluster) = view.current_cluster(now) else {
        return false;
    };
    let leader = cluster.leader.as_ref().map(|leader| &leader.name);
    let mut replicas = (cluster.members.values())
        .filter(|it| Some(&it.name) != leader && it.state == Some(PgState::Running));
    match replicas.next() {
        Some(first) => first.name == *view.name(),
        None => leader == Some(view.name()),
    }
}

/// Completes when this member begins or ceases to lead.
pub(super) async fn leadership_changed(mut view: ViewReceiver) {
    let leads = view.get_and_update().is_leader(clock::now());
    while view.changed().await.is_ok() {
        if view.get_and_update().is_leader(clock::now()) != leads {
            return;
        }
    }
}

/// Completes when this member stops being responsible for the backups ([`is_responsible`]).
pub(super) async fn responsibility_ended(mut view: ViewReceiver) {
    loop {
        let now = clock::now();
        let until = {
            let view = view.get_and_update();
            view.leader_until().filter(|_| is_responsible(&*view, now))
        };
        let Some(until) = until else { return };
        tokio::select! {
            changed = view.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(now.until(until)) => {}
        }
    }
}

/// Changes `primaries`, if the store's latest state has this member as the leader. Returns the new document.
pub(super) async fn change_primaries(
    context: &Context,
    store: &dyn Dcs,
    mut change: impl FnMut(&mut Primaries) -> anyhow::Result<()>,
) -> anyhow::Result<Primaries> {
    let changing = async |cluster: &Cluster, primaries: &mut Primaries| {
        ensure!(
            cluster.is_led_by(context.view.get().name()),
            "this member is no longer the leader"
        );
        change(primaries)?;
        Ok((primaries.clone(), *primaries != cluster.primaries))
    };
    let (primaries, has_changed) = edit(store, changing).await?;
    if has_changed {
        context.host.wake();
    }
    Ok(primaries)
}
