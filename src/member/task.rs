//! Tasks, which run beside the loop for as long as the agent does. `table` says when each may run, and `runner` runs them.
//!
//! This file has what they may know about their member. Backups and moves get that, and not the whole view that the API answers from.

mod runner;
mod table;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use howdah_core::cluster::Cluster;
use howdah_core::types::{MemberName, Moment, SystemId, Timeline};
use serde_json::{Map, Value};
use tokio::sync::watch;
use tokio::sync::watch::error::RecvError;

pub use runner::{Next, TaskResult, TaskResults, start, start_worker};
pub use table::Task;

/// A member as of the last turn of its loop.
pub trait MemberView: Send + Sync {
    fn name(&self) -> &MemberName;
    fn scope(&self) -> &str;
    /// See [`howdah_core::cluster::Member::instance`].
    fn instance(&self) -> &str;
    /// The server's system identifier, unless that is unknown or the cluster is being created.
    fn system_id(&self) -> Option<&SystemId>;

    fn is_leader(&self, now: Moment) -> bool;
    /// Until when the member counts as the leader.
    fn leader_until(&self) -> Option<Moment>;
    /// Whether the member is the leader and runs its server as a primary.
    fn takes_writes(&self, now: Moment) -> bool;

    /// The timeline that the server has last reported.
    fn timeline(&self) -> Option<Timeline>;
    /// Whether the server has last reported that it is out of recovery.
    fn is_writable(&self) -> bool;
    /// Whether the server has last reported that it receives WAL from its upstream.
    fn is_streaming(&self) -> bool;

    /// The cluster as last read, unless a read has failed since.
    fn last_cluster(&self) -> Option<&Arc<Cluster>>;
    /// Like [`Self::last_cluster`], unless that is older than `ttl`.
    fn current_cluster(&self, now: Moment) -> Option<&Arc<Cluster>>;

    /// The dynamic configuration that the member acts on.
    fn configuration(&self) -> Option<&Arc<Map<String, Value>>>;
    fn is_paused(&self) -> bool;
    fn is_standby_cluster(&self) -> bool;
    fn is_synchronous(&self) -> bool;
    fn loop_wait(&self) -> Duration;

    fn tasks(&self) -> &TaskResults;
}

/// Follows the views that the loop publishes, as a `watch::Receiver` does.
pub struct ViewReceiver(Box<dyn Channel>);

impl ViewReceiver {
    pub fn new<V: MemberView + 'static>(views: watch::Receiver<Arc<V>>) -> ViewReceiver {
        ViewReceiver(Box::new(views))
    }

    #[must_use]
    pub fn get(&self) -> Arc<dyn MemberView> {
        self.0.get()
    }

    /// Like [`Self::get`], and [`Self::changed`] then waits for a later view.
    pub fn get_and_update(&mut self) -> Arc<dyn MemberView> {
        self.0.get_and_update()
    }

    /// # Errors
    /// Fails once the agent has ended.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        self.0.changed().await
    }

    /// Waits until the present view or a later one meets the condition.
    ///
    /// # Errors
    /// Fails once the agent has ended.
    pub async fn wait_for(
        &mut self,
        mut condition: impl FnMut(&dyn MemberView) -> bool,
    ) -> Result<(), RecvError> {
        while !condition(&*self.get_and_update()) {
            self.changed().await?;
        }
        Ok(())
    }
}

impl Clone for ViewReceiver {
    fn clone(&self) -> ViewReceiver {
        self.0.duplicate()
    }
}

/// Hides the host's type of view, so that the code of a task is not generic.
#[async_trait]
trait Channel: Send + Sync {
    fn get(&self) -> Arc<dyn MemberView>;
    fn get_and_update(&mut self) -> Arc<dyn MemberView>;
    async fn changed(&mut self) -> Result<(), RecvError>;
    fn duplicate(&self) -> ViewReceiver;
}

#[async_trait]
impl<V: MemberView + 'static> Channel for watch::Receiver<Arc<V>> {
    fn get(&self) -> Arc<dyn MemberView> {
        self.borrow().clone()
    }

    fn get_and_update(&mut self) -> Arc<dyn MemberView> {
        self.borrow_and_update().clone()
    }

    async fn changed(&mut self) -> Result<(), RecvError> {
        watch::Receiver::changed(self).await
    }

    fn duplicate(&self) -> ViewReceiver {
        ViewReceiver::new(self.clone())
    }
}

/// Changes the report that a task publishes for the API. Readers are woken only if it differs afterwards.
pub fn update_report<R: Clone + PartialEq>(
    report: &watch::Sender<Arc<R>>,
    change: impl FnOnce(&mut R),
) {
    report.send_if_modified(|report| {
        let before = Arc::clone(report);
        change(Arc::make_mut(report));
        *report != before
    });
}
