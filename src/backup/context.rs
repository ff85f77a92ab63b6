//! All that the backup task gets from the agent.

use std::sync::Arc;

use async_trait::async_trait;
use howdah_core::ha::decision::Data;
use howdah_core::types::Timeline;
use howdah_member::node::RestartOutcome;
use howdah_member::task::{self, Task, ViewReceiver};
use howdah_peers::Client;
use howdah_postgres::Settings;
use tokio::sync::watch;

/// The task's connection to the rest of the agent.
#[derive(Clone)]
pub struct Context {
    pub view: ViewReceiver,
    pub settings: watch::Receiver<Settings>,
    /// The client for other members' REST APIs.
    pub client: Client,
    pub host: Arc<dyn Host>,
}

impl Context {
    pub(crate) fn start_worker(&self, task: Task, mut work: impl AsyncFnMut(Context) + 'static) {
        let context = self.clone();
        task::start_worker(self.view.clone(), task, async move || {
            work(context.clone()).await
        });
    }

    /// The settings in force for reaching the local server.
    pub fn settings(&self) -> Settings {
        self.settings.borrow().clone()
    }
}

/// Requests to the loop, which alone stops and starts the server.
#[async_trait]
pub trait Host: Send + Sync {
    /// Makes the loop take a turn at once.
    fn wake(&self);

    /// Restarts the server with other data if this member is the leader. Returns `None` if the loop has dropped the request.
    async fn restart_with(&self, data: Data) -> Option<RestartOutcome>;

    /// The application's role and the declared ones.
    fn configured_roles(&self) -> Vec<String>;

    fn followed_stanza(&self) -> FollowedStanza;
    fn set_followed_stanza(&self, stanza: FollowedStanza);
}

/// What is known about the stanza that a standby cluster follows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FollowedStanza {
    /// The newest timeline that is known to be its owner's.
    pub timeline: Option<Timeline>,
    /// Why the standby cluster will never get newer data.
    pub outdated: Option<String>,
}
