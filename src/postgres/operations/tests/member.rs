//! Runs the product's operations as a member does, and judges what they leave. It chooses only which operation comes next.

use std::future::ready;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use howdah_core::types::{PgVersion, SystemId};
use serde_json::{Value, json};

use super::faults::{self, Fault};
use super::layouts::{Data, KEY, Layout, MEMBERSHIP, Machine, OUTSIDE_TABLE, SEGMENT, TABLESPACE};
use super::{power, programs};
use crate::creation::bootstrap;
use crate::creation::clone::{self, CloneRequest, CustomMethod, Method, Progress, Source};
use crate::directory::exchange::{Replacement, contents};
use crate::directory::{self, Contents, Removal, unusable};
use crate::files::conninfo::Conninfo;
use crate::rewind::RewindRequest;
use crate::upgrade::{self, marks};
use crate::{Settings, operations};

const VERSION: PgVersion = PgVersion(150_000);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Initdb,
    /// A custom bootstrap fails, and the next attempt succeeds.
    FailedBootstrap,
    /// The data directory is lost, and its WAL directory and tablespaces are not.
    Clone,
    Reinit,
    /// A method with `keep_data` fails half-way, and pg_basebackup follows.
    Overwrite,
    Diverged,
    Unrewindable,
    Rewind,
    Restore,
    Upgrade,
    /// The cluster has not adopted the leader's upgrade.
    Revert,
    LinkStandby,
    CloneUpgrade,
    CloneUndo,
}

impl Operation {
    pub(super) fn runs_on(self, layout: Layout) -> bool {
        use Layout::{
            Full, InnerWal, Linked, LinkedToRoot, MountPoint, Plain, SeparateWal, Tablespace,
            Volumes,
        };
        match self {
            // A new cluster has no tablespaces, and initdb refuses the root of a volume.
            Self::Initdb | Self::FailedBootstrap => {
                matches!(layout, Plain | MountPoint | Linked | SeparateWal)
            }
            // Without data, these two are the plain layout.
            Self::Clone => !matches!(layout, Full | InnerWal),
            Self::Revert | Self::LinkStandby => matches!(layout, Plain | MountPoint),
            // Elsewhere these take the steps of `Reinit` or `Diverged`.
            Self::CloneUpgrade => matches!(layout, Plain | MountPoint | Full),
            Self::Overwrite => matches!(layout, Plain | MountPoint | Full | Tablespace),
            // Where nothing can be kept, these two take the same steps, so they share those layouts.
            Self::Reinit => !matches!(layout, Full | Volumes),
            Self::Diverged => !matches!(layout, MountPoint | LinkedToRoot),
            _ => true,
        }
    }

    /// Whether the layout allows keeping the old data beside the new, according to the manual.
    fn can_keep(self, layout: Layout) -> bool {
        use Layout::{Full, LinkedToRoot, MountPoint, Plain, Volumes};
        match self {
            Self::Diverged | Self::Unrewindable => {
                !matches!(layout, MountPoint | Full | LinkedToRoot | Volumes)
            }
            Self::Restore | Self::CloneUndo => layout == Plain,
            Self::Upgrade | Self::Revert | Self::LinkStandby | Self::CloneUpgrade => {
                matches!(layout, Plain | MountPoint)
            }
            _ => false,
        }
    }

    /// Whether the operation is refused rather than give the old data up.
    fn must_keep(self) -> bool {
        matches!(
            self,
            Self::Unrewindable | Self::Restore | Self::Upgrade | Self::Revert | Self::CloneUndo
        )
    }

    fn kept_as(self) -> Option<&'static str> {
        match self {
            Self::Diverged => Some(".diverged"),
            Self::Unrewindable => Some(".unrewindable"),
            Self::Restore => Some(".before-restore"),
            Self::CloneUndo => Some(".undone-upgrade"),
            _ => None,
        }
    }

    fn is_bootstrap(self) -> bool {
        matches!(self, Self::Initdb | Self::FailedBootstrap)
    }
}

pub(super) struct Member<'a> {
    machine: &'a Machine,
    operation: Operation,
    settings: Settings,
    data_dir: &'a Path,
}

fn settings_of(data_dir: &Path) -> Settings {
    Settings {
        data_dir: data_dir.to_owned(),
        config_dir: data_dir.to_owned(),
        ..Settings::for_tests()
    }
}

fn old_id() -> SystemId {
    "1234567890".parse().unwrap()
}

impl<'a> Member<'a> {
    pub(super) fn new(machine: &'a Machine, operation: Operation) -> Self {
        Member {
            machine,
            operation,
            settings: settings_of(&machine.data_dir),
            data_dir: &machine.data_dir,
        }
    }

    /// Runs the operation and the start after it with this fault, and then goes on without faults. The error is the rule that was broken.
    pub(super) async fn live_through(&self, fault: Option<(Fault, usize)>) -> Result<()> {
        self.set_up().await?;
        power::switch_on(&self.machine.root);
        let mut has_succeeded = false;
        let work = async {
            self.operate().await?;
            has_succeeded = true;
            self.start().await?;
            Ok(upgrade::tidy(self.data_dir)?)
        };
        let _ = faults::during(fault, programs::job(work)).await;
        let fault = fault.map(|(fault, _)| fault);
        if fault == Some(Fault::PowerCut) {
            power::cut();
        }
        if matches!(fault, Some(Fault::Kill | Fault::PowerCut)) {
            self.machine.restart();
            contents::resume(self.data_dir)?;
            upgrade::abandon(self.data_dir).await?;
            upgrade::tidy(self.data_dir)?;
        }
        ensure!(
            !has_succeeded || (self.looks_startable() && self.data() == Some(self.goal())),
            "rule 1: the operation has succeeded, and its result does not count as complete"
        );
        // What is kept only as a precaution may be given up when the disk fails.
        let is_disk_sound = !matches!(fault, Some(Fault::Error | Fault::Full));
        let keeps = self.operation.can_keep(self.machine.layout)
            && (is_disk_sound || self.operation.must_keep());
        self.finish(keeps).await?;
        self.check_kept(keeps, is_disk_sound).context("rule 1")
    }

    async fn set_up(&self) -> Result<()> {
        self.machine.reset();
        if self.operation == Operation::Diverged {
            self.machine.create(Data::Stale, ".diverged");
        }
        if !self.operation.is_bootstrap() {
            self.machine.create(Data::Old, "");
        }
        match self.operation {
            Operation::Clone => {
                self.machine.wipe(&self.machine.real_dir);
                // A second file lets a fault strike when only some of the WAL is moved.
                (self.machine.wal.iter()).try_for_each(|wal| Data::Old.write(wal, "history"))?;
            }
            Operation::Revert => self.upgrade().await?,
            _ => {}
        }
        Ok(())
    }

    fn data(&self) -> Option<Data> {
        self.machine.complete(self.data_dir)
    }

    /// The data on which the member must end up running.
    fn goal(&self) -> Data {
        let is_refused =
            self.operation.must_keep() && !self.operation.can_keep(self.machine.layout);
        match is_refused || self.operation == Operation::Revert {
            true => Data::Old,
            false => Data::New,
        }
    }

    fn looks_startable(&self) -> bool {
        matches!(operations::observe(self.data_dir), Ok(Contents::Cluster(_)))
            && unusable::read(self.data_dir).is_none()
    }

    /// Takes the one job that the directory calls for, which must succeed, and starts the server.
    async fn finish(&self, keeps: bool) -> Result<()> {
        if self.looks_startable() && self.data().is_none() {
            let is_refused = self.start().await.is_err();
            ensure!(
                is_refused || self.data().is_some(),
                "rule 2: a server starts on incomplete data"
            );
        }
        let sets_aside = matches!(
            self.operation,
            Operation::Diverged | Operation::Unrewindable
        );
        ensure!(
            !keeps || sets_aside || self.data().is_some(),
            "rule 1: neither the old nor the new data is in place"
        );
        let job = match operations::observe(self.data_dir)? {
            Contents::Unrecognised => bail!("rule 3: the directory is not recognised"),
            Contents::Cluster(_) if !self.looks_startable() => {
                self.replace(Removal::Configured).await
            }
            Contents::Cluster(_) if self.data() == Some(self.goal()) => Ok(()),
            Contents::Cluster(_) => self.operate().await,
            _ if self.operation.is_bootstrap() => self.initdb().await,
            _ => self.clone_into(self.data_dir, None).await,
        };
        match job {
            // pg_rewind may really run out of space there.
            Err(_)
                if (self.operation, self.machine.layout) == (Operation::Rewind, Layout::Full) =>
            {
                self.replace(Removal::Configured).await
            }
            ended => ended,
        }
        .context("rule 3: the next job fails")?;
        self.start().await.context("rule 3: the start fails")?;
        ensure!(
            self.data().is_some(),
            "rule 2: a server starts on incomplete data"
        );
        ensure!(
            self.looks_startable() && self.data() == Some(self.goal()),
            "rule 3: the operation is not finished"
        );
        Ok(())
    }

    fn check_kept(&self, keeps: bool, is_disk_sound: bool) -> Result<()> {
        let Member {
            machine, operation, ..
        } = *self;
        let has = |path: &Path| Data::of(path) == Some(Data::Old);
        // This layout loses whatever is beside the data.
        let keeps_beside = is_disk_sound && machine.layout != Layout::MountPoint;
        if let Some(suffix) = operation.kept_as() {
            let kept = machine.complete(&machine.kept(suffix));
            if keeps {
                ensure!(kept == Some(Data::Old), "{suffix} is not the old data");
            } else if operation == Operation::Diverged && keeps_beside {
                ensure!(
                    kept == Some(Data::Stale),
                    "the older copy made way for nothing"
                );
            }
        }
        if operation == Operation::Clone {
            let outside = [
                (&machine.wal, SEGMENT, "pg_wal"),
                (&machine.wal, "pg_wal/history", "pg_wal"),
                (&machine.tablespace, OUTSIDE_TABLE, TABLESPACE),
            ];
            for (place, name, link) in outside {
                let kept = name.replace(link, "howdah-remains");
                ensure!(
                    place.iter().all(|it| has(&it.join(&kept))),
                    "{kept} is lost"
                );
            }
        }
        ensure!(
            operation.is_bootstrap() || has(&self.data_dir.join(MEMBERSHIP)),
            "the member has forgotten its peers"
        );
        let keeps_key = matches!(
            operation,
            Operation::Reinit
                | Operation::Overwrite
                | Operation::Diverged
                | Operation::Unrewindable
                | Operation::Rewind
        );
        ensure!(
            !(keeps_key && keeps_beside) || has(&self.data_dir.join(KEY)),
            "the member's own key is lost"
        );
        ensure!(
            machine.other_cluster().is_none_or(|it| it.exists()),
            "another cluster's tablespace is lost"
        );
        ensure!(
            self.data_dir.canonicalize()?.starts_with(&machine.real_dir),
            "the data has left its volume"
        );
        Ok(())
    }

    async fn operate(&self) -> Result<()> {
        let (data_dir, settings) = (self.data_dir, &self.settings);
        let staging = Replacement::Upgrade.staging_path(data_dir);
        let clone_beside = || Box::pin(self.clone_into(&staging, Some(Removal::Reinitialise)));
        let reinit = || Box::pin(self.replace(Removal::Reinitialise));
        match self.operation {
            Operation::Initdb => self.initdb().await,
            Operation::FailedBootstrap => {
                let section = json!({"command": "fails-half-way"});
                let custom =
                    bootstrap::custom(settings, "script", section.as_object().unwrap(), "demo");
                operations::bootstrap(settings, async { Ok(custom.await?) }, ready(Ok(()))).await
            }
            Operation::Clone => self.clone_into(data_dir, None).await,
            Operation::Reinit => reinit().await,
            Operation::Overwrite | Operation::Diverged | Operation::Unrewindable => {
                self.replace(Removal::Configured).await
            }
            Operation::Rewind => {
                let request = RewindRequest {
                    settings,
                    version: VERSION,
                    source: &Conninfo::default(),
                    passwords: None,
                    options: &[],
                    restore_command: None,
                };
                Ok(operations::rewind(&request, &Progress::default()).await??)
            }
            Operation::Restore => {
                let restore = async {
                    programs::write_cluster(&Replacement::Restore.begin(data_dir)?, 15).await?;
                    operations::take_restored(data_dir, "postgresql.auto.conf")
                };
                restore.await.inspect_err(|_| self.remove_leftovers())
            }
            Operation::Upgrade => {
                let upgraded = self.upgrade().await;
                if upgraded.is_err() {
                    let _ = upgrade::abandon(data_dir).await;
                    // The job goes on to start the old server.
                    let is_started = self.start_as(VERSION).await.is_ok();
                    assert!(
                        !is_started || self.data() != Some(Data::New),
                        "rule 1: a failed upgrade cannot be reverted"
                    );
                }
                upgraded
            }
            Operation::Revert => {
                Ok(marks::undo(data_dir).inspect_err(|_| self.remove_leftovers())?)
            }
            Operation::LinkStandby => {
                let link = async {
                    programs::write_cluster(&staging, 16).await?;
                    Ok(marks::write_for_standby(&staging, &old_id())?)
                };
                operations::follow_upgrade(data_dir, link, clone_beside(), reinit()).await
            }
            Operation::CloneUpgrade => {
                let link = ready(Err(anyhow!("the leader has no bundle")));
                operations::follow_upgrade(data_dir, link, clone_beside(), reinit()).await
            }
            Operation::CloneUndo => operations::follow_undo(data_dir, clone_beside()).await,
        }
    }

    /// The tasks beside the loop do this without knowing how far a job has come, and only log a failure.
    fn remove_leftovers(&self) {
        let _ = Replacement::Restore.clear(self.data_dir);
        let _ = upgrade::tidy(self.data_dir);
    }

    async fn start(&self) -> Result<()> {
        self.start_as(directory::major_version(self.data_dir).unwrap_or(VERSION))
            .await
    }

    async fn start_as(&self, version: PgVersion) -> Result<()> {
        operations::prepare_start(self.data_dir, version, ready(Ok(()))).await?;
        Ok(marks::mark_started(self.data_dir)?)
    }

    fn wal_option(&self) -> Vec<String> {
        let places = self.machine.wal.iter();
        places
            .map(|it| format!("--waldir={}", it.display()))
            .collect()
    }

    async fn initdb(&self) -> Result<()> {
        let (settings, words) = (&self.settings, self.wal_option());
        let create = async { Ok(bootstrap::initdb(settings, &Value::Null, &words).await?) };
        operations::bootstrap(settings, create, ready(Ok(()))).await
    }

    async fn replace(&self, why: Removal) -> Result<()> {
        operations::prepare_replacement(&self.settings, ready(())).await;
        self.clone_into(self.data_dir, Some(why)).await
    }

    async fn clone_into(&self, dir: &Path, replace: Option<Removal>) -> Result<()> {
        let mut methods = vec![Method::BaseBackup(self.wal_option())];
        if self.operation == Operation::Overwrite {
            let script = CustomMethod {
                command: "fails-half-way".to_owned(),
                keep_data: true,
                ..CustomMethod::default()
            };
            methods.insert(0, Method::Custom(script));
        }
        let source = Source {
            conninfo: Conninfo::default(),
            passwords: None,
            version: VERSION,
            sql: None,
        };
        let request = CloneRequest {
            settings: &settings_of(dir),
            scope: "demo",
            methods: &methods,
            source: Some(&source),
            replace,
            keep_replaced: Some(u64::MAX),
            forgets_archive: false,
            membership: Some("Old"),
            only_if_kept: self.operation == Operation::Unrewindable && replace.is_some(),
            system_id: None,
            progress: &Progress::default(),
        };
        Box::pin(clone::clone(&request)).await?;
        Ok(())
    }

    async fn upgrade(&self) -> Result<()> {
        upgrade::begin(self.data_dir).await?;
        let prepared = json!({"old_programs": "old", "new_programs": "new", "founder": "postgres"});
        let prepared = serde_json::from_value(prepared)?;
        operations::upgrade(&self.settings, &prepared, &old_id(), ready(Ok(()))).await
    }
}
