//! Builds the view for the API, and the parts of the member and status documents that come from PostgreSQL.

use std::collections::BTreeSet;
use std::sync::Arc;

use howdah_core::cluster::{Member, Status, wire};
use howdah_core::ha::Why;
use howdah_core::ha::decision::Job;
use howdah_core::ha::observation::{Observation, Process, StoreView, Upstream};
use howdah_core::slots;
use howdah_core::types::{MemberName, PgState, ReplicationState};
use howdah_member::agent::published_state;
use howdah_support::clock;
use howdah_view::node::ViewSettings;

use super::{Agent, Host};

impl Host {
    pub(super) fn complete_status(
        &mut self,
        agent: &Agent,
        obs: &Observation,
        status: &mut Status,
        keeps_slots: bool,
    ) {
        if !keeps_slots {
            status.retain_slots = self.retained_slots(agent, obs, &status.retain_slots);
            if let Some(mut slots) = self.instance.slot_positions() {
                for name in self.absent_logical_slots(agent, &status.slots) {
                    slots.insert(name, slots::lost::POSITION);
                }
                status.slots = slots;
            }
        }
        let slots = &mut status.slots;
        slots.insert(self.instance.plan().slot.clone(), status.optime);
        if !self.instance.version().at_least(11) {
            slots.clear();
        } else if self.dynamic.member_slots_ttl.is_zero() {
            slots.retain(|name, _| self.dynamic.slots.contains_key(name));
        }
        let sample = self.instance.sample.as_ref();
        let archives =
            agent.settings.standby_cluster.is_none() && sample.is_none_or(|it| it.archives);
        let (primary, last) = (
            sample.and_then(|it| it.primary_timeline),
            status.unarchived.take(),
        );
        status.unarchived = self
            .custody
            .keeper
            .status(primary, last)
            .filter(|_| archives);
    }

    pub(super) fn disconnected(&self, agent: &Agent, obs: &Observation) -> BTreeSet<MemberName> {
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
                    .is_some_and(|upstream| upstream.name == agent.me)
            })
            .map(|it| it.name.clone())
            .collect()
    }

    /// The certificate that this member presents to the member with which it makes a backup.
    pub(super) fn certificate(&self) -> Option<String> {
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

    /// Returns the slots that must be retained even if their members are absent (spec/dcs.md §2.5).
    fn retained_slots(
        &mut self,
        agent: &Agent,
        obs: &Observation,
        known: &[String],
    ) -> Vec<String> {
        let ttl = self.dynamic.member_slots_ttl;
        if ttl.is_zero() {
            return Vec::new();
        }
        let present = self.instance.slot_positions().unwrap_or_default();
        let members = obs
            .cluster()
            .map(|cluster| self.slot_members(agent, cluster, None));
        let backed = slots::slots_to_retain(&members.unwrap_or_default(), &agent.me, &present);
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

    pub(super) fn publish_view(&mut self, agent: &Agent, obs: &Observation, why: &Why) {
        self.membership.note(agent, obs);
        let snapshot = agent.snapshot();
        let settings = self.view_settings(agent);
        let local = &obs.postgres;
        let status = if matches!(local.process, Process::Up) {
            self.instance.status()
        } else {
            None
        };
        let configured_tags = wire::tags_object(&agent.tags);
        let effective_tags = wire::tags_object(&agent.member_tags());
        let mut next = (**self.view.borrow()).clone();
        if !agent.is_preparing_stop(obs) {
            next.state = published_state(obs);
            next.postgres = status;
            next.waits_for_standbys = self.instance.is_closed || local.is_quiet;
        }
        next.data_dir = Some(self.instance.plan().effective.settings.data_dir.clone());
        next.role = agent.published_role(local.role);
        next.postmaster_alive = !matches!(local.process, Process::Down { .. });
        next.leader_watched = agent.monitors.lifeline.is_held();
        next.leader_unwatched = match howdah_core::ha::lacks_sessions(obs) {
            true => Some("the leader key has no session in the store".to_owned()),
            false if howdah_core::ha::watched(obs).is_some() => None,
            false => agent.monitors.lifeline.trouble(),
        };
        // A standby may answer before the loop has collected the job that started it.
        let follows = match agent.job.running() {
            Some(Job::StartStandby { of }) => Some(of),
            _ => local.follows.as_ref(),
        };
        let is_shut_out =
            matches!(obs.store, StoreView::Silent { refuses: true, .. }) || self.store.is_refused();
        next.follows_nobody = follows == Some(&Upstream::Nobody) && !is_shut_out;
        next.system_id = self.instance.system_id();
        next.leader_until = agent.leader_until(obs);
        next.failsafe_until = agent.failsafe_until(clock::now());
        next.failsafe_promise = agent
            .failsafe
            .promise_lock
            .given(clock::now())
            .map(|it| it.promise);
        next.failsafe_topology = agent
            .last_cluster
            .as_ref()
            .and_then(|cluster| cluster.failsafe.clone())
            .map(Arc::new);
        next.snapshot = snapshot;
        next.dcs_last_seen = agent.store_health.heard_wall;
        next.settings = settings;
        next.configuration = self.configuration_in_force(next.configuration.take());
        next.site.clone_from(&obs.settings.site);
        next.tags = agent.tags.clone();
        next.configured_tags = configured_tags;
        next.effective_tags = effective_tags;
        next.pending_restart = self.instance.pending_restart();
        next.scheduled_restart = self.scheduled_restart.clone();
        next.watchdog_failed = !obs.watchdog.usable;
        next.cannot_serve = agent.memory.cannot_serve();
        if let Some(names) = &self.instance.plan().known_names {
            next.defined_parameters.clone_from(names);
        }
        next.rebuilds_indexes = agent.memory.rebuilds_indexes();
        next.lacking_slots = self.slots.lacking();
        next.logical_slots.clone_from(&local.logical_slots);
        let refusal = (agent.memory.refusal_for_slots()).map(|(at, why)| (at, why.to_string()));
        if let Some((_, text)) = &refusal
            && refusal != self.view.borrow().refusal_for_slots
        {
            tracing::warn!("{text}");
        }
        next.refusal_for_slots = refusal;
        next.confirms_in_other_site = agent.memory.confirms_in_other_site();
        if next.confirms_in_other_site && !self.view.borrow().confirms_in_other_site {
            tracing::warn!(
                "no standby streams in a site that synchronous_cross_site asks for, so one in another site confirms commits until one does"
            );
        }
        next.explanation = howdah_core::ha::explain::own(obs, why);
        next.explanation.sentence =
            howdah_support::causes::without_output(&next.explanation.sentence);
        next.last_failure.clone_from(&self.health.last_failure);
        if let Some(failure) = &next.last_failure {
            next.explanation.add(failure);
        }
        next.checksum_failures = self.health.checksum_failures.count;
        if let Some(problem) = self.data_problem() {
            next.explanation.add(problem);
        }
        next.keeps_lost_commits = local.is_left_behind || self.instance.files.kept.is_some();
        next.member_state = howdah_core::ha::member_state(obs, &agent.memory, &next.member_state);
        let is_recovering = self.instance.lifecycle.is_crash_pending
            && matches!(
                local.process,
                Process::Starting { .. } | Process::Down { crashed: true }
            );
        // A member that takes the key before it starts its primary has nothing to serve yet.
        let is_starting = matches!(agent.job.running(), Some(Job::StartPrimary { .. }))
            && next.state != PgState::Running;
        next.is_private = agent.job.is_private();
        next.fails_clients = is_recovering || is_starting || agent.memory.fails_clients().is_some();
        next.commits_wait = matches!(
            why,
            Why::CommitsWait { .. } | Why::CommitsHeld | Why::StandbyStalls { .. }
        );
        next.last_turn = clock::now();
        next.next_turn = agent.timer.next_turn;
        next.reason = agent
            .job
            .text()
            .map_or_else(|| why.to_string(), |text| format!("{why} ({text})"));
        next.counters = agent.counters;
        next.job = agent.job.running_metrics();
        next.log = howdah_support::telemetry::backlog();
        // The job's thread sets these two, and may have done so since the view was copied.
        self.view.send_modify(|view| {
            next.draining = view.draining && agent.job.running().is_some();
            next.spared_ports = view.spared_ports.clone().filter(|_| next.draining);
            *view = Arc::new(next);
        });
    }

    /// Describes what an operator must decide about this member's data.
    pub(super) fn data_problem(&self) -> Option<String> {
        let files = &self.instance.files;
        let lacked = "which may hold acknowledged commits that the cluster lacks";
        let kept = match &files.kept {
            Some(place) => Some(format!("it keeps {}, {lacked}", place.display())),
            None => {
                (files.is_left_behind).then(|| format!("it keeps its data directory, {lacked}"))
            }
        };
        let failures = self.health.checksum_failures.count;
        let damage = (failures > 0)
            .then(|| format!("PostgreSQL has read damaged pages (checksum failures: {failures})"));
        kept.into_iter()
            .chain(damage)
            .chain(self.view.borrow().locales().and_then(Result::err))
            .reduce(|all, it| format!("{all}; {it}"))
    }

    fn view_settings(&self, agent: &Agent) -> ViewSettings {
        use howdah_core::ha::observation::Synchronous;
        use howdah_view::node::SynchronousMode;
        ViewSettings {
            ttl: agent.settings.ttl,
            loop_wait: agent.settings.loop_wait,
            pause: agent.settings.pause,
            standby_cluster: agent.settings.standby_cluster.is_some(),
            synchronous_mode: match agent.settings.synchronous {
                Synchronous::Off => SynchronousMode::Off,
                Synchronous::Priority { .. } => SynchronousMode::On,
                Synchronous::Quorum { .. } => SynchronousMode::Quorum,
            },
            needs_standby: agent.memory.requires_standby(),
            failsafe_mode: agent.settings.failsafe_mode,
            primary_when_writable: self.loaded.config.restapi.primary_when_writable,
            maximum_lag_on_failover: agent.settings.maximum_lag_on_failover,
            primary_start_timeout: agent.settings.primary_start_timeout,
            prewarm_rate: self.dynamic.prewarm_rate,
            analyze_after_promotion: self.dynamic.analyze_after_promotion,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let environment = howdah_config::FakeEnvironment::new(&[]);
        let loaded = howdah_config::Config::load(Some(&file), &environment).unwrap();
        assert_eq!(loaded.warnings.len(), 1, "{:?}", loaded.warnings);
        assert!(loaded.warnings[0].contains("nostream"));
        let published = serde_json::Value::Object(wire::tags_object(&loaded.config.tags));
        assert_eq!(
            published.to_string(),
            r#"{"zone":"b","rack":7,"release":"15","weight":1.5,"sync_priority":"2","nosync":false,"clonefrom":true,"replicatefrom":"n2","team":["a",{"b":1}]}"#
        );
    }
}
