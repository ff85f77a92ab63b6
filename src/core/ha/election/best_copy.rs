//! Lets the best copy of the data win where the members are listed: nobody creates a database while one of them has one, and nobody leads while
//! one of them has more WAL (`crate::member_state`).
//!
//! The store cannot settle that at a start of all members, because it may be as old as the oldest disk, and lists only those that have started.
//! A member that has served since its start asks nobody, so an ordinary failover is decided by the election alone.

use std::time::Duration;

use crate::cluster::Cluster;
use crate::ha::decision::{Step, Why};
use crate::ha::eligibility::{Eligibility, Route};
use crate::ha::facts::{election, lease, upstream};
use crate::ha::history::{histories, rejoin};
use crate::ha::memory::Memory;
use crate::ha::observation::{Directory, Divergence, Listed, Observation, Position};
use crate::ha::turn::{Choice, PASS, Turn};
use crate::member_state::{
    AWAY_TIMEOUT, Data, Database, Hosts, MemberState, RollCall, WalEnd, poll_interval, successors,
};
use crate::types::{MemberName, Moment};

use super::catch_up;

/// Records whether this member has served, and what keeps its data from leading.
pub(in crate::ha) fn note(turn: &mut Turn<'_>) {
    let leader = turn.obs.cluster().and_then(Cluster::leader_member);
    let follows = leader.is_some_and(|it| it.name != turn.obs.me && histories::is_ready(it))
        && upstream::is_streaming(turn);
    let is_primary = matches!(turn.obs.postgres.position, Some(Position::Primary { .. }));
    turn.memory.election.best_copy.has_served |= follows || is_primary;
    if let Listed::Answered(roll) = &turn.obs.listed
        && let Some(own) = own_database(turn, roll)
    {
        let competitors = || roll.candidates().map(|(_, it)| it);
        turn.memory.election.best_copy.is_best = roll.is_start_of_all()
            && competitors().any(|it| own.is_better_than(it))
            && !competitors().any(|it| it.is_better_than(&own));
    }
    turn.memory.election.best_copy.is_best &= !turn.memory.election.best_copy.has_served;
    turn.memory
        .history
        .note_marks(follows || is_primary, turn.obs.postgres.is_left_behind);
}

fn own_database(turn: &Turn<'_>, roll: &RollCall) -> Option<Database> {
    let mut own = roll.own.database()?.clone();
    // A clone has come after the WAL was read, and its source may have been one of the worse copies.
    if let (WalEnd::Unknown, Some(timeline)) = (own.end, turn.my_timeline()) {
        own.end = WalEnd::At(timeline, turn.my_lsn());
    }
    Some(own)
}

/// Brings this member's answer to a roll call up to date. What was read from the WAL at the start holds until the member has served.
#[must_use]
pub fn member_state(obs: &Observation, memory: &Memory, before: &MemberState) -> MemberState {
    let (local, has_served) = (&obs.postgres, memory.election.best_copy.has_served);
    let read = before.database().filter(|_| !has_served);

    let database = Database {
        succeeds: local.succeeds.clone(),
        end: read.map_or(WalEnd::Unknown, |it| it.end),
        restarted_at: read.and_then(|it| it.restarted_at),
        may_lead: Eligibility::local(obs, memory).is_clear(Route::RollCall),
        ..Database::default()
    };
    MemberState {
        data: local.directory.holding(database),
        store: None,
        has_served,
        has_key: obs.lease.is_some(),
        ..before.clone()
    }
}

/// Runs `judge` on this turn's roll call, which is made first if need be.
fn with_roll<'a>(
    turn: &mut Turn<'a>,
    judge: impl FnOnce(&mut Turn<'a>, &'a RollCall, Moment) -> Option<Why>,
) -> Choice {
    let roll = match &turn.obs.listed {
        Listed::Nobody => return PASS,
        Listed::NotAsked => return Some((Step::CallRoll, Why::CallingRoll)),
        Listed::Answered(roll) => roll,
    };
    let since = *turn
        .memory
        .election
        .best_copy
        .since
        .get_or_insert(turn.obs.now);
    let why = judge(turn, roll, since)?;
    turn.wake_by(turn.obs.now + poll_interval(turn.obs.now.since(since)));
    Some((Step::Rest, why))
}

/// Keeps a member without data from creating a cluster while a listed member has a database, or may have one.
pub(in crate::ha) fn before_creation(turn: &mut Turn<'_>) -> Choice {
    with_roll(turn, |turn, roll, since| {
        // A member that has shown a database still has it when it stops answering.
        let holders = &mut turn.memory.election.best_copy.holders;
        holders.retain(|host| !roll.answers().any(|(it, _)| it == host));
        holders.extend(roll.databases().map(|(host, _)| host.to_owned()));
        if let Some(hosts) = Hosts(holders.iter().cloned().collect()).any() {
            return Some(Why::DatabaseExists { hosts });
        }
        let is_early = turn.obs.now < since + AWAY_TIMEOUT;
        let awaited = roll.hosts(|answer| match answer.map(|it| &it.data) {
            None => is_early,
            Some(data) => *data == Data::Unread,
        });
        awaited.any().map(|hosts| Why::AwaitingListed { hosts })
    })
}

/// Keeps a member out of the election while a listed member has a better copy, or may have one.
pub(super) fn before_election(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    if turn.memory.election.best_copy.has_served {
        return PASS;
    }
    let choice = with_roll(turn, |turn, roll, since| {
        // This member is about to join that one, and whatever it committed until then would be set aside.
        if let Some(host) = successors::prevailing(roll) {
            let host = host.to_owned();
            return Some(Why::BetterCopy { host });
        }
        let own = &own_database(turn, roll)?;
        other_databases(cluster, roll, own)
            .or_else(|| better_copy(turn, cluster, roll, own, since))
            .or_else(|| awaited(turn, roll, own, since))
    });
    turn.memory.election.best_copy.is_cleared = choice.is_none();
    choice
}

/// Makes the same checks for a member that has found its name in the leader key. The key may be as old as its disk.
pub(in crate::ha) fn before_resuming(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let has_data = matches!(turn.obs.postgres.directory, Directory::Present { .. });
    if !turn.leads
        || !has_data
        || turn.memory.election.best_copy.is_cleared
        || lease::may_write(turn)
    {
        return PASS;
    }
    Some(match before_election(turn, cluster)? {
        (_, why @ (Why::BetterCopy { .. } | Why::OtherDatabases { .. })) => {
            (Step::Release { publish: None }, why)
        }
        choice => choice,
    })
}

/// Where the store names no system identifier, only the database that more members hold than all others may become the cluster's.
fn other_databases(cluster: &Cluster, roll: &RollCall, own: &Database) -> Option<Why> {
    let those = |is_related: bool| {
        roll.hosts(|it| it.and_then(|it| own.is_related_to(it.database()?)) == Some(is_related))
    };
    let hosts = those(false);
    (cluster.system_id().is_none() && hosts.0.len() > those(true).0.len())
        .then_some(Why::OtherDatabases { hosts })
}

fn better_copy(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    roll: &RollCall,
    own: &Database,
    since: Moment,
) -> Option<Why> {
    let mut better = (roll.candidates()).filter(|(_, it)| it.may_lead && it.is_better_than(own));
    let runs = better.clone().any(|(_, it)| it.is_running);
    let (host, best) = better.next()?;
    if own.has_skipped(best) {
        turn.memory.history.note_skipped(MemberName::new(host).ok());
    }
    let (now, settings) = (turn.obs.now, &turn.obs.settings);
    // The votes prove nothing at a start of all members, because the store that names the voters may be old.
    let has_votes = !roll.is_start_of_all() && election::electorate(turn, cluster).is_some();
    let patience = catch_up::patience(turn, has_votes && !is_in_store(cluster, host));
    let until = match runs {
        true => {
            *turn
                .memory
                .election
                .best_copy
                .running_since
                .get_or_insert(now)
                + patience
        }
        false => since + settings.start_time_limit(),
    };
    let host = host.to_owned();
    (now < until).then_some(Why::BetterCopy { host })
}

fn is_in_store(cluster: &Cluster, host: &str) -> bool {
    MemberName::new(host).is_ok_and(|name| cluster.members.contains_key(&name))
}

fn awaited(turn: &Turn<'_>, roll: &RollCall, own: &Database, since: Moment) -> Option<Why> {
    let obs = turn.obs;
    let within = |begin: Moment, limit: Duration| obs.now < begin + limit;
    let may_read = within(since, obs.settings.start_time_limit());
    // The store answers, so most members are up. If they are silent nevertheless, they are slow rather than lost.
    let are_most_away = roll.is_majority(roll.hosts(|it| it.is_none()).0.len());
    let may_come = roll.is_start_of_all()
        && within(
            if are_most_away {
                since
            } else {
                obs.agent_since
            },
            AWAY_TIMEOUT,
        );
    let mut hosts = roll.hosts(|answer| match answer.map(|it| &it.data) {
        None => may_come,
        Some(Data::Unread) => roll.is_start_of_all() && within(since, AWAY_TIMEOUT),
        Some(Data::Present(it)) => it.end == WalEnd::Pending && it.may_lead && may_read,
        Some(Data::Empty) => false,
    });
    if own.end == WalEnd::Pending && may_read {
        hosts.0.push(roll.host.clone());
    }
    hosts.any().map(|hosts| Why::AwaitingListed { hosts })
}

/// Compares a running standby that the cluster has left behind with the leader, because only a comparison lifts that mark.
pub(in crate::ha) fn compare_left_behind(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let postgres = &turn.obs.postgres;
    let leader = cluster.leader_member()?;
    (postgres.is_left_behind && postgres.divergence == Divergence::Unchecked)
        .then(|| rejoin::prove(turn, &histories::Reference::of(leader)))
}
