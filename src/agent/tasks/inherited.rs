//! Archives the WAL that this primary has inherited (`postgres::wal::inherited`).
//!
//! The archive may have a segment already, and a command that refuses a second copy fails just as it does in an outage. So a refused segment is
//! compared with what `restore_command` supplies. Without that command, only one thing tells the two cases apart: the archive takes other files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::Context;
use crate::agent::log_dedup::LogDedup;
use crate::backup::options::PROGRAM;
use crate::node::NodeView;
use crate::postgres::Settings;
use crate::postgres::process::output::in_message;
use crate::postgres::sql::Target;
use crate::postgres::wal::{self, archive, archiver, inherited};
use crate::types::PgState;
use crate::{causes, clock};

/// How long the former leader may go on archiving while it shuts down, before this member does the same work beside it.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a command may take for one segment.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

/// A segment is given up once it has been refused this many times, each time after the archive has taken another file.
const REFUSALS: u32 = 3;

const ARCHIVER_QUERY: &str = "SELECT pg_catalog.current_setting('archive_command'),
    EXISTS (SELECT FROM pg_catalog.pg_settings WHERE name = 'archive_library' AND setting <> ''), archived_count FROM pg_catalog.pg_stat_archiver";

/// Goes through the inherited segments whenever the loop sends the `restore_command`, until the agent ends.
pub(in crate::agent) async fn archive(
    mut restore_command: watch::Receiver<Option<String>>,
    context: Context,
) {
    let mut heir = Heir::default();
    while restore_command.changed().await.is_ok() {
        let mut view = context.view.clone();
        let _late = tokio::time::timeout(
            PREDECESSOR_TIMEOUT,
            view.wait_for(|view| !is_anybody_stopping(view)),
        )
        .await
        .is_err();
        let (settings, command) = (
            context.settings(),
            restore_command.borrow_and_update().clone(),
        );
        let done = tokio::select! {
            done = heir.round(&settings, command.as_deref()) => done,
            _ = view.wait_for(|view| !view.takes_writes(clock::now())) => continue,
        };
        match done {
            Ok(()) => {
                heir = Heir::default();
                // The archiver may have given up on a segment that is out of its way since.
                let _woken = spawn_blocking(move || archiver::wake(&settings))
                    .await
                    .is_ok();
            }
            Err(error) => {
                let line = causes::line(&error);
                if heir.logged.is_new_line(&line) {
                    tracing::warn!("WAL of the last leader is waiting to be archived: {line}");
                }
            }
        }
    }
}

fn is_anybody_stopping(view: &NodeView) -> bool {
    let cluster = view.current_cluster(clock::now());
    let mut members = cluster.iter().flat_map(|cluster| cluster.members.values());
    members.any(|it| it.state == Some(PgState::Stopping))
}

/// What has been learnt about the archive since the first refusal.
#[derive(Default)]
struct Heir {
    /// How many files PostgreSQL's archiver had archived at the last round.
    archived: Option<i64>,
    /// The archive has taken a file from this task since the last round began.
    has_delivered: bool,
    refusals: BTreeMap<String, u32>,
    logged: LogDedup,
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

async fn beside<T: Send + 'static>(
    wal: &Path,
    name: &str,
    work: fn(&Path, &str) -> std::io::Result<T>,
) -> anyhow::Result<T> {
    let (wal, name): (PathBuf, String) = (wal.to_owned(), name.to_owned());
    Ok(spawn_blocking(move || work(&wal, &name)).await??)
}

impl Heir {
    /// Offers the inherited segments to the archive. Fails if one of them is left.
    async fn round(
        &mut self,
        settings: &Settings,
        restore_command: Option<&str>,
    ) -> anyhow::Result<()> {
        let session = Target::local(settings).named("Patroni").connect().await?;
        let row = session.query_one(ARCHIVER_QUERY, &[]).await?;
        drop(session);
        let (command, has_library, archived): (String, bool, i64) =
            (row.get(0), row.get(1), row.get(2));
        let before = self.archived.replace(archived);
        let works = std::mem::take(&mut self.has_delivered)
            || before.is_some_and(|before| before < archived);

        let wal = wal::directory_of(&settings.data_dir);
        let mut left = None;
        for name in beside(&wal, "", |wal, _| inherited::waiting(wal)).await? {
            if has_library || command.is_empty() {
                beside(&wal, &name, inherited::pass_to_archiver).await?;
                continue;
            }
            let Err(refusal) = self.deliver(settings, &command, &name).await? else {
                tracing::info!(file = name, "archived WAL of the last leader");
                continue;
            };
            let copy = compare(settings, restore_command, &name).await?;
            let refusals = self.refusals.entry(name.clone()).or_default();
            *refusals += u32::from(works && copy != Copy::Absent);
            // pgBackRest accepts a second copy. It refuses one that it can supply only if another of its repositories fails.
            let is_there = copy == Copy::Same && !command.contains(PROGRAM);
            if is_there || *refusals >= REFUSALS {
                if copy == Copy::Different {
                    tracing::error!(
                        "{name} in the archive differs from this server's and may be incomplete: take a new backup"
                    );
                } else if !is_there {
                    tracing::warn!(
                        "the archive accepts other files but refuses {name}; assuming that the last leader archived it"
                    );
                }
                beside(&wal, &name, inherited::mark_archived).await?;
                continue;
            }
            if left.is_none()
                && let Some(later) = beside(&wal, &name, inherited::held_up_by).await?
            {
                let _refused = self.deliver(settings, &command, &later).await?.is_err();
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
        let output = archive::offer(
            settings,
            &wal,
            command,
            name,
            tokio::time::sleep(COMMAND_TIMEOUT),
        )
        .await?;
        if !output.status.success() {
            return Ok(Err(format!(
                "{} {}",
                output.status,
                in_message(output.complaint())
            )));
        }
        self.has_delivered = true;
        beside(&wal, name, inherited::mark_archived).await.map(Ok)
    }
}

async fn compare(
    settings: &Settings,
    restore_command: Option<&str>,
    name: &str,
) -> anyhow::Result<Copy> {
    /// PostgreSQL removes files with this prefix after a crash.
    const FETCHED: &str = "xlogtemp.howdah-compared";

    let Some(command) = restore_command.filter(|it| !it.is_empty()) else {
        return Ok(Copy::Unknown);
    };
    let wal = wal::directory_of(&settings.data_dir);
    if !archive::fetch(
        settings,
        command,
        name,
        &wal.join(FETCHED),
        tokio::time::sleep(COMMAND_TIMEOUT),
    )
    .await?
    {
        return Ok(Copy::Absent);
    }
    beside(&wal, name, |wal, name| {
        let is_same = std::fs::read(wal.join(FETCHED))? == std::fs::read(wal.join(name))?;
        std::fs::remove_file(wal.join(FETCHED))?;
        Ok(if is_same { Copy::Same } else { Copy::Different })
    })
    .await
}
