//! The leader's part of a round: the backup, restore or expiry that is due or requested.

use howdah_config::Backup;
use howdah_core::types::WallTime;
use howdah_member::task::update_report;
use howdah_postgres::Settings;
use howdah_support::{causes, clock};
use howdah_view::backups::inventory::{Inventory, Kind, Repository};
use howdah_view::backups::remedies;
use howdah_view::backups::report::{BackupRequest, RequestOutcome};
use howdah_view::backups::restore_spec::RestoreSpec;
use tokio::sync::oneshot;

use super::error::BackupError;
use super::{
    ARCHIVE_CHECK_INTERVAL, BackupWorker, LeaderRequest, archiver_status, delegate, in_place,
    local, upkeep, wal_backlog,
};
use crate::options::Address;
use crate::pgbackrest;
use crate::planning;
use crate::repository::saved_configuration;

impl BackupWorker {
    pub(super) async fn lead(
        &mut self,
        backup: &Backup,
        settings: &Settings,
        inventory: Inventory,
    ) -> Result<Option<in_place::Restored>, BackupError> {
        let address = Address::of(backup, &settings.data_dir);
        self.save_configuration(&address, &inventory).await;
        let mut trouble = match archiver_status::check(&address, settings).await {
            Ok(()) => None,
            // A repository that refuses WAL does not stop backups to the others. A restore is refused meanwhile, because that repository would never
            // get the WAL that is still waiting.
            Err(refused @ BackupError::Program(_))
                if inventory.repositories.len() > 1
                    && !matches!(self.asked, Some((LeaderRequest::Restore(_), _))) =>
            {
                Some(refused)
            }
            Err(trouble) => return Err(trouble),
        };
        let is_alone = inventory.repositories.len() == 1;
        let wanted = match self.asked.take() {
            Some((LeaderRequest::Restore(restore_spec), reply)) => {
                return Ok(self.restore(backup, settings, &restore_spec, reply).await);
            }
            Some((LeaderRequest::Keep(label, is_kept), reply)) => {
                let kept = upkeep::keep(&address, &inventory, &label, is_kept).await;
                self.read(backup, settings).await?;
                let outcome = kept.map_or_else(
                    |error| RequestOutcome::Trouble(causes::line(&error)),
                    |()| RequestOutcome::Done,
                );
                let _gone = reply.send(outcome).is_err();
                None
            }
            Some((LeaderRequest::Backup(wanted), reply)) => Some((wanted, reply)),
            Some((LeaderRequest::NewRepository, reply)) => Some((Some(Kind::Full), reply)),
            None => None,
        };
        let now = clock::wall();
        let is_asked = wanted.is_some();
        let (wanted, mut reply) = wanted.unzip();
        for there in &inventory.repositories {
            if let Some(reason) = &there.trouble {
                trouble = Some(BackupError::Repository {
                    number: there.number,
                    reason: reason.clone(),
                });
                continue;
            }
            let cluster = self.context.view.get().last_cluster().cloned();
            let owed = cluster
                .filter(|it| planning::follows_dropped_wal(&it.primaries, there))
                .map(|_| Kind::Full);
            let Some(kind) = owed.or_else(|| kind(backup, there, wanted.flatten(), is_asked, now))
            else {
                continue;
            };
            let kind = match self.failed_on_base.contains(&there.number) {
                true => Kind::Full,
                false => kind,
            };
            if let Some(reply) = reply.take() {
                let _gone = reply.send(RequestOutcome::Begun(kind)).is_err();
            }
            let mut made = self.make(backup, settings, there, kind, is_alone).await;
            if let Err(error) = &made
                && kind != Kind::Full
            {
                let (word, reason) = (kind.word(), remedies::added_to(&error.to_string()));
                tracing::warn!(
                    "backups: the {word} backup has failed, so a full one follows: {reason}"
                );
                made = self
                    .make(backup, settings, there, Kind::Full, is_alone)
                    .await;
            }
            match made {
                Ok(None) => {}
                Ok(Some((restore_spec, reply))) => {
                    update_report(&self.report, |report| report.running = None);
                    return Ok(self.restore(backup, settings, &restore_spec, reply).await);
                }
                Err(error) if is_alone => return Err(error),
                Err(error) => {
                    trouble = Some(BackupError::Repository {
                        number: there.number,
                        reason: causes::line(&error.into()),
                    });
                }
            }
            let inventory = self.read(backup, settings).await?;
            self.save_configuration(&address, &inventory).await;
        }
        trouble.map_or(Ok(None), Err)
    }

    /// A failure is no reason to make no backup, because each backup has the configuration of its own time.
    async fn save_configuration(&mut self, address: &Address, inventory: &Inventory) {
        let Some(document) = self.saved.clone() else {
            return;
        };
        if let Err(error) = saved_configuration::save(address, inventory, &document).await
            && self.unsaved.is_new_line(&error.to_string())
        {
            tracing::warn!(
                "backups: changes of the dynamic configuration reach the repository only with the next backup: {error}"
            );
        }
    }

    /// Makes a backup in the repository `there`. `is_alone` means that there is no other repository whose failure could hold up this one's WAL.
    ///
    /// Returns `Some` with a restore request if the backup was cancelled for it. That restore may be meant to undo the previous one, and would
    /// otherwise wait for hours.
    pub(super) async fn make(
        &mut self,
        backup: &Backup,
        settings: &Settings,
        there: &Repository,
        kind: Kind,
        is_alone: bool,
    ) -> Result<Option<(RestoreSpec, oneshot::Sender<RequestOutcome>)>, BackupError> {
        let began = clock::now();
        update_report(&self.report, |report| {
            report.running = Some((kind, clock::wall()));
            report.trouble = None;
        });
        tracing::info!("backups: making one, {}", kind.word());
        let address = Address::of(backup, &settings.data_dir);
        let retained = planning::kept(backup, there, kind, clock::wall());
        let expires_singly = upkeep::expires_singly(there);
        let kept = if expires_singly {
            pgbackrest::KEEP_ALL
        } else {
            retained
        };
        let spec = delegate::BackupSpec {
            backup,
            settings,
            there,
            kind,
            kept,
        };
        let delegate = self.delegate.clone();
        let cluster = self.context.view.get().last_cluster().cloned();
        let making = async {
            let making = async {
                if !delegate.make(spec).await {
                    let cluster = cluster.as_deref();
                    pgbackrest::make(&address, settings, there.number, kind, kept, None, cluster)
                        .await?;
                }
                match expires_singly {
                    true => upkeep::expire(&address, there, retained).await,
                    false => Ok(()),
                }
            };
            match is_alone {
                true => making.await,
                false => tokio::select! {
                    made = making => made,
                    never = wal_backlog::push(&address, settings) => match never {},
                },
            }
        };
        let mut making = std::pin::pin!(making);
        let mut check_archive = clock::beat(ARCHIVE_CHECK_INTERVAL);
        let made = loop {
            tokio::select! {
                made = &mut making => break made,
                Some(request) = self.requests.recv() => match request {
                    BackupRequest::Look(freshness, reply) => self.look(freshness, reply).await,
                    BackupRequest::Make(_, reply) | BackupRequest::NewRepository(reply) | BackupRequest::Keep(_, _, reply) => drop(reply.send(RequestOutcome::Busy(kind))),
                    BackupRequest::Restore(_, reply) if backup.is_of_move => drop(reply.send(RequestOutcome::NotLeader)),
                    BackupRequest::Restore(restore_spec, reply) => {
                        tracing::warn!("backups: the {} backup is cancelled for a restore", kind.word());
                        return Ok(Some((restore_spec, reply)));
                    }
                },
                () = tokio::time::sleep_until(check_archive) => {
                    self.check_archive(settings).await;
                    check_archive = clock::beat(ARCHIVE_CHECK_INTERVAL);
                }
            }
        };
        if let Err(error) = made {
            self.failed_on_base
                .extend((kind != Kind::Full).then_some(there.number));
            update_report(&self.report, |report| report.failures += 1);
            return Err(error.into());
        }
        self.failed_on_base.remove(&there.number);
        let took = clock::now().since(began).as_secs();
        tracing::info!("backups: made one, {}, in {took} s", kind.word());
        Ok(None)
    }
}

/// The kind of backup to make in this repository now, or `None` if none is due or requested. `wanted` is the kind that was requested.
fn kind(
    backup: &Backup,
    there: &Repository,
    wanted: Option<Kind>,
    is_asked: bool,
    now: WallTime,
) -> Option<Kind> {
    let kind = match is_asked {
        true => wanted.unwrap_or_else(|| {
            planning::kind(backup.full_schedule.as_ref(), there.backups(), &local(now))
        }),
        false => {
            (planning::next(backup, there, &local(now))
                .filter(|due| due.at.timestamp_millis() <= now.0))?
            .kind
        }
    };
    Some(if planning::has_base(there) {
        kind
    } else {
        Kind::Full
    })
}
