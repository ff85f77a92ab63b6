//! Gathers the facts by which [`judge`] tells whether this node's history is a prefix of the leader's. Nothing writes to the local WAL before that.

use howdah_core::types::{Lsn, PgVersion, Timeline};

use super::Settings;
use super::control::{self, ControlData, ControlState};
use super::files::conninfo::Upstream;
use super::sql::{Session, SqlError, Target};
use crate::wal::content::{Lineage, LocalWal};
use crate::wal::history::{history_file, newest_timeline, read_history};
use crate::wal::records::{self, End};
use crate::wal::torn_record::Skipped;
use crate::wal::upstream::UpstreamWal;
use crate::wal::{recovery, recycled};

pub use howdah_core::types::history::{HistoryEntry, parse_history};
pub use howdah_core::wal::comparison::{Content, LocalPosition, Relation, judge};

/// The first release that reports on a replication connection whether the server is in recovery.
const IN_HOT_STANDBY_SINCE: u32 = 14;

/// What the local server is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Server {
    Stopped {
        /// As a standby it delays its replay, so it may never replay the WAL that it has received beyond a fork.
        delays_replay: bool,
    },
    /// It accepts connections, or may do so.
    Running {
        /// A position up to which it has reported its replay.
        replayed: Option<Lsn>,
    },
}

/// What a comparison with the leader has found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compared {
    /// Whether this node can follow.
    pub relation: Relation,
    /// The leader writes to a later WAL segment than the one in which this node's history ends, so it may have removed the WAL in between.
    pub is_segments_behind: bool,
    /// The timelines after this node's own of which it has a history file, and which the leader's history leaves out.
    pub abandoned: Vec<Timeline>,
    /// What this node needs before it can stream from the leader.
    pub skipped: Option<Skipped>,
}

/// Compares this node's history with the leader's (§10.3). It finds where the local history ends, makes sure that the leader is a primary, fetches
/// its history and the WAL to compare, and calls [`judge`]. If a running server does not answer, its files are used.
///
/// All standbys do this at the same time after a change of leader, so it opens as few connections to the new leader as possible.
///
/// The relation is [`Relation::Undecided`] if any of the facts cannot be determined.
pub async fn check(
    settings: &Settings,
    version: PgVersion,
    leader: &Upstream,
    server: Server,
) -> Compared {
    let compared = compare(settings, version, leader, server).await;
    compared.unwrap_or_else(|reason| Compared {
        relation: Relation::Undecided { reason },
        is_segments_behind: false,
        abandoned: Vec::new(),
        skipped: None,
    })
}

async fn compare(
    settings: &Settings,
    version: PgVersion,
    leader: &Upstream,
    server: Server,
) -> Result<Compared, String> {
    let unanswered = |error: SqlError| format!("the leader could not be asked: {error}");
    let control = control::read(settings).await.map_err(|it| it.to_string())?;
    let (local, session) = tokio::join!(
        local_position(settings, version, server, &control),
        connect_to_leader(settings, version, leader, &control),
    );
    let (mut local, session) = (local?, session.map_err(unanswered)?);
    // The leader is asked second, so that it is never behind a standby that streams from it.
    let leader = session.identify_system().await.map_err(unanswered)?;
    let history = session.timeline_history(leader.timeline).await;
    let history = history.map_err(unanswered)?;
    let leaders = Lineage::new(&history, leader.timeline);
    let files = |local: &Local| LocalWal::of(settings, version, &control, local.position.timeline);
    let fork = |local: &Local| files(local).lineage().divergence_point(&leaders).at;
    // A standby may have received more WAL than it will replay.
    if local.is_received && local.position.lsn > fork(&local).unwrap_or(leader.position) {
        let replayed = replayed_position(settings, version).await;
        local =
            replayed.map_err(|error| format!("the local server could not be asked: {error}"))?;
    }
    let (position, wal) = (local.position, files(&local));
    log(&position, leader.timeline, &history);
    let common = position.lsn.min(fork(&local).unwrap_or(leader.position));
    let content = match mixed_at(&wal, version, server, local.end) {
        Some(at) => Content::Differs(at),
        None => {
            let ends = places_to_compare(&wal, version, common, local.end);
            content(session, &wal, &leaders, &ends)
                .await
                .map_err(unanswered)?
        }
    };
    let segment = |lsn: Lsn| lsn.0 / wal.segment_bytes();
    Ok(Compared {
        relation: judge(
            &position,
            wal.lineage(),
            (&leaders, leader.position),
            content,
        ),
        is_segments_behind: segment(position.lsn) < segment(leader.position),
        skipped: Skipped::of(&wal, &leaders),
        abandoned: (position.timeline.0 + 1..leader.timeline.0)
            .map(Timeline)
            .filter(|it| history.iter().all(|entry| entry.timeline != *it))
            .filter(|it| {
                read_history(&history_file(settings, version, *it))
                    .is_some_and(|entries| !entries.is_empty())
            })
            .collect(),
    })
}

fn log(position: &LocalPosition, timeline: Timeline, history: &[HistoryEntry]) {
    tracing::info!("Local timeline={} lsn={}", position.timeline, position.lsn);
    tracing::info!("primary_timeline={timeline}");
    // Log only the entries around the fork. An old cluster has hundreds.
    for entry in history
        .iter()
        .filter(|e| e.timeline >= position.timeline)
        .take(3)
    {
        tracing::info!(
            "primary: history={}\t{}\t{}",
            entry.timeline,
            entry.switch_point,
            entry.reason
        );
    }
}

/// The place where the local WAL does not continue what was replayed before it. That is what PostgreSQL reports as an incorrect link or an
/// invalid record, again and again.
fn mixed_at(wal: &LocalWal, version: PgVersion, server: Server, end: Option<End>) -> Option<Lsn> {
    let (end, replayed) = match server {
        Server::Running { replayed: Some(at) } if version >= records::READABLE_SINCE => {
            (records::end_near(wal, at)?, at)
        }
        Server::Running { .. } | Server::Stopped { .. } => (end?, end?.last.next),
    };
    let is_inside_a_record = replayed < end.last.end;
    (is_inside_a_record || (end.is_link_broken && replayed == end.last.next)).then_some(replayed)
}

/// The positions before which the WAL is compared: the end of the last record up to `common`, and of the last one with the time of day.
fn places_to_compare(
    wal: &LocalWal,
    version: PgVersion,
    common: Lsn,
    end: Option<End>,
) -> Vec<Lsn> {
    let near = || (version >= records::READABLE_SINCE).then(|| records::end_near(wal, common))?;
    let end = end.filter(|end| end.last.next <= common).or_else(near);
    let last = end.map_or(common, |end| end.last.end.min(common));
    let dated = end.and_then(|end| end.last_dated).map(|record| record.end);
    let dated = dated.filter(|dated| *dated <= wal.window(last).start);
    [last]
        .into_iter()
        .chain(dated)
        .filter(|at| *at > Lsn::ZERO)
        .collect()
}

/// Compares the WAL before each of `ends`. The first of them decides whether it counts as the same.
async fn content(
    leader: Session,
    wal: &LocalWal,
    leaders: &Lineage,
    ends: &[Lsn],
) -> Result<Content, SqlError> {
    let mut upstream = UpstreamWal::over(leader).await?;
    let mut found = Content::Unknown;
    for end in ends {
        let window = wal.window(*end);
        let Some(mine) = wal.read(&window) else { break };
        match upstream
            .read(leaders.timeline_before(*end), &window)
            .await?
        {
            None => break,
            Some(theirs) if theirs == mine => found = Content::Same,
            Some(_) => {
                found = Content::Differs(*end);
                break;
            }
        }
    }
    upstream.close().await;
    Ok(found)
}

/// Where this node's history ends, and how that is known.
struct Local {
    position: LocalPosition,
    /// The position is what a running standby has received, which is an upper bound of what it has replayed.
    is_received: bool,
    /// The end of a stopped server's WAL, if its records could be read.
    end: Option<End>,
}

async fn local_position(
    settings: &Settings,
    version: PgVersion,
    server: Server,
    control: &ControlData,
) -> Result<Local, String> {
    if let Server::Running { .. } = server {
        match running_position(settings, version).await {
            Ok(position) => return Ok(position),
            Err(error) => tracing::debug!(
                "the running server did not report its position, reading its files: {error}"
            ),
        }
    }
    if settings.data_dir.join("backup_label").exists() && !is_of_standby(control) {
        return Err("the data is a base backup that has yet to be recovered".to_owned());
    }
    let end = end_of_wal(settings, version, control).map(|(_, end)| end);
    let replays_all = server
        == Server::Stopped {
            delays_replay: false,
        };
    Ok(Local {
        position: stopped_position(control, end, replays_all),
        is_received: false,
        end,
    })
}

fn is_of_standby(control: &ControlData) -> bool {
    matches!(
        control.state,
        ControlState::ShutDownInRecovery | ControlState::InArchiveRecovery
    )
}

/// Finds the end of a stopped server's WAL. Returns `None` if that WAL cannot be read.
#[must_use]
pub fn end_of_wal(
    settings: &Settings,
    version: PgVersion,
    control: &ControlData,
) -> Option<(LocalWal, End)> {
    if version < records::READABLE_SINCE {
        return None;
    }
    let of = |timeline| LocalWal::of(settings, version, control, timeline);
    let own = control.latest_timeline();
    // A standby follows the newest timeline that continues its own. Its control file learns of that only later.
    let reached = control.min_recovery_end.max(Lsn(control.checkpoint.0 + 1));
    let newer = newest_timeline(settings, version).filter(|it| *it > own && is_of_standby(control));
    let newer = newer
        .map(of)
        .filter(|it| it.lineage().timeline_before(reached) == own);
    let wal = newer.unwrap_or_else(|| of(own));
    let end =
        end_of_own_wal(&wal, control).or_else(|| records::end_from(&wal, control.checkpoint))?;
    Some((wal, end))
}

/// Finds the end of a crashed primary's WAL in its last segments. A primary flushes each segment before it begins the next, so the earlier ones are
/// whole. A standby's may have been overwritten by another upstream.
fn end_of_own_wal(wal: &LocalWal, control: &ControlData) -> Option<End> {
    let from = wal.segment_before(recovery::last_segment(wal, control.checkpoint));
    // The files that a promotion has reused may hold valid records of the timeline before.
    let reused = wal.lineage().last_begin().0 + recycled::REUSED as u64 * wal.segment_bytes();
    if is_of_standby(control) || from <= control.checkpoint.max(Lsn(reused)) {
        return None;
    }
    records::end_from_segment(wal, from).filter(|end| end.last_dated.is_some())
}

/// Where the history of a stopped server ends. With `replays_all`, a standby's history includes the WAL that it has yet to replay.
fn stopped_position(control: &ControlData, end: Option<End>, replays_all: bool) -> LocalPosition {
    let is_own = !is_of_standby(control);
    // The checkpoint record begins at that position, so the WAL extends beyond it.
    let applied = (
        control.latest_timeline(),
        control.min_recovery_end.max(Lsn(control.checkpoint.0 + 1)),
    );
    let (timeline, lsn) = match end.map(|end| (end.last.timeline, end.last.next)) {
        Some(end) if is_own || replays_all => end.max(applied),
        // A primary whose WAL cannot be read may have written any amount.
        None if is_own => (applied.0, Lsn(u64::MAX)),
        Some(_) | None => applied,
    };
    LocalPosition {
        timeline,
        lsn,
        is_own,
    }
}

/// The position of a running standby. Where possible this is the received position, which needs only one connection and usually settles the
/// comparison.
async fn running_position(settings: &Settings, version: PgVersion) -> Result<Local, SqlError> {
    if !version.at_least(IN_HOT_STANDBY_SINCE) {
        return replayed_position(settings, version).await;
    }
    let session = Target::local_replication(settings).connect().await?;
    let identity = session.identify_system().await?;
    if !session.replicates_in_recovery().await? {
        return Err(SqlError::Unexpected(
            "the local server is not in recovery".to_owned(),
        ));
    }
    Ok(Local {
        position: LocalPosition {
            timeline: identity.timeline,
            lsn: identity.position,
            is_own: false,
        },
        is_received: true,
        end: None,
    })
}

/// The replay position of a running standby. Position and timeline take two queries, and the server may switch timelines between them.
async fn replayed_position(settings: &Settings, version: PgVersion) -> Result<Local, SqlError> {
    let function = if version.at_least(10) {
        "pg_last_wal_replay_lsn"
    } else {
        "pg_last_xlog_replay_location"
    };
    let statement = format!("SELECT pg_catalog.{function}() WHERE pg_catalog.pg_is_in_recovery()");
    let (replication, session) = (
        Target::local_replication(settings).connect().await?,
        Target::local(settings).connect().await?,
    );
    let (timeline, lsn) = together(
        async || Ok(replication.identify_system().await?.timeline),
        async || {
            let rows = session.simple(&statement).await?;
            let replayed = rows
                .first()
                .and_then(|row| row.first()?.as_deref()?.parse().ok());
            replayed.ok_or_else(|| {
                SqlError::Unexpected(
                    "the local server is not in recovery, or has replayed nothing".to_owned(),
                )
            })
        },
    )
    .await?;
    Ok(Local {
        position: LocalPosition {
            timeline,
            lsn,
            is_own: false,
        },
        is_received: false,
        end: None,
    })
}

/// Reads a position together with its timeline, and retries if the timeline changes meanwhile. A later position paired with the previous timeline
/// would look like a diverged history.
async fn together<Error>(
    timeline: impl AsyncFn() -> Result<Timeline, Error>,
    lsn: impl AsyncFn() -> Result<Lsn, Error>,
) -> Result<(Timeline, Lsn), Error> {
    let mut before = timeline().await?;
    loop {
        let lsn = lsn().await?;
        let after = timeline().await?;
        if before == after {
            return Ok((after, lsn));
        }
        before = after;
    }
}

/// The current timeline of another server, which may be a primary or a standby.
///
/// # Errors
/// The server could not be queried, or has another system identifier than this node.
pub async fn timeline_of(settings: &Settings, server: &Upstream) -> Result<Timeline, SqlError> {
    let settings = &*settings.towards(server);
    let target = Target::remote(server, &settings.database, &settings.replication)
        .of_system(control::system_id(settings).await);
    let session = target.replication().connect().await?;
    Ok(session.identify_system().await?.timeline)
}

/// Opens a replication connection to the leader. Fails for another cluster's server, which may have taken over the leader's address. Also fails for a server in recovery, whose
/// timeline may still change.
pub(crate) async fn connect_to_leader(
    settings: &Settings,
    version: PgVersion,
    leader: &Upstream,
    control: &ControlData,
) -> Result<Session, SqlError> {
    let settings = &*settings.towards(leader);
    let session = Target::remote(leader, &settings.database, &settings.replication)
        .replication()
        .of_system(Some(control.system_id.clone()))
        .connect()
        .await?;
    if version.at_least(IN_HOT_STANDBY_SINCE) {
        if session.replicates_in_recovery().await? {
            return Err(SqlError::ReadOnly);
        }
    } else {
        let credentials = settings.rewind_credentials(version);
        let target = Target::remote(leader, &settings.database, credentials);
        drop(target.writable().connect().await?);
    }
    Ok(session)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lsn(text: &str) -> Lsn {
        text.parse().unwrap()
    }

    const HISTORY: &str = "1\t0/5000000\tno recovery target specified\n\n# a comment\n2\t0/7000060\tbefore 2026-01-01 00:00:00+00\n";

    #[tokio::test]
    async fn a_position_belongs_to_its_timeline_also_while_the_server_passes_to_the_next() {
        use std::cell::Cell;
        // The first query returns the old timeline, and then the server switches.
        let asked = Cell::new(0);
        let timeline = async || {
            asked.set(asked.get() + 1);
            Ok::<_, SqlError>(Timeline(if asked.get() == 1 { 7 } else { 8 }))
        };
        let position = async || Ok(Lsn(100 + asked.get()));
        let found = together(timeline, position).await.unwrap();
        assert_eq!(found, (Timeline(8), Lsn(102)));
    }

    #[test]
    fn history_files_are_read() {
        let history = parse_history(HISTORY).unwrap();
        assert_eq!(history.len(), 2);
        assert_eq!(
            (history[1].timeline, history[1].switch_point),
            (Timeline(2), lsn("0/7000060"))
        );
        assert_eq!(history[1].reason, "before 2026-01-01 00:00:00+00");
        assert!(parse_history("1 x").is_err());
        assert_eq!(parse_history("").unwrap(), []);
    }
}
