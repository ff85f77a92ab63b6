//! All that the task of a move gets from the agent.

use std::sync::Arc;

use howdah_config::{Config, Dynamic};
use howdah_member::task::ViewReceiver;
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
    /// The settings in force for reaching the local server.
    pub fn settings(&self) -> Settings {
        self.settings.borrow().clone()
    }
}

pub trait Host: Send + Sync {
    /// Makes the loop take a turn at once.
    fn wake(&self);

    /// The lines of pg_hba.conf that a primary gets with this configuration.
    fn access_rules(&self, config: &Config, dynamic: &Dynamic) -> Vec<String>;
}
