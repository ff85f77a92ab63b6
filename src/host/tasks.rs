//! Tasks that run beside the loop for as long as the agent does. The loop does not wait for them, and they never decide who leads.
//!
//! The tasks of backups and of moves are in their own crates.

pub(super) mod certificates;
pub(super) mod citus;
mod contexts;
pub(super) mod copy;
pub(super) mod custody;
pub(super) mod declared;
pub(super) mod defaults;
pub(super) mod live;
pub(super) mod membership;
pub(super) mod name_at_source;
pub(super) mod pooler;
pub(super) mod presumed_copy;
pub(super) mod prewarm;
pub(super) mod readings;
pub(super) mod replication_role;
pub(super) mod silent_clients;
pub(super) mod statistics;
pub(super) mod subscriptions;
pub(super) mod upgrade;
pub(super) mod variables;

use anyhow::Context as _;
use howdah_member::task::update_report;
use tokio::sync::watch;

use crate::peers::Client;
use crate::postgres::Settings;
use crate::postgres::files::conninfo::Upstream;
use crate::postgres::sql::Target;
use crate::view::node::{CommandSender, ViewReceiver};

/// A task's connection to the rest of the agent.
#[derive(Clone)]
pub(super) struct Context {
    /// The view that the loop published last.
    pub(super) view: ViewReceiver,
    pub(super) settings: watch::Receiver<Settings>,
    /// Requests to the loop, which alone stops and starts the server.
    pub(super) commands: CommandSender,
    /// The client for other members' REST APIs.
    pub(super) client: Client,
}

impl Context {
    /// The settings in force for reaching the local server.
    fn settings(&self) -> Settings {
        self.settings.borrow().clone()
    }

    /// The leader's server, for the superuser.
    fn primary(&self) -> anyhow::Result<Target> {
        let (view, settings) = (self.view.borrow(), self.settings());
        let cluster = view
            .current_cluster(crate::clock::now())
            .context("the store does not answer")?;
        let leader = cluster
            .leader_member()
            .context("the cluster has no leader")?;
        if leader.name == view.name {
            return Ok(Target::local(&settings));
        }
        let address = Upstream::from_url(leader.conn_url.as_deref().unwrap_or_default())?;
        Ok(
            Target::remote(&address, &settings.database, &settings.superuser)
                .of_system(view.system_id.clone()),
        )
    }
}
