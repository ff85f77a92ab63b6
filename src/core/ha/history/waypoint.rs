//! Keeps data from leading that lacks WAL which a leader has published, as a disk does that has come back from a snapshot.
//!
//! The leader publishes a [`Waypoint`] with each renewal, and every member looks for it in its own WAL. Names and the synchronous state say what a
//! member once had. The waypoint shows what it has.

use crate::cluster::{Cluster, Waypoint};
use crate::ha::decision::{Data, Job, Step, StopMode, StopPurpose, Why};
use crate::ha::facts::election;
use crate::ha::history::histories;
use crate::ha::memory::Memory;
use crate::ha::observation::{JobView, Observation, PeerAnswer, Position, Synchronous};
use crate::ha::sync;
use crate::ha::turn::{Choice, PASS, Turn, stop};
use crate::types::{Lsn, MemberName, Timeline};

/// How soon a synchronous standby is asked again for its position.
const POLL_MILLIS: u64 = 200;

/// The published waypoint, unless a restore has taken the data back on purpose.
#[must_use]
pub fn valid<'a>(obs: &'a Observation, memory: &Memory) -> Option<&'a Waypoint> {
    let published = obs.last_known()?.status.waypoint.as_ref();
    published.filter(|it| memory.history.void_waypoint.as_ref() != Some(it))
}

/// The waypoint that this primary should publish in place of the present one. The caller fills in the digest.
#[must_use]
pub fn next(obs: &Observation, memory: &Memory) -> Option<Waypoint> {
    let turn = Turn::new(obs, memory);
    let cluster = obs.cluster()?;
    let Some(Position::Primary { timeline, lsn }) = obs.postgres.position else {
        return None;
    };
    let lsn = sync::acknowledged(obs.postgres.replication.as_ref()?, lsn)?;
    // A standby that has only WAL from before the promotion is still on the previous timeline.
    let begin = match cluster.history.as_ref().and_then(|it| it.entries.last()) {
        _ if timeline.0 == 1 => Lsn::ZERO,
        Some(left) if cluster.timeline() == Some(timeline) => left.lsn,
        Some(_) | None => return None,
    };
    let next = Waypoint {
        by: obs.me.clone(),
        system_id: turn.system_id()?.clone(),
        timeline,
        lsn,
        digest: 0,
        synchronous: obs.settings.synchronous != Synchronous::Off
            && cluster.sync.leader.as_ref() == Some(&obs.me),
    };
    let is_old = valid(obs, memory).is_some_and(|it| {
        *it == Waypoint {
            digest: it.digest,
            ..next.clone()
        }
    });
    let is_record_end = election::is_record_end(lsn);
    (lsn > begin && is_record_end && !is_old && lacks_own(&turn, cluster).is_none()).then_some(next)
}

/// What a member finds in its own WAL at the place of a waypoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalEvidence {
    /// The data's latest timeline.
    pub timeline: Timeline,
    /// A position that the data is known to have reached.
    pub reached: Lsn,
    /// The digest of the WAL before the waypoint, or `None` if that WAL is not there.
    pub digest: Option<u32>,
    /// See [`crate::member_state::Database::restarted_at`].
    pub restarted_at: Option<Lsn>,
}

/// Whether the member `me` lacks this waypoint of its own system.
#[must_use]
pub fn is_lacked(
    me: &MemberName,
    cluster: &Cluster,
    waypoint: &Waypoint,
    wal: WalEvidence,
) -> bool {
    if wal.timeline > waypoint.timeline {
        return false;
    }
    if let Some(digest) = wal.digest {
        return digest != waypoint.digest;
    }
    // A file that the server has passed may have been recycled. pg_resetwal skips it instead, which is the best that a lone member can do.
    let has_skipped = wal.restarted_at > Some(waypoint.lsn) && !others_of(me, cluster).is_empty();
    wal.timeline < waypoint.timeline || wal.reached < waypoint.lsn || has_skipped
}

/// Voids the waypoint during a restore, and notes whether this standby has other WAL in the waypoint's place.
pub(in crate::ha) fn note(turn: &mut Turn<'_>) {
    if let JobView::Running { job, .. } | JobView::Finished { job, .. } = &turn.obs.job
        && let Job::Restart {
            data: Data::Restored,
            ..
        } = job
        && let Some(published) = valid(turn.obs, &turn.memory)
    {
        turn.memory.history.void_waypoint = Some(published.clone());
    }
    let is_standby = matches!(turn.obs.postgres.position, Some(Position::Standby { .. }));
    // Without other members, whatever data the owner has put here is the cluster's.
    let is_alone = turn.obs.last_known().is_some_and(|it| is_alone(turn, it));
    let is_passed = |it: &&Waypoint| {
        is_standby
            && !is_alone
            && turn.my_timeline() == Some(it.timeline)
            && turn.my_lsn() >= it.lsn
    };
    turn.memory.history.data.differs_from = lacked(turn).filter(is_passed).map(|it| it.by.clone());
}

fn lacked<'a>(turn: &Turn<'a>) -> Option<&'a Waypoint> {
    // The positions in a standby cluster are the remote primary's.
    let published =
        valid(turn.obs, &turn.memory).filter(|_| turn.obs.settings.standby_cluster.is_none());
    published.filter(|it| turn.obs.postgres.lacks.as_ref() == Some(it))
}

/// The slots of the other members that the cluster has had lately, whether or not they are in the store.
pub(in crate::ha) fn others(turn: &Turn<'_>, cluster: &Cluster) -> Vec<String> {
    others_of(&turn.obs.me, cluster)
}

/// Whether no other member can have a copy. A store forgets members that stay away, so it must be this member's own, and show no other's work.
pub(in crate::ha) fn is_alone(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    turn.obs.settings.has_own_store
        && others(turn, cluster).is_empty()
        && election::writers(cluster).all(|(_, it)| *it == turn.obs.me)
}

fn others_of(me: &MemberName, cluster: &Cluster) -> Vec<String> {
    let members = cluster.members.keys().chain(&cluster.sync.standbys);
    let slots = members.map(|name| slot_of(cluster, name));
    let mine = slot_of(cluster, me);
    slots
        .chain(cluster.status.retain_slots.clone())
        .filter(|slot| *slot != mine)
        .collect()
}

fn slot_of(cluster: &Cluster, name: &MemberName) -> String {
    let member = cluster.members.get(name);
    member.map_or_else(|| name.slot_name(), |it| it.slot_name())
}

/// The waypoint that this member has published and lacks. A member without others has nothing better than its data.
fn lacks_own<'a>(turn: &Turn<'a>, cluster: &Cluster) -> Option<&'a Waypoint> {
    lacked(turn).filter(|it| it.by == turn.obs.me && !others(turn, cluster).is_empty())
}

fn why(waypoint: &Waypoint) -> Why {
    Why::LacksPublishedWal {
        by: waypoint.by.clone(),
        timeline: waypoint.timeline,
        lsn: waypoint.lsn,
    }
}

/// Keeps a member out of an election if it lacks commits that were acknowledged in a synchronous mode.
pub(in crate::ha) fn lacks_commits(turn: &Turn<'_>, cluster: &Cluster) -> Option<Why> {
    election::electorate(turn, cluster)?;
    let lacked = lacked(turn).filter(|it| it.synchronous && !others(turn, cluster).is_empty());
    lacked.map(why)
}

/// Keeps a member that lacks its own WAL out of an election until all others have answered, because any of them may have that WAL.
pub(in crate::ha) fn awaits_others(
    turn: &Turn<'_>,
    cluster: &Cluster,
    answers: &[(MemberName, PeerAnswer)],
) -> Option<Why> {
    let own = lacks_own(turn, cluster)?;
    let never_lead = cluster.members.values().filter(|it| it.tags.never_leads());
    let heard = answers
        .iter()
        .map(|(name, _)| name)
        .chain(never_lead.map(|it| &it.name));
    let heard: Vec<String> = heard.map(|name| slot_of(cluster, name)).collect();
    others(turn, cluster)
        .iter()
        .any(|slot| !heard.contains(slot))
        .then(|| why(own))
}

/// Waits for the synchronous standbys to vouch for the commits after the waypoint, which the last leader's disk may have lost.
///
/// A standby is awaited while it is in the store, for at most one `ttl`. Nothing else tells such a disk from a sound one, so a longer wait would
/// keep a healthy majority from serving. For a host that has answered nothing, that time counts from the moment at which the roll call found a majority.
pub(in crate::ha) fn await_voters(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    answers: &[(MemberName, PeerAnswer)],
) -> Choice {
    let (obs, electorate) = (turn.obs, election::electorate(turn, cluster)?);
    let led_last = turn.memory.history.has_led && cluster.sync.leader.as_ref()?.matches(&obs.me);
    if led_last || histories::is_forced(turn, cluster) || obs.settings.standby_cluster.is_some() {
        return PASS;
    }
    let heard: Vec<_> = (answers.iter())
        .filter(|(_, it)| it.lsn > Lsn::ZERO && !it.replaying)
        .map(|(name, _)| name)
        .chain([&obs.me])
        .filter(|name| electorate.votes(name))
        .collect();
    if u32::try_from(heard.len()).is_ok_and(|it| it > electorate.quorum()) {
        return PASS;
    }
    let awaited = cluster
        .members
        .keys()
        .filter(|name| electorate.votes(name) && !heard.contains(name));
    let since = |name: &MemberName| {
        let own = *turn.memory.history.voters_awaited.get_or_insert(obs.now);
        let unheard = obs
            .unheard
            .get(name)
            .filter(|_| answers.iter().all(|(it, _)| it != name));
        (name.clone(), unheard.map_or(own, |it| own.min(*it)))
    };
    let (peer, since) = awaited.rev().map(since).max_by_key(|(_, since)| *since)?;
    let until = since + obs.settings.ttl;
    (obs.now < until).then(|| {
        turn.wake_in(POLL_MILLIS);
        (Step::Rest, Why::AwaitingVoter { peer, until })
    })
}

/// Stops a running primary that lacks its own WAL. It was started by hand, or its machine was reverted together with its memory.
pub(in crate::ha) fn stop_if_behind(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let own = lacks_own(turn, cluster).filter(|it| turn.my_timeline() == Some(it.timeline))?;
    turn.memory.planned.step_down();
    Some((stop(StopMode::Immediate, StopPurpose::CannotLead), why(own)))
}

/// Decides whether the leader's stopped server may start as the primary again. If this agent has not seen it run, the standbys are asked what they
/// have received, because that is more recent than the waypoint. The job that starts the server checks their answer against the WAL.
pub(in crate::ha) fn before_start(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let timeline = turn.control().map(|it| it.timeline);
    // A leader that has published nothing yet still has its predecessor's waypoint, and its disk may be from before that member led.
    let is_later = |it: &&Waypoint| it.by != turn.obs.me && Some(it.timeline) > timeline;
    if let Some(lacked) = lacks_own(turn, cluster).or(lacked(turn).filter(is_later)) {
        return Some((Step::Release { publish: None }, why(lacked)));
    }
    if turn.memory.history.data.has_run {
        return PASS;
    }
    let members = cluster.members.values();
    let targets: Vec<_> = members.filter_map(|it| turn.asked(it, true)).collect();
    let Some(answers) = turn.answers(&targets) else {
        return Some((Step::AskPeers { targets }, Why::AskingPeers));
    };
    let same = (answers.iter()).filter(|(_, it)| it.in_recovery && it.timeline == timeline);
    turn.memory.history.data.sent_to_standbys = same.map(|(_, it)| it.lsn).max();
    await_voters(turn, cluster, &answers)
}

/// Releases a key that this agent has found beside a stopped standby which lacks published WAL, or the timeline that this member has opened. The
/// disk may be from before the member led, so it has to win an election.
pub(in crate::ha) fn before_standby_start(turn: &Turn<'_>, cluster: &Cluster) -> Choice {
    release_if_behind(turn, cluster).filter(|_| !turn.memory.history.data.has_run)
}

/// Checks a running standby beside which this agent has found its key, and asks whether a peer has more. The checks before a start do not cover a
/// server that was started while the store did not answer, or by an earlier agent.
pub(in crate::ha) fn before_promotion(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    if !turn.memory.history.has_found_key || histories::is_forced(turn, cluster) {
        return PASS;
    }
    if let Some(choice) = release_if_behind(turn, cluster) {
        return Some(choice);
    }
    let members = cluster.members.values();
    let targets: Vec<_> = members.filter_map(|it| turn.asked(it, true)).collect();
    let Some(answers) = turn.answers(&targets) else {
        return Some((Step::AskPeers { targets }, Why::AskingPeers));
    };
    let mine = (turn.my_timeline(), turn.my_lsn());
    let ahead = (answers.iter())
        .find(|(_, it)| it.in_recovery && election::ahead((it.timeline, it.lsn), mine));
    let choice = match ahead.cloned() {
        Some((peer, PeerAnswer { lsn, .. })) => Some((
            Step::Release { publish: None },
            Why::PeerAhead { peer, lsn },
        )),
        None => await_voters(turn, cluster, &answers),
    };
    turn.memory.history.has_found_key = choice.is_some();
    choice
}

fn release_if_behind(turn: &Turn<'_>, cluster: &Cluster) -> Choice {
    if others(turn, cluster).is_empty() {
        return PASS;
    }
    let last = cluster.history.as_ref().and_then(|it| it.entries.last());
    let is_opener = last.is_some_and(|it| it.new_leader.as_ref() == Some(&turn.obs.me));
    let timeline = turn.my_timeline().or(turn.control().map(|it| it.timeline));
    let is_behind = is_opener && timeline < cluster.timeline();
    let why = lacked(turn)
        .map(why)
        .or(is_behind.then_some(Why::GivingUpLock))?;
    Some((Step::Release { publish: None }, why))
}
