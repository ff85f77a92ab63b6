//! S3: a former primary follows a leader only if its own history is a prefix of the leader's. The check compares branches, not timeline numbers.
//!
//! A standby that was never a primary may be pointed at any server, because PostgreSQL rejects WAL that does not continue its history. `progress`
//! checks that such a standby does not stay stuck.

use howdah_core::ha::observation::Upstream;

use crate::world::World;

/// Checks S3 when the agent points its server at `upstream`.
pub(crate) fn pointed(world: &mut World, node: usize, upstream: &Upstream) {
    let Upstream::Member { name, .. } = upstream else {
        return;
    };
    let Some(source) = world.index(name) else {
        return;
    };
    let (mine, theirs) = (&world.nodes[node].pg, &world.nodes[source].pg);
    // A primary has all WAL that its standbys can have. A standby leader may have less, or may itself have to rejoin the remote primary, and until
    // then nothing must be streamed from it. An upstream chosen by `replicatefrom` is treated like a standby leader, because it may just have been a
    // primary.
    let by_tag = world.nodes[node].tags.replicatefrom.as_ref() == Some(name);
    // A standby restarts with the upstream that it has been compared with, and cannot know that the disk there has gone back to a snapshot.
    let has_gone_back = theirs.is_reverted && mine.follows.as_ref() == Some(upstream);
    let is_primary = !theirs.recovery && !theirs.standby_signal && !by_tag && !has_gone_back;
    let waits = theirs.is_prefix_of(mine) || !mine.may_stream_from(theirs);
    // In a standby cluster, histories are compared with the remote primary's. No comparison can distinguish two timelines with the same number and
    // the same start.
    let twins = world.store.dynamic.standby_cluster
        && (mine.has_twin_timeline(&world.remote) || mine.has_twin_timeline(theirs));
    let continues = mine.is_prefix_of(theirs) || (!is_primary && (waits || twins));
    if mine.was_primary && theirs.present && !continues {
        let detail = format!(
            "n{node} follows n{source} with another history: {:?} to {} against {:?} to {}",
            mine.history, mine.end, theirs.history, theirs.end
        );
        world.fail("S3 no resurrection", detail);
    }
}

/// Checks that a server starts as a primary only under a lease (S1).
pub(super) fn opened(world: &mut World, node: usize) {
    let pg = &world.nodes[node].pg;
    let leased = world.nodes[node]
        .leads_until
        .is_some_and(|until| world.now < until);
    if pg.accepts_writes() && !pg.never_led && !leased && !world.store.dynamic.pause {
        world.fail(
            "S1 lease",
            format!("n{node} was started as a primary without a lease"),
        );
    }
}
