//! `POST /extract` and `POST /drops` (not in Patroni): take tables or a database from an earlier moment, and find that moment.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::{Request, State};
use howdah_core::timestamps::{self, Parsed};
use howdah_core::types::WallTime;
use howdah_support::clock;
use howdah_view::backups::document;
use howdah_view::backups::extraction::{self, Destination, Extraction};
use serde_json::{Map, Value};
use tokio::sync::oneshot;

use super::actions::Answer;
use super::backups::parse_restore;
use super::{Api, BodyRequirement, Context, ask_through, read_object};

/// The timeout for the leader's answer. A search of the WAL ends by itself before that.
const WORKER_TIMEOUT: Duration = Duration::from_secs(660);

/// PostgreSQL cuts longer names short.
const MAX_NAME_BYTES: usize = 63;

async fn ask<T>(
    api: &Api,
    request: impl FnOnce(oneshot::Sender<Result<T, String>>) -> extraction::Request,
) -> Result<T, axum::response::Response> {
    let backups = api.backups()?;
    match ask_through(&backups.extractions, Some(WORKER_TIMEOUT), request).await {
        Some(answer) => answer.map_err(|reason| api.text(500, &reason)),
        None => Err(api.text(
            503,
            "The repository did not answer in time, or this member is no longer the leader",
        )),
    }
}

/// `POST /extract`. The body has a target as for `POST /restore`, and `database`. It may have `tables`, and one of `as` and `dump`.
pub(super) async fn extract(
    State(api): State<Arc<Api>>,
    Extension(context): Extension<Context>,
    request: Request,
) -> Answer {
    let body = read_object(request, BodyRequirement::Body).await?;
    let extraction = parse(body).map_err(|wrong| api.text(400, &wrong))?;
    let _long = api.long_call(&context)?;
    ask(&api, |reply| {
        extraction::Request::Extract(extraction, reply)
    })
    .await?;
    Ok(api.text(202, "An extraction has begun"))
}

fn parse(mut body: Map<String, Value>) -> Result<Extraction, String> {
    let mut take = |key: &str| body.shift_remove(key).filter(|value| !value.is_null());
    let name = |key: &str, value: Value| match value {
        Value::String(name)
            if (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.contains('\0') =>
        {
            Ok(name)
        }
        _ => Err(format!(
            "{key} should be a name of at most {MAX_NAME_BYTES} bytes"
        )),
    };
    let database = name("database", take("database").unwrap_or_default())?;
    let tables = take("tables")
        .map_or(Ok(Vec::new()), serde_json::from_value)
        .map_err(|_| "tables should be a list of names")?;
    let destination = match (take("as"), take("dump")) {
        (None, Some(Value::Bool(true))) => Destination::Dump,
        (new, None | Some(Value::Bool(false))) => {
            Destination::Cluster(new.map(|new| name("as", new)).transpose()?)
        }
        _ => {
            return Err(
                "dump should be true or false, and cannot be combined with a new name".to_owned(),
            );
        }
    };
    Ok(Extraction {
        moment: parse_restore(&body)?,
        database,
        tables,
        destination,
    })
}

/// `POST /drops`. The body may have `since` and `until`, which default to the last hour. It is no GET, because it takes long and shows the names of tables.
pub(super) async fn drops(
    State(api): State<Arc<Api>>,
    Extension(context): Extension<Context>,
    request: Request,
) -> Answer {
    let body = read_object(request, BodyRequirement::Body).await?;
    let time = |key: &str, default: WallTime| match body.get(key).filter(|value| !value.is_null()) {
        None => Ok(default),
        Some(value) => match value.as_str().and_then(timestamps::parse) {
            Some(Parsed::Zoned(time)) => Ok(timestamps::wall(time)),
            Some(Parsed::Local(_)) | None => Err(api.text(
                400,
                &format!("{key} should be a time with its zone, such as 2026-03-01 12:00:00+01:00"),
            )),
        },
    };
    let now = clock::wall();
    let period = time("since", WallTime(now.0 - 3_600_000))?..=time("until", now)?;
    let _long = api.long_call(&context)?;
    let removals = ask(&api, |reply| extraction::Request::Removals(period, reply)).await?;
    let drops = removals.found.iter().map(|it| {
        let at = chrono::DateTime::from_timestamp_micros(it.at.0).unwrap_or_default();
        document::Drop {
            at: at.to_rfc3339(),
            lsn: it.lsn.to_string(),
            xid: it.xid,
            database: it.database.clone(),
            what: it.what.clone(),
        }
    });
    Ok(api.json(&document::Drops {
        drops: drops.collect(),
        warnings: removals.warnings,
    }))
}
