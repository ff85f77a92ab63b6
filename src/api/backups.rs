//! `GET /backups`, `POST /backup` and `POST /restore` (not in Patroni): list the backups, make one, or restore the cluster to an earlier point
//! in time.

mod details;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Extension, Request, State};
use axum::http::Response;
use axum::http::request::Parts;
use howdah_config::restore::{TARGETS, Target, TargetTimeline};
use howdah_core::timestamps::iso_utc;
use howdah_core::types::WallTime;
use howdah_member::dcs::Freshness;
use howdah_support::{causes, clock};
use howdah_view::backups::document;
use howdah_view::backups::inventory::{BackupInfo, Inventory, Kind, Part, Repository};
use howdah_view::backups::replica::Task;
use howdah_view::backups::report::{BackupRequest, Backups, Report, RequestOutcome, Restoration};
use howdah_view::backups::restore_spec::RestoreSpec;
use howdah_view::documents::Remark;
use howdah_view::node::NodeView;
use serde_json::{Map, Value, json};

use super::actions::Answer;
use super::{Api, BodyRequirement, Context, ask_through, read_object};

/// The timeout for the backup worker's answer, which may have to read the repository.
const WORKER_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for the leader's check that a restore target can be reached. The leader archives its WAL before that check.
const RESTORE_CHECK_TIMEOUT: Duration = Duration::from_secs(60);

fn document(report: &Report) -> document::Backups {
    let time = |at: Option<WallTime>| at.map(iso_utc);
    let (ranges, inventory) = (report.ranges(), report.inventory.as_ref());
    let repository = |it: &Repository| document::Repository {
        number: it.number,
        trouble: it.trouble.clone(),
    };
    let earlier_parts = inventory.into_iter().flat_map(Inventory::earlier);
    let gaps = report.gaps().into_iter();
    let foreign = report.foreign().into_iter();
    document::Backups {
        repository: Some(report.repository.clone()),
        stanza: Some(report.stanza.clone()),
        repositories: inventory.map(|it| {
            let left_out = it.left_out().map(|(number, text)| document::Repository {
                number,
                trouble: Some(text),
            });
            let mut all: Vec<_> = it
                .repositories
                .iter()
                .map(repository)
                .chain(left_out)
                .collect();
            all.sort_by_key(|it| it.number);
            all
        }),
        backups: inventory.map(|it| it.backups().into_iter().map(entry).collect()),
        earlier: earlier_parts
            .filter(|it| !it.backups.is_empty())
            .map(earlier)
            .collect(),
        gaps: gaps
            .map(|(needs_backup, text)| document::Gap { text, needs_backup })
            .collect(),
        foreign: foreign
            .map(|(is_news, text)| document::ForeignWal {
                text,
                reviewed: !is_news,
            })
            .collect(),
        contested: report.is_contested,
        left_out: report.left_out(),
        extraction: report.extraction.as_ref().map(|it| document::Extraction {
            since: iso_utc(it.since),
            done: it.end.clone().and_then(Result::ok),
            failed: it.end.clone().and_then(Result::err),
        }),
        earliest: time(ranges.first().map(|range| range.0)),
        latest: time(ranges.last().map(|range| range.1)),
        ranges: periods(&ranges),
        trial: report.trial().map(|(at, failed)| document::Trial {
            at: iso_utc(at),
            failed: failed.map(|it| it.to_string()),
        }),
        running: report.running.map(|(kind, since)| document::Running {
            kind: kind.word().to_owned(),
            since: iso_utc(since),
        }),
        has_trials: report.has_trials,
        next: time(report.next),
        warnings: report.doubts.clone(),
        trouble: report.trouble.clone(),
        archive: report.archive.as_ref().map(|archive| document::Archive {
            waiting: archive.waiting,
            since: time(archive.since),
            disk_full_at: time(archive.full_at(clock::wall())),
        }),
        restore: report.restore.as_ref().map(restoration),
        read_at: time(report.read_at),
    }
}

fn periods(ranges: &[(WallTime, WallTime)]) -> Vec<document::Range> {
    let range = |&(from, to)| document::Range {
        from: iso_utc(from),
        to: iso_utc(to),
    };
    ranges.iter().map(range).collect()
}

fn earlier(part: &Part) -> document::EarlierVersion {
    document::EarlierVersion {
        version: part.major.map(howdah_core::types::PgVersion::major),
        backups: part.backups.iter().map(entry).collect(),
        ranges: periods(&part.ranges(part.segments.values().max().copied())),
    }
}

fn restoration(restore: &Restoration) -> document::Restore {
    document::Restore {
        target: restore.target.clone(),
        since: iso_utc(restore.since),
        disabled_subscriptions: restore.disabled.clone(),
        warnings: restore.warnings.clone(),
        kept: restore
            .end
            .as_ref()
            .and_then(|end| Some(end.as_ref().ok()?.display().to_string())),
        failed: restore.end.clone().and_then(Result::err),
    }
}

fn entry(made: &BackupInfo) -> document::Backup {
    document::Backup {
        repository: Some(made.repository),
        label: made.label.clone(),
        kind: made.kind.word().to_owned(),
        began: iso_utc(made.began),
        ended: iso_utc(made.ended),
        size: made.size,
        stored: made.stored,
        damaged: made.damaged,
        kept: made.is_kept,
    }
}

/// Returns notes and warnings about the backups for users, if backups are configured.
pub(super) fn remarks(view: &NodeView) -> Vec<Remark> {
    let report = view.backups.as_ref().map(|it| it.report.borrow().clone());
    let remarks = report.map(|report| report.remarks(clock::wall()));
    let remarks = remarks.into_iter().flatten();
    let outdated = view.outdated.clone().map(|text| Remark {
        text,
        warning: true,
    });
    remarks
        .map(|remark| Remark {
            text: causes::without_output(&remark.text),
            warning: remark.is_warning,
        })
        .chain(outdated)
        .collect()
}

impl Api {
    /// Returns the handle of the backup worker, or a 404 response if backups are not configured.
    pub(super) fn backups(&self) -> Result<Backups, Response<Body>> {
        let backups = self.view().backups.clone();
        let is_configured = |backups: &Backups| !backups.report.borrow().repository.is_empty();
        backups.filter(is_configured).ok_or_else(|| {
            self.text(
                404,
                "Backups are not configured: PATRONI_BACKUP_REPOSITORY is not set",
            )
        })
    }
}

async fn look(backups: &Backups, freshness: Freshness) {
    let request = |reply| BackupRequest::Look(freshness, reply);
    ask_through(&backups.requests, Some(WORKER_TIMEOUT), request).await;
}

pub(super) async fn get(State(api): State<Arc<Api>>, request: Parts) -> Answer {
    let backups = api.backups()?;
    let is_fresh = backups.report.borrow().is_fresh(clock::wall());
    if !is_fresh {
        // On a timeout, answer with the previous report. The document shows how old it is.
        look(&backups, Freshness::Recent).await;
    }
    let report = backups.report.borrow().clone();
    Ok(api.json(&api.shown_to(&request, json!(document(&report))).await))
}

/// `POST /backup`. The body is `{"type": "full" | "diff" | "incr"}`, or empty for the kind that is due. `{"new_repository": true}`
/// replaces a lost repository.
pub(super) async fn post(State(api): State<Arc<Api>>, request: Request) -> Answer {
    let body = read_object(request, BodyRequirement::Optional).await?;
    let backups = api.backups()?;
    let kind = match body.get("type") {
        None | Some(Value::Null) => None,
        Some(word) => {
            let kinds = [Kind::Full, Kind::Differential, Kind::Incremental];
            let kind = kinds.into_iter().find(|kind| *word == kind.word());
            let wrong = || api.text(400, "type must be one of full, diff and incr");
            Some(kind.ok_or_else(wrong)?)
        }
    };
    let is_new = body
        .get("new_repository")
        .map_or(Some(false), Value::as_bool);
    let is_new = is_new.ok_or_else(|| api.text(400, "new_repository must be true or false"))?;
    let request = |reply| match is_new {
        true => BackupRequest::NewRepository(reply),
        false => BackupRequest::Make(kind, reply),
    };
    let taken = ask_through(&backups.requests, Some(WORKER_TIMEOUT), request).await;
    Ok(answer_to(&api, taken))
}

/// `POST /keep_backup`. The body is `{"backup": LABEL}`, with `"keep": false` to let the backup expire again.
pub(super) async fn keep(State(api): State<Arc<Api>>, request: Request) -> Answer {
    let body = read_object(request, BodyRequirement::Body).await?;
    let label = body.get("backup").and_then(Value::as_str);
    let is_kept = body
        .get("keep")
        .map_or(Some(true), howdah_config::value::parse_bool);
    let (label, is_kept) = label
        .zip(is_kept)
        .ok_or_else(|| api.text(400, "backup should be a label, and keep true or false"))?;
    let request = |reply| BackupRequest::Keep(label.to_owned(), is_kept, reply);
    let taken = ask_through(&api.backups()?.requests, Some(WORKER_TIMEOUT), request).await;
    Ok(answer_to(&api, taken))
}

/// `POST /take_stanza`: makes this cluster the stanza's owner, and its history the one that restores follow.
pub(super) async fn take(State(api): State<Arc<Api>>) -> Answer {
    let backups = api.backups()?;
    // Whatever is foreign must be in the record before that counts as complete.
    look(&backups, Freshness::Latest).await;
    let taken = ask_through(&backups.takes, Some(WORKER_TIMEOUT), |reply| reply).await;
    look(&backups, Freshness::Latest).await;
    Ok(answer_to(&api, taken))
}

/// `POST /replica_backup`: the leader delegates a backup to this member, or asks for its progress.
pub(super) async fn post_task(State(api): State<Arc<Api>>, request: Request) -> Answer {
    let body = read_object(request, BodyRequirement::Body).await?;
    let task: Task = serde_json::from_value(Value::Object(body))
        .map_err(|error| api.text(400, &error.to_string()))?;
    let backups = api.backups()?;
    match ask_through(&backups.tasks, Some(WORKER_TIMEOUT), |reply| (task, reply)).await {
        Some(progress) => Ok(api.json(&json!(progress))),
        None => Err(api.text(503, "The backup request timed out")),
    }
}

/// `POST /restore`. The body has one of `target_time`, `target_name`, `target_lsn`, `target_xid` and `target_backup`. It may also have `target_inclusive`,
/// `target_timeline` and `backup`, as in the configuration. Alternatively, `undo` alone returns to the state before the last restore.
pub(super) async fn restore(
    State(api): State<Arc<Api>>,
    Extension(context): Extension<Context>,
    request: Request,
) -> Answer {
    let body = read_object(request, BodyRequirement::Body).await?;
    let restore_spec = parse_restore(&body).map_err(|wrong| api.text(400, &wrong))?;
    let backups = api.backups()?;
    let _long = api.long_call(&context)?;
    let request = |reply| BackupRequest::Restore(restore_spec, reply);
    let taken = ask_through(&backups.requests, Some(RESTORE_CHECK_TIMEOUT), request).await;
    Ok(answer_to(&api, taken))
}

pub(super) fn parse_restore(body: &Map<String, Value>) -> Result<RestoreSpec, String> {
    let text = |name: &str| match body.get(name) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => Ok(Some(text.clone())),
        Some(Value::Number(number)) => Ok(Some(number.to_string())),
        Some(_) => Err(format!("{name} should be a text")),
    };
    let others = ["target_inclusive", "target_timeline", "backup"];
    if body.get("undo") == Some(&Value::Bool(true)) && body.len() == 1 {
        return Ok(RestoreSpec::undo());
    }
    let known = |name: &str| TARGETS.contains(&name) || others.contains(&name);
    if let Some(unknown) = body.keys().find(|name| !known(name)) {
        return Err(format!("{unknown:?} is not known here"));
    }
    let mut targets = Vec::new();
    for name in TARGETS {
        if let Some(text) = text(name)? {
            let target = Target::read(name, &text);
            targets.push(target.map_err(|wrong| format!("{name} {wrong}"))?);
        }
    }
    let (Some(target), true) = (targets.pop(), targets.is_empty()) else {
        return Err(format!(
            "exactly one target is needed: {}",
            TARGETS.join(", ")
        ));
    };
    let timeline = text("target_timeline")?
        .map_or(Some(TargetTimeline::Latest), |it| {
            TargetTimeline::parse(&it)
        })
        .ok_or("target_timeline is neither a number nor latest or current")?;
    let inclusive = match body.get("target_inclusive") {
        None | Some(Value::Null) => true,
        Some(word) => howdah_config::value::parse_bool(word)
            .ok_or("target_inclusive should be true or false")?,
    };
    Ok(RestoreSpec {
        target,
        inclusive,
        backup: text("backup")?,
        timeline,
    })
}

fn answer_to(api: &Api, taken: Option<RequestOutcome>) -> Response<Body> {
    match taken {
        Some(RequestOutcome::Begun(kind)) => {
            api.text(202, &format!("A backup has begun: {}", kind.word()))
        }
        Some(RequestOutcome::Done) => api.text(200, "Done"),
        Some(RequestOutcome::Restoring) => api.text(202, "A restore has begun"),
        Some(RequestOutcome::Busy(kind)) => api.text(
            409,
            &format!("A backup is already running: {}", kind.word()),
        ),
        Some(RequestOutcome::NotLeader) => api.text(
            503,
            "Only the leader takes backups, and only while its PostgreSQL accepts writes. A move allows no restore before its cutover, and a physical one no backup",
        ),
        Some(RequestOutcome::Trouble(trouble)) => api.text(500, &howdah_view::backups::remedies::added_to(&trouble)),
        None => api.text(503, "The repository did not answer in time"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_has_one_target() {
        let read = |body: Value| parse_restore(body.as_object().unwrap());
        let submitted = read(json!({"target_xid": 7, "target_inclusive": "off"})).unwrap();
        assert_eq!(submitted.target, Target::Transaction(7));
        assert!(!submitted.inclusive && submitted.timeline == TargetTimeline::Latest);
        assert_eq!(read(json!({"undo": true})).unwrap(), RestoreSpec::undo());
        for (body, reason) in [
            (json!({}), "exactly one target"),
            (
                json!({"target_xid": "7", "target_name": "sale"}),
                "exactly one target",
            ),
            (
                json!({"target_time": "2026-03-01 12:00"}),
                "has no time zone",
            ),
            (json!({"target_time": true}), "should be a text"),
            (json!({"target": "yesterday"}), "is not known here"),
            (json!({"undo": true, "target_xid": 7}), "is not known here"),
            (
                json!({"target_xid": 7, "target_timeline": "first"}),
                "neither a number",
            ),
            (
                json!({"target_xid": 7, "target_inclusive": "so"}),
                "true or false",
            ),
        ] {
            let refused = read(body).unwrap_err();
            assert!(refused.contains(reason), "{refused}");
        }
    }
}
