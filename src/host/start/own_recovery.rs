//! Finishes a recovery that the user has set up with `recovery.signal`, as after `pgbackrest restore`, before the loop begins.
//!
//! The loop would start such data as a standby with the cluster's recovery settings, and so without the user's `restore_command` and target.
//! PostgreSQL ends this recovery by promoting itself, without the leader key. That is safe only where no other member can lead. The loop then
//! finds a running primary, and takes the free key for it.

use std::time::Duration;

use anyhow::bail;
use howdah_backup::options::Address;
use howdah_backup::task::ownership::close_gate;
use howdah_config::Config;
use howdah_config::dynamic::Dynamic;
use howdah_core::cluster::Cluster;
use howdah_core::ha::observation::{ControlState, Directory};
use howdah_core::types::MemberName;
use howdah_init::Guard;
use howdah_member::dcs::Freshness;
use howdah_postgres::control::{self, Limits};
use howdah_postgres::files::params::{self, Parameters};
use howdah_postgres::files::write::{self, Recovery};
use howdah_postgres::files::{introspect, recovery_names};
use howdah_postgres::process::{Postmaster, start};
use howdah_postgres::server::needs::Needs;
use howdah_postgres::server::stop::{self, Mode};
use howdah_postgres::{Settings, directory, operations};
use howdah_stores::Store;

use super::{Stopped, unless_stopped};
use crate::host::Signals;
use crate::host::instance::Instance;
use crate::host::instance::files::inspect_directory;
use crate::host::instance::plan::{Layout, StartAs};

const SIGNAL: &str = "recovery.signal";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns once the server takes writes, or at once if there is no such recovery. A recovery that pauses at its target waits for the user's
/// `pg_wal_replay_resume()`, and serves reads meanwhile.
///
/// # Errors
/// PostgreSQL has ended during the recovery, or a signal has asked the agent to stop. The next start resumes the recovery.
pub(super) async fn finish(
    config: &Config,
    instance: &Instance,
    (store, guard): (&Store, &Guard),
    signals: &mut Signals,
) -> anyhow::Result<()> {
    let Some(postmaster) = unless_stopped(signals, begin(config, instance, store)).await?? else {
        return Ok(());
    };
    let plan = instance.plan();
    let settings = &plan.effective.settings;
    instance.server.started(&postmaster);
    if let Err(error) = guard.watch(postmaster.pid()) {
        tracing::warn!("{error}");
    }
    tracing::info!(
        "waiting for the recovery that {SIGNAL} asks for; if it pauses at its target, SELECT pg_wal_replay_resume() ends it"
    );
    tokio::select! {
        () = until_promoted(settings) => Ok(()),
        () = postmaster.exited() => bail!(
            "PostgreSQL has ended during the recovery that {} asks for; its reason is in its log output above. Correct restore_command, the \
             target or recovery_target_action, or restore again, and then start this member",
            settings.data_dir.join(SIGNAL).display()
        ),
        () = signals.stop() => {
            stop::stop(settings, &postmaster, Mode::Fast, None, &mut ()).await?;
            Err(Stopped.into())
        }
    }
}

/// Starts the recovery, or finds the one that an earlier agent has started. Returns `None` if the data is left to the loop.
async fn begin(
    config: &Config,
    instance: &Instance,
    store: &Store,
) -> anyhow::Result<Option<Postmaster>> {
    let plan = instance.plan();
    let settings = &plan.effective.settings;
    let data_dir = &settings.data_dir;
    let has = |name| data_dir.join(name).exists();
    if config.may_have_other_members() || !has(SIGNAL) || has("standby.signal") {
        return Ok(None);
    }
    // An interrupted restore of Howdah's own counts as an empty directory.
    let (Directory::Present { system_id, .. }, Some(control)) = inspect_directory(settings).await
    else {
        return Ok(None);
    };
    let cluster = loop {
        match store.load(Freshness::Latest).await {
            Ok(cluster) => break cluster,
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    };
    let may_open = match cluster.config.as_ref().map(|it| Dynamic::read(&it.data)) {
        Some(stored) => stored.is_ok_and(|(it, _)| !it.pause && it.standby_cluster.is_none()),
        None => !plan.is_paused && plan.standby_cluster.is_none(),
    };
    // Nodes can join a store without being listed in this member's configuration.
    let is_alone = store.copy().is_none_or(|it| it.voters.len() <= 1)
        && names_no_other(&cluster, &config.name);
    let is_ours = (cluster.system_id()).is_none_or(|it| Some(it) == system_id.as_ref());
    if !(may_open && is_alone && is_ours) || directory::check_startable(data_dir).is_err() {
        return Ok(None);
    }
    if let Some(running) = instance.server.find(settings) {
        return Ok(Some(running));
    }
    let mut layout = layout(instance, control.limits);
    operations::prepare_start(data_dir, instance.version(), instance.lock.take(settings)).await?;
    write_files(settings, &layout)?;
    // PostgreSQL refuses such a recovery without a restore_command. As a standby, the server gets along with the WAL that it has.
    let command = introspect::value_by_files(settings, "restore_command").await?;
    if command.is_empty() {
        return Ok(None);
    }
    let needs = Needs::to_start(data_dir);
    needs.raise(settings, &mut layout.arguments).await;
    close_gate(data_dir)?;
    stop::kill_leftovers(settings).await;
    Ok(Some(start::start(
        settings,
        &layout.arguments,
        layout.output,
    )?))
}

/// Whether the store shows no other member, not even one that is away.
fn names_no_other(cluster: &Cluster, me: &MemberName) -> bool {
    let mut names = (cluster.members.keys())
        .chain(cluster.leader.iter().map(|it| &it.name))
        .chain(&cluster.sync.standbys);
    names.all(|it| it == me) && (cluster.status.retain_slots.iter()).all(|it| *it == me.slot_name())
}

/// The member's usual files and arguments, with the recovery settings that the user has put into PostgreSQL's files or among its parameters.
fn layout(instance: &Instance, limits: Limits) -> Layout {
    let plan = instance.plan();
    let data_dir = &plan.effective.settings.data_dir;
    // Howdah's command is for standbys. It takes a slow archive for its end, which would open this server too early.
    let of_standbys =
        (plan.backup.as_ref()).map(|it| Address::of(it, data_dir).restore_command_of_standby());
    let (configured, _) = plan.usable(&plan.effective.parameters);
    let recovery: Parameters = (configured.iter())
        .filter(|(name, _)| recovery_names::is_recovery(name))
        .filter(|(_, value)| Some(*value) != of_standbys.as_deref())
        .collect();
    let mut layout = plan.layout(instance.version(), &StartAs::AnyStandby, Some(limits));
    let recovery = params::bootstrap_recovery_settings(&recovery, layout.wanted.major);
    layout.wanted.recovery = Recovery::Set(recovery);
    layout.wanted.keep_auto_conf = true;
    layout
}

fn write_files(settings: &Settings, layout: &Layout) -> anyhow::Result<()> {
    let wanted = &layout.wanted;
    directory::ensure_support(settings, wanted.parameters.get("stats_temp_directory"))?;
    write::restore(settings, &wanted.parameters, wanted.custom_conf.is_some())?;
    if let Some(file) = write::supply_hba(settings, wanted)? {
        let file = file.display();
        tracing::warn!("there was no {file}: wrote one that allows password logins from anywhere");
    }
    write::write(settings, wanted)?;
    Ok(())
}

/// PostgreSQL removes the signal file a moment before it takes writes. The control file alone shows nothing, because a backup has its primary's.
async fn until_promoted(settings: &Settings) {
    let signal = settings.data_dir.join(SIGNAL);
    while tokio::fs::try_exists(&signal).await.unwrap_or(true)
        || !(control::read(settings).await).is_ok_and(|it| it.state == ControlState::InProduction)
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
