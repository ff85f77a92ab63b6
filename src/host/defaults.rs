//! Keeps this member to [its cluster's defaults](crate::config::defaults).

use std::io;
use std::path::Path;
use std::sync::Mutex;

use super::{Agent, FILE_IO_TIMEOUT, Host};
use crate::config::ProcessEnvironment;
use crate::config::defaults::{FILE, Release};
use crate::config::production::are_sample_rules_in_force;
use crate::postgres::files::own_file::write_into_data;

/// Marks the data with this release, unless it has a later one. Blocking.
pub(super) fn raise_mark(data_dir: &Path, release: Option<Release>) -> io::Result<()> {
    // The loop and the pooler's task learn of an adoption at the same moment.
    static WRITING: Mutex<()> = Mutex::new(());
    let _writing = crate::mutex::lock(&WRITING);
    match release.filter(|it| Some(*it) > Release::of_data(data_dir)) {
        Some(release) => write_into_data(data_dir, FILE, &format!("{release}\n")).map(drop),
        None => Ok(()),
    }
}

impl Host {
    /// Applies the sample configuration's rules before a server starts, if its data has been cloned from a member that has them.
    pub(super) async fn recognise_sample_rules(&mut self, agent: &mut Agent) {
        let config = &self.loaded.config;
        if !config
            .production
            .as_ref()
            .is_some_and(|it| it.ignores_sample_rules)
        {
            return;
        }
        let local = config.postgresql.clone();
        let reading = move || {
            are_sample_rules_in_force(&local.data_dir, &local.config_dir, &ProcessEnvironment)
        };
        match self
            .instance
            .blocking_worker
            .run(agent.budget(FILE_IO_TIMEOUT), reading)
            .await
        {
            Ok(true) => {
                tracing::info!(
                    "this cluster has the access rules of the sample configuration, so they apply on this member too"
                );
                self.loaded.keep_sample_rules();
                self.reload_local(agent);
            }
            Ok(false) => {}
            Err(error) => tracing::warn!(
                "cannot read the cluster's access rules, so those of the sample configuration are ignored: {error}"
            ),
        }
    }
}
