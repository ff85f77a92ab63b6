//! Keeps a member from creating a cluster that would do harm: a second primary from a standby's data, or an empty database in the place of a lost one.

use std::path::Path;
use std::time::Duration;

use anyhow::{bail, ensure};
use howdah_backup::repository::unmounted;
use howdah_backup::restore::lost_cluster;
use howdah_config::Config;
use howdah_config::dynamic::{CACHE_FILE, Dynamic};
use howdah_core::cluster::Initialize;
use howdah_core::member_state::Data;
use howdah_member::dcs::Freshness;
use howdah_member::roll_call::Roll;
use howdah_postgres::Settings;
use howdah_postgres::directory::membership;
use howdah_postgres::process::pidfile::{self, Found};
use howdah_stores::Store;
use tokio::task::spawn_blocking;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Whether the directory is a standby's that Howdah has not run. A restore has `recovery.signal` instead. It blocks.
fn is_foreign_standby(data_dir: &Path) -> bool {
    let follows = data_dir.join("standby.signal").exists()
        || std::fs::read_to_string(data_dir.join("recovery.conf"))
            .is_ok_and(|it| it.contains("standby_mode"));
    follows && membership::read(data_dir).is_none()
}

fn is_standby_cluster(config: &Config) -> bool {
    Dynamic::read(&config.bootstrap.dcs).is_ok_and(|(it, _)| it.standby_cluster.is_some())
}

/// Removes the configuration that pg_basebackup has copied from the primary's cluster, which would take the place of this member's. It blocks.
pub(super) fn forget_primarys_configuration(config: &Config) -> std::io::Result<()> {
    let data_dir = &config.postgresql.data_dir;
    let copy = data_dir.join(CACHE_FILE);
    match !config.may_have_other_members()
        && is_standby_cluster(config)
        && is_foreign_standby(data_dir)
        && copy.exists()
    {
        true => std::fs::remove_file(copy),
        false => Ok(()),
    }
}

/// Returns once this member may create a cluster, or need not.
///
/// # Errors
/// It would have to, and only other settings can make that right.
pub(super) async fn await_cluster(
    config: &Config,
    settings: &Settings,
    store: &Store,
    roll: Option<&Roll>,
) -> anyhow::Result<()> {
    if is_standby_cluster(config) {
        return Ok(());
    }
    let (settings, has_peers) = (settings.clone(), config.may_have_other_members());
    // A list of members makes a new store, so it cannot be that of the cluster which has written the file below.
    let has_store = has_peers && config.production.is_none();
    let backup = config.backup.clone().filter(|_| !config.is_throwaway);
    let looking = spawn_blocking(move || {
        // Patroni's own standbys have this file, and the loop adopts a running standby only after its primary.
        let is_excused = (has_store && settings.data_dir.join(CACHE_FILE).exists())
            || (has_peers && matches!(pidfile::find(&settings), Found::Postmaster(_)));
        let has_data = settings.data_dir.join("PG_VERSION").exists();
        (
            is_foreign_standby(&settings.data_dir) && !is_excused,
            has_data,
            backup
                .as_ref()
                .filter(|_| !has_data)
                .and_then(unmounted::in_container),
        )
    });
    match looking.await? {
        (true, ..) => {
            let problem = format!(
                "{} is the data of a standby, and as a new cluster it would take writes beside its primary. To go on following that server, set \
                 PATRONI_STANDBY_CLUSTER_HOST and the replication user's name and password. To promote it on purpose, do that and run \
                 `patronictl promote-cluster`, or run SELECT pg_promote() with the former image",
                config.postgresql.data_dir.display()
            );
            let mut has_said = false;
            until_cluster_exists(store, roll, || {
                ensure!(has_peers, "{problem}");
                if !std::mem::replace(&mut has_said, true) {
                    tracing::warn!("waiting for the primary to become a member: {problem}");
                }
                Ok(())
            })
            .await
        }
        (_, true, _) => Ok(()),
        (.., Some(problem)) => {
            let refuse = || {
                bail!(
                    "{problem}. Mount a volume there, or set PATRONI_THROWAWAY=on for a single server whose data need not last"
                )
            };
            until_cluster_exists(store, roll, refuse).await
        }
        (.., None) => tokio::select! {
            () = lost_cluster::await_repository(config) => Ok(()),
            exists = until_cluster_exists(store, roll, || Ok(())) => exists,
        },
    }
}

/// Calls `when_absent` each time that the store shows no cluster, and no listed member has data.
async fn until_cluster_exists(
    store: &Store,
    roll: Option<&Roll>,
    mut when_absent: impl FnMut() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    loop {
        let loaded = store.load(Freshness::Latest).await;
        if loaded
            .as_ref()
            .is_ok_and(|it| it.initialize != Initialize::Absent)
        {
            return Ok(());
        }
        // The listed members choose the best copy among themselves, and would wait for this one.
        if let Some(roll) = roll {
            let call = roll.call(POLL_INTERVAL, |_| false).await;
            let mut answers = call.others.iter().filter_map(|(_, it)| it.as_ref());
            if answers.any(|it| matches!(it.data, Data::Present(_))) {
                return Ok(());
            }
        }
        if loaded.is_ok() {
            when_absent()?;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
