//! Starts the tasks that run beside the loop.

use std::sync::Arc;

use howdah_config::Config;
use howdah_core::ha::observation::FormerStore;
use howdah_member::agent::other_store::StoreCheck;
use howdah_member::task::Task;
use howdah_postgres::upkeep::drain::HeldSorter;
use howdah_stores::Store;
use tokio::sync::watch;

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
    mut variables: Variables,
    signals: &mut Signals,
) -> anyhow::Result<Started> {
    let view = &api.view;
    let live_settings = watch::Sender::new(effective.settings.clone());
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
        unless_stopped(signals, tasks::membership::start(config, &context)).await?;
    let moves = howdah_moving::task::start(
        context.for_moves(),
        store.clone(),
        config,
        dynamic.document.clone(),
        pooler_password.clone(),
    );
    let live = tasks::live::start(&context);
    tasks::pooler::start(&context, pooler_password);
    match config.production {
        Some(_) => {
            tasks::replication_role::start(&context);
            tasks::statements::start(&context);
        }
        None => tasks::name_at_source::start(&context, store.clone()),
    }
    tasks::subscriptions::start(&context);
    tasks::defaults::start(&context, config.clone(), store.clone());
    tasks::copy::start(&context, store.clone());
    tasks::presumed_copy::start(&context, store.clone());
    let own = Arc::new(config.clone());
    context.start_worker(Task::LOADED_RULES, async move |it| {
        howdah_router::hba::publish_loaded_rules(own.clone(), it.settings.clone()).await;
    });
    context.start_worker(Task::VARIABLES, async move |it| variables.keep(it).await);
    let (declared, mut lists) = watch::channel(config.bootstrap.declared.clone());
    let mut declarations = unless_stopped(signals, Declarations::read(config)).await?;
    let for_backups = context.for_backups(view, config, lists.clone());
    context.start_worker(Task::DECLARED_ROLES, async move |it| {
        declarations.keep(&mut lists, it).await
    });
    tasks::certificates::start(&context);
    tasks::prewarm::start(&context);
    tasks::statistics::start(&context);
    let activity = tasks::readings::start(config, api.settings.subscribe(), &context);
    let custody = tasks::custody::start(&context);
    let (parameters, configured) = watch::channel(effective.parameters.clone());
    tasks::silent_clients::start(&context, configured.clone());
    let upgrades = tasks::upgrade::start(&context, configured);
    if let Some(followed) = config.bootstrap.restore.clone().filter(|it| it.follow) {
        howdah_backup::task::followed_stanza::start(followed, for_backups.clone());
    }
    let backups = howdah_backup::task::start(for_backups, store.clone(), backup_config);
    view.send_modify(|view| {
        let mut next = (**view).clone();
        next.live = Some(live);
        next.activity = Some(activity);
        next.backups = Some(backups);
        next.upgrades = Some(upgrades);
        next.moves = Some(moves);
        *view = Arc::new(next);
    });
    let citus =
        (config.citus.as_ref()).map(|citus| Citus::start(citus, &config.name, store, &context));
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
