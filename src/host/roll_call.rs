//! This member's part in the roll call: it reads what its disk holds, publishes that, and acts on the disk when it has to give way.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use howdah_api::StoreSlot;
use howdah_config::Config;
use howdah_core::ha::{Eligibility, Reason, Route, Why};
use howdah_core::member_state::opening::Blocker;
use howdah_core::member_state::{Data, Database, MemberState, Notes, WalEnd};
use howdah_core::types::{Lsn, WallTime};
use howdah_member::roll_call::{ANSWER_TIMEOUT, ListedMembers, Roll};
use howdah_member::server::LeftServer as _;
use howdah_peers::Client;
use howdah_peers::roll_call::Caller;
use howdah_postgres::directory::{self, left_behind};
use howdah_postgres::upgrade::marks;
use howdah_postgres::wal::records;
use howdah_postgres::{Settings, comparison, control};
use howdah_stores::StoreDisk;
use howdah_support::clock;
use howdah_support::obstacle::retry_while_transient;
use howdah_view::node::ViewSender;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::{JoinHandle, spawn_blocking, spawn_local};

use super::instance::files::inspect_directory;
use crate::host::leadership::leftover::LocalServer;

/// How long a contradicted member's server may take to stop cleanly.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A start has failed once its attempts have done so for this long. A port or a lock that a predecessor holds is free sooner.
const START_FAILURE_TIME: Duration = Duration::from_secs(10);

struct Members {
    caller: Caller,
    view: ViewSender,
    store: StoreSlot,
    /// This member's node of the embedded store, if it has one.
    disk: Option<StoreDisk>,
    settings: Settings,
    is_disk_read: Cell<bool>,
    /// The last write of the time at which this member served. On a disk that hangs, no other one follows it.
    noting: RefCell<Option<JoinHandle<()>>>,
}

/// Publishes what this member holds, and waits until it may open its store. Returns `None` if there is no list of other members.
///
/// # Errors
/// Fails if an outdated copy of the store cannot be set aside.
pub(super) async fn begin(
    config: &Config,
    settings: &Settings,
    client: &Client,
    view: &ViewSender,
    store: &StoreSlot,
) -> anyhow::Result<Option<Rc<Roll>>> {
    let Some(caller) = Caller::of(config, client.clone()) else {
        return Ok(None);
    };
    let members = Members {
        caller: caller.clone(),
        view: view.clone(),
        store: Arc::clone(store),
        disk: StoreDisk::of(config),
        settings: settings.clone(),
        is_disk_read: Cell::new(false),
        noting: RefCell::default(),
    };
    // The store comes first, because the answer counts as complete once it tells of the data.
    members.read_store().await;
    let (runtime, of_data) = (Handle::current(), settings.clone());
    let eligibility = Eligibility::of_tags(&config.tags);
    let (data, runs) = spawn_blocking(move || {
        let (directory, _) = runtime.block_on(inspect_directory(&of_data));
        let mark = left_behind::is_marked(&of_data.data_dir).then_some(Why::LeftBehind);
        let database = Database {
            succeeds: marks::predecessor(&of_data.data_dir),
            may_lead: eligibility
                .with(Reason::LeftBehind, mark)
                .is_clear(Route::RollCall),
            ..Database::default()
        };
        (directory.holding(database), LocalServer(&of_data).runs())
    })
    .await?;
    publish(view, |it| it.data = data);
    let has_others = !caller.others.is_empty();
    if has_others {
        spawn_local(read_wal(settings.clone(), view.clone()));
    }
    let has_node = members.disk.is_some();
    let roll = Roll::new(Box::new(members), caller.host, caller.others);
    // A disk under a running server has not gone back in time, and that server may have to be stopped soon.
    if has_node && !runs {
        roll.await_opening().await.map_err(anyhow::Error::msg)?;
    }
    Ok(has_others.then(|| Rc::new(roll)))
}

/// Retries a step of the start. While it keeps failing, the listed members are told not to wait for this one. A step that is only slow does not count.
///
/// # Errors
/// Returns the first error that waiting cannot fix.
pub(super) async fn retry_start<T>(
    view: &ViewSender,
    attempt: impl AsyncFn() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let before = view
        .borrow()
        .member_state
        .database()
        .is_some_and(|it| it.may_lead);
    let failing_since = Cell::new(None);
    retry_while_transient(|| async {
        let (result, now) = (attempt().await, clock::now());
        let since = failing_since.get().unwrap_or(now);
        failing_since.set(Some(since));
        let has_failed = result.is_err() && now.since(since) >= START_FAILURE_TIME;
        let eligibility = Eligibility::default().with(
            Reason::StartFailed,
            has_failed.then_some(Why::FailedToStartLeading),
        );
        publish(view, |it| {
            if let Data::Present(database) = &mut it.data {
                database.may_lead = before && eligibility.is_clear(Route::RollCall);
            }
        });
        result
    })
    .await
}

/// Resolves when the listed members show that this running member must stop, and tells the loop through `stop`. The next start deals with it.
pub(super) async fn watch(roll: Option<Rc<Roll>>, stop: Rc<Notify>) -> Blocker {
    let Some(roll) = roll else {
        return std::future::pending().await;
    };
    let blocker = roll.contradicted().await;
    tracing::error!("stopping, and must be started again: {blocker}");
    stop.notify_one();
    blocker
}

/// Stops a server that the agent has left running, as it does in a pause. It would take writes beside the other cluster's primary.
pub(super) async fn stop_server(settings: &Settings) {
    if LocalServer(settings).runs()
        && let Err(error) = LocalServer(settings).stop(STOP_TIMEOUT).await
    {
        tracing::error!("cannot stop PostgreSQL: {error}");
    }
}

fn publish(view: &ViewSender, change: impl FnOnce(&mut MemberState)) {
    view.send_modify(|view| change(&mut Arc::make_mut(view).member_state));
}

/// Publishes where the WAL ends. That can take a while, so the start does not wait for it.
async fn read_wal(settings: Settings, view: ViewSender) {
    let runtime = Handle::current();
    let reading = spawn_blocking(move || -> Option<(WalEnd, Option<Lsn>)> {
        let control = runtime.block_on(control::read(&settings)).ok()?;
        let version = directory::major_version(&settings.data_dir)?;
        let (wal, end) = comparison::end_of_wal(&settings, version, &control)?;
        let restarted_at = records::restart_in(&wal, control.checkpoint);
        Some((WalEnd::At(end.last.timeline, end.last.next), restarted_at))
    });
    let found = reading.await.ok().flatten();
    publish(&view, |it| {
        if let Data::Present(database) = &mut it.data
            && database.end == WalEnd::Pending
        {
            (database.end, database.restarted_at) = found.unwrap_or((WalEnd::Unknown, None));
        }
    });
}

impl Members {
    /// Reads the stopped node's directory, unless it cannot have changed. One that cannot be read counts as empty, and the node reports why.
    async fn read_store(&self) {
        let Some(disk) = self.disk.clone().filter(|_| self.store.get().is_none()) else {
            return;
        };
        let is_read = self.is_disk_read.replace(true);
        let reading = move || {
            (!is_read || disk.is_alone_requested()).then(|| (disk.inspect(), disk.notes().read()))
        };
        if let Ok(Some((read, notes))) = spawn_blocking(reading).await {
            let read = read.inspect_err(|error| tracing::warn!("{error:#}"));
            publish(&self.view, |it| {
                (it.store, it.notes) = (read.ok().flatten(), notes)
            });
        }
    }
}

#[async_trait(?Send)]
impl ListedMembers for Members {
    async fn own(&self) -> MemberState {
        self.read_store().await;
        let view = self.view.borrow().clone();
        howdah_api::status::member_state(&view, self.store.get())
    }

    async fn ask(&self, host: &str, limit: Duration) -> Option<MemberState> {
        self.caller.ask(host, limit).await
    }

    async fn nodes(&self) -> Vec<String> {
        let mut nodes = self.disk.as_ref().map(StoreDisk::nodes).unwrap_or_default();
        let mut others = self.own().await.store.unwrap_or_default().voters;
        others.retain(|it| !nodes.contains(it));
        // A list that was changed from addresses to names still means the same hosts. A single server's address shows nothing of the kind.
        if let Some(disk) = self.disk.as_ref().filter(|_| others.len() > 1) {
            nodes.extend(disk.configured_among(&others).await);
        }
        nodes
    }

    async fn give_way(&self) -> Result<(), String> {
        let (disk, data_dir) = (self.disk.clone(), self.settings.data_dir.clone());
        let has_data = self.view.borrow().member_state.database().is_some();
        let giving = spawn_blocking(move || {
            if has_data {
                left_behind::mark(&data_dir)?;
            }
            disk.as_ref().map(StoreDisk::set_aside).transpose()
        });
        let moved = giving.await.map_err(|it| it.to_string())?;
        if let Some(place) = moved.map_err(|it| format!("{it:#}"))? {
            tracing::info!("the outdated copy of the store is in {}", place.display());
        }
        publish(&self.view, |it| {
            (it.store, it.notes) = (None, Notes::default());
            if let Data::Present(database) = &mut it.data {
                database.may_lead = false;
            }
        });
        Ok(())
    }

    async fn is_rejoin_requested(&self) -> bool {
        let Some((disk, store)) = self.disk.clone().zip(self.own().await.store) else {
            return false;
        };
        let looking = spawn_blocking(move || disk.notes().is_rejoin_requested(&store.identity));
        looking.await.unwrap_or(false)
    }

    async fn note_disputed(&self, identity: String) {
        let Some(files) = self.disk.as_ref().map(StoreDisk::notes) else {
            return;
        };
        if !self.own().await.holds(&identity) {
            tracing::warn!(
                "a listed member has continued alone, although this cluster serves; it is not followed, and its log says how to choose between the two"
            );
        }
        publish(&self.view, |it| {
            it.notes.disputed.extend([identity.clone()])
        });
        let writing = spawn_blocking(move || files.note_disputed(&identity));
        if let Ok(Ok(Err(error))) = tokio::time::timeout(ANSWER_TIMEOUT, writing).await {
            tracing::error!(
                "cannot note in the Raft directory that two clusters have served: {error}"
            );
        }
    }

    fn note_serving(&self, at: WallTime) {
        // Nothing waits for this field, so the view's readers are not woken.
        self.view.send_if_modified(|view| {
            Arc::make_mut(view).member_state.notes.served_at = Some(at);
            false
        });
        let mut noting = self.noting.borrow_mut();
        if let Some(files) = self.disk.as_ref().map(StoreDisk::notes)
            && noting.as_ref().is_none_or(JoinHandle::is_finished)
        {
            *noting = Some(spawn_blocking(move || {
                if let Err(error) = files.note_serving(at) {
                    tracing::debug!(
                        "cannot note in the Raft directory that this member serves: {error}"
                    );
                }
            }));
        }
    }

    fn show(&self, blocker: &Blocker) {
        match blocker {
            Blocker::Unheard(_) | Blocker::NewerStore(_) => tracing::info!("{blocker}"),
            Blocker::LeftBehind(_) => tracing::warn!("{blocker}"),
            Blocker::OriginalGoesOn(_)
            | Blocker::SuccessorGoesOn(_)
            | Blocker::OtherCluster(_)
            | Blocker::OtherVoters(_) => {
                tracing::error!("{blocker}");
            }
        }
        self.view.send_modify(|view| {
            let view = Arc::make_mut(view);
            view.reason = blocker.to_string();
            view.explanation.sentence = format!("{} is not the leader: {blocker}", view.name);
            view.explanation.waits_for = blocker.is_contradiction().then(|| "an operator".into());
        });
    }
}
