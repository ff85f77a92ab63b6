//! The local PostgreSQL as the loop gets to see it: through its files and a status query, both of which can fail or be out of date.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use howdah_core::cluster::{Cluster, History, Member, Status};
use howdah_core::ha::decision::{Data, Job, Why};
use howdah_core::ha::observation::{
    ControlState, Damage, Directory, JobEnd, Local, Observation, Outcome, Position, PrimaryProbe,
    Process, ReceiveStop, Replication, StandbyNames, Synchronous, Upstream,
};
use howdah_core::slots::Retention;
use howdah_core::types::{
    Lsn, MemberName, Moment, PgVersion, ReplicationState, Revision, Timeline,
};
use howdah_core::wal::replayed::{Overwritten, Replayed};
use howdah_member::agent::instance::Lifecycle;
use howdah_member::agent::job::Assignment;
use howdah_member::agent::{Agent, published_state};
use howdah_member::server::{
    CheckResults, DirectoryProbe, Event, Notice, Readiness, SampleError, Server,
};
use howdah_support::clock;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::clients::Published;
use super::custody::Custodian;
use super::disk::Unreadable;
use super::process::Host;
use super::scheduler::{pause, until, with};
use super::{dcs, job, peers, watchdog};
use crate::postgres::{self, Pg};
use crate::{observation, store};

/// How long a turn waits for the disk.
const FILE_TIMEOUT: Duration = Duration::from_secs(3);

/// A request through the REST API.
pub(crate) enum Command {
    Wake,
    StepDown,
    Restart,
    Upgrade,
    Reinitialize {
        force: bool,
    },
    /// Asks for the `Node::life` of a container that leads under this session.
    Lifeline {
        session: String,
        reply: oneshot::Sender<u32>,
    },
}

/// The result of the status query.
struct Sample {
    position: Position,
    replication: Replication,
}

/// What belongs into the server's configuration files.
#[derive(Debug, Clone, Default)]
pub(super) struct Configuration {
    pub(super) names: Option<StandbyNames>,
    pub(super) waits_for_standbys: bool,
}

impl Configuration {
    /// The text of `synchronous_standby_names`. The simulated user has configured no value.
    pub(super) fn names(&self) -> &str {
        match &self.names {
            Some(StandbyNames::Managed(Some(names))) => names,
            Some(StandbyNames::Managed(None) | StandbyNames::Configured) | None => "",
        }
    }
}

pub(super) type LastReplayed = std::rc::Rc<std::cell::RefCell<Option<Replayed>>>;

pub(super) struct Instance {
    host: Host,
    /// The index of the settings in force in `World::settings`.
    settings_version: usize,
    lifecycle: Lifecycle,
    postmaster: Option<u64>,
    /// What the files showed when the disk last answered.
    files: Local,
    probe_directory: DirectoryProbe,
    /// Since when a file operation has been waiting for the disk.
    blocked_since: Option<Moment>,
    sample: Option<Sample>,
    /// The `Pg::generation` at the last sample. A crash of a backend changes it.
    generation: Option<u64>,
    configuration: Configuration,
    follows: Option<Upstream>,
    standbys_heard: Option<Moment>,
    received_at: Option<Moment>,
    job_since: Moment,
    missing_slots: Vec<String>,
    retention: Retention,
    last_replayed: LastReplayed,
    custodian: Option<Custodian>,
}

/// What is known of a directory that cannot be read.
fn inaccessible(why: &str) -> Local {
    Local {
        directory: Directory::Inaccessible(why.to_owned()),
        ..observation::server(&Pg::empty())
    }
}

impl Instance {
    /// Waits for access to the data directory.
    pub(super) async fn open(host: Host, settings_version: usize) -> Instance {
        while host.node(|n| n.unreadable == Some(Unreadable::Directory)) {
            sleep(Duration::from_secs(1)).await;
        }
        Instance {
            host,
            settings_version,
            lifecycle: Lifecycle::default(),
            postmaster: None,
            files: inaccessible("its disk does not answer"),
            probe_directory: DirectoryProbe {
                seen: false,
                has_postmaster: false,
                readiness: None,
                promoting: false,
            },
            blocked_since: None,
            sample: None,
            generation: None,
            configuration: Configuration {
                names: None,
                waits_for_standbys: host.node(|n| n.pg.waits_for_standbys),
            },
            follows: host
                .node(|n| n.pg.follows.clone())
                .filter(|it| *it == Upstream::Nobody),
            standbys_heard: None,
            received_at: None,
            job_since: clock::now(),
            missing_slots: Vec::new(),
            retention: Retention::default(),
            last_replayed: LastReplayed::default(),
            custodian: Custodian::start(host),
        }
    }

    /// Waits for the disk, and returns whether it has answered in time. A disk that has already hung for that long is not waited for.
    async fn disk_answers(&mut self, agent: &Agent) -> bool {
        if self.host.disk_hangs() {
            let (limit, now) = (agent.budget(FILE_TIMEOUT), clock::now());
            let waited = now.since(*self.blocked_since.get_or_insert(now));
            if waited >= limit || timeout(limit, self.host.disk()).await.is_err() {
                return false;
            }
        }
        self.blocked_since = None;
        true
    }

    async fn can_write(&mut self, agent: &Agent) -> bool {
        self.disk_answers(agent).await && self.host.node(|n| n.has_files())
    }

    /// Brings the running server's configuration up to date. Returns `false` if the files cannot be written.
    async fn configure(&mut self, agent: &Agent) -> bool {
        if self.sample.is_none() || self.host.node(|n| n.is_configured(&self.configuration)) {
            return true;
        }
        let can_write = self.can_write(agent).await;
        if can_write {
            with(|world| world.configure(self.host.0, &self.configuration));
        }
        can_write
    }

    fn read_files(&mut self) {
        self.host.node(|n| {
            self.files = match n.unreadable {
                Some(Unreadable::Directory) => inaccessible("permission denied"),
                Some(Unreadable::ControlFile) | None => Local {
                    receive_stop: n.receive_stop.map(|from| ReceiveStop { from, done: false }),
                    ..observation::server(&n.pg)
                },
            };
            if n.unreadable == Some(Unreadable::ControlFile) && n.pg.present {
                self.files.directory = Directory::Present {
                    system_id: None,
                    control: None,
                };
            }
            self.probe_directory.seen = true;
            self.probe_directory.promoting = n.pg.promoting && n.has_files();
            self.probe_directory.readiness = match n.pg.server {
                _ if !n.has_files() => None,
                _ if n.pg.stopping => Some(Readiness::Stopping),
                postgres::Server::Up => Some(Readiness::Accepting),
                // The lock file says "ready" throughout the recovery from a backend's crash.
                postgres::Server::Starting { .. } if n.pg.was_ready => Some(Readiness::Accepting),
                postgres::Server::Starting { .. } | postgres::Server::Down { .. } => None,
            };
        });
    }

    /// Notes what has happened between the last sample and this one.
    fn compare_with_last(&mut self, new: &Sample) {
        let Some(old) = &self.sample else { return };
        let mut pairs = (old.replication.standbys.iter())
            .flat_map(|old| new.replication.standbys.iter().map(move |new| (old, new)));
        if pairs.any(|(old, new)| old.name == new.name && old.flushed < new.flushed) {
            self.standbys_heard = Some(old.replication.at);
        }
        if matches!(new.position, Position::Standby { .. })
            && old.position.lsn() < new.position.lsn()
        {
            self.received_at = Some(old.replication.at);
        }
    }

    fn primary_timeline(&self) -> Option<Timeline> {
        match self.sample.as_ref()?.position {
            Position::Primary { timeline, .. } => Some(timeline),
            Position::Standby { .. } => None,
        }
    }

    fn watch_replayed_wal(&self, agent: &mut Agent, obs: &Observation) {
        let mut last = self.last_replayed.borrow_mut();
        match (&obs.postgres.position, obs.postgres.process) {
            (
                Some(Position::Standby {
                    replayed,
                    replication,
                    ..
                }),
                _,
            ) => {
                let may_reconnect = self.follows != Some(Upstream::Nobody) && replication.is_none();
                self.host.node(|n| {
                    match Replayed::watch(
                        last.clone(),
                        &n.pg,
                        &n.pg.layout(),
                        *replayed,
                        may_reconnect,
                    ) {
                        Ok(next) => *last = next,
                        Err(Overwritten) if n.pg.damage.is_none() => {
                            n.pg.damage = Some(Damage::TwoHistories);
                            agent.wake_by(clock::now());
                        }
                        Err(Overwritten) => {}
                    }
                });
                let is_false = self.host.node(|n| {
                    n.pg.damage == Some(Damage::TwoHistories) && n.pg.has_rows_of_its_wal()
                });
                if is_false {
                    with(|world| {
                        world.fail(
                            "sound copy",
                            format!("n{} is taken for overwritten", self.host.0),
                        )
                    });
                }
            }
            (Some(Position::Primary { .. }), _) | (_, Process::Down { .. }) => *last = None,
            (None, _) => {}
        }
    }

    fn note_opener(&self) {
        if let Some(timeline) = self.primary_timeline() {
            self.host.node(|n| {
                n.pg.opener.take_if(|(opened, _)| *opened != timeline);
                n.pg.opener
                    .get_or_insert_with(|| (timeline, n.name.clone()));
            });
        }
    }
}

impl Server for Instance {
    type Command = Command;

    async fn event(&mut self) -> Event {
        let node = self.host.0;
        until(node, |world| {
            let n = &world.nodes[node];
            n.is_signalled() || (self.postmaster.is_some() && n.pg.postmaster() != self.postmaster)
        })
        .await;
        match self.host.process(|it| std::mem::take(&mut it.is_signalled)) {
            true => Event::Stop,
            false => Event::PostmasterExit,
        }
    }

    fn accept(&mut self, agent: &mut Agent, command: Command) -> bool {
        match command {
            Command::Wake => true,
            Command::StepDown => agent.step_down(),
            Command::Restart => agent.restart(true, None, oneshot::channel().0),
            Command::Upgrade => agent.restart_with(Data::Upgraded, oneshot::channel().0),
            Command::Reinitialize { force } => {
                agent.reinitialize(force, true, oneshot::channel().0)
            }
            Command::Lifeline { session, reply } => {
                let mine = agent
                    .lead
                    .held()
                    .and_then(|held| held.lease.token.session.as_ref());
                if mine == Some(&session) && with(|world| !world.on_hosts) {
                    let _ = reply.send(self.host.node(|n| n.life));
                }
                false
            }
        }
    }

    fn notify(&mut self, agent: &Agent, notice: Notice<'_>) {
        match notice {
            Notice::Decided => self.host.process(|it| {
                self.configuration.waits_for_standbys = agent.memory.waits_for_standbys();
                it.view.wal_link = agent.memory.wal_link();
                it.view.suspects = agent.memory.suspects().cloned();
                it.view.received = agent.memory.received().cloned();
            }),
            Notice::KeyTaken => self.retention.forget(),
            _ => {}
        }
    }

    fn reload(&mut self, agent: &mut Agent) {
        self.host.node(|n| agent.tags.clone_from(&n.tags));
    }

    fn take_dynamic_configuration(&mut self, agent: &mut Agent, cluster: &Cluster) {
        // A test changes a node's tags without sending SIGHUP.
        self.reload(agent);
        let settings_version = dcs::settings_version(cluster).unwrap_or(self.settings_version);
        let (dynamic, allowed) = with(|world| world.settings[settings_version]);
        with(|world| {
            let n = &mut world.nodes[self.host.0];
            if std::mem::replace(&mut n.settings, dynamic) != dynamic {
                n.configured_at = world.now;
            }
        });
        if std::mem::replace(&mut self.settings_version, settings_version) != settings_version {
            agent.configure(
                self.host.settings(dynamic, allowed),
                watchdog::rules(dynamic, allowed),
            );
        }
    }

    fn logs_heartbeats(&self) -> bool {
        false
    }

    fn lifecycle(&mut self) -> &mut Lifecycle {
        &mut self.lifecycle
    }

    async fn look(&mut self, agent: &mut Agent) -> DirectoryProbe {
        let is_cached = self.blocked_since.is_none() && self.host.node(|n| n.reads_are_cached);
        let has_answered = is_cached || self.disk_answers(agent).await;
        let found = self
            .host
            .node(|n| n.pg.postmaster())
            .filter(|_| has_answered || self.probe_directory.seen);
        if found != self.postmaster {
            self.forget_postmaster();
            (self.postmaster, self.probe_directory.readiness) = (found, None);
            if found.is_some() {
                self.lifecycle.found();
            }
        }
        if has_answered {
            self.read_files();
        }
        DirectoryProbe {
            has_postmaster: found.is_some(),
            ..self.probe_directory
        }
    }

    fn forget_postmaster(&mut self) {
        if self.postmaster.take().is_some() {
            self.lifecycle.exited();
        }
        (self.sample, self.generation) = (None, None);
    }

    fn is_suspended(&self) -> bool {
        self.host.node(|n| n.pg.suspended)
    }

    async fn sample(&mut self, agent: &Agent, limit: Duration) -> Result<(), SampleError> {
        if self.is_suspended() {
            sleep(limit).await;
        }
        let (generation, is_starting) = self.host.node(|n| {
            (
                n.pg.generation,
                matches!(n.pg.server, postgres::Server::Starting { .. }),
            )
        });
        let new = with(|world| {
            let pg = &world.nodes[self.host.0].pg;
            Some(Sample {
                position: pg.position().filter(|_| pg.answers())?,
                replication: world.replication(self.host.0)?,
            })
        });
        if (is_starting || new.is_some())
            && self.generation.take().is_some_and(|it| it != generation)
        {
            self.lifecycle.note_crash_of_a_process();
        }
        let Some(new) = new else {
            self.sample = None;
            return Err(SampleError {
                text: "no answer".to_owned(),
                is_starting,
                is_refusal: false,
            });
        };
        // A new agent finds the configuration in the running server.
        self.configuration
            .names
            .get_or_insert_with(|| match new.replication.names.as_str() {
                "" if agent.settings.synchronous == Synchronous::Off => StandbyNames::Configured,
                names => StandbyNames::Managed((!names.is_empty()).then(|| names.to_owned())),
            });
        if self.follows.is_none() {
            self.follows = self
                .host
                .node(|n| n.pg.follows.clone().filter(|_| n.pg.streaming));
        }
        self.compare_with_last(&new);
        (self.sample, self.generation) = (Some(new), Some(generation));
        Ok(())
    }

    fn disconnect(&mut self) {
        self.sample = None;
    }

    async fn describe(&mut self, agent: &mut Agent, process: Process) -> Local {
        let position = self.sample.as_ref().map(|it| it.position.clone());
        let is_standby = matches!(position, Some(Position::Standby { .. }));
        let is_left_alone = matches!(
            agent.job.running(),
            None | Some(Job::CheckDivergence { .. })
        );
        let cluster = agent.last_cluster.as_deref();
        let waypoint = cluster.and_then(|it| it.status.waypoint.as_ref());
        let has_crashed = process == (Process::Down { crashed: true })
            && agent.settings.synchronous != Synchronous::Off;
        with(|world| {
            let n = &world.nodes[self.host.0];
            let done = is_standby
                && self.follows == Some(Upstream::Nobody)
                && n.pg.follows == self.follows;
            Local {
                process,
                version: Some(PgVersion(if world.allowed.reloads {
                    170_000
                } else {
                    120_000
                })),
                lacks: waypoint
                    .filter(|it| {
                        n.unreadable.is_none()
                            && cluster.is_some_and(|cluster| n.pg.lacks(&n.name, cluster, it))
                    })
                    .cloned(),
                malfunction: world
                    .malfunction(self.host.0)
                    .filter(|_| is_left_alone && position.is_some()),
                crashed_at: self.lifecycle.crashed_at,
                // The simulated WAL is too short to matter, so every other position stands for a long recovery.
                wal_to_recover: has_crashed.then_some((n.pg.end / 8 % 2) << 30),
                follows: self.follows.clone(),
                replay_paused: is_standby && self.files.replay_paused,
                standby_names: self.configuration.names.clone(),
                replication: self.sample.as_ref().map(|it| it.replication.clone()),
                missing_slots: self.missing_slots.clone(),
                missing_wal: world.missing_wal(self.host.0),
                waits_for_standbys: self.configuration.waits_for_standbys,
                receive_stop: self.files.receive_stop.map(|receive_stop| ReceiveStop {
                    done,
                    ..receive_stop
                }),
                received_at: self.received_at,
                position,
                ..self.files.clone()
            }
        })
    }

    fn check_results(&mut self, agent: &mut Agent) -> CheckResults {
        with(|world| {
            let n = &world.nodes[self.host.0];
            CheckResults {
                job_stalled_since: (agent.job.is_promoting() && n.pg.cannot_replay())
                    .then_some(self.job_since),
                serving_problem: n
                    .fails_since
                    .filter(|(_, until)| world.now < *until)
                    .map(|_| "no space".to_owned()),
                disk_hangs_since: n
                    .disk_hangs_since(world.now)
                    .or(world.wal_hangs_since(self.host.0)),
            }
        })
    }

    fn standbys_heard(&self) -> Option<Moment> {
        self.standbys_heard
    }

    async fn prepare_settings(&mut self, _: &mut Agent, _: &Job) {}

    fn start_job(&mut self, agent: &Agent, assignment: Assignment, _: &Observation) {
        self.job_since = clock::now();
        if !matches!(assignment.job, Job::CheckDivergence { .. }) {
            self.missing_slots.clear();
        }
        job::start(
            self.host,
            assignment,
            self.configuration.clone(),
            &agent.memory,
            self.last_replayed.clone(),
        );
    }

    fn settle_job(&mut self, agent: &mut Agent) -> bool {
        if let (Some(custodian), Some((Job::Stop { .. }, _))) =
            (&mut self.custodian, agent.job.ended())
        {
            custodian.note_stop();
        }
        if let Some((Job::Promote, _)) = agent.job.ended() {
            self.follows.take_if(|it| *it != Upstream::Nobody);
        }
        match agent
            .job
            .ended()
            .filter(|(_, ended)| ended.end == JobEnd::Done)
            .map(|(job, _)| job)
        {
            Some(
                Job::StartStandby { of }
                | Job::RestartToFollow { of }
                | Job::Clone { from: of }
                | Job::Replace { from: of, .. },
            ) => {
                self.follows = Some(of.clone());
            }
            Some(Job::Promote) => self.follows = None,
            _ => {}
        }
        self.host.node(|n| n.pg.postmaster().is_some())
    }

    async fn follow(&mut self, agent: &mut Agent, upstream: &Upstream) {
        if self.can_write(agent).await {
            with(|world| world.point(self.host.0, upstream));
            self.follows = Some(upstream.clone());
        }
    }

    async fn set_synchronous_names(&mut self, agent: &Agent, names: StandbyNames) -> Outcome {
        self.configuration.names = Some(names);
        if !self.configure(agent).await {
            return Outcome::Refused;
        }
        let node = self.host.0;
        let applied = until(node, |world| {
            self.sample.is_none() || world.nodes[node].pg.names == self.configuration.names()
        });
        timeout(Duration::from_millis(250), applied)
            .await
            .map_or(Outcome::Unknown, |()| Outcome::Done)
    }

    /// `upkeep` caches the settings in the same turn.
    async fn record_membership(&mut self, _: &Agent) {}

    /// `upkeep` writes the configuration in the same turn.
    async fn open_to_clients(&mut self, _: &Agent) {}

    async fn stop_receiving(&mut self, agent: &mut Agent, from: Revision) -> Outcome {
        if !self.can_write(agent).await {
            return Outcome::Refused;
        }
        self.host.node(|n| n.receive_stop = Some(from));
        pause(3, 10).await;
        // The server occasionally does not stop receiving in time.
        if with(|world| world.mishap(30)) {
            return Outcome::Unknown;
        }
        with(|world| world.point(self.host.0, &Upstream::Nobody));
        self.follows = Some(Upstream::Nobody);
        self.host.node(|n| n.turned_away = Some(from));
        Outcome::Done
    }

    async fn resume_receiving(&mut self, agent: &Agent) {
        if self.disk_answers(agent).await {
            self.host.node(|n| n.receive_stop = None);
        }
    }

    /// No simulated backend outlives its postmaster.
    async fn kill_leftovers(&mut self, _: &Agent) -> bool {
        true
    }

    async fn kill_remaining(&mut self, _: &Agent) -> bool {
        with(|world| world.kill_postgres(self.host.0));
        true
    }

    async fn undo_upgrade(&mut self, agent: &Agent) -> bool {
        self.can_write(agent).await
            && self
                .host
                .node(|n| n.pg.before.take().map(|old| n.pg = *old).is_some())
    }

    async fn probe_primary(
        &mut self,
        agent: &Agent,
        conn_url: &str,
        _: &Observation,
    ) -> PrimaryProbe {
        let answer = howdah_member::peers::Peers::server_answers(&self.host, conn_url);
        let is_refused = timeout(agent.budget(Duration::from_secs(1)), answer).await == Ok(false);
        with(|world| {
            let (mine, theirs) = (
                &world.nodes[self.host.0].pg,
                &world.nodes[peers::node_at(conn_url)].pg,
            );
            let has_shut_down =
                is_refused && theirs.control == ControlState::ShutDown && theirs.is_prefix_of(mine);
            PrimaryProbe {
                is_refused,
                is_on_this_host: false,
                has_shut_down,
            }
        })
    }

    fn config_text(&self) -> String {
        dcs::config_text(self.settings_version)
    }

    async fn history(&mut self, agent: &Agent, obs: &Observation) -> Option<History> {
        self.primary_timeline()?;
        self.note_opener();
        let known = obs.cluster()?.history.iter().flat_map(|it| &it.entries);
        let mut entries: Vec<_> = known
            .clone()
            .filter(|it| it.predecessor().is_some())
            .cloned()
            .collect();
        for entry in self.host.node(|n| store::entries(&n.pg.history)) {
            let stored = known.clone().find(|it| {
                (it.timeline, it.lsn, &it.reason) == (entry.timeline, entry.lsn, &entry.reason)
            });
            entries.push(stored.cloned().unwrap_or(entry));
        }
        let opened_at = entries.iter().rposition(|it| !it.is_skipped()).unwrap_or(0);
        for last in &mut entries[opened_at..] {
            (last.timestamp, last.new_leader) = (Some("now".to_owned()), Some(agent.me.clone()));
        }
        Some(History { entries })
    }

    async fn digest(&self, _: &Agent, timeline: Timeline, lsn: Lsn) -> Option<u32> {
        self.host.node(|n| n.pg.digest(timeline, lsn))
    }

    fn slot_positions(&self) -> BTreeMap<String, Lsn> {
        self.host.node(|n| n.slot_positions())
    }

    fn complete_status(
        &mut self,
        agent: &Agent,
        obs: &Observation,
        status: &mut Status,
        keeps_slots: bool,
    ) {
        if let Some(cluster) = obs.cluster().filter(|_| !keeps_slots) {
            status.slots = self.slot_positions();
            status.retain_slots =
                super::slots::retained(&mut self.retention, &agent.me, cluster, &status.slots);
        }
        status.slots.insert(agent.me.slot_name(), status.optime);
        if let Some(custodian) = &self.custodian {
            status.unarchived =
                (custodian.keeper).status(self.primary_timeline(), status.unarchived.take());
        }
    }

    fn document(&self, agent: &Agent) -> Member {
        Member {
            checkpoint_after_promote: true,
            unarchived: (self.custodian.as_ref()).and_then(|it| it.keeper.left().cloned()),
            ..Member::unknown(agent.me.clone())
        }
    }

    fn disconnected(&self, agent: &Agent, obs: &Observation) -> BTreeSet<MemberName> {
        let (Some(cluster), Some(sample), false) =
            (obs.cluster(), &self.sample, obs.settings.pause)
        else {
            return BTreeSet::new();
        };
        (cluster.members.values())
            .filter(|it| it.replication_state == Some(ReplicationState::Streaming))
            .filter(|it| {
                sample
                    .replication
                    .standbys
                    .iter()
                    .all(|standby| standby.name != it.name.as_str())
            })
            .filter(|it| {
                cluster
                    .upstream_of(it)
                    .is_some_and(|upstream| upstream.name == agent.me)
            })
            .map(|it| it.name.clone())
            .collect()
    }

    fn publish_view(&mut self, agent: &Agent, obs: &Observation, _: &Why) {
        with(|world| {
            let published = world
                .production
                .is_some()
                .then(|| Published::of(world.unique(), agent, obs));
            let n = &mut world.nodes[self.host.0];
            let view = &mut n.agent.as_mut().expect("the caller runs").view;
            if !view.answers || view.watchdog_failed {
                n.known_since = world.now;
            }
            if !agent.is_preparing_stop(obs) {
                (view.state, view.answers) = (Some(published_state(obs)), self.sample.is_some());
            }
            view.system_id = match &self.files.directory {
                Directory::Present { system_id, .. } => system_id.clone(),
                Directory::Empty | Directory::Inaccessible(_) => None,
            };
            view.member_state =
                howdah_core::ha::member_state(obs, &agent.memory, &view.member_state);
            view.tags = agent.member_tags();
            if !agent.is_preparing_stop(obs) {
                view.published = published;
            }
            view.watchdog_failed = !obs.watchdog.usable;
            view.cannot_serve = agent.memory.cannot_serve().is_some();
        });
    }

    async fn upkeep(&mut self, agent: &mut Agent, obs: &mut Observation) {
        if agent.job.running().is_none() {
            self.configure(agent).await;
            if !self.host.disk_hangs() && self.host.node(|n| n.has_files()) {
                self.note_opener();
                self.host
                    .node(|n| n.pg.cached_settings = Some(self.settings_version));
                self.watch_replayed_wal(agent, obs);
            }
        }
        if matches!(agent.job.running(), None | Some(Job::Promote)) && self.sample.is_some() {
            let missing = with(|world| world.keep_slots(self.host.0, agent, obs));
            if missing.len() > self.missing_slots.len() {
                agent.wake_by(clock::now());
            }
            self.missing_slots = missing;
            if (self.custodian.as_mut()).is_some_and(|it| it.take_inventory(agent, obs)) {
                agent.publish_status(self, obs, None).await;
            }
        }
    }
}
