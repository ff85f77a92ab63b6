//! `GET /upgrade` and `POST /upgrade` (not in Patroni): list the major versions of PostgreSQL whose binaries this member has, or upgrade to one
//! of them.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Extension, Request, State};
use axum::http::Response;
use axum::http::request::Parts;
use howdah_core::timestamps::iso_utc;
use howdah_core::types::PgVersion;
use howdah_view::documents;
use howdah_view::upgrade::{CHECK_TIMEOUT, Report, Upgrade, UpgradeRequest, Upgrades};
use serde_json::{Map, Value, json};

use super::actions::Answer;
use super::{Api, BodyRequirement, Context, ask_through, read_object};

/// The timeout for listing the installed binaries.
const LIST_BINARIES_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for checking the indexes of all databases.
const INDEX_CHECK_TIMEOUT: Duration = Duration::from_secs(120);

fn document(report: &Report) -> documents::Upgrades {
    documents::Upgrades {
        majors: report.majors.iter().map(|major| major.major()).collect(),
        succeeds: report.succeeds.as_ref().map(|it| it.as_str().to_owned()),
        upgrade: report.last.as_ref().map(upgrade),
        collations: report.collations.clone(),
        reindex: report.rebuilt.clone().map(|end| documents::Reindex {
            done: matches!(end, Some(Ok(()))),
            failed: end.and_then(Result::err),
        }),
    }
}

fn upgrade(upgrade: &Upgrade) -> documents::Upgrade {
    let without = upgrade.end.clone().and_then(Result::ok);
    documents::Upgrade {
        to: upgrade.to.major(),
        since: iso_utc(upgrade.since),
        steps: upgrade.steps.iter().map(|&it| it.to_owned()).collect(),
        notes: upgrade.notes.clone(),
        seconds_without_writes: without.map(|it| it.as_millis() as f64 / 1000.0),
        failed: upgrade.end.clone().and_then(Result::err),
    }
}

impl Api {
    fn upgrades(&self) -> Result<Upgrades, Response<Body>> {
        let upgrades = self.view().upgrades.clone();
        upgrades.ok_or_else(|| self.text(503, "This member is starting"))
    }
}

pub(super) async fn get(State(api): State<Arc<Api>>, request: Parts) -> Answer {
    let upgrades = api.upgrades()?;
    let time_limit = Some(LIST_BINARIES_TIMEOUT);
    // On a timeout, answer with the previous report.
    ask_through(&upgrades.requests, time_limit, UpgradeRequest::Look).await;
    let report = upgrades.report.borrow().clone();
    Ok(api.json(&api.shown_to(&request, json!(document(&report))).await))
}

/// `POST /upgrade` with `{"to": "18"}`. With `"check": true` nothing is changed. Returns the findings, with status 202 if the upgrade has begun.
pub(super) async fn post(
    State(api): State<Arc<Api>>,
    Extension(context): Extension<Context>,
    request: Request,
) -> Answer {
    let mut body = read_object(request, BodyRequirement::Body).await?;
    let backup = body
        .shift_remove("backup")
        .map_or(Some(true), |word| howdah_config::value::parse_bool(&word));
    let backup = backup.ok_or_else(|| api.text(400, "\"backup\" should be true or false"))?;
    let (to, check) = parse_request(&body).map_err(|wrong| api.text(400, wrong))?;
    let upgrades = api.upgrades()?;
    let _long = api.long_call(&context)?;
    let request = |reply| UpgradeRequest::Upgrade {
        to,
        check,
        backup,
        reply,
    };
    let found = ask_through(&upgrades.requests, Some(CHECK_TIMEOUT), request).await;
    let found = found.ok_or_else(|| api.text(503, "Checking PostgreSQL timed out"))?;
    let begun = !check && !found.iter().any(|finding| finding.blocks);
    let mut answer = api.json(&documents::UpgradeCheck {
        findings: found,
        begun,
    });
    if begun {
        *answer.status_mut() = axum::http::StatusCode::ACCEPTED;
    }
    Ok(answer)
}

/// `POST /reindex`: rebuilds the objects whose collation differs from the leader's current one. Responds with 202 and a line for each part of
/// the work, or with 200 if there is nothing to rebuild.
pub(super) async fn reindex(
    State(api): State<Arc<Api>>,
    Extension(context): Extension<Context>,
) -> Answer {
    let upgrades = api.upgrades()?;
    let _long = api.long_call(&context)?;
    let time_limit = Some(INDEX_CHECK_TIMEOUT);
    match ask_through(&upgrades.requests, time_limit, UpgradeRequest::Rebuild).await {
        Some(Ok(lines)) if lines.is_empty() => Ok(api.text(200, "There is nothing to rebuild")),
        Some(Ok(lines)) => Ok(api.text(202, &lines.join("\n"))),
        Some(Err(reason)) => Err(api.text(503, &reason)),
        None => Err(api.text(503, "Checking PostgreSQL timed out")),
    }
}

fn parse_request(body: &Map<String, Value>) -> Result<(PgVersion, bool), &'static str> {
    if body.keys().any(|key| key != "to" && key != "check") {
        return Err("only \"to\", \"check\" and \"backup\" are accepted");
    }
    let to = match body.get("to") {
        Some(Value::String(text)) => PgVersion::from_major(text).ok(),
        Some(Value::Number(number)) => PgVersion::from_major(&number.to_string()).ok(),
        _ => None,
    };
    let to = to.ok_or("\"to\" should be a major version of PostgreSQL, such as \"18\"")?;
    let check = match body.get("check") {
        None => false,
        Some(word) => {
            howdah_config::value::parse_bool(word).ok_or("\"check\" should be true or false")?
        }
    };
    Ok((to, check))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_has_a_major_version() {
        let read = |body: Value| parse_request(body.as_object().unwrap());
        assert_eq!(read(json!({"to": "18"})), Ok((PgVersion(180_000), false)));
        assert_eq!(
            read(json!({"to": 17, "check": true})),
            Ok((PgVersion(170_000), true))
        );
        for (body, reason) in [
            (json!({}), "a major version"),
            (json!({"to": "newest"}), "a major version"),
            (json!({"to": "18", "check": "so"}), "true or false"),
            (json!({"to": "18", "force": true}), "are accepted"),
        ] {
            let refused = read(body).unwrap_err();
            assert!(refused.contains(reason), "{refused}");
        }
    }
}
