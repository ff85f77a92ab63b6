//! Publishes this node's state at the end of a turn: the member document, the status document, the view for the API, and one log line.

use std::sync::Arc;
use std::time::Duration;

use howdah_core::cluster::{CONTRACT_VERSION, Member, Status, Tags, Waypoint, wire};
use howdah_core::ha::decision::Job;
use howdah_core::ha::observation::{Observation, Outcome, Position, Process, StoreView};
use howdah_core::ha::{self, Why};
use howdah_core::mutex::lock;
use howdah_core::types::{Lsn, Moment, PgState, Role};
use howdah_support::clock;

use super::log_dedup::without_times;
use super::{Agent, End};
use crate::agent::server::{Notice, Server};
use crate::dcs::{Document, Expect, Write};
use crate::node::Snapshot;

/// How often the loop looks for a standby that has lost its connection.
const RECONNECT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The standbys of a primary that has just started need a moment to connect, which is no reason for a warning.
const USUAL_WAIT_FOR_STANDBYS: Duration = Duration::from_secs(10);

impl Agent {
    /// Publishes the member document (unless the store is silent) and the view, schedules the next turn, logs what changed.
    pub(crate) async fn finish(
        &mut self,
        server: &mut impl Server,
        began: Moment,
        obs: &Observation,
        why: &Why,
        end: Option<End>,
    ) {
        let now = clock::now();
        let took = now.since(began);
        let period =
            howdah_core::lease::renewal_interval(self.settings.ttl, self.settings.loop_wait)
                .max(Duration::from_millis(500));
        self.counters.turn_times.observe(took);
        self.time_failover(began, now, obs);
        if took > self.settings.loop_wait {
            self.counters.overruns += 1;
            let line = format!("Loop time exceeded: this turn took {} ms", took.as_millis());
            if self.logged.problems.turn.is_new_line(&line) {
                tracing::warn!("{line}");
            }
        } else {
            self.logged.problems.turn.forget();
        }
        // A member that reconnects before it has noticed the loss changes nothing in the store, so nothing else would wake the loop.
        if !server.disconnected(self, obs).is_empty() {
            self.wake_by(now + RECONNECT_POLL_INTERVAL);
        }
        // A moment that has passed already must not make the loop spin.
        let soonest = now + Duration::from_millis(20);
        self.timer.next_turn = self
            .timer
            .wake_at
            .take()
            .map_or(now + period, |at| at.max(soonest).min(now + period));
        if end == Some(End::Failure) {
            server.notify(self, Notice::GivingUp(&why.to_string()));
        } else {
            self.log_turn(server, obs, why);
        }
        // Publish the view first, because the API must not wait for the store.
        self.publish_standing(obs);
        server.publish_view(self, obs, why);
        self.announcer.drop_queued();
        if matches!(obs.store, StoreView::Fresh(_)) && !self.duplicates.is_yielding() {
            match end {
                None => self.announce(server, obs).await,
                Some(_) => self.announce_and_wait(server, obs).await,
            }
        }
        // Some stores reveal how long a session lasts only once there is one. Run the next turn at once, because until then the other members assume
        // that this member takes no part in a fast failover.
        let takes_part =
            self.settings.fast_failover_timeout.is_some() && self.store.guarantees_full_ttl();
        if takes_part && obs.settings.fast_failover_timeout.is_none() {
            self.timer.next_turn = soonest;
        }
    }

    /// Logs the reason for the turn's decision. A repeated line is a heartbeat: it is logged at debug level, or once per `loop_wait` if
    /// `deduplicate_heartbeat_logs` is off. A running job is also logged at debug level, because its start and end have their own lines.
    fn log_turn(&mut self, server: &mut impl Server, obs: &Observation, why: &Why) {
        let line = why.to_string();
        if matches!(why, Why::Busy { .. } | Why::BusyLeading { .. }) {
            tracing::debug!("{line}");
            return;
        }
        let now = clock::now();
        let waiting_since = self.logged.commits_wait_since.take().unwrap_or(now);
        if let Why::CommitsWait { .. } = why {
            self.logged.commits_wait_since = Some(waiting_since);
        }
        if let Why::CommitsWait { by_default } = why
            && (!by_default || now.since(waiting_since) >= USUAL_WAIT_FOR_STANDBYS)
        {
            if self.logged.problems.standbys.is_new_line(&line) {
                tracing::warn!("{line}");
            }
            self.logged.last_line = Some((line, now));
            return;
        }
        // Allow the warning again only once a standby streams, because one that has just connected may not count yet.
        if has_standby(obs) {
            self.logged.problems.standbys.forget();
        }
        let every = server.logs_heartbeats().then_some(self.settings.loop_wait);
        if !should_log(&line, self.logged.last_line.as_ref(), now, every) {
            tracing::debug!("{line}");
            return;
        }
        // The `heartbeat` field lets the line through to users who want it every `loop_wait`.
        tracing::info!(heartbeat = every.is_some(), "{line}");
        self.logged.last_line = Some((line, now));
    }

    /// The role that others see.
    pub fn published_role(&self, seen: Role) -> Role {
        role_during(self.job.running(), seen, self.standby_role())
    }

    /// Builds the current member document.
    pub(super) fn member(&mut self, server: &mut impl Server, obs: &Observation) -> Member {
        let local = &obs.postgres;
        let role = self.published_role(local.role);
        let standby = match &local.position {
            Some(Position::Standby {
                received,
                replayed,
                replication,
                ..
            }) => Some((*received, *replayed, *replication)),
            Some(Position::Primary { .. }) | None => None,
        };
        let known = server.document(self);
        let mut tags = self.member_tags();
        self.store_check.add_tags(&mut tags, self.duplicates.me());
        Member {
            conn_url: Some(self.addresses.conn_url.clone()),
            api_url: Some(self.addresses.api_url.clone()),
            state: Some(published_state(obs)),
            role: Some(role),
            version: Some(CONTRACT_VERSION.to_owned()),
            proxy_url: self.addresses.proxy_url.clone(),
            checkpoint_after_promote: role != Role::Primary || known.checkpoint_after_promote,
            tags,
            xlog_location: local.position.as_ref().map(Position::lsn),
            replay_lsn: standby.and_then(|(_, replayed, _)| replayed.known()),
            receive_lsn: standby.and_then(|(received, _, _)| received.known()),
            replication_state: standby.and_then(|(_, _, state)| state),
            timeline: local.position.as_ref().and_then(Position::timeline),
            pause: obs.settings.pause,
            cannot_serve: self.memory.cannot_serve(),
            progress: self.job.published_text(),
            resignation: self.memory.resignation().map(str::to_owned),
            disconnected: server.disconnected(self, obs),
            instance: Some(self.duplicates.me().to_owned()),
            sends_api_key: true,
            is_missorted: local.is_missorted == Some(true)
                && (obs.lease.is_none() || self.memory.rebuilds_indexes()),
            wal_link: self.memory.published_wal_link(),
            site: obs.settings.site.clone(),
            ..known
        }
    }

    /// This member's tags. A standby that wants to stop being synchronous adds `nosync` (spec/ha.md §12.8).
    pub fn member_tags(&self) -> Tags {
        let mut tags = self.tags.clone();
        if self.memory.requests_nosync() {
            tags.leave_sync();
        }
        tags
    }

    /// Publishes the leader's position and slots if they have changed. A failure is no reason to demote (spec/dcs.md §4.2).
    pub async fn publish_status(
        &mut self,
        server: &mut impl Server,
        obs: &Observation,
        at: Option<Lsn>,
    ) -> Outcome {
        let optime = at.or_else(|| obs.postgres.position.as_ref().map(Position::lsn));
        let Some(optime) = optime.and_then(Lsn::known) else {
            return Outcome::Refused;
        };
        let known = obs
            .cluster()
            .map(|cluster| cluster.status.clone())
            .unwrap_or_default();
        let mut status = Status {
            optime,
            current_site: obs.settings.site.clone(),
            ..known.clone()
        };
        server.complete_status(self, obs, &mut status, at.is_some());
        status.waypoint = self.waypoint(server, obs).await;
        if status == known {
            return Outcome::Done;
        }
        let value = wire::status_text(&status);
        let budget = self.budget(Duration::from_secs(1));
        let writing = self.store.put(Document::Status, &value, Expect::Anything);
        let written = self.await_within(budget, writing).await;
        self.counters.dcs_failures += u64::from(written.as_ref().map_or(true, Write::is_failure));
        match written {
            Ok(Write::Done(_)) => Outcome::Done,
            Ok(Write::Refused(refusal)) => {
                tracing::warn!(?refusal, "the store refuses the status key");
                Outcome::Refused
            }
            Ok(Write::Unknown(error)) => {
                tracing::warn!("cannot write the status key: {error}");
                Outcome::Unknown
            }
            Err(_) => {
                tracing::warn!(
                    "cannot write the status key within {} ms",
                    budget.as_millis()
                );
                Outcome::Unknown
            }
        }
    }

    /// The waypoint for the `status` document.
    async fn waypoint(&self, server: &mut impl Server, obs: &Observation) -> Option<Waypoint> {
        let published = ha::valid_waypoint(obs, &self.memory).cloned();
        let Some(mut next) = ha::next_waypoint(obs, &self.memory) else {
            return published;
        };
        match server.digest(self, next.timeline, next.lsn).await {
            Some(digest) => next.digest = digest,
            None => return published,
        }
        Some(next)
    }

    /// Updates the published view when only the store's snapshot has changed.
    pub(crate) fn publish_snapshot(&mut self, server: &mut impl Server) {
        lock(&self.failsafe.standing).snapshot = self.snapshot();
        server.notify(self, Notice::Snapshot);
    }

    fn publish_standing(&self, obs: &Observation) {
        let mut standing = lock(&self.failsafe.standing);
        standing.eligibility = ha::Eligibility::local(obs, &self.memory);
        standing.role = self.published_role(obs.postgres.role);
        standing.failsafe_mode = self.settings.failsafe_mode;
        standing.is_quorum_mode = matches!(
            self.settings.synchronous,
            ha::observation::Synchronous::Quorum { .. }
        );
        standing.ttl = self.settings.ttl;
        standing.snapshot = self.snapshot();
        if !self.is_preparing_stop(obs) {
            standing.position = obs
                .postgres
                .position
                .as_ref()
                .and_then(|it| it.lsn().known());
        }
    }

    /// Whether the server prepares its stop. It is not sampled any more, and serves its clients as before.
    pub fn is_preparing_stop(&self, obs: &Observation) -> bool {
        self.job.is_preparing() && obs.postgres.process == Process::Up
    }

    /// Until when this member counts as the leader. From that moment PostgreSQL is being stopped, by init if the agent cannot do it.
    pub fn leader_until(&self, obs: &Observation) -> Option<Moment> {
        let abdicating =
            !self.is_preparing_stop(obs) && matches!(self.job.running(), Some(Job::Stop { .. }));
        self.serve_until().filter(|_| !abdicating)
    }

    pub fn snapshot(&self) -> Option<Snapshot> {
        if self.store_health.error.is_some() {
            return None;
        }
        Some(Snapshot {
            cluster: Arc::clone(self.last_cluster.as_ref()?),
            read_at: self.store_health.heard?,
        })
    }
}

/// Whether to log this line: it differs from the last one, or heartbeats are on and one is due.
fn should_log(
    line: &str,
    last: Option<&(String, Moment)>,
    now: Moment,
    every: Option<Duration>,
) -> bool {
    // Allow for a small drift between the timers of the turn and of the heartbeat.
    let is_due =
        |at| every.is_some_and(|every| now.since(at) + Duration::from_millis(100) >= every);
    last.is_none_or(|(last, at)| without_times(last) != without_times(line) || is_due(*at))
}

/// Whether another member streams from this server.
fn has_standby(obs: &Observation) -> bool {
    let (Some(cluster), Some(replication)) = (obs.cluster(), &obs.postgres.replication) else {
        return false;
    };
    let is_member = |name: &str| cluster.members.keys().any(|member| member.as_str() == name);
    (replication.standbys.iter()).any(|standby| standby.streaming && is_member(&standby.name))
}

/// The state that others see. In a paused cluster a server that is down is not restarted, so it shows as stopped however it ended (spec/ha.md §11).
pub fn published_state(obs: &Observation) -> PgState {
    let down = matches!(obs.postgres.process, Process::Down { .. });
    match obs.postgres.state {
        PgState::Crashed | PgState::StartFailed if down && obs.settings.pause => PgState::Stopped,
        state => state,
    }
}

/// Returns the state to publish while a job runs, which the processes alone do not show.
pub(crate) fn state_during(job: Option<&Job>, seen: PgState) -> PgState {
    match job {
        Some(Job::Bootstrap) => PgState::InitializingNewCluster,
        Some(Job::Clone { .. } | Job::Replace { .. }) => PgState::CreatingReplica,
        Some(Job::Restart { .. }) => PgState::Restarting,
        Some(Job::Stop { .. }) if seen != PgState::Stopped => PgState::Stopping,
        Some(Job::Stop { .. }) => PgState::Stopped,
        Some(Job::StartPrimary { .. } | Job::StartStandby { .. } | Job::RestartToFollow { .. })
            if seen != PgState::Running =>
        {
            PgState::Starting
        }
        Some(
            Job::StartPrimary { .. }
            | Job::StartStandby { .. }
            | Job::RestartToFollow { .. }
            | Job::Promote
            | Job::CheckDivergence { .. }
            | Job::CopySlots { .. }
            | Job::CrashRecovery
            | Job::Rewind { .. },
        )
        | None => seen,
    }
}

/// Returns the role to publish while a job runs. A server that is down for a restart keeps its role, because `demoted` is for demotions
/// (spec/ha.md §1.1). `standby` is the role that this member has as a standby.
fn role_during(job: Option<&Job>, seen: Role, standby: Role) -> Role {
    match (job, seen) {
        (Some(Job::Restart { .. }), Role::Demoted) => Role::Primary,
        (Some(Job::Restart { .. }), Role::Replica) => standby,
        _ => seen,
    }
}

#[cfg(test)]
mod tests {
    use howdah_core::ha::decision::{Data, Job};

    use super::*;

    #[test]
    fn a_restart_keeps_the_published_role() {
        let restart = Job::Restart {
            timeout: Duration::from_secs(60),
            data: Data::Present,
        };
        let restarting = |seen, standby| role_during(Some(&restart), seen, standby);
        assert_eq!(restarting(Role::Demoted, Role::Replica), Role::Primary);
        assert_eq!(restarting(Role::Replica, Role::Replica), Role::Replica);
        let leader = Role::StandbyLeader;
        assert_eq!(restarting(Role::Replica, leader), leader);
        for job in [None, Some(&Job::CrashRecovery)] {
            assert_eq!(role_during(job, Role::Demoted, leader), Role::Demoted);
        }
    }

    #[test]
    fn tools_find_the_reasons_that_they_look_for() {
        let name = |name: &str| howdah_core::types::MemberName::new(name).unwrap();
        let id = |id: &str| id.parse().unwrap();
        for (why, text) in [
            (
                Why::CommitsWait { by_default: false },
                "No active replication connections from Patroni members and synchronous_mode_strict is requested",
            ),
            (
                Why::RaceBackoff {
                    until: Moment(Duration::ZERO),
                },
                "wal position moved since last heart beat loop",
            ),
            (
                Why::PeerAhead {
                    peer: name("b"),
                    lsn: Lsn(1),
                },
                "Wal position of b is ahead of my wal position",
            ),
            (
                Why::PeerPreferred {
                    peer: name("b"),
                    theirs: 3,
                    mine: 1,
                },
                "b has equally tolerable WAL position and priority 3, while this node has priority 1",
            ),
            (
                Why::SystemIdMismatch {
                    me: name("a"),
                    mine: id("7000000001"),
                    theirs: id("7000000002"),
                },
                "system ID mismatch, node a belongs to a different cluster: 7000000002 != 7000000001",
            ),
        ] {
            assert!(why.to_string().contains(text), "{why}");
        }
    }

    #[test]
    fn a_reason_is_logged_when_it_changes_or_as_a_heartbeat() {
        let at = |seconds| Moment(Duration::from_secs(seconds));
        let last = ("leading".to_owned(), at(100));
        let is_logged = |line, now, every| should_log(line, Some(&last), at(now), every);
        assert!(should_log("leading", None, at(100), None));
        assert!(is_logged("following", 101, None));
        assert!(!is_logged("leading", 100_000, None));
        let every = Some(Duration::from_secs(10));
        assert!(!is_logged("leading", 103, every));
        assert!(is_logged("leading", 110, every));
        let last = ("the lease ends in 900 ms".to_owned(), at(100));
        assert!(!should_log(
            "the lease ends in 850 ms",
            Some(&last),
            at(100),
            None
        ));
    }
}
