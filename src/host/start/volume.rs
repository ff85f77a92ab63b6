//! Tells the user about a volume that does not hold what the configuration expects.

use crate::config::{Config, env};
use crate::postgres::directory::{self, Contents, misplaced};
use crate::postgres::scripts;

/// Blocking. Fails if a new cluster would hide the user's data.
pub(super) fn examine(config: &Config) -> anyhow::Result<()> {
    let (data_dir, bootstrap) = (&config.postgresql.data_dir, &config.bootstrap);
    misplaced::check(data_dir, env::VOLUME.as_ref())?;
    let has_scripts = || {
        let found = bootstrap.scripts.as_deref().map(scripts::find);
        found.is_some_and(|it| it.is_ok_and(|it| !it.is_empty()))
    };
    match directory::contents(data_dir) {
        Ok(Contents::Cluster(_)) if bootstrap.official || has_scripts() => tracing::info!(
            "Skipping initialization: the volume already has a database, so POSTGRES_USER, POSTGRES_PASSWORD, POSTGRES_DB and init scripts change \
             nothing. To add a role or a database, use PATRONI_ROLES and PATRONI_DATABASES. To begin again, start with an empty volume"
        ),
        Ok(Contents::Unrecognised) if !data_dir.join("base").exists() => tracing::warn!(
            "{} has files but no database, so none is created there. Take those files away, or set PGDATA to a folder below it. Mount a \
             postgresql.conf elsewhere, and pass -c config_file=FILE",
            data_dir.display()
        ),
        Ok(_) | Err(_) => {}
    }
    Ok(())
}
