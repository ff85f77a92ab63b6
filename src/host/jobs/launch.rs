//! Starts and restarts PostgreSQL, as a primary or as a standby.

use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Error, bail};
use howdah_backup::options::is_fetch;
use howdah_backup::task::ownership::close_gate;
use howdah_config::{masking, secrets, server_files};
use howdah_core::ha::decision::Data;
use howdah_core::ha::observation::{JobEnd, Upstream};
use howdah_core::mutex::lock;
use howdah_core::types::Timeline;
use howdah_core::wal::comparison::has_what_it_sent;
use howdah_core::wal::replayed::Replayed;
use howdah_postgres::directory::{self, former_primary};
use howdah_postgres::files::params::PendingRestart;
use howdah_postgres::files::write::{self, Recovery};
use howdah_postgres::files::{conninfo, locales};
use howdah_postgres::process::Postmaster;
use howdah_postgres::process::hooks::Event;
use howdah_postgres::process::start::{self, Output, StartError};
use howdah_postgres::process::start_log::{self, Tap};
use howdah_postgres::protocol::ready::{self, Readiness};
use howdah_postgres::server::needs::Needs;
use howdah_postgres::server::skipped_history;
use howdah_postgres::server::stop::{self, Mode};
use howdah_postgres::upgrade::marks;
use howdah_postgres::wal::content::LocalWal;
use howdah_postgres::wal::{logical_slot_files, records, silent_archive};
use howdah_postgres::{comparison, control, operations};
use howdah_support::causes::PRINTED;
use howdah_support::{clock, remedies};

use super::preparing::PREPARATION_TIMEOUT;
use super::{ARCHIVE_COMMAND_TIMEOUT, JobContext, STANDBY_START_TIMEOUT, SessionShutdown};
use crate::host::instance::callbacks::CallbackState;
use crate::host::instance::extensions;
use crate::host::instance::lineage::remote_timeline;
use crate::host::instance::plan::{Layout, StartAs};
use crate::host::job::{Ended, Reporter};

/// How long the log of a server that has given up may take to end.
const LAST_WORDS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the log of a standby that keeps ending is read after its start.
const REPLAY_WATCH_TIME: Duration = Duration::from_secs(3);

impl JobContext {
    /// The plan's layout, with the libraries that the data's own files preload. This job may have brought those files after the plan was made.
    pub(super) fn layout_for_this_data(
        &self,
        way: &StartAs<'_>,
        limits: Option<control::Limits>,
    ) -> Layout {
        let mut plan = (*self.plan).clone();
        let effective = &mut plan.effective;
        effective.extensions.in_files =
            extensions::read_files(self.settings(), effective.custom_conf.as_deref());
        effective.end_command_in_files = crate::host::instance::server_files::end_command(
            self.settings(),
            effective.custom_conf.as_deref(),
        );
        let level = effective.parameters.get("wal_level");
        if !level.is_some_and(|it| it.eq_ignore_ascii_case("logical"))
            && let Some(slot) = logical_slot_files::first(&self.settings().data_dir)
        {
            tracing::warn!(
                "starting with wal_level = logical, without which PostgreSQL refuses to start while the logical slot {slot} exists; drop the slot to lower wal_level"
            );
            effective.parameters.set("wal_level", "logical");
        }
        if let Some((name, value)) = directory::syncing::server_setting(&self.settings().data_dir)
            && effective.parameters.get(name).is_none()
        {
            effective.parameters.set(name, value);
        }
        plan.layout(self.version, way, limits)
    }

    /// Writes the files and starts the server; returns when it accepts connections.
    pub(super) async fn start(
        &self,
        way: &StartAs<'_>,
        limit: Duration,
    ) -> anyhow::Result<PendingRestart> {
        let settings = self.settings();
        let limits = control::read(settings)
            .await
            .ok()
            .map(|control| control.limits);
        let layout = self.layout_for_this_data(way, limits);
        self.launch(&layout, limit).await?;
        Ok(layout.raised)
    }

    /// Starts the postmaster. A primary accepts writes as soon as it is up, so nothing slow may come between the lease check and the start. Returns
    /// the outer `Err` if the lease is lost or the job was cancelled.
    fn begin(
        &self,
        layout: &Layout,
        tap: Option<&OwnedFd>,
    ) -> anyhow::Result<Result<Postmaster, StartError>> {
        let standby = directory::is_standby(&self.settings().data_dir);
        self.clearance.check_start(standby).map_err(Error::msg)?;
        Ok(start::start_logging_to(
            self.settings(),
            &layout.arguments,
            layout.output,
            tap.map(AsFd::as_fd),
        ))
    }

    pub(super) async fn launch(&self, layout: &Layout, limit: Duration) -> anyhow::Result<()> {
        let settings = self.settings();
        let began = UNIX_EPOCH + Duration::from_millis(clock::wall().0.unsigned_abs());
        // A new cluster's first server gets no second start.
        let is_first = layout.output == Output::StandardOutput;
        let (mut tap, log) = match self.has_failed_to_start || self.keeps_ending || is_first {
            true => Tap::open(layout.output).await.ok().unzip(),
            false => (None, None),
        };
        let postmaster = self.spawn_logging_to(layout, log).await?;
        let listening = async {
            if let Some(tap) = &mut tap {
                tap.follow().await;
            }
            std::future::pending().await
        };
        let readiness = tokio::select! {
            readiness = tokio::time::timeout(limit, ready::wait(settings, &postmaster)) => readiness,
            never = listening => never,
        };
        // A standby accepts connections before its replay gets to the record that ends it.
        if self.keeps_ending
            && matches!(readiness, Ok(Readiness::Accepting | Readiness::Standby))
            && let Some(tap) = &mut tap
            && tokio::time::timeout(REPLAY_WATCH_TIME, tap.follow())
                .await
                .is_ok()
            && let Some(reason) = start_log::reason(Some(tap), &settings.data_dir, began)
        {
            bail!(
                "PostgreSQL keeps ending right after its start{}",
                self.explained(&reason)
            );
        }
        match readiness {
            Ok(Readiness::Accepting | Readiness::Standby) => Ok(self.back_up(layout)?),
            Ok(Readiness::Stopping | Readiness::Exited) => {
                if let Some((setting, locale)) = locales::missing(settings).await {
                    bail!(
                        "PostgreSQL ended while starting: this system has no locale {locale:?}, which the data directory names ({setting}). \
                         Add it to the image, or set {setting} to one that `locale -a` lists"
                    );
                }
                if let Some(tap) = &mut tap {
                    let _ = tokio::time::timeout(LAST_WORDS_TIMEOUT, tap.follow()).await;
                }
                match start_log::reason(tap.as_ref(), &settings.data_dir, began) {
                    Some(reason) => {
                        bail!("PostgreSQL ended while starting{}", self.explained(&reason))
                    }
                    None => bail!(
                        "PostgreSQL ended while starting; its reason is in its log output above"
                    ),
                }
            }
            Err(_) => bail!(
                "PostgreSQL is not ready after {} s; it is still starting",
                limit.as_secs()
            ),
        }
    }

    /// PostgreSQL's reason with its remedy, to follow a sentence. Anyone may read a failure, so a reason with a secret is only for the log.
    fn explained(&self, reason: &str) -> String {
        let settings = self.settings();
        let files = [
            settings.config_file(),
            settings.data_dir.join("postgresql.auto.conf"),
        ];
        let statements = Vec::from_iter(files.iter().flat_map(|it| server_files::read(it)));
        let hba = statements.iter().rfind(|it| it.name == "hba_file");
        let rules = hba.and_then(|it| std::fs::read(settings.data_dir.join(&it.value)).ok());
        let is_secret = masking::is_repeated_in(
            reason,
            &statements,
            &String::from_utf8_lossy(&rules.unwrap_or_default()),
        );
        let separator = if is_secret { PRINTED } else { ": " };
        format!("{separator}{}", remedies::added_to(reason))
    }

    /// Backs up the configuration files, which are known to be good once the server has started.
    fn back_up(&self, layout: &Layout) -> Result<(), write::FileError> {
        let custom = layout.wanted.custom_conf.is_some();
        write::back_up(self.settings(), &layout.wanted.parameters, custom)
    }

    /// Writes the files and starts the postmaster.
    pub(super) async fn spawn_postmaster(&self, layout: &Layout) -> anyhow::Result<Postmaster> {
        self.spawn_logging_to(layout, None).await
    }

    async fn spawn_logging_to(
        &self,
        layout: &Layout,
        tap: Option<OwnedFd>,
    ) -> anyhow::Result<Postmaster> {
        let settings = self.settings();
        // Take the lock again, because a tool may have recreated the directory.
        let lock = self.lock.take(settings);
        operations::prepare_start(&settings.data_dir, self.version, lock).await?;
        for problem in &layout.problems {
            tracing::warn!("{problem}");
        }
        directory::ensure_support(
            settings,
            layout.wanted.parameters.get("stats_temp_directory"),
        )?;
        write::restore(
            settings,
            &layout.wanted.parameters,
            layout.wanted.custom_conf.is_some(),
        )?;
        if let Some(file) = write::supply_hba(settings, &layout.wanted)? {
            let file = file.display();
            tracing::warn!(
                "there was no {file}: wrote one that allows password logins from anywhere"
            );
        }
        write::write(settings, &layout.wanted)?;
        let takes_histories = match &layout.wanted.recovery {
            Recovery::Set(recovery) => recovery.parameters.get("restore_command").is_some(),
            Recovery::Untouched => true,
            Recovery::Removed | Recovery::Promoted(_) => false,
        };
        let newest = match takes_histories {
            true => self.newest_history().await,
            false => None,
        };
        write::limit_histories(settings, newest)?;
        skipped_history::remove_unused(settings, self.version)
            .context("remove an unused history file")?;
        // Copy the generated passwords into the data directory: a rewind removes that copy, and the volume may be all that survives this container.
        if let Err(error) = secrets::keep_with_data(&settings.data_dir) {
            tracing::warn!("cannot store the generated passwords with the data: {error}");
        }
        let layout = &self.with_room_for_the_data(layout).await;
        if let Some(Err(error)) = self
            .plan
            .backup
            .as_ref()
            .map(|_| close_gate(&settings.data_dir))
        {
            tracing::warn!("PostgreSQL may archive before the stanza's owner is checked: {error}");
        }
        marks::mark_started(&settings.data_dir)?;
        let postmaster = match self.begin(layout, tap.as_ref())? {
            Err(StartError::Survivors(_)) => {
                stop::kill_leftovers(settings).await;
                self.begin(layout, tap.as_ref())??
            }
            started => started?,
        };
        self.server.started(&postmaster);
        if let Err(error) = self.guard.watch(postmaster.pid()) {
            tracing::warn!("{error}");
        }
        Ok(postmaster)
    }

    /// Raises the limits with which the server would refuse to start. Its configuration files must have been written.
    async fn with_room_for_the_data(&self, layout: &Layout) -> Layout {
        let (settings, mut layout) = (self.settings(), layout.clone());
        let needs = Needs::to_start(&settings.data_dir);
        for (name, value) in needs.raise(settings, &mut layout.arguments).await {
            tracing::warn!(
                "starting with {name} = {value}, which the data directory needs although less is configured; raise it with `patronictl edit-config`"
            );
        }
        layout
    }

    /// The newest timeline that the server may follow on its own. The server chooses a timeline when it starts, so a remote server whose timeline is
    /// still unknown is asked first.
    async fn newest_history(&self) -> Option<Timeline> {
        let standby = self.plan.standby_cluster.as_ref();
        match (self.newest_history, standby.and_then(|it| it.host.clone())) {
            (None, Some(host)) => {
                let remote = conninfo::Upstream {
                    host,
                    port: standby.and_then(|it| it.port.clone()).unwrap_or_default(),
                    dbname: None,
                };
                remote_timeline(self.settings(), &remote).await
            }
            (known, _) => known,
        }
    }

    /// Refuses data that lacks WAL which this server has sent to a standby, as a disk does that has come back from a snapshot.
    async fn check_has_what_it_sent(&self) -> anyhow::Result<()> {
        let Some(sent) = self
            .sent_to_standbys
            .filter(|_| self.version >= records::READABLE_SINCE)
        else {
            return Ok(());
        };
        let control = control::read(self.settings()).await?;
        let wal = LocalWal::of(
            self.settings(),
            self.version,
            &control,
            control.latest_timeline(),
        );
        // The search near that position is quick, but finds nothing within a record that is longer than a segment.
        let near = std::iter::once_with(|| records::end_near(&wal, sent));
        let whole = std::iter::once_with(|| records::end_from(&wal, control.checkpoint));
        let reaches = near.chain(whole).flatten().map(|end| end.reach);
        if !has_what_it_sent(sent, control.checkpoint, reaches) {
            bail!(
                "a standby has WAL up to {sent} that this data directory lacks, so it may be from a snapshot; not starting PostgreSQL as a primary. \
                 If no member takes over, choose one with `patronictl failover`"
            );
        }
        Ok(())
    }

    pub(super) async fn start_primary(
        &self,
        limit: Duration,
        reporter: &Reporter,
    ) -> anyhow::Result<Ended> {
        self.check_has_what_it_sent().await?;
        self.check_archive_ends_here().await?;
        self.rebuild_before_first_client(limit, reporter).await?;
        let raised = self.start(&StartAs::Primary, limit).await?;
        Ok(Ended {
            raised: Some(raised),
            ..JobEnd::Done.into()
        })
    }

    pub(super) async fn start_standby(&self, of: &Upstream) -> anyhow::Result<Ended> {
        let data_dir = &self.settings().data_dir;
        // A rewind or a clone may have replaced the WAL since the server last ran.
        *lock(&self.last_replayed) = None;
        match (of, self.was_primary_on) {
            (Upstream::Nobody, Some(timeline)) => {
                former_primary::write(data_dir, &self.plan.me, timeline)?;
            }
            (Upstream::Nobody, None) => {}
            (Upstream::Member { .. } | Upstream::Remote { .. }, _) => {
                // A standby does not archive what a crash has left.
                if !directory::is_standby(data_dir) {
                    self.archive_waiting(ARCHIVE_COMMAND_TIMEOUT).await;
                }
                former_primary::remove(data_dir)?;
                self.remember_end_of_wal().await;
            }
        }
        let limit = self.settings().pg_ctl_timeout.max(STANDBY_START_TIMEOUT);
        let way = StartAs::Standby(of);
        let raised = tokio::select! {
            raised = self.start(&way, limit) => raised?,
            never = self.pass_hung_archive(of) => match never {},
        };
        Ok(Ended {
            raised: Some(raised),
            follows: Some(of.clone()),
            ..JobEnd::Done.into()
        })
    }

    /// Keeps a hung archive from holding up the start of a standby that can stream from a member.
    async fn pass_hung_archive(&self, of: &Upstream) -> ! {
        // A restored backup needs the archive, however slow that is. A clone or a rewind has brought its WAL.
        let needs_archive = directory::lacks_first_wal(&self.settings().data_dir);
        while self.plan.backup.is_some() && !needs_archive && matches!(of, Upstream::Member { .. })
        {
            tokio::time::sleep(Duration::from_secs(1)).await;
            if let Some(postmaster) = self.postmaster() {
                silent_archive::make_way_for_streaming(&postmaster, is_fetch, async || true).await;
                break;
            }
        }
        std::future::pending().await
    }

    /// Remembers the WAL that the stopped server is going to replay, before an upstream can overwrite it.
    async fn remember_end_of_wal(&self) {
        let control = control::read(self.settings()).await.ok();
        let control = control.filter(|_| !self.settings().data_dir.join("backup_label").exists());
        let end = control.and_then(|it| comparison::end_of_wal(self.settings(), self.version, &it));
        let replayed = end.and_then(|(wal, end)| Replayed::up_to(&wal, &wal, end.last.next, true));
        *lock(&self.last_replayed) = replayed;
    }

    pub(super) async fn restart_to_follow(
        &self,
        of: &Upstream,
        reporter: &Reporter,
    ) -> anyhow::Result<Ended> {
        if let Some(postmaster) = self.postmaster() {
            self.prepare_stop(PREPARATION_TIMEOUT, reporter).await;
            let sessions = SessionShutdown::Drained;
            self.stop_server(&postmaster, Mode::Fast, None, sessions, &mut ())
                .await?;
        }
        self.caller.known().starting(Event::OnRestart);
        self.start_standby(of).await
    }

    pub(super) async fn restart(
        &self,
        limit: Duration,
        data: Data,
        reporter: &Reporter,
    ) -> anyhow::Result<Ended> {
        let standby = directory::is_standby(&self.settings().data_dir);
        if let Some(postmaster) = self.postmaster() {
            self.prepare_stop(PREPARATION_TIMEOUT, reporter).await;
            let sessions = match data {
                Data::Upgraded => SessionShutdown::DrainedForUpgrade,
                Data::Present | Data::Restored | Data::OnNewTimeline => SessionShutdown::Drained,
            };
            self.stop_server(&postmaster, Mode::Fast, None, sessions, &mut ())
                .await?;
        }
        reporter.send_if_modified(|report| !std::mem::replace(&mut report.is_prepared, true));
        let exchanged = match data {
            Data::Present => Ok(()),
            Data::Restored => self.take_restored_files().await,
            Data::Upgraded => self.upgrade().await,
            Data::OnNewTimeline => self.turn_into_standby().await,
        };
        // The loop starts these servers: an upgraded one once the cluster knows which data it succeeds, and a standby in order to promote it.
        if exchanged.is_ok() && matches!(data, Data::Upgraded | Data::OnNewTimeline) {
            self.caller.run_callback(&self.plan, CallbackState::stopped);
            return Ok(JobEnd::Done.into());
        }
        let way = match (&self.restart_upstream, standby) {
            (_, false) => StartAs::Primary,
            (Some(upstream), true) => StartAs::Standby(upstream),
            (None, true) => StartAs::AnyStandby,
        };
        self.caller.known().starting(Event::OnRestart);
        // If the exchange failed, start with the old data and report the error afterwards.
        let raised = self.start(&way, limit).await?;
        exchanged?;
        Ok(Ended {
            raised: Some(raised),
            ..JobEnd::Done.into()
        })
    }
}
