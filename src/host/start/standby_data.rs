//! Keeps the data of a standby that another program has run from becoming a new cluster. It would be promoted beside its primary.

use std::path::Path;
use std::time::Duration;

use anyhow::bail;
use howdah_member::roll_call::Roll;
use tokio::task::spawn_blocking;

use crate::cluster::Initialize;
use crate::config::Config;
use crate::config::dynamic::{CACHE_FILE, Dynamic};
use crate::member_state::Data;
use crate::postgres::Settings;
use crate::postgres::directory::membership;
use crate::postgres::process::pidfile::{self, Found};
use crate::stores::{Freshness, Store};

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

/// Returns once this member would not create a cluster from such data. A member with peers waits for one of them to create it.
///
/// # Errors
/// A lone member has such data.
pub(super) async fn await_cluster(
    config: &Config,
    settings: &Settings,
    store: &Store,
    roll: Option<&Roll>,
) -> anyhow::Result<()> {
    let (settings, has_peers) = (settings.clone(), config.may_have_other_members());
    let looking = spawn_blocking(move || {
        // Patroni's own standbys have this file, and the loop adopts a running standby only after its primary.
        let is_excused = has_peers
            && (settings.data_dir.join(CACHE_FILE).exists()
                || matches!(pidfile::find(&settings), Found::Postmaster(_)));
        is_foreign_standby(&settings.data_dir) && !is_excused
    });
    if !looking.await? || is_standby_cluster(config) {
        return Ok(());
    }
    let problem = format!(
        "{} is the data of a standby, and as a new cluster it would take writes beside its primary. To go on following that server, set \
         PATRONI_STANDBY_CLUSTER_HOST and the replication user's name and password. To promote it on purpose, do that and run `patronictl promote-cluster`, \
         or run SELECT pg_promote() with the former image",
        config.postgresql.data_dir.display()
    );
    let mut has_said = false;
    loop {
        if let Ok(cluster) = store.load(Freshness::Latest).await {
            if cluster.initialize != Initialize::Absent {
                return Ok(());
            }
            if !has_peers {
                bail!("{problem}");
            }
            if !std::mem::replace(&mut has_said, true) {
                tracing::warn!("waiting for the primary to become a member: {problem}");
            }
        }
        // The listed members choose the best copy among themselves, and would wait for this one.
        if let Some(roll) = roll {
            let call = roll.call(POLL_INTERVAL, |_| false).await;
            let mut answers = call.others.iter().filter_map(|(_, it)| it.as_ref());
            if answers.any(|it| matches!(it.data, Data::Present(_))) {
                return Ok(());
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
