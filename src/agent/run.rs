//! One turn: load, observe, decide, act, publish. The loop wakes on events; the timer is only the fallback.
//!
//! Every await in a turn has a deadline, and none outlives the time in which PostgreSQL must be stopped before the lease ends.

use std::sync::Arc;
use std::time::Duration;

use crate::clock;
use crate::cluster::Cluster;
use crate::dcs::{Freshness, wakeup};
use crate::ha::observation::{Heard, Observation, StoreView, Tried};
use crate::ha::{self, Step};
use crate::resident;
use crate::systemd::Notice;
use crate::types::Moment;

use super::act::Next;
use super::{Agent, End};

/// The most steps in one turn. More indicate a bug in the core: the turn logs an error and ends, and the next one starts afresh.
const STEPS_MAX: u32 = 24;

/// How much longer the loop waits for a call once all other members are silent.
const ISOLATED_CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// What woke the loop. The list is complete: nothing else can start a turn.
#[derive(Debug)]
enum Wake {
    /// The regular turn, or a moment the core asked for.
    Timer,
    /// Something below the base path changed.
    Store,
    /// The postmaster is gone.
    PostmasterExit,
    /// The job ended, or a stop has written its shutdown checkpoint.
    Job,
    /// A command from the API.
    Command(crate::node::Command),
    /// SIGHUP.
    Reload,
    /// SIGTERM, SIGINT or SIGQUIT asks the agent to shut down.
    Stop,
    /// None of the other members answers any more.
    Silence,
    /// The leader has fallen silent or answers again, or the state of its container, of the members' lease or of logins has changed.
    /// So may a member's address.
    Monitor,
}

impl Agent {
    /// Runs the loop until the agent is told to stop or cannot safely continue.
    pub async fn run(mut self) -> End {
        self.systemd.notify(Notice::Ready);
        loop {
            if let Some(end) = self.turn().await {
                return self.duplicates.end(end);
            }
            loop {
                let wake = self.wait().await;
                self.release_code_pages_if_idle(&wake);
                if self.handle_wake(wake).await {
                    break;
                }
            }
        }
    }

    /// Releases the program's code pages from memory after an uneventful wait, because an idle agent needs few of them.
    fn release_code_pages_if_idle(&mut self, wake: &Wake) {
        match wake {
            Wake::Timer if self.job.running().is_none() => {
                if !std::mem::replace(&mut self.timer.code_pages_released, true) {
                    resident::release_code_pages();
                }
            }
            Wake::Store | Wake::Timer => {}
            Wake::PostmasterExit
            | Wake::Job
            | Wake::Command(_)
            | Wake::Reload
            | Wake::Stop
            | Wake::Silence
            | Wake::Monitor => self.timer.code_pages_released = false,
        }
    }

    /// Sleeps until something happens.
    async fn wait(&mut self) -> Wake {
        let now = clock::now();
        let mut until = self.timer.next_turn;
        if let Some(held) = self.lead.held() {
            let act_by = held.before_expiry(self.settings.stop_margin);
            if act_by > now {
                until = until.min(act_by);
            }
        }
        let postmaster = self.instance.postmaster_exit();
        tokio::select! {
            biased;
            told = self.signals.next() => match told {
                super::SignalRequest::Stop => Wake::Stop,
                super::SignalRequest::Reload => Wake::Reload,
            },
            () = postmaster => Wake::PostmasterExit,
            () = self.job.changed() => Wake::Job,
            () = self.monitors.peers.fell_silent() => Wake::Silence,
            () = self.monitors.leader.changed() => Wake::Monitor,
            () = self.health.logins.changed() => Wake::Monitor,
            () = self.host_addresses.changed() => Wake::Monitor,
            () = self.monitors.lifeline.changed() => Wake::Monitor,
            () = self.monitors.members_lease.changed() => Wake::Monitor,
            Some(command) = self.inbox.commands.recv() => Wake::Command(command),
            changed = self.changes.changed() => {
                if changed.is_err() {
                    // The store's watch task is gone for good; the timer still works.
                    tokio::time::sleep(until.since(now)).await;
                }
                Wake::Store
            }
            () = tokio::time::sleep(until.since(now)) => Wake::Timer,
        }
    }

    /// Handles the event. Returns `true` if a turn is due.
    async fn handle_wake(&mut self, wake: Wake) -> bool {
        match wake {
            Wake::Timer | Wake::Job | Wake::Silence | Wake::Monitor => true,
            Wake::PostmasterExit => {
                self.instance.forget_postmaster();
                true
            }
            Wake::Store => self.store_change_matters().await,
            Wake::Command(command) => self.accept(command),
            Wake::Reload => {
                let at = clock::monotonic_micros();
                self.systemd.notify(Notice::Reloading { at });
                self.reload_local();
                self.systemd.notify(Notice::Ready);
                true
            }
            Wake::Stop => {
                if !self.stopping {
                    self.systemd.notify(Notice::Stopping);
                    tracing::info!("asked to stop");
                }
                self.stopping = true;
                true
            }
        }
    }

    /// Whether the store has changed in a way that can affect a decision. Positions and timestamps change all the time and need no turn.
    async fn store_change_matters(&mut self) -> bool {
        let budget = self.budget(self.settings.retry_timeout);
        match tokio::time::timeout(budget, self.store.load(Freshness::Recent)).await {
            Ok(Ok(cluster)) => {
                // A stopping leader publishes its position just before it hands the key over. A turn for that change would delay the switchover.
                let ignores_status = self.lead.is_held() || self.leader_stops(clock::now());
                let matters = self.last_cluster.as_deref().is_none_or(|last| {
                    wakeup::should_wake_between(Some(&self.me), ignores_status, last, &cluster)
                });
                if !matters {
                    self.remember(cluster);
                    self.publish_snapshot();
                }
                matters
            }
            _ => true,
        }
    }

    /// Returns how long an await may take: `wanted`, or less if PostgreSQL must be stopped sooner.
    pub(super) fn budget(&self, wanted: Duration) -> Duration {
        let Some(held) = self.lead.held() else {
            return wanted;
        };
        let now = clock::now();
        let act_by = held.before_expiry(self.settings.stop_margin);
        if act_by > now {
            wanted.min(act_by.since(now))
        } else {
            wanted.min(Duration::from_millis(200))
        }
    }

    /// Like [`Agent::budget`], for one store call. A leader that may need failsafe mode reserves two thirds of its time for asking the members.
    pub(super) fn store_budget(&self) -> Duration {
        let wanted = self.settings.retry_timeout;
        match self.lead.held() {
            Some(held) if self.may_need_failsafe() => {
                let act_by = held.before_expiry(self.settings.stop_margin);
                let third = act_by.since(clock::now()) / 3;
                self.budget(wanted.min(third.max(Duration::from_millis(200))))
            }
            Some(_) | None => self.budget(wanted),
        }
    }

    /// Awaits the store or the other members for at most `budget`. Gives up shortly after all other members have fallen silent, because this leader
    /// may then be isolated and its commits at risk. On a timeout, `Err` holds the time waited.
    pub(super) async fn await_within<F: Future>(
        &self,
        budget: Duration,
        call: F,
    ) -> Result<F::Output, Duration> {
        let began = clock::now();
        let alone = async {
            self.monitors.peers.silence().await;
            tokio::time::sleep(ISOLATED_CALL_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            answer = call => Ok(answer),
            () = tokio::time::sleep(budget) => Err(clock::now().since(began)),
            () = alone => Err(clock::now().since(began)),
        }
    }

    pub(super) async fn load(&mut self, freshness: Freshness) -> StoreView {
        let asked = clock::now();
        let budget = self.store_budget();
        let loading = self.await_within(budget, self.store.load(freshness)).await;
        let (error, refuses) = match loading {
            Ok(Ok(cluster)) => {
                if freshness == Freshness::Latest {
                    self.note_store_response(asked);
                    // Only these reads are timed, because `Freshness::Recent` may be served from a cache.
                    self.counters.dcs_times.observe(clock::now().since(asked));
                }
                self.note_store_recovered();
                return self.remember(cluster);
            }
            Ok(Err(error)) => (error.to_string(), error.refuses),
            Err(waited) => {
                let (store, waited) = (self.store.store(), waited.as_millis());
                (format!("{store}: no answer within {waited} ms"), false)
            }
        };
        self.counters.dcs_failures += 1;
        if self.logged.problems.store.is_new_line(&error) {
            if self.store_health.error.is_none() {
                tracing::error!("Error communicating with DCS: {error}");
            } else {
                tracing::warn!("the store still does not answer: {error}");
            }
        }
        self.store_health.error = Some(error);
        self.store_health.refuses = refuses;
        StoreView::Silent {
            since: self.store_health.heard,
            last: self.last_cluster.clone(),
            refuses,
        }
    }

    /// Records that the store itself, not a cache, answered a request sent at `asked`.
    pub(super) fn note_store_response(&mut self, asked: Moment) {
        self.store_health.answered = self.store_health.answered.max(Some(asked));
    }

    pub(super) fn note_store_recovered(&mut self) {
        self.store_health.refuses = false;
        if self.store_health.error.take().is_some() {
            tracing::info!(store = self.store.store(), "the store answers again");
            self.logged.problems.store.forget();
        }
    }

    /// Records a snapshot that has just been read from the store.
    pub(super) fn remember(&mut self, cluster: Cluster) -> StoreView {
        let other = |cluster: &Cluster| {
            let leader = cluster.leader.as_ref().map(|leader| leader.name.clone());
            leader.filter(|name| *name != self.me)
        };
        let leader = other(&cluster);
        if leader.is_some() && self.last_cluster.as_deref().and_then(other) != leader {
            self.backoff.leader_changed();
        }
        self.choose_slot(&cluster);
        let cluster = Arc::new(cluster);
        self.store_health.heard = Some(clock::now());
        self.store_health.heard_wall = clock::wall();
        self.last_cluster = Some(Arc::clone(&cluster));
        StoreView::Fresh(cluster)
    }

    /// Runs one pass of the loop. Returns `Some` if the agent must exit.
    async fn turn(&mut self) -> Option<End> {
        let began = clock::now();
        self.counters.turns += 1;
        self.failsafe.promise_lock.note_ttl(self.settings.ttl);
        self.job.collect();
        self.settle_job().await;
        let leading = self.lead.is_held();
        let led = self
            .last_cluster
            .as_ref()
            .is_some_and(|cluster| !cluster.is_unlocked());
        // Taking the key over early, or ending a standby's cut-off, must be based on the store's latest state.
        let alarmed = self.monitors.leader.silence().is_some()
            || self.instance.cut().is_some()
            || self.monitors.members_lease.is_frozen()
            || self.memory.closed_edition().is_none()
            || self.has_leader_container_ended();
        let is_watched = !self.monitors.peers.is_silent() && !self.store_health.refuses;
        let freshness = if (leading || led) && is_watched && !alarmed {
            Freshness::Recent
        } else {
            Freshness::Latest
        };
        let before = self.last_cluster.clone();
        let store = self.load(freshness).await;
        if let StoreView::Fresh(cluster) = &store {
            self.logged.unreadable.log_unreadable(cluster);
            self.take_dynamic_configuration(cluster);
        }
        let mut obs = self.observation(store).await;
        if self.undo_upgrade(&obs).await {
            obs = self.observation(obs.store).await;
        }
        if let Some(why) = before.and_then(|before| ha::passed_over(&obs, &before)) {
            tracing::info!("{why}");
        }
        self.handle_duplicate(&mut obs).await;
        let mut end = None;
        let mut why;
        let mut wake_at;
        loop {
            obs.now = clock::now();
            obs.wall = clock::wall();
            obs.lease = self.lead.view();
            obs.failsafe = self.failsafe_view(obs.now);
            obs.heard = self.heard();
            obs.silence = self.monitors.leader.silence();
            obs.death = self.monitors.lifeline.death();
            self.monitors.members_lease.observe(&mut obs);
            // Update the monitors before every decision, because a turn may wait long for a store that does not answer.
            let members = self.members();
            let heartbeat_peers = ha::heartbeat_peers(&obs).into_iter();
            let heartbeat_peers =
                heartbeat_peers.map(|(name, api_url)| (members.expected_identity(&name), api_url));
            self.monitors.peers.listen_to(heartbeat_peers.collect());
            self.monitors.leader.listen_to(ha::watched(&obs), &members);
            if let Some(cluster) = obs.cluster() {
                self.monitors
                    .lifeline
                    .watch(ha::watched_container(&obs), cluster, &members);
            }
            let decision = ha::decide(&obs, &self.memory);
            self.memory = decision.memory;
            self.publish_wal_link();
            self.is_lease_waived = ha::is_lease_waived(&obs);
            self.instance
                .set_waits_for_standbys(self.memory.waits_for_standbys());

            self.freeze_commits();
            self.monitors
                .members_lease
                .close(self.memory.closed_edition());
            why = decision.why;
            // Only the last decision's wake-up time counts, because a renewal that was due has been made by then.
            wake_at = decision.wake_at;
            if decision.step == Step::Rest {
                if self.job.running().is_none() {
                    let limit = self.budget(super::FILE_IO_TIMEOUT);
                    self.instance.open_to_clients(limit).await;
                }
                break;
            }
            tracing::debug!(step = ?decision.step, why = %why, "step");
            obs.tried.steps += 1;
            if obs.tried.steps > STEPS_MAX {
                tracing::error!(step = ?decision.step, why = %why, "the cycle did not settle; starting over");
                self.wake_by(clock::now() + Duration::from_millis(500));
                break;
            }
            match self.act(decision.step, &why, &mut obs).await {
                Next::Again => {}
                Next::Later => break,
                Next::End(what) => {
                    end = Some(what);
                    break;
                }
            }
        }
        if let Some(at) = wake_at {
            self.wake_by(at);
        }
        self.inbox.asked_to_step_down = false;
        self.settle_requests();
        self.update_guard(&obs);
        let gives_up = matches!(end, Some(End::Failure));
        self.finish(began, &obs, &why, gives_up).await;
        if end.is_none() {
            self.upkeep(&mut obs).await;
            if let Some(at) = self.timer.wake_at.take() {
                self.timer.next_turn = self.timer.next_turn.min(at);
            }
        }
        end
    }

    /// Builds a fresh observation.
    async fn observation(&mut self, store: StoreView) -> Observation {
        let postgres = self.observe_postgres().await;
        let mut settings = self.settings.clone();
        // The synchronous modes replace no leader early on a store that may end a lease early. The key could be free while its first holder's lease still runs.
        settings.fast_failover_timeout = settings
            .fast_failover_timeout
            .filter(|_| self.store.guarantees_full_ttl());
        Observation {
            me: self.me.clone(),
            now: clock::now(),
            wall: clock::wall(),
            settings,
            tags: self.tags.clone(),
            store,
            lease: self.lead.view(),
            tried: Tried::default(),
            postgres,
            job: self.job.view(),
            job_stalled_since: self.job_stalled_since(),
            peers: None,
            watchdog: self.lead.watchdog_view(),
            requests: self
                .inbox
                .pending
                .iter()
                .map(|pending| pending.request.clone())
                .collect(),
            stopping: self.stopping,
            asked_to_step_down: self.inbox.asked_to_step_down,
            failsafe: self.failsafe_view(clock::now()),
            heard: self.heard(),
            agent_since: self.started,
            serving_problem: self.serving.serving_problem(),
            disk_hangs_since: self.disk_hangs_since(),
            silence: self.monitors.leader.silence(),
            death: self.monitors.lifeline.death(),
            holder: ha::ledger::HolderView::default(),
            grant: None,
        }
    }

    /// Whether the container of the last known leader has ended.
    fn has_leader_container_ended(&self) -> bool {
        let cluster = self.last_cluster.as_deref();
        let leader = cluster.and_then(|cluster| cluster.leader.as_ref());
        let death = self.monitors.lifeline.death();
        leader
            .zip(death)
            .is_some_and(|(leader, death)| leader.name == death.of)
    }

    fn heard(&self) -> Heard {
        Heard {
            store: self.store_health.answered,
            members: self.monitors.peers.heard(),
            standbys: self.replication.standbys_heard,
        }
    }
}
