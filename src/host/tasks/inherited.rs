//! Keeps the WAL that this standby may inherit (`postgres::wal::unarchived`), and archives what this primary has inherited
//! (`postgres::wal::inherited`).
//!
//! The archive may have a segment already, and a command that refuses a second copy fails just as it does in an outage. So a refused segment is
//! compared with what `restore_command` supplies. If that proves nothing while the archive takes other files, the segment is set aside, where it
//! holds nothing up, and is offered again from time to time.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::Context;
use crate::backup::options::PROGRAM;
use crate::clock;
use crate::host::log_dedup::LogDedup;
use crate::postgres::Settings;
use crate::postgres::process::output::in_message;
use crate::postgres::sql::Target;
use crate::postgres::wal::spare::{REFUSED_BYTES, Spares};
use crate::postgres::wal::unarchived::{Standby, Standbys};
use crate::postgres::wal::{self, archive, archiver, inherited};
use crate::support::causes;
use crate::types::{Moment, PgState};
use crate::view::node::NodeView;

/// How long the former leader may go on archiving while it shuts down, before this member does the same work beside it.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the search for a missing segment waits for standbys that cannot be asked.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(300);

/// How long a command may take for one segment.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

/// A segment is set aside once it has been refused this many times, each time after the archive has taken another file.
const REFUSALS: u32 = 3;

/// The first and the longest delay before the segments that are set aside are offered again.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(3600));

const ARCHIVER_QUERY: &str = "SELECT pg_catalog.current_setting('archive_command'),
    EXISTS (SELECT FROM pg_catalog.pg_settings WHERE name = 'archive_library' AND setting <> ''), archived_count FROM pg_catalog.pg_stat_archiver";

/// A member's part for the archive.
#[derive(Debug, Clone)]
pub(in crate::host) enum Duty {
    /// This member cannot inherit any WAL.
    KeepNothing,
    Keep(Box<Standby>),
    Archive {
        /// Whom to ask for missing segments, or `None` if no inherited WAL is left.
        inherited: Option<Box<Standbys>>,
        /// The command of this cluster's standbys.
        restore_command: Option<String>,
    },
}

/// Does each duty that the loop sends, until the agent ends.
pub(in crate::host) async fn archive(mut duties: watch::Receiver<Option<Duty>>, context: Context) {
    let (mut heir, mut logged) = (Heir::default(), LogDedup::default());
    while duties.changed().await.is_ok() {
        let duty = duties.borrow_and_update().clone();
        let (settings, mut view) = (context.settings(), context.view.clone());
        if !matches!(duty, None | Some(Duty::Archive { .. })) {
            heir = Heir::default();
        }
        let (done, failure) = match duty {
            None => continue,
            Some(Duty::KeepNothing) => {
                let clear =
                    |data: &Path, _: &str| Spares::unarchived(&wal::directory_of(data)).clear();
                let done = beside(&settings.data_dir, "", clear).await;
                (done, "cannot remove the copies of unarchived WAL")
            }
            Some(Duty::Keep(standby)) => tokio::select! {
                biased;
                _ = view.wait_for(|view| view.state != PgState::Running || view.is_leader(clock::now())) => continue,
                done = standby.keep(&settings, || duties.has_changed().unwrap_or(true)) => {
                    (done, "a failover may leave a gap in the archive, because this standby does not keep all unarchived WAL")
                }
            },
            Some(Duty::Archive {
                inherited,
                restore_command,
            }) => tokio::select! {
                done = heir.work(&context, inherited.as_deref(), restore_command.as_deref()) => (done, "WAL of the last leader is waiting to be archived"),
                _ = view.wait_for(|view| !view.takes_writes(clock::now())) => continue,
            },
        };
        match done.map_err(|error| causes::line(&error)) {
            Ok(()) => logged.forget(),
            Err(line) if logged.is_new_line(&line) => tracing::warn!("{failure}: {line}"),
            Err(_) => {}
        }
    }
}

fn is_anybody_stopping(view: &NodeView) -> bool {
    let cluster = view.current_cluster(clock::now());
    let mut members = cluster.iter().flat_map(|cluster| cluster.members.values());
    members.any(|it| it.state == Some(PgState::Stopping))
}

/// The time of the last attempt, and the delay until the next.
#[derive(Default)]
struct Retries(Option<(Moment, Duration)>);

impl Retries {
    /// Counts an attempt if one is due.
    fn is_due(&mut self, now: Moment) -> bool {
        let is_due = self.0.is_none_or(|(at, delay)| now >= at + delay);
        if is_due {
            let delay = self.0.map_or(RETRY_DELAYS.0, |(_, delay)| delay * 2);
            self.0 = Some((now, delay.min(RETRY_DELAYS.1)));
        }
        is_due
    }
}

/// What has been learnt about the archive since the first refusal.
#[derive(Default)]
struct Heir {
    /// How many files PostgreSQL's archiver had archived at the last round.
    archived: Option<i64>,
    /// The archive has taken a file from this task since the last round began.
    has_delivered: bool,
    refusals: BTreeMap<String, u32>,
    /// When to offer the segments that are set aside.
    retries: Retries,
    /// When the search for missing segments began.
    searches_since: Option<Moment>,
}

/// What `restore_command` says about a segment.
#[derive(Debug, PartialEq, Eq)]
enum Copy {
    Same,
    Different,
    Absent,
    /// There is no such command.
    Unknown,
}

impl Copy {
    /// Whether a segment that `command` has refused is archived nonetheless.
    fn is_proof(&self, command: &str) -> bool {
        // pgBackRest accepts a second copy. It refuses one that it can supply only if another of its repositories fails.
        *self == Copy::Same && !command.contains(PROGRAM)
    }
}

async fn beside<T: Send + 'static>(
    wal: &Path,
    name: &str,
    work: fn(&Path, &str) -> std::io::Result<T>,
) -> anyhow::Result<T> {
    let name = name.to_owned();
    Ok(wal::beside(&wal.to_owned(), move |wal| work(wal, &name)).await?)
}

/// The `archive_command`, unless the server uses none, and the number of files that its archiver has archived.
async fn ask_archiver(settings: &Settings) -> anyhow::Result<(Option<String>, i64)> {
    let session = Target::local(settings).named("Patroni").connect().await?;
    let row = session.query_one(ARCHIVER_QUERY, &[]).await?;
    let (command, has_library): (String, bool) = (row.get(0), row.get(1));
    let command = Some(command).filter(|it| !has_library && !it.is_empty());
    Ok((command, row.get(2)))
}

/// Takes a refused segment out of the archiver's way, and keeps a copy of it.
fn set_aside(wal: &Path, name: &str) -> std::io::Result<()> {
    Spares::refused(wal).push(name, REFUSED_BYTES)?;
    inherited::mark_archived(wal, name)
}

/// Offers the segments that are set aside, and removes those that the archive takes or proves to have.
async fn offer_again(settings: &Settings, restore_command: Option<&str>) -> anyhow::Result<()> {
    let spares = Spares::refused(&wal::directory_of(&settings.data_dir));
    let place = &spares.directory;
    for name in wal::beside(&spares, Spares::segments).await? {
        let (Some(command), _) = ask_archiver(settings).await? else {
            break;
        };
        if offer(settings, place, &command, &name).await?.is_ok()
            || compare(settings, place, restore_command, &name)
                .await?
                .is_proof(&command)
        {
            tracing::info!(file = name, "archived WAL of the last leader");
            wal::beside(&spares, move |it| it.remove(&name)).await?;
        }
    }
    Ok(())
}

impl Heir {
    /// Does a primary's duty.
    async fn work(
        &mut self,
        context: &Context,
        inherited: Option<&Standbys>,
        restore_command: Option<&str>,
    ) -> anyhow::Result<()> {
        let (settings, now) = (context.settings(), clock::now());
        if let Some(standbys) = inherited {
            let mut view = context.view.clone();
            let alone = view.wait_for(|view| !is_anybody_stopping(view));
            let _late = timeout(PREDECESSOR_TIMEOUT, alone).await.is_err();
            let is_last_try = now.since(*self.searches_since.get_or_insert(now)) > SEARCH_TIMEOUT;
            if standbys.collect(&settings, is_last_try).await? {
                self.searches_since = None;
            }
            self.round(&settings, restore_command).await?;
            *self = Heir {
                searches_since: self.searches_since,
                ..Heir::default()
            };
            // The archiver may have given up on a segment that is out of its way since.
            spawn_blocking(move || archiver::wake(&settings)).await?;
        } else if self.retries.is_due(now) {
            offer_again(&settings, restore_command).await?;
        }
        Ok(())
    }

    /// Offers the inherited segments to the archive. Fails if one of them is left.
    async fn round(
        &mut self,
        settings: &Settings,
        restore_command: Option<&str>,
    ) -> anyhow::Result<()> {
        let (command, archived) = ask_archiver(settings).await?;
        let before = self.archived.replace(archived);
        let works = std::mem::take(&mut self.has_delivered)
            || before.is_some_and(|before| before < archived);

        let wal = wal::directory_of(&settings.data_dir);
        let mut left = None;
        for name in beside(&wal, "", |wal, _| inherited::waiting(wal)).await? {
            let Some(command) = &command else {
                beside(&wal, &name, inherited::pass_to_archiver).await?;
                continue;
            };
            let Err(refusal) = self.deliver(settings, command, &name).await? else {
                tracing::info!(file = name, "archived WAL of the last leader");
                continue;
            };
            let copy = compare(settings, &wal, restore_command, &name).await?;
            let refusals = self.refusals.entry(name.clone()).or_default();
            *refusals += u32::from(works && copy != Copy::Absent);
            if copy.is_proof(command) {
                beside(&wal, &name, inherited::mark_archived).await?;
                continue;
            }
            if *refusals >= REFUSALS {
                if copy == Copy::Different {
                    tracing::error!(
                        "{name} in the archive differs from this server's and may be incomplete: take a new backup"
                    );
                } else {
                    tracing::warn!(
                        "the archive accepts other files but refuses {name}; assuming that the last leader archived it, but keeping a copy to offer again"
                    );
                }
                beside(&wal, &name, set_aside).await?;
                continue;
            }
            if left.is_none()
                && let Some(later) = beside(&wal, &name, inherited::held_up_by).await?
            {
                let _refused = self.deliver(settings, command, &later).await?.is_err();
            }
            left.get_or_insert(format!("{name} is refused: {refusal}"));
            if copy == Copy::Absent || !(works || before.is_none()) {
                break;
            }
        }
        left.map_or(Ok(()), |reason| Err(anyhow::anyhow!(reason)))
    }

    /// Archives one file. The inner error is the command's complaint.
    async fn deliver(
        &mut self,
        settings: &Settings,
        command: &str,
        name: &str,
    ) -> anyhow::Result<Result<(), String>> {
        let wal = wal::directory_of(&settings.data_dir);
        if let Err(refusal) = offer(settings, &wal, command, name).await? {
            return Ok(Err(refusal));
        }
        self.has_delivered = true;
        beside(&wal, name, inherited::mark_archived).await.map(Ok)
    }
}

/// Runs the archive command for a file in the directory `wal`. The inner error is its complaint.
async fn offer(
    settings: &Settings,
    wal: &Path,
    command: &str,
    name: &str,
) -> anyhow::Result<Result<(), String>> {
    let output = archive::offer(settings, wal, command, name, sleep(COMMAND_TIMEOUT)).await?;
    let refusal = || format!("{} {}", output.status, in_message(output.complaint()));
    Ok(output.status.success().then_some(()).ok_or_else(refusal))
}

async fn compare(
    settings: &Settings,
    wal: &Path,
    restore_command: Option<&str>,
    name: &str,
) -> anyhow::Result<Copy> {
    /// PostgreSQL removes files with this prefix after a crash.
    const FETCHED: &str = "xlogtemp.howdah-compared";

    let Some(command) = restore_command.filter(|it| !it.is_empty()) else {
        return Ok(Copy::Unknown);
    };
    let late = sleep(COMMAND_TIMEOUT);
    if !archive::fetch(settings, command, name, &wal.join(FETCHED), late).await? {
        return Ok(Copy::Absent);
    }
    beside(wal, name, |wal, name| {
        let is_same = std::fs::read(wal.join(FETCHED))? == std::fs::read(wal.join(name))?;
        std::fs::remove_file(wal.join(FETCHED))?;
        Ok(if is_same { Copy::Same } else { Copy::Different })
    })
    .await
}
