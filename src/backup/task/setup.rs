//! Writes pgBackRest's configuration when the agent starts or reloads.

use howdah_config::backup::Source;
use howdah_config::{Backup, Config};

use super::tls_identity;
use crate::options::{self, Address};
use crate::pgbackrest;

/// Writes pgBackRest's configuration, which must exist before a server that archives starts. If backups are not configured, removes the configuration
/// instead, so that their secrets do not stay on disk.
pub fn configure(config: &Config) {
    let data_dir = &config.postgresql.data_dir;
    let written = match &config.backup {
        Some(backup) => pgbackrest::configure(backup, data_dir),
        None => pgbackrest::forget(data_dir),
    };
    let makes_none = |backup: &Backup| backup.from == Source::Leader;
    if config.backup.as_ref().is_none_or(makes_none)
        && let Err(error) = tls_identity::forget(data_dir)
    {
        tracing::warn!("cannot remove the key for backups by replicas: {error}");
    }
    if let Err(error) = written {
        let path = options::WorkDirectory::of(data_dir).configuration();
        tracing::error!(
            "cannot write {}, so nothing is archived or backed up: {error}",
            path.display()
        );
    }
}

/// Prepares a new cluster that is to follow another cluster's archive. Adds `standby_cluster` to its initial dynamic configuration, and writes
/// pgBackRest's configuration for that archive.
pub fn follow_archive(config: &mut Config) {
    let data_dir = &config.postgresql.data_dir;
    let restore = config.bootstrap.restore.as_ref();
    let Some(restore) = restore.filter(|restore| restore.follow) else {
        return;
    };
    if let Err(error) = pgbackrest::configure_source(restore, data_dir) {
        let path = options::WorkDirectory::of(data_dir).source();
        tracing::error!(
            "cannot write {}, so no archive is followed: {error}",
            path.display()
        );
    }
    let source = Address::of_source(restore, data_dir);
    let section = serde_json::json!({
        "restore_command": source.restore_command_of_follower(),
        "create_replica_methods": [REPLICA_METHOD],
    });
    let dcs = &mut config.bootstrap.dcs;
    dcs.entry("standby_cluster").or_insert(section);
}

/// The name of the replica creation method that restores a backup.
pub const REPLICA_METHOD: &str = "backup";
