//! Makes a backup on a replica at the leader's request. The leader keeps the backup going by polling for its progress.

use std::sync::Arc;
use std::time::Duration;

use howdah_config::Backup;
use howdah_member::task::MemberView;
use howdah_postgres::sql::{SqlError, Target};
use howdah_support::{causes, clock};
use howdah_view::backups::replica::{Progress, Task, TlsIdentity};
use tokio::sync::{mpsc, oneshot, watch};

use super::tls_identity::write_tls_files;
use crate::context::Context;
use crate::options::Address;
use crate::pgbackrest::{self, Primary, ProgramError};

/// A leader that has not polled for this long has given up the backup or is gone.
pub(super) const LEADER_POLL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long to wait for the leader's certificate to appear in the store. An agent that has just started may not have published it yet.
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(30);

/// Asks whether WAL replay is delayed or paused. Such a standby would not reach the position at which the backup begins. Before PostgreSQL 12,
/// `recovery_min_apply_delay` is not a server setting.
const REPLAY_DELAYED_QUERY: &str = "SELECT coalesce(current_setting('recovery_min_apply_delay', true), '0') <> '0' OR pg_is_wal_replay_paused()";

/// A leader's request, and the channel for the answer.
pub(super) type Request = (Task, oneshot::Sender<Progress>);

/// The task that makes backups on a replica.
pub(super) struct ReplicaBackupWorker {
    pub(super) backup_config: watch::Receiver<Option<Arc<Backup>>>,
    pub(super) context: Context,
    pub(super) tls_identity: watch::Receiver<Option<Arc<TlsIdentity>>>,
}

/// Why this replica did not make the backup.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error(
        "PATRONI_BACKUP_FROM is not replica on that member, or its pgBackRest does not support it"
    )]
    Unwilling,
    #[error("the store does not confirm that {0} is the leader and has this certificate")]
    Stranger(String),
    #[error("it applies WAL with a delay, or has paused")]
    Lags,
    #[error("it cannot query its PostgreSQL: {0}")]
    Sql(#[from] SqlError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Program(#[from] ProgramError),
}

impl ReplicaBackupWorker {
    /// Serves the requests of leaders, one backup at a time, for as long as the agent runs.
    pub(super) async fn run(&self, requests: &mut mpsc::Receiver<Request>) {
        let mut last: Option<(String, Progress)> = None;
        let mut next = requests.recv().await;
        while let Some((task, reply)) = next.take() {
            let known = last.as_ref().filter(|(id, _)| *id == task.id);
            let progress = match known {
                Some((_, progress)) => progress.clone(),
                None if task.is_new => Progress::Running,
                None => Progress::Failed("its agent was restarted".to_owned()),
            };
            let begins = progress == Progress::Running;
            let _gone = reply.send(progress).is_err();
            if begins {
                let (progress, other) = self.run_while_answering(&task, requests).await;
                last = Some((task.id, progress));
                next = other;
            }
            if next.is_none() {
                next = requests.recv().await;
            }
        }
    }

    /// Makes a backup while answering the leader's polls. Returns the result, and the request for another backup if one interrupted it.
    async fn run_while_answering(
        &self,
        task: &Task,
        requests: &mut mpsc::Receiver<Request>,
    ) -> (Progress, Option<Request>) {
        let kind = task.kind.word();
        tracing::info!("backups: taking a backup for {}, {kind}", task.leader);
        let abandon = |reason: &str| {
            tracing::warn!("backups: the {kind} backup is cancelled: {reason}");
            Progress::Failed(reason.to_owned())
        };
        let mut view = self.context.view.clone();
        let mut making = std::pin::pin!(self.make(task));
        let mut silence = clock::beat(LEADER_POLL_TIMEOUT);
        loop {
            tokio::select! {
                made = &mut making => return match made {
                    Ok(()) => {
                        tracing::info!("backups: took a backup for {}, {kind}", task.leader);
                        (Progress::Done, None)
                    }
                    Err(refusal) => (abandon(&causes::line(&refusal.into())), None),
                },
                request = requests.recv() => match request {
                    Some((again, reply)) if again.id == task.id => {
                        silence = clock::beat(LEADER_POLL_TIMEOUT);
                        let _gone = reply.send(Progress::Running).is_err();
                    }
                    other => return (abandon("another backup was requested"), other),
                },
                () = tokio::time::sleep_until(silence) => {
                    return (abandon("the leader no longer requests it"), None);
                }
                changed = view.changed() => {
                    if changed.is_err() || view.get_and_update().is_leader(clock::now()) {
                        return (abandon("this member leads now"), None);
                    }
                }
            }
        }
    }

    async fn make(&self, task: &Task) -> Result<(), Refusal> {
        let (backup, tls_identity) = (
            self.backup_config.borrow().clone(),
            self.tls_identity.borrow().clone(),
        );
        let (Some(backup), Some(tls_identity)) = (backup, tls_identity) else {
            return Err(Refusal::Unwilling);
        };
        let is_known = |view: &dyn MemberView| {
            let cluster = view.current_cluster(clock::now());
            let leader = cluster.and_then(|it| it.members.get(&it.leader.as_ref()?.name));
            leader.is_some_and(|it| {
                it.name.as_str() == task.leader
                    && it.certificate.as_ref() == Some(&task.certificate)
            })
        };
        let mut view = self.context.view.clone();
        let known = tokio::time::timeout(CERTIFICATE_TIMEOUT, view.wait_for(is_known)).await;
        if !known.is_ok_and(|known| known.is_ok()) {
            return Err(Refusal::Stranger(task.leader.clone()));
        }
        let settings = self.context.settings();
        let session = Target::local(&settings).connect().await?;
        if session.query_one(REPLAY_DELAYED_QUERY, &[]).await?.get(0) {
            return Err(Refusal::Lags);
        }
        drop(session);
        let tls_files =
            write_tls_files(&tls_identity, &task.certificate, &settings.data_dir).await?;
        let address = Address::of(&backup, &settings.data_dir);
        let primary = Primary {
            server: &task.server,
            tls_files: &tls_files,
        };
        let (repository, kept) = (task.repository, task.keep);
        let cluster = self.context.view.get().last_cluster().cloned();
        let making = pgbackrest::make(
            &address,
            &settings,
            repository,
            task.kind,
            kept,
            Some(primary),
            cluster.as_deref(),
        );
        Ok(making.await?)
    }
}
