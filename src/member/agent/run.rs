//! One turn: load, observe, decide, act, publish. The loop wakes on events; the timer is only the fallback.
//!
//! Every await in a turn has a deadline, and none outlives the time in which PostgreSQL must be stopped before the lease ends.

use std::sync::Arc;
use std::time::Duration;

use howdah_core::cluster::{Cluster, Initialize, Member};
use howdah_core::ha::observation::{Heard, Listed, Observation, Process, StoreView, Tried};
use howdah_core::ha::{self, Step};
use howdah_core::leader_failure::{FailureReports, LEASE_RESERVE};
use howdah_core::types::Moment;
use howdah_support::clock;
use tokio::sync::mpsc;

use super::act::Next;
use super::announce::Attempt;
use super::leadership::leader_monitor::MonitoredLeader;
use super::{Agent, End};
use crate::agent::server::{Event, Notice, Server};
use crate::dcs::{Freshness, wakeup};

/// The most steps in one turn. More indicate a bug in the core: the turn logs an error and ends, and the next one starts afresh.
const STEPS_MAX: u32 = 24;

/// How much longer the loop waits for a call once all other members are silent.
const ISOLATED_CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a leader waits for the store between turns. Only a turn holds commits or asks the members if the store is gone.
const CHANGE_CHECK_TIMEOUT: Duration = Duration::from_millis(200);

/// How long a restart waits to hear whether the cluster has just been paused.
const PAUSE_CHECK_TIMEOUT: Duration = Duration::from_millis(300);

/// What woke the loop. The list is complete: nothing else can start a turn.
enum Wake<C> {
    /// A write of the member document has ended, which needs no turn.
    Announced(Attempt),
    /// The regular turn, or a moment the core asked for.
    Timer,
    /// Something below the base path changed.
    Store,
    Server(Event),
    /// The job ended, or a stop has written its shutdown checkpoint.
    Job,
    /// A command from the API.
    Command(C),
    /// None of the other members answers any more.
    Silence,
    /// The leader has fallen silent or answers again, or a failure report, its container's state or the members' lease has changed.
    Monitor,
}

impl Agent {
    /// Runs the loop until the agent is told to stop or cannot safely continue.
    pub async fn run<S: Server>(
        mut self,
        server: &mut S,
        mut commands: mpsc::Receiver<S::Command>,
    ) -> End {
        loop {
            if let Some(end) = self.turn(server).await {
                return self.end(server, end);
            }
            loop {
                let wake = self.wait(server, &mut commands).await;
                self.note_idleness(server, &wake);
                if self.handle_wake(server, wake).await {
                    break;
                }
            }
        }
    }

    /// Reports the first uneventful wait after an event.
    fn note_idleness<C>(&mut self, server: &mut impl Server, wake: &Wake<C>) {
        match wake {
            Wake::Timer if self.job.running().is_none() => {
                if !std::mem::replace(&mut self.timer.is_idle, true) {
                    server.notify(self, Notice::Idle);
                }
            }
            Wake::Announced(_) | Wake::Store | Wake::Timer => {}
            Wake::Server(_) | Wake::Job | Wake::Command(_) | Wake::Silence | Wake::Monitor => {
                self.timer.is_idle = false
            }
        }
    }

    /// Sleeps until something happens.
    async fn wait<C>(
        &mut self,
        server: &mut impl Server,
        commands: &mut mpsc::Receiver<C>,
    ) -> Wake<C> {
        let now = clock::now();
        let mut until = self.timer.next_turn;
        if let Some(act_by) = self.serve_until().filter(|at| *at > now) {
            until = until.min(act_by);
        }
        tokio::select! {
            biased;
            attempt = self.announcer.attempt() => Wake::Announced(attempt),
            event = server.event() => Wake::Server(event),
            () = self.job.changed() => Wake::Job,
            () = self.monitors.peers.fell_silent() => Wake::Silence,
            () = self.monitors.leader.changed() => Wake::Monitor,
            () = self.monitors.stall.changed() => Wake::Monitor,
            () = self.monitors.lifeline.changed() => Wake::Monitor,
            () = self.monitors.members_lease.changed() => Wake::Monitor,
            Some(command) = commands.recv() => Wake::Command(command),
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
    async fn handle_wake<S: Server>(&mut self, server: &mut S, wake: Wake<S::Command>) -> bool {
        match wake {
            Wake::Timer | Wake::Job | Wake::Silence | Wake::Monitor => true,
            Wake::Announced(attempt) => {
                self.settle_announcement(server, attempt);
                false
            }
            Wake::Server(Event::Changed) => true,
            Wake::Server(Event::PostmasterExit) => {
                server.forget_postmaster();
                true
            }
            Wake::Store => self.store_change_matters(server).await,
            Wake::Command(command) => server.accept(self, command),
            Wake::Server(Event::Reload) => {
                server.reload(self);
                true
            }
            Wake::Server(Event::Stop) => {
                if !self.stopping {
                    server.notify(self, Notice::Stopping);
                    tracing::info!("asked to stop");
                }
                self.stopping = true;
                true
            }
        }
    }

    /// Whether the store has changed in a way that can affect a decision. Positions and timestamps change all the time and need no turn.
    async fn store_change_matters(&mut self, server: &mut impl Server) -> bool {
        let budget = self.budget(match self.lead.is_held() {
            true => CHANGE_CHECK_TIMEOUT,
            false => self.settings.retry_timeout,
        });
        match tokio::time::timeout(budget, self.store.load(Freshness::Recent)).await {
            Ok(Ok(cluster)) => {
                // A stopping leader publishes its position just before it hands the key over. A turn for that change would delay the switchover.
                let ignores_status = self.lead.is_held() || self.leader_stops(clock::now());
                let matters = self.last_cluster.as_deref().is_none_or(|last| {
                    wakeup::should_wake_between(Some(&self.me), ignores_status, last, &cluster)
                });
                if !matters {
                    self.remember(server, cluster);
                    self.publish_snapshot(server);
                }
                matters
            }
            _ => true,
        }
    }

    /// When the stop of PostgreSQL must begin unless the lease is extended, or `None` without a lease.
    pub(crate) fn serve_until(&self) -> Option<Moment> {
        let permit = self.permit.with_lease(self.lead.view());
        permit.serve_until(self.settings.stop_margin)
    }

    /// Returns how long an await may take: `wanted`, or less if PostgreSQL must be stopped sooner.
    pub fn budget(&self, wanted: Duration) -> Duration {
        let Some(act_by) = self.serve_until() else {
            return wanted;
        };
        let now = clock::now();
        if act_by > now {
            wanted.min(act_by.since(now))
        } else {
            wanted.min(Duration::from_millis(200))
        }
    }

    /// Like [`Agent::budget`], for one store call. A leader that may need failsafe mode reserves two thirds of its time for asking the members.
    pub(crate) fn store_budget(&self) -> Duration {
        let wanted = self.settings.retry_timeout;
        match self.serve_until() {
            Some(act_by) if self.may_need_failsafe() => {
                let third = act_by.since(clock::now()) / 3;
                self.budget(wanted.min(third.max(Duration::from_millis(200))))
            }
            Some(_) | None => self.budget(wanted),
        }
    }

    /// Awaits the store or the other members for at most `budget`. Gives up shortly after all other members have fallen silent, or this leader has
    /// asked them to take over, because its commits are then at risk. On a timeout, `Err` holds the time waited.
    pub(crate) async fn await_within<F: Future>(
        &self,
        budget: Duration,
        call: F,
    ) -> Result<F::Output, Duration> {
        let began = clock::now();
        let makes_way = async {
            self.monitors.stall.makes_way().await;
            self.serve_until()
                .is_some_and(|end| end > clock::now() + LEASE_RESERVE)
        };
        let alone = async {
            tokio::select! {
                biased;
                () = self.monitors.peers.silence() => {}
                true = makes_way => {}
            }
            tokio::time::sleep(
                self.monitors
                    .round_trips
                    .longest_timeout(ISOLATED_CALL_TIMEOUT),
            )
            .await;
        };
        tokio::select! {
            biased;
            answer = call => Ok(answer),
            () = tokio::time::sleep(budget) => Err(clock::now().since(began)),
            () = alone => Err(clock::now().since(began)),
        }
    }

    pub(crate) async fn load(
        &mut self,
        server: &mut impl Server,
        freshness: Freshness,
    ) -> StoreView {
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
                return self.remember(server, cluster);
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
    pub(crate) fn note_store_response(&mut self, asked: Moment) {
        self.store_health.answered = self.store_health.answered.max(Some(asked));
    }

    pub(crate) fn note_store_recovered(&mut self) {
        self.store_health.refuses = false;
        if self.store_health.error.take().is_some() {
            tracing::info!(store = self.store.store(), "the store answers again");
            self.logged.problems.store.forget();
        }
    }

    /// Records a snapshot that has just been read from the store.
    pub(crate) fn remember(&mut self, server: &mut impl Server, cluster: Cluster) -> StoreView {
        let other = |cluster: &Cluster| {
            let leader = cluster.leader.as_ref().map(|leader| leader.name.clone());
            leader.filter(|name| *name != self.me)
        };
        let leader = other(&cluster);
        if leader.is_some() && self.last_cluster.as_deref().and_then(other) != leader {
            self.backoff.leader_changed();
        }
        self.former_store.take_if(|it| it.is_continued_by(&cluster));
        server.notify(self, Notice::Read(&cluster));
        let cluster = Arc::new(cluster);
        self.store_health.heard = Some(clock::now());
        self.store_health.heard_wall = clock::wall();
        self.last_cluster = Some(Arc::clone(&cluster));
        StoreView::Fresh(cluster)
    }

    /// Runs one pass of the loop. Returns `Some` if the agent must exit.
    async fn turn(&mut self, server: &mut impl Server) -> Option<End> {
        let began = clock::now();
        self.counters.turns += 1;
        self.failsafe.promise_lock.note_ttl(self.settings.ttl);
        self.job.collect();
        self.settle_job(server);
        let leading = self.lead.is_held();
        let led = self
            .last_cluster
            .as_ref()
            .is_some_and(|cluster| !cluster.is_unlocked());
        // A take-over is refused if it rests on an outdated read, but a receive stop would end on one that is older than the stop. A copy that never
        // goes back is therefore enough, and saves each of these turns its round trips.
        let is_taking_over = self.monitors.leader.silence().is_some()
            || self.monitors.leader.failure_report().is_some()
            || self.has_stopped_receiving
            || self.has_leader_container_ended();
        let alarmed = (is_taking_over && !self.store.has_ordered_copy())
            || self.monitors.members_lease.is_frozen()
            || self.memory.closed_generation().is_none();
        let is_watched = !self.monitors.peers.is_silent() && !self.store_health.refuses;
        let freshness = if (leading || led) && is_watched && !alarmed {
            Freshness::Recent
        } else {
            Freshness::Latest
        };
        let before = self.last_cluster.clone();
        let store = self.load(server, freshness).await;
        if let StoreView::Fresh(cluster) = &store {
            self.logged.unreadable.log_unreadable(cluster);
            server.take_dynamic_configuration(self, cluster);
        }
        let mut obs = self.observation(server, store).await;
        if let Some(cluster) = self.changed_configuration_after_exit(&obs, freshness).await {
            server.take_dynamic_configuration(self, &cluster);
            let store = self.remember(server, cluster);
            obs = self.observation(server, store).await;
        }
        if self.is_upgrade_abandoned(&obs) && server.undo_upgrade(self).await {
            obs = self.observation(server, obs.store).await;
        }
        if let Some(why) = before.and_then(|before| ha::passed_over(&obs, &before)) {
            tracing::info!("{why}");
        }
        self.handle_duplicate(server, &mut obs).await;
        self.compare_stores(server, &mut obs).await;
        let mut end = None;
        let mut why;
        let mut wake_at;
        loop {
            obs.now = clock::now();
            obs.wall = clock::wall();
            obs.lease = self.lead.view();
            obs.failsafe = self.failsafe_view(obs.now);
            obs.heard = self.heard(server);
            obs.silence = self.monitors.leader.silence();
            obs.failure_reports = FailureReports {
                own: self.monitors.stall.failure_report(),
                trial_until: self.monitors.stall.trial_until(),
                leader: self.monitors.leader.failure_report(),
            };
            obs.death = self.monitors.lifeline.death();
            self.monitors.members_lease.observe(&mut obs);
            // Update the monitors before every decision, because a turn may wait long for a store that does not answer.
            self.update_monitors(&obs);
            let decision = (self.decide)(&obs, &self.memory);
            self.memory = decision.memory;
            self.permit = decision.permit;
            server.notify(self, Notice::Decided);
            self.monitors
                .members_lease
                .close(self.memory.closed_generation());
            why = decision.why;
            // Only the last decision's wake-up time counts, because a renewal that was due has been made by then.
            wake_at = decision.wake_at;
            if decision.step == Step::Rest {
                if self.job.running().is_none() {
                    server.open_to_clients(self).await;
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
            match self.act(server, decision.step, &why, &mut obs).await {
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
        self.finish(server, began, &obs, &why, end).await;
        if end.is_none() {
            server.upkeep(self, &mut obs).await;
            self.poll_while_leader_stops();
            if let Some(at) = self.timer.wake_at.take() {
                self.timer.next_turn = self.timer.next_turn.min(at);
            }
        }
        end
    }

    /// Reads the store itself once after the server has exited unasked, and returns it if its configuration is newer than the copy's.
    /// An operator stops a server right after a pause, which may not have arrived yet.
    async fn changed_configuration_after_exit(
        &mut self,
        obs: &Observation,
        freshness: Freshness,
    ) -> Option<Cluster> {
        let has_exited = obs.postgres.process == (Process::Down { crashed: true });
        let is_news =
            !std::mem::replace(&mut self.store_health.knows_of_exit, has_exited) && has_exited;
        let copy = obs
            .cluster()
            .filter(|_| is_news && freshness == Freshness::Recent)?;
        let limit = self.budget(
            self.monitors
                .round_trips
                .longest_timeout(PAUSE_CHECK_TIMEOUT),
        );
        let latest = tokio::time::timeout(limit, self.store.load(Freshness::Latest))
            .await
            .ok()?
            .ok()?;
        (latest.config_revision != copy.config_revision).then_some(latest)
    }

    fn update_monitors(&self, obs: &Observation) {
        let address = |it: &Member| Some(self.address(&it.name, it.api_url.as_ref()?));
        let peers = ha::heartbeat_peers(obs).into_iter();
        let peers = peers.map(|(name, api_url)| self.address(&name, &api_url));
        self.monitors.peers.listen_to(peers.collect());
        let leader = ha::watched(obs).and_then(|leader| {
            Some(MonitoredLeader {
                member: address(leader)?,
                conn_url: leader.conn_url.clone(),
            })
        });
        self.monitors.leader.listen_to(leader);
        self.monitors.stall.set_limit(ha::stall_limit(obs));
        if let Some(cluster) = obs.cluster() {
            // Patroni closes each connection, so a measurement would show the time of a handshake.
            let others = cluster
                .members
                .values()
                .filter(|it| it.name != self.me && it.instance.is_some());
            self.monitors
                .rangefinder
                .measure(others.filter_map(address).collect());
            let key = ha::watched_container(obs);
            let member = key.and_then(|key| cluster.members.get(&key.name));
            self.monitors.lifeline.watch(key, member.and_then(address));
        }
    }

    /// Whether a local upgrade has not taken effect for the cluster (`ha::history::upgrade`). It is undone before the core sees its data.
    fn is_upgrade_abandoned(&self, obs: &Observation) -> bool {
        let StoreView::Fresh(cluster) = &obs.store else {
            return false;
        };
        let Initialize::Done(theirs) = &cluster.initialize else {
            return false;
        };
        obs.postgres.untried
            && obs.postgres.succeeds.as_ref() == Some(theirs)
            && !self.lead.is_held()
            && !cluster.is_led_by(&self.me)
            && self.job.running().is_none()
    }

    /// Builds a fresh observation.
    pub(super) async fn observation(
        &mut self,
        server: &mut impl Server,
        store: StoreView,
    ) -> Observation {
        let postgres = self.observe_postgres(server).await;
        let mut settings = self.settings.clone();
        // The synchronous modes replace no leader early on a store that may end a lease early. The key could be free while its first holder's lease still runs.
        settings.fast_failover_timeout = settings
            .fast_failover_timeout
            .filter(|_| self.store.guarantees_full_ttl());
        (settings.standby_hosts).retain(|host| !self.store.has_removed_voter_on(host));
        let (now, job) = (clock::now(), self.job.view());
        let check_results = server.check_results(self);
        Observation {
            me: self.me.clone(),
            now,
            wall: clock::wall(),
            settings,
            tags: self.tags.clone(),
            store,
            lease: self.lead.view(),
            tried: Tried::default(),
            postgres,
            job,
            job_stalled_since: check_results.job_stalled_since,
            peers: None,
            unheard: self
                .roll
                .as_ref()
                .zip(self.last_cluster.as_ref())
                .map(|(roll, cluster)| roll.unheard(cluster))
                .unwrap_or_default(),
            listed: match self.roll {
                Some(_) => Listed::NotAsked,
                None => Listed::Nobody,
            },
            watchdog: self.lead.watchdog_view(),
            requests: self
                .inbox
                .pending
                .iter()
                .map(|pending| pending.request.clone())
                .collect(),
            stopping: self.stopping,
            asked_to_step_down: self.inbox.asked_to_step_down,
            former_store: self
                .former_store
                .clone()
                .or_else(|| self.store_check.former_store()),
            failsafe: self.failsafe_view(clock::now()),
            heard: self.heard(server),
            agent_since: self.started,
            serving_problem: check_results.serving_problem,
            disk_hangs_since: check_results.disk_hangs_since,
            silence: self.monitors.leader.silence(),
            failure_reports: FailureReports::default(),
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

    fn heard(&self, server: &mut impl Server) -> Heard {
        Heard {
            store: self.store_health.answered,
            members: self.monitors.peers.heard(),
            standbys: server.standbys_heard(),
            round_trip: self.monitors.round_trips.longest(),
        }
    }
}
