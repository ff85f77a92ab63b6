//! Whether this node's history is a prefix of the leader's (spec/postgres-management.md §10.3).
//!
//! The comparison itself is a pure function and errs on the side of "diverged": histories count as the same only with proof (safety rule S3).

use std::fs;
use std::path::{Path, PathBuf};

use super::Settings;
use super::control::{self, ControlData, ControlState};
use super::files::conninfo::Upstream;
use super::sql::{Ancestor, SqlError, Target};
use crate::postgres::process::binaries;
use crate::postgres::wal::archive;
pub use crate::types::history::{HistoryEntry, parse_history};
use crate::types::{Lsn, PgVersion, Timeline};

/// The first release that reports on a replication connection whether the server is in recovery.
const IN_HOT_STANDBY_SINCE: u32 = 14;

/// Where a node's history ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalPosition {
    pub timeline: Timeline,
    /// The replay position of a running standby, the minimum recovery end of a stopped standby, or the latest checkpoint of a stopped primary.
    pub lsn: Lsn,
    /// `None` for a server in recovery, whose WAL all came from elsewhere. For a former primary, `Some` holds the *end* of its shutdown checkpoint
    /// record, or `None` if that end could not be found.
    pub former_primary: Option<Option<Lsn>>,
}

impl From<Ancestor> for HistoryEntry {
    fn from(ancestor: Ancestor) -> Self {
        HistoryEntry {
            timeline: ancestor.timeline,
            switch_point: ancestor.switch,
            reason: ancestor.reason,
        }
    }
}

/// The result of comparing two histories, with its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// This node's history is a prefix of the leader's: it can follow.
    Same {
        /// The explanation that is logged.
        reason: String,
    },
    /// This node's history is not a prefix of the leader's, so it needs a rewind or a new clone.
    Diverged {
        /// The explanation that is logged.
        reason: String,
    },
    /// The result is not known yet. The caller should try again.
    Undecided {
        /// The explanation that is logged.
        reason: String,
    },
}

/// Compares this node's history with the leader's (§10.3). `own` is the content of this node's history file, if it has one. `history` is the
/// leader's, which is required if the leader's timeline is higher.
///
/// Two members may each have started a timeline with the same number. Only the history files then show that these are different timelines, because
/// they began at different positions. Patroni treats them as one.
#[must_use]
pub fn judge(
    local: &LocalPosition,
    own: &[HistoryEntry],
    leader_timeline: Timeline,
    history: Option<&[HistoryEntry]>,
) -> Verdict {
    let mine = local.timeline;
    if let Some(reason) = fork(own, history.unwrap_or_default()) {
        return Verdict::Diverged { reason };
    }
    if mine > leader_timeline {
        return Verdict::Diverged {
            reason: format!(
                "local timeline {mine} is higher than the leader's timeline {leader_timeline}"
            ),
        };
    }
    if mine == leader_timeline {
        return Verdict::Same {
            reason: format!("both are on timeline {mine}"),
        };
    }
    let Some(history) = history else {
        return Verdict::Undecided {
            reason: format!("the history of the leader's timeline {leader_timeline} is not known"),
        };
    };
    let Some(fork) = history
        .iter()
        .find(|entry| entry.timeline >= mine)
        .filter(|entry| entry.timeline == mine)
    else {
        return Verdict::Diverged {
            reason: format!(
                "local timeline {mine} is not in the history of the leader's timeline {leader_timeline}"
            ),
        };
    };
    // After a restore that ended on an earlier timeline, the history still lists the timelines in between, with their switch points from before the
    // restore. Only the WAL before the point where the restore ended is part of the history, so take the lowest switch point.
    let later = history.iter().filter(|entry| entry.timeline > mine);
    let end = later.map(|entry| entry.switch_point);
    let (lsn, fork) = (local.lsn, end.fold(fork.switch_point, Lsn::min));
    let diverged = |reason: String| Verdict::Diverged { reason };
    let same = |reason: String| Verdict::Same { reason };
    match local.former_primary {
        None if lsn > fork => diverged(format!(
            "replayed {lsn} on timeline {mine}, which the leader left at {fork}"
        )),
        None => same(format!(
            "replayed {lsn} on timeline {mine}, not beyond {fork} where the leader left it"
        )),
        Some(_) if lsn >= fork => diverged(format!(
            "the last checkpoint {lsn} on timeline {mine} is not before {fork}, where the leader left it"
        )),
        Some(Some(end)) if end == fork => same(format!(
            "the shutdown checkpoint ends at {end}, exactly where the leader left timeline {mine}"
        )),
        Some(Some(end)) => diverged(format!(
            "the shutdown checkpoint ends at {end}, the leader left timeline {mine} at {fork}"
        )),
        Some(None) => diverged(format!(
            "the end of the shutdown checkpoint {lsn} is not known, the leader left timeline {mine} at {fork}"
        )),
    }
}

/// Describes the first timeline that the two histories left at different positions, if there is one.
fn fork(own: &[HistoryEntry], leaders: &[HistoryEntry]) -> Option<String> {
    own.iter().find_map(|mine| {
        let of_same_number = |entry: &&HistoryEntry| entry.timeline == mine.timeline;
        let theirs = leaders.iter().find(of_same_number)?;
        (theirs.switch_point != mine.switch_point).then(|| {
            format!(
                "timeline {} was left at {} here and at {} on the leader",
                mine.timeline, mine.switch_point, theirs.switch_point
            )
        })
    })
}

/// The path of a timeline's history file in the data directory.
#[must_use]
pub fn history_file(settings: &Settings, version: PgVersion, timeline: Timeline) -> PathBuf {
    archive::wal_dir(settings, version).join(format!("{:08X}.history", timeline.0))
}

/// The history of the newest timeline that has a history file in the data directory.
#[must_use]
pub fn newest_history(settings: &Settings, version: PgVersion) -> Option<Vec<HistoryEntry>> {
    let files = fs::read_dir(archive::wal_dir(settings, version)).ok()?;
    let names = files
        .flatten()
        .filter_map(|file| file.file_name().into_string().ok());
    let newest =
        names.filter_map(|name| u32::from_str_radix(name.strip_suffix(".history")?, 16).ok());
    read_history(&history_file(settings, version, Timeline(newest.max()?)))
}

/// Reads a timeline history file. Returns `None` if it does not exist (timeline 1 has none) or cannot be parsed.
#[must_use]
pub fn read_history(file: &Path) -> Option<Vec<HistoryEntry>> {
    parse_history(&fs::read_to_string(file).ok()?).ok()
}

/// What a comparison with the leader has found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compared {
    /// Whether this node can follow.
    pub verdict: Verdict,
    /// The leader writes to a later WAL segment than the one in which this node's history ends, so it may have removed the WAL in between.
    pub is_segments_behind: bool,
}

/// Compares this node's history with the leader's (§10.3). It finds where the local history ends, makes sure that the leader is a primary, fetches
/// its timeline and history, and calls [`judge`]. `running` means that the local server accepts connections, or may do so. If the local query fails,
/// the control file is used.
///
/// All standbys do this at the same time after a change of leader, so it opens as few connections to the new leader as possible.
///
/// The verdict is [`Verdict::Undecided`] if any of the facts cannot be determined.
pub async fn check(
    settings: &Settings,
    version: PgVersion,
    leader: &Upstream,
    running: bool,
) -> Compared {
    let undecided = |reason: String| Compared {
        verdict: Verdict::Undecided { reason },
        is_segments_behind: false,
    };
    let control = match control::read(settings).await {
        Ok(control) => control,
        Err(error) => return undecided(error.to_string()),
    };
    let (local, leader) = tokio::join!(
        local_position(settings, version, running, &control),
        leader_history(settings, version, leader, &control),
    );
    let local = match local {
        Ok(local) => local,
        Err(reason) => return undecided(reason),
    };
    let leader = match leader {
        Ok(leader) => leader,
        Err(error) => return undecided(format!("the leader could not be asked: {error}")),
    };
    let mut verdict = compare(settings, version, &local, &leader);
    // A standby may have received more WAL than it will replay, so check again with the replay position.
    if local.is_received && matches!(verdict, Verdict::Diverged { .. }) {
        match replayed_position(settings, version).await {
            Ok(replayed) => verdict = compare(settings, version, &replayed, &leader),
            Err(error) => {
                return undecided(format!("the local server could not be asked: {error}"));
            }
        }
    }
    let segment = |lsn: Lsn| lsn.0 / u64::from(control.wal_segment_size.max(1));
    Compared {
        verdict,
        is_segments_behind: segment(local.position.lsn) < segment(leader.lsn),
    }
}

/// Logs the positions of both sides and compares their histories.
fn compare(settings: &Settings, version: PgVersion, local: &Local, leader: &Leader) -> Verdict {
    let position = &local.position;
    tracing::info!("Local timeline={} lsn={}", position.timeline, position.lsn);
    let timeline = leader.timeline;
    tracing::info!("primary_timeline={timeline}");
    let history = match &leader.history {
        Ok(history) => history.as_slice(),
        Err(error) if position.timeline < timeline => {
            let reason = format!("the leader could not be asked: {error}");
            return Verdict::Undecided { reason };
        }
        Err(_) => &[],
    };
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
    let file = history_file(settings, version, position.timeline);
    let own = read_history(&file).unwrap_or_default();
    judge(position, &own, timeline, Some(history))
}

/// Where this node's history ends, and which kind of position that is.
struct Local {
    position: LocalPosition,
    /// The position is what a running standby has received, which is an upper bound of what it has replayed.
    is_received: bool,
}

async fn local_position(
    settings: &Settings,
    version: PgVersion,
    running: bool,
    control: &ControlData,
) -> Result<Local, String> {
    if running {
        match running_position(settings, version).await {
            Ok(position) => return Ok(position),
            Err(error) => tracing::debug!(
                "the running server does not tell its position, reading the control file: {error}"
            ),
        }
    }
    let mut position = stopped_position(control).ok_or_else(|| {
        format!(
            "the control file of a server that was {:?} does not tell where its history ends",
            control.state
        )
    })?;
    if position.former_primary.is_some() {
        position.former_primary = Some(checkpoint_end(settings, control, version).await);
    }
    Ok(Local {
        position,
        is_received: false,
    })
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
            former_primary: None,
        },
        is_received: true,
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
            former_primary: None,
        },
        is_received: false,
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
    let target = Target::remote(server, &settings.database, &settings.replication)
        .of_system(control::system_id(settings).await);
    let session = target.replication().connect().await?;
    Ok(session.identify_system().await?.timeline)
}

/// The leader's timeline, position and history.
struct Leader {
    timeline: Timeline,
    lsn: Lsn,
    /// The history of the leader's timeline. It is required if that timeline is higher than this node's.
    history: Result<Vec<HistoryEntry>, SqlError>,
}

/// Queries the leader. Fails for another cluster's server, which may have taken over the leader's address. Also fails for a server in recovery, whose
/// timeline may still change.
async fn leader_history(
    settings: &Settings,
    version: PgVersion,
    leader: &Upstream,
    control: &ControlData,
) -> Result<Leader, SqlError> {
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
    let identity = session.identify_system().await?;
    let history = session.timeline_history(identity.timeline).await;
    Ok(Leader {
        timeline: identity.timeline,
        lsn: identity.position,
        history: history.map(|it| it.into_iter().map(HistoryEntry::from).collect()),
    })
}

/// The position of a stopped server, or `None` if its control file has none because it crashed and must recover first. The control file does not hold
/// the end of a shutdown checkpoint; use [`checkpoint_end`] for that.
#[must_use]
pub fn stopped_position(control: &ControlData) -> Option<LocalPosition> {
    let primary = Some(LocalPosition {
        timeline: control.timeline,
        lsn: control.checkpoint,
        former_primary: Some(None),
    });
    match control.state {
        ControlState::ShutDown => primary,
        ControlState::ShutDownInRecovery | ControlState::InArchiveRecovery => match (
            control.min_recovery_end.known(),
            control.min_recovery_timeline,
        ) {
            (Some(lsn), Some(timeline)) if timeline.0 != 0 => Some(LocalPosition {
                timeline,
                lsn,
                former_primary: None,
            }),
            _ => primary,
        },
        _ => None,
    }
}

/// The end of the latest checkpoint record. If it cannot be read directly from the WAL file, pg_waldump is asked for two records, and its error shows
/// where the second one would begin.
pub async fn checkpoint_end(
    settings: &Settings,
    control: &ControlData,
    version: PgVersion,
) -> Option<Lsn> {
    if let Some(end) = control::checkpoint_end(settings, control, version) {
        return Some(end);
    }
    let name = if version.at_least(10) {
        "pg_waldump"
    } else {
        "pg_xlogdump"
    };
    let wal = if version.at_least(10) {
        "pg_wal"
    } else {
        "pg_xlog"
    };
    let mut command = settings.tool(name);
    command
        .args([
            "-t",
            &control.timeline.to_string(),
            "-s",
            &control.checkpoint.to_string(),
            "-n",
            "2",
        ])
        .arg("-p")
        .arg(settings.data_dir.join(wal))
        .env("PGDATA", &settings.data_dir);
    let output = binaries::run(command).await.ok()?;
    parse_record_end(&output.stderr)
}

/// Extracts the second position from `… error in WAL record at 0/3000028: invalid record length at 0/30000A0: wanted 24, got 0`.
fn parse_record_end(text: &str) -> Option<Lsn> {
    let (_, after) = text.split_once("invalid record length at ")?;
    let position: String = after
        .chars()
        .take_while(|c| c.is_ascii_hexdigit() || *c == '/')
        .collect();
    position.parse().ok()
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

    #[test]
    fn only_a_proven_prefix_is_the_same() {
        let history = parse_history(HISTORY).unwrap();
        let standby = |timeline, at| (timeline, at, None);
        let primary = |timeline, at, end: Option<&str>| (timeline, at, Some(end.map(lsn)));
        let cases = [
            (standby(4, "0/1"), 3, "diverged"),
            (standby(3, "0/9000000"), 3, "same"),
            (standby(2, "0/7000060"), 3, "same"),
            (standby(2, "0/7000061"), 3, "diverged"),
            (standby(1, "0/4000000"), 3, "same"),
            (primary(2, "0/7000060", Some("0/70000D8")), 3, "diverged"),
            (primary(2, "0/7000000", Some("0/7000060")), 3, "same"),
            (primary(2, "0/6000000", Some("0/6000070")), 3, "diverged"),
            (primary(2, "0/7000000", None), 3, "diverged"),
        ];
        for ((timeline, at, former_primary), leader, expected) in cases {
            let local = LocalPosition {
                timeline: Timeline(timeline),
                lsn: lsn(at),
                former_primary,
            };
            let verdict = match judge(&local, &[], Timeline(leader), Some(&history)) {
                Verdict::Same { .. } => "same",
                Verdict::Diverged { .. } => "diverged",
                Verdict::Undecided { .. } => "undecided",
            };
            assert_eq!(verdict, expected, "{local:?}");
        }
        let local = LocalPosition {
            timeline: Timeline(2),
            lsn: lsn("0/1"),
            former_primary: None,
        };
        assert!(matches!(
            judge(&local, &[], Timeline(3), None),
            Verdict::Undecided { .. }
        ));
        // A restore with timeline 3 as its target ended on timeline 1, at 0/3.
        let restored = parse_history("1\t0/5\tx\n2\t0/7\ty\n3\t0/3\tbefore a time\n").unwrap();
        for (timeline, at, is_prefix) in [(1, "0/3", true), (1, "0/4", false), (2, "0/6", false)] {
            let local = LocalPosition {
                timeline: Timeline(timeline),
                lsn: lsn(at),
                former_primary: None,
            };
            let verdict = judge(&local, &[], Timeline(4), Some(&restored));
            assert_eq!(
                matches!(verdict, Verdict::Same { .. }),
                is_prefix,
                "{verdict:?}"
            );
        }
        let other_branch = parse_history("1\t0/5\tx\n3\t0/6\ty\n").unwrap();
        assert!(matches!(
            judge(&local, &[], Timeline(4), Some(&other_branch)),
            Verdict::Diverged { .. }
        ));
        assert!(matches!(
            judge(&local, &[], Timeline(4), Some(&[])),
            Verdict::Diverged { .. }
        ));
    }

    #[test]
    fn two_timelines_of_one_number_are_two() {
        let history = parse_history(HISTORY).unwrap();
        let twin = parse_history(&HISTORY.replace("2\t0/7000060", "2\t0/7000000")).unwrap();
        let local = LocalPosition {
            timeline: Timeline(3),
            lsn: lsn("0/7000100"),
            former_primary: None,
        };
        let judged = |own, leader| judge(&local, own, Timeline(leader), Some(&history));
        assert!(matches!(judged(&history, 3), Verdict::Same { .. }));
        let Verdict::Diverged { reason } = judged(&twin, 3) else {
            panic!("{:?}", judged(&twin, 3));
        };
        assert_eq!(
            reason,
            "timeline 2 was left at 0/7000000 here and at 0/7000060 on the leader"
        );
    }

    #[test]
    fn waldump_tells_where_a_record_ends() {
        let text = "pg_waldump: error: error in WAL record at 0/3000028: invalid record length at 0/30000A0: wanted 24, got 0\n";
        assert_eq!(parse_record_end(text), Some(lsn("0/30000A0")));
        assert_eq!(
            parse_record_end("pg_waldump: error: could not find a valid record"),
            None
        );
    }
}
