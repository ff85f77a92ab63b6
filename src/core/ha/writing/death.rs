//! Replacing a leader whose container has provably ended, in the asynchronous mode (docs/development/fast-failover.md has the argument).
//!
//! Each standby holds a connection to the leader's container, which closes when the last process there has ended and not before
//! (`agent::leadership::lifeline`). The connection belongs to one grant of the leader key, identified by its session in the store. A restarted
//! container must adopt the key under a new session before its PostgreSQL accepts writes. So while the key still shows the old session, no server
//! writes under it. The key counts as free, the usual election follows, and the winner takes it by compare-and-set on exactly that state.

use std::time::Duration;

use crate::cluster::{Cluster, Leader};
use crate::ha::decision::{Step, Why};
use crate::ha::facts::upstream;
use crate::ha::observation::{Observation, Position, Process, Synchronous};
use crate::ha::turn::{Choice, Turn};
use crate::types::MemberName;

/// WAL that the leader had sent before it ended is received within this time.
const WAL_ARRIVAL_TIMEOUT: Duration = Duration::from_millis(300);
const POLL_INTERVAL_MILLIS: u64 = 10;
/// The timeout for a member's answer. It is short so that a member that died together with the leader does not delay the others.
pub(in crate::ha) const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether this member is a running standby that may replace a dead leader early.
pub(in crate::ha) fn applies(obs: &Observation, cluster: &Cluster) -> bool {
    let settings = &obs.settings;
    let is_standby = matches!(obs.postgres.position, Some(Position::Standby { .. }));
    settings.fast_failover
        && settings.synchronous == Synchronous::Off
        // While a synchronous mode is being turned off, its rules still protect the commits.
        && cluster.sync.leader.is_none()
        && settings.standby_cluster.is_none()
        && !settings.pause
        && !obs.stopping
        && obs.lease.is_none()
        && obs.postgres.process == Process::Up
        && is_standby
}

/// The leader whose container this standby watches.
pub(in crate::ha) fn watched(obs: &Observation) -> Option<&Leader> {
    let cluster = obs.last_known()?;
    let leader = cluster.leader.as_ref()?;
    let is_other = leader.name != obs.me && leader.session.is_some();
    (is_other && applies(obs, cluster) && !obs.tags.never_leads()).then_some(leader)
}

/// Whether only the store keeps this standby from watching its leader, because it has no sessions to distinguish one grant of the key from the
/// next.
#[must_use]
pub fn lacks_sessions(obs: &Observation) -> bool {
    obs.last_known().is_some_and(|cluster| {
        applies(obs, cluster)
            && cluster
                .leader
                .as_ref()
                .is_some_and(|it| it.session.is_none())
    })
}

/// Whether the container that holds the leader key has ended.
pub(in crate::ha) fn is_proven(obs: &Observation) -> bool {
    let leader = obs.last_known().and_then(|it| it.leader.as_ref());
    leader.zip(obs.death.as_ref()).is_some_and(|(key, death)| {
        death.of == key.name && key.session.as_ref() == Some(&death.session)
    })
}

/// Waits while a standby has yet to notice that its connection has ended. It may still receive WAL, and would then have more than it reported.
pub(in crate::ha) fn await_last_wal(turn: &mut Turn<'_>, leader: &MemberName) -> Choice {
    let noticed = turn.obs.death.as_ref().map(|death| death.at);
    let is_recent = noticed
        .is_some_and(|at| turn.obs.now.since(at) < turn.obs.at_distance(WAL_ARRIVAL_TIMEOUT, 1));
    let peers = turn.obs.peers.iter().flatten();
    let mut others = peers.filter(|peer| peer.name != *leader);
    let streams = others.any(|peer| peer.answer.as_ref().is_some_and(|it| it.streaming));
    (is_recent && (streams || upstream::is_streaming(turn))).then(|| {
        turn.wake_in(POLL_INTERVAL_MILLIS);
        let leader = leader.clone();
        (Step::Rest, Why::LastWalArrives { leader })
    })
}
