//! What the crates for backups and for moves get of a task's [`Context`].

use std::sync::Arc;

use async_trait::async_trait;
use howdah_backup::FollowedStanza;
use howdah_config::declared::Declared;
use howdah_config::{Config, Dynamic};
use howdah_core::ha::decision::Data;
use howdah_core::types::Role;
use howdah_view::node::{Command, CommandSender, RestartOutcome, ViewSender};
use tokio::sync::{oneshot, watch};

use super::Context;
use crate::host::instance::effective::Effective;

impl Context {
    pub(in crate::host) fn for_backups(
        &self,
        view: &ViewSender,
        config: &Config,
        declared: watch::Receiver<Arc<Declared>>,
    ) -> howdah_backup::Context {
        howdah_backup::Context {
            view: self.member(),
            settings: self.settings.clone(),
            client: self.client.clone(),
            host: Arc::new(BackupHost {
                commands: self.commands.clone(),
                view: view.clone(),
                application: config
                    .bootstrap
                    .application
                    .as_ref()
                    .map(|it| it.username.clone()),
                declared,
            }),
        }
    }

    pub(in crate::host) fn for_moves(&self) -> howdah_moving::Context {
        howdah_moving::Context {
            view: self.member(),
            settings: self.settings.clone(),
            client: self.client.clone(),
            host: Arc::new(MoveHost(self.commands.clone())),
        }
    }
}

fn wake(commands: &CommandSender) {
    // If the queue is full, the loop wakes up anyway.
    let _full = commands.try_send(Command::Wake).is_err();
}

struct BackupHost {
    commands: CommandSender,
    view: ViewSender,
    application: Option<String>,
    declared: watch::Receiver<Arc<Declared>>,
}

#[async_trait]
impl howdah_backup::Host for BackupHost {
    fn wake(&self) {
        wake(&self.commands);
    }

    async fn restart_with(&self, data: Data) -> Option<RestartOutcome> {
        let (reply, outcome) = oneshot::channel();
        let command = Command::RestartWith { data, reply };
        self.commands.send(command).await.ok()?;
        outcome.await.ok()
    }

    fn configured_roles(&self) -> Vec<String> {
        let declared = self.declared.borrow();
        let names = self.application.iter().chain(declared.roles.entries.keys());
        names.cloned().collect()
    }

    fn followed_stanza(&self) -> FollowedStanza {
        let view = self.view.borrow();
        FollowedStanza {
            timeline: view.followed_timeline,
            outdated: view.outdated.clone(),
        }
    }

    fn set_followed_stanza(&self, stanza: FollowedStanza) {
        self.view.send_modify(|view| {
            let view = Arc::make_mut(view);
            (view.followed_timeline, view.outdated) = (stanza.timeline, stanza.outdated);
        });
    }
}

struct MoveHost(CommandSender);

impl howdah_moving::Host for MoveHost {
    fn wake(&self) {
        wake(&self.0);
    }

    fn access_rules(&self, config: &Config, dynamic: &Dynamic) -> Vec<String> {
        let (effective, _) = Effective::build(config, dynamic, Some(Role::Primary));
        effective.pg_hba.unwrap_or_default()
    }
}
