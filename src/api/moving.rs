//! `POST /move` (not in Patroni): reports on a move of a live database into this cluster, or takes it a step further. The report is a POST too,
//! because it is guarded.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, Request, State};
use howdah_core::moving::Action;
use howdah_member::move_report::{MoveRequest, Status};
use howdah_support::clock;
use serde_json::Value;

use super::actions::Answer;
use super::{Api, BodyRequirement, Context, ask_through, read_object};

const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
const DEFAULT_MAX_PAUSE: Duration = Duration::from_secs(5);
/// A cutover reads all data on both sides before it begins.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Whether this member reaches the source of a move.
async fn source_answers(api: &Api) -> Option<bool> {
    let probes = api.view().moves.as_ref()?.probes.clone();
    ask_through(&probes, Some(PROBE_TIMEOUT), |reply| reply).await
}

/// Takes `{"action": "status"}`, or the action `probe`, `compare`, `rehearse`, `cutover`, `take-over`, `cancel`, `finish` or `abandon`.
/// `max_pause` is in seconds; `accepted` and `all` are as in [`MoveRequest`].
pub(super) async fn post(
    State(api): State<Arc<Api>>,
    Extension(context): Extension<Context>,
    request: Request,
) -> Answer {
    let body = read_object(request, BodyRequirement::Body).await?;
    let view = api.view();
    let moves = view
        .moves
        .as_ref()
        .ok_or_else(|| api.text(503, "This member is starting"))?;
    let action = match body.get("action").and_then(Value::as_str) {
        Some("status") => {
            let report = moves.report.borrow().clone();
            let copied = view.job.as_ref().and_then(|job| job.bytes);
            return Ok(api.json(&Status {
                activity: report.activity.clone(),
                copied_bytes: copied.map(|(done, _)| done),
                total_bytes: copied.map(|(_, total)| total),
                lag_bytes: report.lag,
                held_bytes: report.held,
                rehearsed_seconds: report.rehearsed.map(|it| it.as_secs_f64()),
                measured_seconds_ago: report
                    .measured_at
                    .map(|it| clock::now().since(it).as_secs()),
                problem: report.trouble(clock::now()),
            }));
        }
        Some("probe") => {
            let _long = api.long_call(&context)?;
            return Ok(api.json(&source_answers(&api).await));
        }
        Some("compare") => Action::Compare,
        Some("take-over") => Action::TakeOver,
        Some("rehearse") => Action::Rehearse,
        Some("cutover") => Action::Cutover,
        Some("cancel") => Action::Cancel,
        Some("finish") => Action::Finish,
        Some("abandon") => Action::Abandon,
        Some(_) | None => {
            return Err(api.text(
                400,
                "\"action\" should be status, probe, compare, rehearse, cutover, take-over, cancel, finish or abandon",
            ));
        }
    };
    let max_pause = body
        .get("max_pause")
        .map_or(Some(DEFAULT_MAX_PAUSE), |given| {
            Duration::try_from_secs_f64(given.as_f64()?)
                .ok()
                .filter(|it| !it.is_zero() && *it <= REQUEST_TIMEOUT)
        });
    let max_pause = max_pause.ok_or_else(|| {
        api.text(
            400,
            "\"max_pause\" should be a positive number of seconds, up to a day",
        )
    })?;
    let _long = api.long_call(&context)?;
    let request = |reply| MoveRequest {
        action,
        max_pause,
        accepted: body
            .get("accepted")
            .and_then(Value::as_array)
            .map(|all| all.iter().filter_map(Value::as_u64).collect()),
        lists_all: body.get("all") == Some(&Value::Bool(true)),
        reply,
    };
    match ask_through(&moves.requests, Some(REQUEST_TIMEOUT), request).await {
        Some(Ok(lines)) => Ok(api.text(200, &lines.join("\n"))),
        Some(Err(reason)) => Err(api.text(409, &reason)),
        None => Err(api.text(503, "This member is no longer the leader")),
    }
}
