//! Prepares a data directory to follow a leader: crash recovery, the comparison of histories, and pg_rewind.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{anyhow, bail};
use howdah_core::ha::observation::{Divergence, JobEnd, Source, Upstream};
use howdah_postgres::comparison::{self, Relation, Server};
use howdah_postgres::creation::clone;
use howdah_postgres::directory::former_primary;
use howdah_postgres::files::conninfo::Conninfo;
use howdah_postgres::files::write;
use howdah_postgres::rewind::discarded::Discarded;
use howdah_postgres::rewind::{self, Obstacle, RewindError, RewindRequest};
use howdah_postgres::server::stop::{self, Mode};
use howdah_postgres::wal::history;
use howdah_postgres::wal::missing_wal::{self, MissingWal};
use howdah_postgres::{directory, operations};

use super::meter::metered;
use super::{ARCHIVE_COMMAND_TIMEOUT, JobContext, SessionShutdown, passwords};
use crate::host::instance::callbacks::CallbackState;
use crate::host::instance::plan::{StartAs, address_of};
use crate::host::job::{Ended, Reporter};

/// WAL that the archive has not supplied after this many further attempts counts as gone, so that the member is cloned again.
const ARCHIVE_RETRIES: u32 = 3;
const ARCHIVE_RETRY_DELAY: Duration = Duration::from_secs(10);

impl JobContext {
    pub(super) async fn crash_recovery(&self) -> anyhow::Result<Ended> {
        directory::check_startable(&self.settings().data_dir)?;
        stop::kill_leftovers(self.settings()).await;
        self.archive_waiting(ARCHIVE_COMMAND_TIMEOUT).await;
        operations::recover_crash(self.settings()).await?;
        Ok(JobEnd::Done.into())
    }

    /// Compares histories (spec/ha.md §15, spec/postgres-management.md §10.3).
    pub(super) async fn check_divergence(&self, with: &Upstream) -> anyhow::Result<Ended> {
        let name = self.source_of(with)?;
        let address = address_of(with)
            .ok_or_else(|| anyhow!("{name} has no address to compare histories with"))?;
        let running = self.postmaster().is_some();
        let server = match running {
            true => Server::Running {
                replayed: self.replayed,
            },
            false => Server::Stopped {
                delays_replay: self.delays_replay(with),
            },
        };
        let compared = comparison::check(self.settings(), self.version, &address, server).await;
        let divergence = match compared.relation {
            Relation::Same { reason } => {
                tracing::info!(leader = %name, "histories agree: {reason}");
                Divergence::Prefix { of: name }
            }
            Relation::Diverged {
                reason,
                is_rewindable,
            } => {
                tracing::warn!(leader = %name, "histories have diverged: {reason}");
                Divergence::Diverged {
                    from: name,
                    detail: reason,
                    is_rewindable,
                }
            }
            Relation::Undecided { reason } => {
                bail!("cannot compare histories with {name} yet: {reason}")
            }
        };
        let agrees = matches!(divergence, Divergence::Prefix { .. });
        if agrees {
            directory::left_behind::unmark(&self.settings().data_dir)?;
        }
        if let Some(skipped) = compared.skipped.as_ref().filter(|_| agrees) {
            skipped.check_room(self.settings())?;
            if let Err(error) = skipped.fetch(self.settings(), self.version, &address).await {
                tracing::warn!(
                    "cannot copy the first WAL segment of the leader's timeline, so PostgreSQL may restart once before it follows: {error:#}"
                );
            }
        }
        if agrees && !running {
            // The server would take the newest of them for its target.
            for timeline in &compared.abandoned {
                std::fs::remove_file(history::history_file(
                    self.settings(),
                    self.version,
                    *timeline,
                ))?;
            }
        }
        let missing_wal = match running && agrees && compared.is_segments_behind {
            true => self.missing_wal(with).await,
            false => None,
        };
        let (settings, abandoned) = (self.settings(), &compared.abandoned);
        Ok(Ended {
            divergence: Some(divergence),
            missing_wal,
            is_astray: running
                && agrees
                && history::awaits_abandoned(settings, self.version, abandoned),
            ..JobEnd::Done.into()
        })
    }

    fn delays_replay(&self, of: &Upstream) -> bool {
        let (recovery, _) = self.plan.recovery(self.version.first_of_major(), of);
        let delay = recovery.parameters.get("recovery_min_apply_delay");
        delay.is_some_and(|delay| delay.contains(|digit| matches!(digit, '1'..='9')))
    }

    /// Checks whether the upstream has removed the WAL that this standby needs next. Histories are compared while a standby does not stream, and
    /// PostgreSQL reports this permanent cause only in its log.
    async fn missing_wal(&self, leader: &Upstream) -> Option<MissingWal> {
        let source = self.restart_upstream.as_ref().unwrap_or(leader);
        let address = address_of(source)?;
        match missing_wal::look(self.settings(), self.version, &address).await {
            Ok(missing) => missing,
            Err(error) => {
                tracing::debug!("cannot check whether the next required WAL is available: {error}");
                None
            }
        }
    }

    /// Returns the `restore_command` for a rewind. From version 13, pg_rewind runs it itself and reads it from the target's files. A former primary's
    /// files lack a standby's recovery settings, so the command is written there.
    async fn restore_command_for_rewind(&self, from: &Upstream) -> anyhow::Result<Option<String>> {
        let (recovery, _) = self.plan.recovery(self.version.first_of_major(), from);
        let command = recovery.parameters.get("restore_command");
        let Some(command) = command.filter(|command| !command.is_empty()) else {
            // Before version 12, `restore_command` is not a server setting.
            return Ok(match self.version.at_least(12) {
                true => self.setting_of_server("restore_command").await,
                false => None,
            });
        };
        if self.version.at_least(13) {
            let mut layout = self
                .plan
                .layout(self.version, &StartAs::RunningPrimary, None);
            let parameters = &mut layout.wanted.parameters;
            parameters.set("restore_command", command);
            write::write(self.settings(), &layout.wanted)?;
        }
        Ok(Some(command.to_owned()))
    }

    /// Whether the commits after the fork must outlast the repair: the user has not asked for rewinds, and this member has acknowledged them without
    /// `leader`. Commits never wait for the primary of another site.
    fn keeps_lost_commits(&self, leader: &Upstream) -> bool {
        let Some(timeline) = self.was_primary_on else {
            return false;
        };
        // After a crash that follows a promotion at once, the control file still has the timeline before.
        let was_asynchronous =
            former_primary::read_asynchronous(&self.settings().data_dir) >= Some(timeline);
        self.plan.effective.keep_lost_commits
            && (was_asynchronous
                || !self.plan.synchronous
                || matches!(leader, Upstream::Remote { .. }))
    }

    /// Renames the stopped server's directory, if a clone can take its place. The error is the reason why it stays.
    async fn set_data_aside(&self, discarded: &Discarded) -> Result<PathBuf, String> {
        if self.plan.is_paused {
            return Err("no member is cloned while the cluster is paused".to_owned());
        }
        let limit = (self.plan.effective.keep_diverged).ok_or("postgresql.keep_diverged is off")?;
        // The WAL has just been archived.
        operations::prepare_replacement(self.settings(), std::future::ready(())).await;
        discarded.set_data_aside(&self.settings().data_dir, limit)
    }

    /// Rewinds the server, or sets its data aside if that would erase commits which must be kept.
    pub(super) async fn rewind(
        &self,
        from: &Upstream,
        reporter: &Reporter,
    ) -> anyhow::Result<Ended> {
        let address = address_of(from).ok_or_else(|| anyhow!("no address to rewind from"))?;
        let settings = &*self.settings().towards(&address);
        let credentials = settings.rewind_credentials(self.version);
        match rewind::source_is_ready(settings, self.version, &address).await {
            Ok(true) => {}
            Ok(false) => {
                bail!(
                    "{} has not written a checkpoint of its timeline yet",
                    self.source_of(from)?
                )
            }
            Err(error) => bail!(
                "{} cannot be a rewind source now: {error}",
                self.source_of(from)?
            ),
        }
        if let Some(postmaster) = self.postmaster() {
            self.stop_server(
                &postmaster,
                Mode::Fast,
                None,
                SessionShutdown::Immediate,
                &mut (),
            )
            .await?;
            self.caller.run_callback(&self.plan, CallbackState::stopped);
        }
        let first = "first archiving the WAL that this member has left, for up to ten minutes";
        reporter.send_modify(|it| it.text = Some(first.to_owned()));
        self.archive_waiting(ARCHIVE_COMMAND_TIMEOUT).await;
        reporter.send_modify(|it| it.text = None);
        let discarded = Discarded::find(settings, self.version, &address).await?;
        if discarded.may_have_commits() && self.keeps_lost_commits(from) {
            match self.set_data_aside(&discarded).await {
                // The member is cloned next, like any other with an empty directory.
                Ok(kept) => {
                    tracing::warn!(
                        "the cluster lacks {discarded}, which this member may have acknowledged as the leader. Its data is kept in {}, and it is cloned again",
                        kept.display()
                    );
                    return Ok(Ended {
                        divergence: Some(Divergence::Unchecked),
                        ..JobEnd::Done.into()
                    });
                }
                Err(reason) => keep_wal(&discarded, &reason),
            }
        }
        let source = Conninfo::new(&address, credentials, &settings.database, self.version);
        let lines = passwords(&address, credentials);
        let (options, problems) = rewind::options(&self.plan.effective.rewind);
        for problem in problems {
            tracing::warn!("{problem}");
        }
        let restore_command = self.restore_command_for_rewind(from).await?;
        let request = RewindRequest {
            settings,
            version: self.version,
            source: &source,
            passwords: lines.as_ref(),
            options: &options,
            restore_command: restore_command.as_deref(),
        };
        tracing::info!(from = %self.source_of(from)?, "running pg_rewind");
        match discarded.may_have_commits() {
            true => tracing::warn!("the rewind discards {discarded}"),
            false => tracing::info!("the rewind discards {discarded}"),
        }
        let progress = clone::Progress::default();
        let rewinding = async {
            let effective = &self.plan.effective;
            let clones_at_once = effective.remove_data_directory_on_rewind_failure
                || effective.remove_data_directory_on_diverged_timelines;
            for _ in 0..if clones_at_once { 0 } else { ARCHIVE_RETRIES } {
                match operations::rewind(&request, &progress).await {
                    Ok(Err(RewindError::Failed {
                        obstacle: Obstacle::WalIsNotSupplied,
                        may_have_changed_files: false,
                        ..
                    })) => {
                        tracing::info!(
                            "the archive has not supplied WAL that pg_rewind needs; trying again"
                        );
                        tokio::time::sleep(ARCHIVE_RETRY_DELAY).await;
                    }
                    ended => return ended,
                }
            }
            operations::rewind(&request, &progress).await
        };
        let look = async || Some(progress.bytes());
        match metered("rewinding", reporter, look, rewinding).await? {
            Ok(()) => {
                let of = self.source_of(from)?;
                Ok(Ended {
                    divergence: Some(Divergence::Prefix { of }),
                    ..JobEnd::Done.into()
                })
            }
            // pg_rewind did not run, so these errors do not show whether the directory can be rewound.
            Err(
                error @ (RewindError::NoRoom { .. }
                | RewindError::OtherSystem { .. }
                | RewindError::NotRun(_)
                | RewindError::File(_)),
            ) => Err(error.into()),
            Err(error @ (RewindError::Failed { .. } | RewindError::NothingFound { .. })) => {
                let is_permanent = !matches!(
                    error,
                    RewindError::Failed {
                        obstacle: Obstacle::Other,
                        ..
                    }
                );
                let from = self.source_of(from)?;
                Ok(Ended {
                    divergence: Some(Divergence::RewindFailed { from, is_permanent }),
                    ..JobEnd::Failed(error.to_string()).into()
                })
            }
        }
    }

    fn source_of(&self, upstream: &Upstream) -> anyhow::Result<Source> {
        upstream
            .source()
            .ok_or_else(|| anyhow!("there is no server to compare histories with"))
    }
}

/// Keeps the diverged WAL of a directory that cannot be set aside for this `reason`. A failure is only logged, because the member must not stay down.
fn keep_wal(discarded: &Discarded, reason: &str) {
    match discarded.copy_wal() {
        Ok(kept) => tracing::warn!(
            "this member has commits that the cluster lacks, and its data cannot be set aside: {reason}. Their WAL is kept in {}; read it with pg_waldump, and then delete it",
            kept.display()
        ),
        Err(error) => tracing::error!(
            "this member has commits that the cluster lacks, and neither its data nor their WAL can be kept: {reason}; {}. Clients must repeat the work of that period",
            howdah_support::causes::line(&error)
        ),
    }
}
