//! The Citus tasks that run beside the loop (spec/ha.md §20). The leader of a worker group sends its events to the coordinator's leader. That leader
//! keeps `pg_dist_node` up to date, in a task with its own connection. `crate::host::citus` decides what to change and in which order.
//!
//! Nothing here can block a change of leader: a worker waits for the coordinator for a bounded time, and continues whatever the answer is.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use howdah_core::cluster::Cluster;
use howdah_core::ha::decision::{Job, StopPurpose};
use howdah_core::ha::observation;
use howdah_core::types::{MemberName, Moment, PgState, Role};
use howdah_member::dcs::DcsError;
use howdah_member::task::Task;
use howdah_peers::{Client, Members};
use howdah_postgres::sql::{Session, SqlError, Target};
use howdah_stores::Store;
use howdah_support::clock;
use howdah_view::node::CitusEvent;
use tokio::sync::{Mutex, mpsc, oneshot};

use super::Context;
use crate::host::citus::event_queue::{Event, EventQueue, Next, Phase};
use crate::host::citus::{self, Address, COORDINATOR, Change, Row};
use crate::host::{Agent, Host};

/// How long the coordinator may take to answer an event for which it does not have to wait (spec/rest-api.md §15).
/// It also limits the end of a transaction.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a change without an event waits for running queries. This is Citus' own default.
const COOLDOWN: Duration = Duration::from_secs(10);

/// How much longer than [`COOLDOWN`] a change without an event may take.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(5);
/// The longest time for which an event may hold a group's traffic, whatever timeout it asks for.
const MAX_EVENT_TIMEOUT: Duration = Duration::from_secs(600);

/// This node's part in a Citus cluster.
pub(in crate::host) struct Citus {
    group: u32,
    me: MemberName,
    store: Store,
    client: Client,
    scope: String,
    /// The queue of the task that maintains `pg_dist_node`. Only nodes of the coordinator's group have one.
    coordinator_task: Option<mpsc::Sender<EventRequest>>,
    /// The store shows this node as a running primary.
    announced: bool,
    /// Keeps the notifications to the coordinator in order.
    order: Arc<Mutex<()>>,
}

/// An event, and the channel of a caller that waits until it has been served.
type EventRequest = (Event, Option<oneshot::Sender<()>>);

impl Citus {
    /// Sets up this node's part. On a node of the coordinator's group, starts the task that maintains `pg_dist_node`.
    pub(in crate::host) fn start(
        configured: &howdah_config::Citus,
        me: &MemberName,
        store: &Store,
        context: &Context,
    ) -> Citus {
        let client = context.client.clone();
        let scope = context.view.borrow().scope.clone();
        let coordinator_task = (configured.group == COORDINATOR).then(|| {
            let (sender, mut events) = mpsc::channel(64);
            let mut coordinator_task = CoordinatorTask {
                database: configured.database.clone(),
                store: Arc::clone(store),
                context: context.clone(),
                event_queue: EventQueue::default(),
                session: None,
                last_problem: None,
            };
            context.start_worker(Task::CITUS, async move |_| {
                coordinator_task.run(&mut events).await
            });
            sender
        });
        Citus {
            group: configured.group,
            me: me.clone(),
            store: Arc::clone(store),
            client,
            scope,
            coordinator_task,
            announced: false,
            order: Arc::default(),
        }
    }

    /// A notifier that sends this node's events to the coordinator, or `None` in the coordinator's own group.
    pub(in crate::host) fn notifier(
        &self,
        settings: &observation::HaSettings,
    ) -> Option<CoordinatorNotifier> {
        (self.group != COORDINATOR).then(|| CoordinatorNotifier {
            group: self.group,
            me: self.me.clone(),
            store: Arc::clone(&self.store),
            client: self.client.clone(),
            scope: self.scope.clone(),
            ttl: settings.ttl,
            retry_timeout: settings.retry_timeout,
            order: Arc::clone(&self.order),
        })
    }

    /// Handles `POST /citus`. A `before_demote` event is answered once the traffic is held. Other events are answered at once, and so is any event
    /// that this node cannot act on.
    pub(in crate::host) fn take(&self, event: CitusEvent, reply: oneshot::Sender<()>) {
        let (Some(coordinator_task), Some(phase)) =
            (&self.coordinator_task, Phase::by_name(&event.kind))
        else {
            answer(reply);
            return;
        };
        let event = Event {
            phase,
            group: event.group,
            leader: event.leader,
            timeout: event.timeout.min(MAX_EVENT_TIMEOUT),
            cooldown: event.cooldown.min(MAX_EVENT_TIMEOUT),
        };
        let ticket = match phase {
            Phase::BeforeDemote => Some(reply),
            Phase::BeforePromote | Phase::AfterPromote => {
                answer(reply);
                None
            }
        };
        if coordinator_task.try_send((event, ticket)).is_err() {
            tracing::warn!("citus: too many events are waiting for the coordinator; dropping one");
        }
    }
}

/// Sends the reply. It does not matter if the caller has gone away.
fn answer(reply: oneshot::Sender<()>) {
    let _gone = reply.send(()).is_err();
}

impl Host {
    /// The notifier for the coordinator, or `None` unless this node leads a worker group.
    fn notifier(&self, agent: &Agent) -> Option<CoordinatorNotifier> {
        let citus = self.citus.as_ref().filter(|_| agent.lead.is_held())?;
        citus.notifier(&agent.settings)
    }

    /// The notifier with which this job informs the coordinator, or `None` if the job has nothing to report.
    pub(in crate::host) fn notifier_for(
        &self,
        agent: &Agent,
        job: &Job,
    ) -> Option<CoordinatorNotifier> {
        let primary = matches!(agent.role, Role::Primary | Role::Promoted);
        let notifies = match job {
            Job::Promote => true,
            Job::Restart { .. } => primary,
            Job::Stop { purpose, .. } => {
                primary && matches!(purpose, StopPurpose::Switchover | StopPurpose::Shutdown)
            }
            Job::Bootstrap
            | Job::Clone { .. }
            | Job::StartPrimary { .. }
            | Job::StartStandby { .. }
            | Job::RestartToFollow { .. }
            | Job::CopySlots { .. }
            | Job::CheckDivergence { .. }
            | Job::CrashRecovery
            | Job::Rewind { .. }
            | Job::Replace { .. } => false,
        };
        self.notifier(agent).filter(|_| notifies)
    }

    /// Called after this node's state was written to the store. Sends `after_promote` to the coordinator when the node has become a running primary
    /// and has no job that might stop it.
    pub(in crate::host) fn announce_primary(&mut self, agent: &Agent, state: PgState, role: Role) {
        let notifier = self.notifier(agent);
        let idle = agent.job.running().is_none();
        let Some(citus) = &mut self.citus else { return };
        let runs = idle && state == PgState::Running && role == Role::Primary;
        let news = runs && !std::mem::replace(&mut citus.announced, runs);
        citus.announced = runs;
        if let (true, Some(notifier)) = (news, notifier) {
            tokio::task::spawn_local(async move { notifier.notify(Phase::AfterPromote).await });
        }
    }
}

/// Sends the events of a worker group's leader to the coordinator's leader.
#[derive(Clone)]
pub(in crate::host) struct CoordinatorNotifier {
    group: u32,
    me: MemberName,
    store: Store,
    client: Client,
    scope: String,
    ttl: Duration,
    retry_timeout: Duration,
    order: Arc<Mutex<()>>,
}

impl CoordinatorNotifier {
    /// Sends an event and logs the result. For `before_demote` this waits until the traffic is held, for which running queries get up to
    /// `retry_timeout` to finish.
    pub(in crate::host) async fn notify(&self, phase: Phase) {
        let time_limit = match phase {
            Phase::BeforeDemote => self.ttl.min(self.retry_timeout + REQUEST_TIMEOUT),
            Phase::BeforePromote | Phase::AfterPromote => REQUEST_TIMEOUT,
        };
        let notified =
            match tokio::time::timeout(time_limit, self.exchange(phase, time_limit)).await {
                Ok(notified) => notified,
                Err(_) => Err(format!("no answer within {} s", time_limit.as_secs())),
            };
        match notified {
            Ok(()) => tracing::info!("citus: notified the coordinator {}", phase.name()),
            Err(error) => {
                tracing::warn!(
                    "citus: cannot notify the coordinator {}: {error}; continuing",
                    phase.name()
                );
            }
        }
    }

    async fn exchange(&self, phase: Phase, time_limit: Duration) -> Result<(), String> {
        let _turn = self.order.lock().await;
        let groups = self
            .store
            .load_groups()
            .await
            .map_err(|error| error.to_string())?;
        let group = groups.get(&COORDINATOR);
        let (group, leader, coordinator) = group
            .and_then(|group| Some((group, group.leader_member()?)))
            .and_then(|(group, leader)| Some((group, leader, leader.api_url.as_deref()?)))
            .ok_or("the coordinator's group has no leader")?;
        let client = self.client.with_api_keys(group.api_key.clone());
        let members = Members::new(client, &self.scope, group.system_ids());
        let body = serde_json::json!({
            "type": phase.name(),
            "group": self.group,
            "leader": self.me.as_str(),
            "timeout": self.ttl.as_secs(),
            "cooldown": self.retry_timeout.as_secs(),
        })
        .to_string();
        let post = hyper::Method::POST;
        let answer = members
            .member(&leader.name)
            .call(post, coordinator, "citus", Some(&body), time_limit)
            .await
            .map_err(|error| error.to_string())?;
        match answer.status {
            200 => Ok(()),
            status => Err(format!("status {status}: {}", answer.body.trim())),
        }
    }
}

/// Maintains `pg_dist_node` while this node is the coordinator's leader.
struct CoordinatorTask {
    database: String,
    store: Store,
    context: Context,
    event_queue: EventQueue<Option<oneshot::Sender<()>>>,
    /// The session in which any open transaction runs.
    session: Option<Session>,
    /// The last error that was logged, so that it is not repeated.
    last_problem: Option<String>,
}

impl CoordinatorTask {
    async fn run(&mut self, events: &mut mpsc::Receiver<EventRequest>) {
        let mut settle_at = clock::now();
        loop {
            let now = clock::now();
            if !self.is_on_duty(now) {
                // Dropping the session ends an open transaction, and dropping the queue releases the callers that wait.
                self.session = None;
                self.event_queue = EventQueue::default();
                settle_at = now;
                tokio::select! {
                    event = events.recv() => if event.is_none() { return },
                    changed = self.context.view.changed() => if changed.is_err() { return },
                }
                continue;
            }
            let until = match self.event_queue.next(now) {
                Next::RollBack => {
                    self.roll_back().await;
                    continue;
                }
                Next::Serve(event, until, ticket) => {
                    let done = self.serve(&event, until).await;
                    if done.is_err() {
                        // The sender does not repeat an event, so the comparison has to make up for it.
                        self.event_queue.over(event.group);
                        settle_at = now;
                    }
                    self.complain(
                        done,
                        &format!("{} of group {}", event.phase.name(), event.group),
                    );
                    if let Some(reply) = ticket {
                        answer(reply);
                    }
                    continue;
                }
                Next::Nothing(until) => until,
            };
            // Events take priority over the periodic comparison.
            if let Ok((event, ticket)) = events.try_recv() {
                self.event_queue.add(event, ticket, clock::now());
                continue;
            }
            if now >= settle_at {
                let done = self.settle(events).await;
                self.complain(done, "the periodic comparison");
                settle_at = clock::now() + self.context.view.borrow().settings.loop_wait;
                continue;
            }
            let wake = until.map_or(settle_at, |until| until.min(settle_at));
            tokio::select! {
                event = events.recv() => match event {
                    Some((event, ticket)) => self.event_queue.add(event, ticket, clock::now()),
                    None => return,
                },
                changed = self.context.view.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(now.until(wake)) => {}
            }
        }
    }

    /// Whether this node is the coordinator's leader, with a PostgreSQL that takes writes.
    fn is_on_duty(&self, now: Moment) -> bool {
        let view = self.context.view.borrow();
        view.takes_writes(now) && !view.settings.standby_cluster
    }

    /// Logs an error unless it repeats the last one. After an error the session's state is unknown, so the session is dropped.
    fn complain(&mut self, done: Result<(), UpdateError>, doing: &str) {
        match done {
            Ok(()) => self.last_problem = None,
            Err(trouble) => {
                self.session = None;
                self.event_queue.closed();
                let problem = format!("citus: {doing}: {trouble}");
                if self.last_problem.as_ref() != Some(&problem) {
                    tracing::warn!("{problem}");
                    self.last_problem = Some(problem);
                }
            }
        }
    }

    async fn roll_back(&mut self) {
        if let Some(group) = self.event_queue.open() {
            tracing::warn!(
                "citus: group {group} got no new primary in time; its traffic resumes to the old one"
            );
        }
        self.event_queue.closed();
        let done = self
            .execute("ROLLBACK", clock::now() + REQUEST_TIMEOUT)
            .await;
        self.complain(done, "the end of a transaction");
    }

    /// Carries out an event, if its sender is the leader of that group.
    async fn serve(&mut self, event: &Event, until: Moment) -> Result<(), UpdateError> {
        let groups = self.groups(until).await?;
        let Some(address) = groups
            .get(&event.group)
            .and_then(|cluster| citus::leader_address(cluster, &event.leader))
        else {
            tracing::warn!(
                "citus: {} of group {} is ignored: {} does not lead it",
                event.phase.name(),
                event.group,
                event.leader
            );
            self.event_queue.over(event.group);
            return Ok(());
        };
        let was_open = self.event_queue.open() == Some(event.group);
        if !was_open {
            self.begin(until).await?;
        }
        let rows = self.rows(event.group, until).await?;
        let known = rows.iter().any(|row| row.primary);
        let changes = match event.phase {
            Phase::BeforeDemote => citus::pause(&rows),
            // A group that is not in the table has no traffic to hold.
            Phase::BeforePromote if !known => Vec::new(),
            Phase::BeforePromote | Phase::AfterPromote => citus::swap(&rows, event.group, &address),
        };
        self.change(&changes, event.cooldown, until).await?;
        match event.phase {
            Phase::AfterPromote => {
                self.execute("COMMIT", until + REQUEST_TIMEOUT).await?;
                self.event_queue.closed();
                self.event_queue.over(event.group);
                tracing::info!("citus: {address} is the primary of group {}", event.group);
            }
            Phase::BeforeDemote | Phase::BeforePromote if was_open => {}
            Phase::BeforeDemote | Phase::BeforePromote if changes.is_empty() => {
                self.execute("ROLLBACK", until + REQUEST_TIMEOUT).await?;
            }
            Phase::BeforeDemote | Phase::BeforePromote => {
                self.event_queue.opened(event.group, until);
                tracing::info!(
                    "citus: traffic to group {} waits for its next primary",
                    event.group
                );
            }
        }
        Ok(())
    }

    /// Updates the rows of every group that has no event in progress. An error in one group does not stop the others. A new event postpones the
    /// remaining groups until the next call.
    async fn settle(&mut self, events: &mpsc::Receiver<EventRequest>) -> Result<(), UpdateError> {
        let groups = self.groups(clock::now() + COOLDOWN).await?;
        let mut trouble = None;
        for (group, cluster) in &groups {
            let Some(wanted) = citus::wanted(cluster) else {
                continue;
            };
            if !events.is_empty() {
                break;
            }
            if !self.event_queue.may_settle(*group, clock::now()) {
                continue;
            }
            if let Err(error) = self.settle_group(*group, &wanted).await {
                self.session = None;
                trouble.get_or_insert(error);
            }
        }
        trouble.map_or(Ok(()), Err)
    }

    async fn settle_group(
        &mut self,
        group: u32,
        wanted: &citus::Wanted,
    ) -> Result<(), UpdateError> {
        let until = clock::now() + COOLDOWN + TIMEOUT_MARGIN;
        self.connect().await?;
        let rows = self.rows(group, until).await?;
        let changes = citus::settle(&rows, group, wanted);
        if changes.is_empty() {
            return Ok(());
        }
        self.begin(until).await?;
        self.change(&changes, COOLDOWN, until).await?;
        self.execute("COMMIT", until + REQUEST_TIMEOUT).await?;
        for change in &changes {
            tracing::info!("citus: group {group}: {}", change.sql(0));
        }
        Ok(())
    }

    async fn groups(&self, until: Moment) -> Result<BTreeMap<u32, Cluster>, UpdateError> {
        let left = clock::now().until(until);
        match tokio::time::timeout(left, self.store.load_groups()).await {
            Ok(groups) => Ok(groups?),
            Err(_) => Err(UpdateError::Late("the store")),
        }
    }

    /// Opens a transaction with timeouts, so that the server ends it if this process fails to.
    async fn begin(&mut self, until: Moment) -> Result<(), UpdateError> {
        self.connect().await?;
        let left = clock::now().until(until).as_millis().max(1);
        let idle = left + TIMEOUT_MARGIN.as_millis();
        let begin = format!(
            "BEGIN; SET LOCAL statement_timeout = {left}; SET LOCAL idle_in_transaction_session_timeout = {idle}"
        );
        self.execute(&begin, until).await
    }

    async fn change(
        &self,
        changes: &[Change],
        cooldown: Duration,
        until: Moment,
    ) -> Result<(), UpdateError> {
        let cooldown = u32::try_from(cooldown.as_millis()).unwrap_or(u32::MAX);
        for change in changes {
            let statement = change.sql(cooldown);
            tracing::debug!("citus: {statement}");
            self.execute(&statement, until).await?;
        }
        Ok(())
    }

    /// Reads the group's rows, including the changes of an open transaction.
    async fn rows(&self, group: u32, until: Moment) -> Result<Vec<Row>, UpdateError> {
        let reading = self.live()?.query(citus::SELECT_NODES, &[]);
        let answer = match tokio::time::timeout(clock::now().until(until), reading).await {
            Ok(answer) => answer?,
            Err(_) => return Err(UpdateError::Late("PostgreSQL")),
        };
        let unexpected = |error: tokio_postgres::Error| SqlError::Unexpected(error.to_string());
        let mut rows = Vec::new();
        for row in answer {
            let of: i32 = row.try_get(1).map_err(unexpected)?;
            let port: i32 = row.try_get(3).map_err(unexpected)?;
            // An invalid port becomes 0, so that the address matches no server.
            let address = Address {
                host: row.try_get(2).map_err(unexpected)?,
                port: u16::try_from(port).unwrap_or(0),
            };
            if u32::try_from(of) == Ok(group) {
                rows.push(Row {
                    id: row.try_get(0).map_err(unexpected)?,
                    group,
                    address,
                    primary: row.try_get(4).map_err(unexpected)?,
                });
            }
        }
        Ok(rows)
    }

    async fn execute(&self, statements: &str, until: Moment) -> Result<(), UpdateError> {
        let executing = self.live()?.execute(statements);
        match tokio::time::timeout(clock::now().until(until), executing).await {
            Ok(done) => Ok(done?),
            Err(_) => Err(UpdateError::Late("PostgreSQL")),
        }
    }

    /// The current session. This never reconnects, because a statement on a new session would be committed outside the open transaction.
    fn live(&self) -> Result<&Session, UpdateError> {
        self.session.as_ref().ok_or(UpdateError::NotConnected)
    }

    /// Connects if there is no live session or the settings have changed. Must not be called within a transaction.
    async fn connect(&mut self) -> Result<(), UpdateError> {
        let stale = |session: &Session| session.is_closed();
        if self.session.as_ref().is_none_or(stale)
            || self.context.settings.has_changed().unwrap_or(false)
        {
            self.session = None;
            let settings = self.context.settings.borrow_and_update().clone();
            let target = Target::local(&settings)
                .named("Patroni citus")
                .database(&self.database)
                .statement_limit(None);
            let session = target.connect().await?;
            // Citus would reuse a connection to a worker that has restarted since, and fail.
            let uncached = session.execute("SET citus.max_cached_conns_per_worker = 0");
            let late = |_| UpdateError::Late("PostgreSQL");
            tokio::time::timeout(REQUEST_TIMEOUT, uncached)
                .await
                .map_err(late)??;
            self.session = Some(session);
        }
        Ok(())
    }
}

/// Why `pg_dist_node` could not be updated.
#[derive(Debug, thiserror::Error)]
enum UpdateError {
    #[error("{0}")]
    Store(#[from] DcsError),
    #[error("{0}")]
    Sql(#[from] SqlError),
    #[error("{0} does not answer in time")]
    Late(&'static str),
    #[error("the connection to PostgreSQL is gone")]
    NotConnected,
}
