//! Starts the tasks that run beside the loop.

use std::sync::Arc;

use howdah_config::Config;
use howdah_core::ha::observation::FormerStore;
use howdah_member::agent::other_store::StoreCheck;
use howdah_postgres::upkeep::drain::HeldSorter;
use howdah_stores::Store;
use tokio::sync::watch;
use tokio::task::spawn_local;

use super::{InitialSettings, OpenApi, unless_stopped};
use crate::host::tasks::{
    self, citus::Citus, custody::Custody, declared::Declarations, membership::Membership,
    variables::Variables,
};
use crate::host::{Signals, TaskSettings};

/// The tasks that the loop talks to, and what they have found at their start.
pub(super) struct Started {
    pub(super) settings: TaskSettings,
    pub(super) citus: Option<Citus>,
    pub(super) custody: Custody,
    pub(super) membership: Membership,
    pub(super) former_store: Option<FormerStore>,
    pub(super) store_check: StoreCheck,
}

pub(super) async fn start(
    config: &Config,
    InitialSettings {
        dynamic, effective, ..
    }: &InitialSettings,
    api: &OpenApi,
    store: &Store,
    variables: Variables,
    signals: &mut Signals,
) -> anyhow::Result<Started> {
    let view = &api.view;
    let (live_settings, live_watch) = watch::channel(effective.settings.clone());
    let live = tasks::live::start(live_watch);
    let (backup, backup_config) = watch::channel(config.backup.clone().map(Arc::new));
    let (pooler, pooler_password) = watch::channel(tasks::pooler::lookup_password(config));
    let context = tasks::Context {
        listed: config.production.as_ref().map_or(0, |it| it.members.len()),
        view: view.subscribe(),
        settings: live_settings.subscribe(),
        commands: api.commands.clone(),
        client: api.client.clone(),
    };
    let (membership, former_store, store_check) =
        unless_stopped(signals, tasks::membership::start(config, context.clone())).await?;
    let moves = howdah_moving::task::start(
        context.for_moves(),
        store.clone(),
        config,
        dynamic.document.clone(),
        pooler_password.clone(),
    );
    spawn_local(tasks::pooler::provide(pooler_password, context.clone()));
    if config.production.is_some() {
        spawn_local(tasks::replication_role::provide(context.clone()));
    } else {
        spawn_local(tasks::name_at_source::keep_distinct(
            config.clone(),
            context.clone(),
            store.clone(),
        ));
    }
    spawn_local(tasks::subscriptions::keep_synchronous(context.clone()));
    spawn_local(tasks::defaults::keep_written(
        config.clone(),
        context.clone(),
        store.clone(),
    ));
    spawn_local(tasks::copy::switch_effects(context.clone(), store.clone()));
    spawn_local(tasks::presumed_copy::limit_wal(
        context.clone(),
        store.clone(),
    ));
    spawn_local(howdah_router::loopback::confirm_reloads(
        Arc::new(config.clone()),
        context.settings.clone(),
    ));
    spawn_local(variables.keep(context.clone()));
    let (declared, lists) = watch::channel(config.bootstrap.declared.clone());
    let declarations = unless_stopped(signals, Declarations::read(config)).await?;
    spawn_local(declarations.keep(lists.clone(), context.clone()));
    let for_backups = context.for_backups(view, config, lists);
    spawn_local(tasks::certificates::follow(context.clone()));
    spawn_local(tasks::prewarm::keep_warm(context.clone()));
    spawn_local(tasks::statistics::recount_after_promotions(context.clone()));
    tasks::readings::start(config, api.settings.subscribe(), context.clone());
    let custody = tasks::custody::start(context.clone());
    let (parameters, configured) = watch::channel(effective.parameters.clone());
    spawn_local(tasks::silent_clients::end_sessions(
        configured.clone(),
        context.clone(),
    ));
    let upgrades = tasks::upgrade::start(context.clone(), configured);
    if let Some(followed) = config.bootstrap.restore.clone().filter(|it| it.follow) {
        spawn_local(howdah_backup::task::followed_stanza::watch(
            followed,
            for_backups.clone(),
        ));
    }
    let backups = howdah_backup::task::start(for_backups, store.clone(), backup_config);
    view.send_modify(|view| {
        let mut next = (**view).clone();
        next.live = Some(live);
        next.backups = Some(backups);
        next.upgrades = Some(upgrades);
        next.moves = Some(moves);
        *view = Arc::new(next);
    });
    let citus =
        (config.citus.as_ref()).map(|citus| Citus::start(citus, &config.name, store, context));
    Ok(Started {
        settings: TaskSettings {
            postgres: live_settings,
            api: api.settings.clone(),
            backup,
            pooler,
            declared,
            held_sorter: HeldSorter::default(),
            parameters,
        },
        citus,
        custody,
        membership,
        former_store,
        store_check,
    })
}
