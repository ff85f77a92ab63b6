//! Selects the binaries that match the data's major version, on a host that has several.

use std::path::PathBuf;

use howdah_core::types::PgVersion;
use howdah_postgres::files::introspect;
use howdah_postgres::server::majors;
use howdah_postgres::upgrade::marks;
use howdah_postgres::{Settings, directory};

use crate::host::{Agent, FILE_IO_TIMEOUT, Host};

/// Returns the directory of the binaries for the data's major version. Returns `None` if the configured binaries match, there is no data, or no
/// binaries match.
pub(in crate::host) async fn of_data(settings: &Settings) -> Option<PathBuf> {
    let made_by = directory::major_version(&settings.data_dir)?;
    let configured = introspect::programs_version(settings).await.ok().flatten();
    if configured.map(PgVersion::first_of_major) == Some(made_by) {
        return None;
    }
    let programs = majors::of(settings, made_by).await?;
    tracing::info!(
        "the data directory is from PostgreSQL {}: using the binaries in {}",
        made_by.major(),
        programs.display()
    );
    Some(programs)
}

impl Host {
    /// Switches to the binaries of the data's major version. An upgrade, or a copy of an upgraded leader, may have changed that version.
    pub(in crate::host) async fn select_binaries(&mut self, agent: &mut Agent) {
        let Some(major) = self.instance.files.major else {
            return;
        };
        if agent.job.running().is_some() || self.instance.binaries_major() == major {
            return;
        }
        let settings = self.instance.plan().effective.settings.clone();
        let limit = agent.budget(FILE_IO_TIMEOUT);
        let found = tokio::time::timeout(limit, majors::of(&settings, major)).await;
        let Ok(Some(programs)) = found else {
            let line = format!(
                "the data directory is from PostgreSQL {}, and no binaries of that version were found",
                major.major()
            );
            if self.missing_programs.is_new_line(&line) {
                tracing::error!("{line}");
            }
            return;
        };
        self.missing_programs.forget();
        tracing::info!(
            "PostgreSQL {} goes on in {}",
            major.major(),
            programs.display()
        );
        self.loaded.config.postgresql.programs = Some(programs);
        self.apply_configuration(agent);
        let settings = self.instance.plan().effective.settings.clone();
        let version = introspect::programs_version(&settings).await.ok().flatten();
        let known = introspect::known_names(&settings).await.ok();
        self.instance.set_binaries(version.unwrap_or(major), known);
    }

    pub(in crate::host) async fn undo_upgrade(&mut self, agent: &Agent) -> bool {
        let data_dir = self.instance.plan().effective.settings.data_dir.clone();
        let limit = agent.budget(FILE_IO_TIMEOUT);
        let undoing = move || marks::undo(&data_dir);
        let done = self.instance.blocking_worker.run(limit, undoing).await;
        let done = done.map_err(anyhow::Error::from);
        match done.and_then(|done| Ok(done?)) {
            Ok(()) => {
                tracing::warn!(
                    "the cluster did not adopt this member's upgrade: reverted to the old data directory"
                );
                true
            }
            Err(error) => {
                tracing::error!(
                    "the cluster did not adopt this member's upgrade, and reverting it failed: {error}"
                );
                false
            }
        }
    }
}
