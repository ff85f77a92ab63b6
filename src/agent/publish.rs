//! Publishes this node's state at the end of a turn: the member document, the status document, the view for the API, and one log line.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::clock;
use crate::cluster::{CONTRACT_VERSION, Member, Status, Tags, wire};
use crate::dcs::{Document, Expect, Write};
use crate::ha::Why;
use crate::ha::observation::{Observation, Outcome, Position, Process, StoreView, Upstream};
use crate::node::{Snapshot, ViewSettings};
use crate::restart::ScheduledRestart;
use crate::slots;
use crate::types::{Lsn, MemberName, Moment, PgState, ReplicationState, Role};

use super::Agent;
use super::log_dedup::without_times;

/// How soon a failed write of the member key is retried. The next regular turn may be too late if the last renewal was two turns ago.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// How often the loop looks for a standby that has lost its connection.
const RECONNECT_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Agent {
    /// Publishes the member document (unless the store is silent) and the view, schedules the next turn, logs what changed.
    pub(super) async fn finish(
        &mut self,
        began: Moment,
        obs: &Observation,
        why: &Why,
        gives_up: bool,
    ) {
        let now = clock::now();
        let took = now.since(began);
        let period = crate::lease::renewal_interval(self.settings.ttl, self.settings.loop_wait)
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
        if !self.disconnected(obs).is_empty() {
            self.wake_by(now + RECONNECT_POLL_INTERVAL);
        }
        // A moment that has passed already must not make the loop spin.
        let soonest = now + Duration::from_millis(20);
        self.timer.next_turn = self
            .timer
            .wake_at
            .take()
            .map_or(now + period, |at| at.max(soonest).min(now + period));
        if gives_up {
            crate::telemetry::critical(&why.to_string());
        } else {
            self.log_turn(obs, why);
        }
        crate::telemetry::settle();
        // Publish the view first, because the API must not wait for the store.
        self.publish_view(obs, why);
        if matches!(obs.store, StoreView::Fresh(_)) && !self.duplicates.is_yielding() {
            self.touch_member(obs).await;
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
    fn log_turn(&mut self, obs: &Observation, why: &Why) {
        let line = why.to_string();
        if matches!(why, Why::Busy { .. } | Why::BusyLeading { .. }) {
            tracing::debug!("{line}");
            return;
        }
        let now = clock::now();
        if *why == Why::CommitsWait {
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
        let every =
            (!self.loaded.config.log.deduplicate_heartbeat_logs).then_some(self.settings.loop_wait);
        if !should_log(&line, self.logged.last_line.as_ref(), now, every) {
            tracing::debug!("{line}");
            return;
        }
        // The `heartbeat` field lets the line through to users who want it every `loop_wait`.
        tracing::info!(heartbeat = every.is_some(), "{line}");
        self.logged.last_line = Some((line, now));
    }

    /// The role that others see.
    fn published_role(&self, seen: Role) -> Role {
        role_during(self.job.running(), seen, self.standby_role())
    }

    /// Builds the current member document.
    fn member(&mut self, obs: &Observation) -> Member {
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
        Member {
            name: self.me.clone(),
            session: None,
            conn_url: Some(self.addresses.conn_url.clone()),
            api_url: Some(self.addresses.api_url.clone()),
            state: Some(published_state(obs)),
            role: Some(role),
            version: Some(CONTRACT_VERSION.to_owned()),
            proxy_url: self.addresses.proxy_url.clone(),
            checkpoint_after_promote: role != Role::Primary
                || self.instance.checkpointed_after_promote(),
            tags: self.member_tags(),
            pending_restart: self.instance.pending_restart(),
            xlog_location: local.position.as_ref().map(Position::lsn),
            replay_lsn: standby.and_then(|(_, replayed, _)| replayed.known()),
            receive_lsn: standby.and_then(|(received, _, _)| received.known()),
            replication_state: standby.and_then(|(_, _, state)| state),
            timeline: local.position.as_ref().and_then(Position::timeline),
            scheduled_restart: self
                .inbox
                .scheduled_restart
                .as_ref()
                .map(ScheduledRestart::published),
            pause: obs.settings.pause,
            cannot_serve: self.memory.cannot_serve(),
            last_failure: self.health.last_failure.clone(),
            progress: self.job.published_text(),
            resignation: self.memory.resignation().map(str::to_owned),
            disconnected: self.disconnected(obs),
            instance: Some(self.duplicates.me().to_owned()),
            wal_link: self.memory.published_wal_link(),
            slot: Some(self.instance.plan().slot.clone())
                .filter(|slot| *slot != self.me.slot_name()),
            certificate: self.certificate(),
            site: obs.settings.site.clone(),
        }
    }

    /// The members that say that they stream from this server, and have no connection to it.
    fn disconnected(&self, obs: &Observation) -> BTreeSet<MemberName> {
        let (Some(cluster), Some(sample), false) =
            (obs.cluster(), &self.instance.sample, obs.settings.pause)
        else {
            return BTreeSet::new();
        };
        // A user may have given the connection another name.
        let is_connected = |member: &Member| {
            let mut names = sample
                .walsenders
                .iter()
                .filter_map(|it| it.shown.application_name.as_ref());
            names.any(|name| name.to_lowercase() == member.name.folded())
                || (sample.slots.iter().flatten())
                    .any(|slot| slot.active && slot.name == member.slot_name())
        };
        (cluster.members.values())
            .filter(|it| {
                it.replication_state == Some(ReplicationState::Streaming) && !is_connected(it)
            })
            .filter(|it| {
                cluster
                    .upstream_of(it)
                    .is_some_and(|upstream| upstream.name == self.me)
            })
            .map(|it| it.name.clone())
            .collect()
    }

    /// The certificate that this member presents to the member with which it makes a backup.
    fn certificate(&self) -> Option<String> {
        let tls_identity = self
            .view
            .borrow()
            .backups
            .as_ref()?
            .tls_identity
            .borrow()
            .clone()?;
        Some(tls_identity.certificate.clone())
    }

    /// This member's tags. A standby that wants to stop being synchronous adds `nosync` (spec/ha.md §12.8).
    fn member_tags(&self) -> Tags {
        let mut tags = self.tags.clone();
        if self.memory.requests_nosync() {
            tags.nosync = Some(true);
            tags.sync_priority = Some(0);
        }
        tags
    }

    pub(super) async fn touch_member(&mut self, obs: &Observation) {
        let value = wire::member_text(&self.member(obs));
        let budget = self.budget(self.settings.retry_timeout.min(Duration::from_secs(2)));
        let sent = clock::now();
        let written = self
            .await_within(budget, self.store.put_member(&value))
            .await;
        self.counters.dcs_failures += u64::from(written.as_ref().map_or(true, Write::is_failure));
        match written {
            Ok(Write::Done(())) => {
                self.logged.problems.member.forget();
                self.counters.dcs_times.observe(clock::now().since(sent));
                self.announce_primary(obs.postgres.state, obs.postgres.role);
            }
            Ok(Write::Refused(refusal)) => {
                let line = format!("the store refuses my member key: {refusal:?}");
                if self.logged.problems.member.is_new_line(&line) {
                    tracing::warn!("{line}");
                }
            }
            Ok(Write::Unknown(error)) => {
                self.member_is_unwritten(&format!("cannot write my member key: {error}"));
            }
            Err(_) => self.member_is_unwritten(&format!(
                "cannot write my member key within {} ms",
                budget.as_millis()
            )),
        }
    }

    fn member_is_unwritten(&mut self, line: &str) {
        if self.logged.problems.member.is_new_line(line) {
            tracing::warn!("{line}");
        }
        self.wake_by(clock::now() + WRITE_RETRY_DELAY);
    }

    /// Publishes the leader's position and slots if they have changed. A failure is no reason to demote (spec/dcs.md §4.2).
    pub(super) async fn publish_status(&mut self, obs: &Observation, at: Option<Lsn>) -> Outcome {
        let optime = at.or_else(|| obs.postgres.position.as_ref().map(Position::lsn));
        let Some(optime) = optime.and_then(Lsn::known) else {
            return Outcome::Refused;
        };
        let known = obs
            .cluster()
            .map(|cluster| cluster.status.clone())
            .unwrap_or_default();
        let retain_slots = if at.is_some() {
            known.retain_slots.clone()
        } else {
            self.retained_slots(obs, &known.retain_slots)
        };
        let mut slots = match self.instance.slot_positions() {
            Some(slots) if at.is_none() => slots,
            Some(_) | None => known.slots.clone(),
        };
        slots.insert(self.instance.plan().slot.clone(), optime);
        if !self.instance.version().at_least(11) {
            slots.clear();
        } else if self.dynamic.member_slots_ttl.is_zero() {
            slots.retain(|name, _| self.dynamic.slots.contains_key(name));
        }
        let status = Status {
            optime,
            slots,
            retain_slots,
            waypoint: self.waypoint(obs).await,
            unarchived: self.unarchived(known.unarchived.as_ref()),
            current_site: obs.settings.site.clone(),
        };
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

    /// Returns the slots that must be retained even if their members are absent (spec/dcs.md §2.5).
    fn retained_slots(&mut self, obs: &Observation, known: &[String]) -> Vec<String> {
        let ttl = self.dynamic.member_slots_ttl;
        if ttl.is_zero() {
            return Vec::new();
        }
        let present = self.instance.slot_positions().unwrap_or_default();
        let members = obs
            .cluster()
            .map(|cluster| self.slot_members(cluster, None));
        let backed = slots::slots_to_retain(&members.unwrap_or_default(), &self.me, &present);
        let permanent: BTreeSet<String> = self.dynamic.slots.keys().cloned().collect();
        let (kept, expired) = self
            .retention
            .update(&backed, known, &permanent, ttl, clock::now());
        for slot in expired {
            tracing::info!(
                "Replication slot '{slot}' for absent cluster member is expired after {} sec.",
                ttl.as_secs()
            );
        }
        kept
    }

    /// Updates the published view when only the store's snapshot has changed.
    pub(super) fn publish_snapshot(&mut self) {
        let snapshot = self.snapshot();
        let seen = self.store_health.heard_wall;
        self.view.send_modify(|view| {
            let mut next = (**view).clone();
            next.snapshot = snapshot;
            next.dcs_last_seen = seen;
            *view = Arc::new(next);
        });
    }

    fn snapshot(&self) -> Option<Snapshot> {
        if self.store_health.error.is_some() {
            return None;
        }
        Some(Snapshot {
            cluster: Arc::clone(self.last_cluster.as_ref()?),
            read_at: self.store_health.heard?,
        })
    }

    fn publish_view(&mut self, obs: &Observation, why: &Why) {
        let snapshot = self.snapshot();
        let settings = self.view_settings();
        let local = &obs.postgres;
        let status = if matches!(local.process, Process::Up) {
            self.instance.status()
        } else {
            None
        };
        // A server that prepares its stop is not sampled any more, and serves its clients as before.
        let is_preparing = self.job.is_preparing() && local.process == Process::Up;
        let abdicating = !is_preparing
            && matches!(
                self.job.running(),
                Some(crate::ha::decision::Job::Stop { .. })
            );
        // From that moment PostgreSQL is being stopped, by init if the agent cannot do it.
        let leader_until = self
            .lead
            .held()
            .filter(|_| !abdicating)
            .map(|held| held.before_expiry(self.settings.stop_margin));
        let configured_tags = wire::tags_object(&self.tags);
        let effective_tags = wire::tags_object(&self.member_tags());
        let mut next = (**self.view.borrow()).clone();
        if !is_preparing {
            next.state = published_state(obs);
            next.postgres = status;
            next.waits_for_standbys = self.instance.is_closed;
        }
        next.data_dir = Some(self.instance.plan().effective.settings.data_dir.clone());
        next.role = self.published_role(local.role);
        next.postmaster_alive = !matches!(local.process, Process::Down { .. });
        next.leader_watched = self.monitors.lifeline.is_held();
        next.leader_unwatched = match crate::ha::lacks_sessions(obs) {
            true => Some("the leader key has no session in the store".to_owned()),
            false if crate::ha::watched(obs).is_some() => None,
            false => self.monitors.lifeline.trouble(),
        };
        next.follows_nobody = local.follows == Some(Upstream::Nobody);
        next.system_id = self.instance.system_id();
        next.leader_until = leader_until;
        next.failsafe_until = self.failsafe_until(clock::now());
        next.failsafe_topology = self
            .last_cluster
            .as_ref()
            .and_then(|cluster| cluster.failsafe.clone())
            .map(Arc::new);
        next.snapshot = snapshot;
        next.dcs_last_seen = self.store_health.heard_wall;
        next.settings = settings;
        next.configuration = self.configuration_in_force(next.configuration.take());
        next.site.clone_from(&obs.settings.site);
        next.tags = self.tags.clone();
        next.configured_tags = configured_tags;
        next.effective_tags = effective_tags;
        next.pending_restart = self.instance.pending_restart();
        next.scheduled_restart = self.inbox.scheduled_restart.clone();
        next.watchdog_failed = !obs.watchdog.usable;
        next.cannot_serve = self.memory.cannot_serve();
        next.explanation = crate::ha::explain::own(obs, why);
        next.last_failure.clone_from(&self.health.last_failure);
        if let Some(failure) = &next.last_failure {
            next.explanation.add(failure);
        }
        let is_recovering = self.instance.is_crash_pending
            && matches!(
                local.process,
                Process::Starting { .. } | Process::Down { crashed: true }
            );
        next.fails_clients = is_recovering || self.memory.fails_clients().is_some();
        next.commits_wait = matches!(
            why,
            Why::CommitsWait | Why::CommitsHeld | Why::StandbyStalls { .. }
        );
        next.last_turn = clock::now();
        next.next_turn = self.timer.next_turn;
        next.reason = self
            .job
            .text()
            .map_or_else(|| why.to_string(), |text| format!("{why} ({text})"));
        next.counters = self.counters;
        next.job = self.job.running_metrics();
        next.log = crate::telemetry::backlog();
        // The job's thread sets these two, and may have done so since the view was copied.
        self.view.send_modify(|view| {
            next.draining = view.draining && self.job.running().is_some();
            next.spared_ports = view.spared_ports.clone().filter(|_| next.draining);
            *view = Arc::new(next);
        });
    }

    /// Publishes at once that the lease is gone or PostgreSQL is being stopped. Health checks must not wait for the end of the turn.
    pub(super) fn publish_not_leader(&mut self) {
        self.view.send_modify(|view| {
            let mut next = (**view).clone();
            next.leader_until = None;
            *view = Arc::new(next);
        });
    }

    fn view_settings(&self) -> ViewSettings {
        use crate::ha::observation::Synchronous;
        use crate::node::SynchronousMode;
        ViewSettings {
            ttl: self.settings.ttl,
            loop_wait: self.settings.loop_wait,
            pause: self.settings.pause,
            standby_cluster: self.settings.standby_cluster.is_some(),
            synchronous_mode: match self.settings.synchronous {
                Synchronous::Off => SynchronousMode::Off,
                Synchronous::Priority { .. } => SynchronousMode::On,
                Synchronous::Quorum { .. } => SynchronousMode::Quorum,
            },
            failsafe_mode: self.settings.failsafe,
            primary_when_writable: self.loaded.config.restapi.primary_when_writable,
            maximum_lag_on_failover: self.settings.maximum_lag_on_failover,
            primary_start_timeout: self.settings.primary_start_timeout,
            prewarm_rate: self.dynamic.prewarm_rate,
        }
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
fn published_state(obs: &Observation) -> PgState {
    let down = matches!(obs.postgres.process, Process::Down { .. });
    match obs.postgres.state {
        PgState::Crashed | PgState::StartFailed if down && obs.settings.pause => PgState::Stopped,
        state => state,
    }
}

/// Returns the state to publish while a job runs, which the processes alone do not show.
pub(super) fn state_during(job: Option<&crate::ha::decision::Job>, seen: PgState) -> PgState {
    use crate::ha::decision::Job;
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
fn role_during(job: Option<&crate::ha::decision::Job>, seen: Role, standby: Role) -> Role {
    use crate::ha::decision::Job;
    match (job, seen) {
        (Some(Job::Restart { .. }), Role::Demoted) => Role::Primary,
        (Some(Job::Restart { .. }), Role::Replica) => standby,
        _ => seen,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config;
    use crate::ha::decision::{Data, Job};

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
    fn tags_are_published_as_they_are_written() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("patroni.yml");
        let text = "\
scope: demo
name: n1
etcd3: {host: 'localhost:2379'}
postgresql: {authentication: {superuser: {password: s}, replication: {password: r}}}
tags:
  zone: b
  rack: 7
  release: '15'
  weight: 1.5
  sync_priority: '2'
  nosync: no
  clonefrom: 'on'
  nofailover: off
  noloadbalance: false
  nostream: perhaps
  replicatefrom: n2
  team: [a, {b: 1}]
";
        std::fs::write(&file, text).unwrap();
        let environment = config::FakeEnvironment::new(&[]);
        let loaded = config::Config::load(Some(&file), &environment).unwrap();
        assert_eq!(loaded.warnings.len(), 1, "{:?}", loaded.warnings);
        assert!(loaded.warnings[0].contains("nostream"));
        let published = serde_json::Value::Object(wire::tags_object(&loaded.config.tags));
        assert_eq!(
            published.to_string(),
            r#"{"zone":"b","rack":7,"release":"15","weight":1.5,"sync_priority":"2","nosync":false,"clonefrom":true,"replicatefrom":"n2","team":["a",{"b":1}]}"#
        );
    }

    #[test]
    fn tools_find_the_reasons_that_they_look_for() {
        let name = |name: &str| crate::types::MemberName::new(name).unwrap();
        let id = |id: &str| id.parse().unwrap();
        for (why, text) in [
            (
                Why::CommitsWait,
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
