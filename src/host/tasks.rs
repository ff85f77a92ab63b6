//! Tasks that run beside the loop for as long as the agent does. The loop does not wait for them, and they never decide who leads.
//!
//! `howdah_member::task` runs them, and has the table of all. The tasks of backups and of moves are in their own crates.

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
pub(super) mod statements;
pub(super) mod statistics;
pub(super) mod subscriptions;
#[cfg(test)]
mod tests;
pub(super) mod upgrade;
pub(super) mod variables;

use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::join_all;
use howdah_member::task::{self, Next, Task, update_report};
use howdah_peers::{Client, Members};
use howdah_postgres::Settings;
use howdah_postgres::files::conninfo::Upstream;
use howdah_postgres::sql::Target;
use howdah_support::clock;
use howdah_view::node::{CommandSender, NodeView, ViewReceiver};
use hyper::Method;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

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
    /// How many members the configuration lists.
    pub(super) listed: usize,
}

impl Context {
    /// Starts a task that takes `step`s while `condition` gives a value.
    fn start<K: PartialEq + 'static>(
        &self,
        task: Task,
        condition: impl Fn(&NodeView) -> Option<K> + 'static,
        mut step: impl AsyncFnMut(&Context) -> anyhow::Result<Next> + 'static,
    ) {
        let (view, context) = (self.view.clone(), self.clone());
        let condition = move || condition(&view.borrow());
        task::start(self.member(), task, condition, async move || {
            step(&context).await
        });
    }

    /// Starts a task that has a loop of its own.
    pub(super) fn start_worker(&self, task: Task, mut work: impl AsyncFnMut(&Context) + 'static) {
        let context = self.clone();
        task::start_worker(self.member(), task, async move || work(&context).await);
    }

    fn member(&self) -> task::ViewReceiver {
        task::ViewReceiver::new(self.view.clone())
    }

    /// The answers of all other members. Returns `None` if one gives none, is listed and absent, or has lately left the store.
    async fn ask_all<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        limit: Duration,
    ) -> Option<Vec<T>> {
        let view = self.view.borrow().clone();
        let cluster = view.current_cluster(clock::now())?;
        let is_listed = |slot: &String| cluster.members.values().any(|it| it.slot_name() == *slot);
        cluster
            .status
            .retain_slots
            .iter()
            .all(is_listed)
            .then_some(())?;
        (cluster.members.len() >= self.listed).then_some(())?;
        let members = Members::new(self.client.clone(), &view.scope, cluster.system_ids());
        let others = cluster.members.values().filter(|it| it.name != view.name);
        let asking = others.map(async |member| {
            let (client, url) = (members.member(&member.name), member.api_url.as_deref()?);
            let answer = client
                .call(method.clone(), url, path, None, limit)
                .await
                .ok()?;
            serde_json::from_str(&answer.body).ok()
        });
        join_all(asking).await.into_iter().collect()
    }

    /// The settings in force for reaching the local server.
    fn settings(&self) -> Settings {
        self.settings.borrow().clone()
    }

    /// The leader's server, for the superuser.
    fn primary(&self) -> anyhow::Result<Target> {
        let (view, settings) = (self.view.borrow(), self.settings());
        let cluster = view
            .current_cluster(howdah_support::clock::now())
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
