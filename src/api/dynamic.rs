//! `/config`: the dynamic configuration (spec/rest-api.md §10). Written through the store, then the loop is woken.
//!
//! Unlike in Patroni, a change to a value that PostgreSQL rejects is refused, and `POST` only checks a document. The response to a change names unknown
//! settings in `Warning` headers, as Kubernetes' API does.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::WARNING;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Response};
use howdah_config::{masking, value};
use howdah_core::cluster::wire;
use howdah_core::moving;
use howdah_member::dcs::{Document, Expect, Refusal, Write};
use howdah_support::clock;
use howdah_view::documents::ConfigCheck;
use howdah_view::node::Command;
use serde_json::{Map, Value};
use tokio::sync::oneshot;

use super::actions::Answer;
use super::{Api, BodyRequirement, error_page, read_object};

/// The timeout for checking a configuration against PostgreSQL.
const CONFIG_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Clients refuse a response with too many headers.
const MAX_WARNINGS: usize = 20;

pub(super) async fn get(State(api): State<Arc<Api>>, request: Parts) -> Answer {
    let cached = api
        .view()
        .current_cluster(clock::now())
        .and_then(|cluster| cluster.config.clone());
    let config = match cached {
        Some(config) => Some(config),
        None => api.fresh_cluster().await?.config,
    };
    match config {
        Some(mut config) => {
            if api.may_change(&request).await.is_err() {
                masking::mask(&mut config.data, &api.view().defined_parameters);
            }
            Ok(api.json(&config.data))
        }
        None => Err(error_page(
            502,
            "Bad Gateway",
            "There is no valid dynamic configuration",
        )),
    }
}

/// Reads a configuration, or a part of one, that is to be stored.
async fn read_unmasked(request: Request) -> Result<Map<String, Value>, Response<Body>> {
    let data = read_object(request, BodyRequirement::Body).await?;
    match masking::refusal(&data) {
        Some(why) => Err(super::bad_request(&why)),
        None => Ok(data),
    }
}

pub(super) async fn patch(State(api): State<Arc<Api>>, request: Request) -> Answer {
    let patch = read_unmasked(request).await?;
    let cluster = api.fresh_cluster().await?;
    let is_stored = cluster.config_revision.is_some();
    let Some(config) = cluster.config.clone() else {
        return Err(error_page(
            503,
            "Service Unavailable",
            "There is no valid dynamic configuration",
        ));
    };
    let expect = Expect::unchanged(is_stored.then_some(config.revision));
    let mut data = config.data;
    let before = data.clone();
    let changes = value::patch(&mut data, &patch);
    moving::check_change(&before, &data).map_err(|why| error_page(409, "Conflict", why))?;
    let warnings = admit(&api, &before, &data).await?;
    if changes || !is_stored {
        let written = api
            .store()?
            .put(Document::Config, &wire::config_text(&data), expect)
            .await;
        wake(&api);
        if !matches!(written, Write::Done(_)) {
            tracing::warn!("PATCH /config was not written: {written:?}");
            let why = refusal(&written).unwrap_or_else(|| {
                "The configuration was changed by someone else, or the store did not answer; try again"
                    .to_owned()
            });
            return Err(error_page(409, "Conflict", &why));
        }
    } else {
        wake(&api);
    }
    Ok(with_warnings(&api, &data, &warnings))
}

/// Returns the store's own error message for a failed write of the configuration, if there is one.
fn refusal<T>(written: &Write<T>) -> Option<String> {
    match written {
        Write::Refused(Refusal::Rejected(why)) => {
            Some(format!("The store refuses the configuration: {why}"))
        }
        Write::Unknown(error) => Some(format!(
            "The store did not confirm the configuration: {error}"
        )),
        Write::Done(_) | Write::Refused(Refusal::Precondition) => None,
    }
}

pub(super) async fn put(State(api): State<Arc<Api>>, request: Request) -> Answer {
    let data = read_unmasked(request).await?;
    let cluster = api.fresh_cluster().await?;
    let is_stored = cluster.config_revision.is_some();
    let before = cluster.config.map(|config| config.data);
    let mut expect = Expect::Anything;
    if let Some(before) = before.as_ref().filter(|it| it.contains_key(moving::KEY)) {
        // A document that merely lacks the record, such as one from a file, must open no copy beside its source.
        moving::check_change(before, &data).map_err(|why| error_page(409, "Conflict", why))?;
        // The move's record must not be overwritten with an earlier one.
        expect = Expect::unchanged(cluster.config_revision);
    }
    let unchanged = before
        .as_ref()
        .is_some_and(|before| is_stored && value::same_map(before, &data));
    let warnings = admit(&api, &before.unwrap_or_default(), &data).await?;
    if !unchanged {
        let written = api
            .store()?
            .put(Document::Config, &wire::config_text(&data), expect)
            .await;
        wake(&api);
        if !matches!(written, Write::Done(_)) {
            tracing::warn!("PUT /config was not written: {written:?}");
            let why = refusal(&written).unwrap_or_else(|| {
                "The store did not accept the configuration, or did not answer".to_owned()
            });
            return Err(error_page(502, "Bad Gateway", &why));
        }
    }
    Ok(with_warnings(&api, &data, &warnings))
}

/// `POST /config`: reports which values of a configuration PostgreSQL would reject, without writing it.
pub(super) async fn check(State(api): State<Arc<Api>>, request: Request) -> Answer {
    let data = read_unmasked(request).await?;
    match objections(&api, &data).await {
        Some(found) => Ok(api.json(&found)),
        None => Err(error_page(
            503,
            "Service Unavailable",
            "PostgreSQL could not check the settings in time; see this member's log, and try again",
        )),
    }
}

/// Returns what the local PostgreSQL finds in a document, or `None` if the check could not be made in time.
async fn objections(api: &Api, data: &Map<String, Value>) -> Option<ConfigCheck> {
    let (reply, answer) = oneshot::channel();
    let document = data.clone();
    let command = Command::CheckSettings { document, reply };
    api.commands.try_send(command).ok()?;
    tokio::time::timeout(CONFIG_CHECK_TIMEOUT, answer)
        .await
        .ok()?
        .ok()?
}

/// Refuses a change that passes a limit or has a value that PostgreSQL rejects. Otherwise returns the warnings about it.
async fn admit(
    api: &Api,
    before: &Map<String, Value>,
    data: &Map<String, Value>,
) -> Result<Vec<String>, Response<Body>> {
    let refuse = |why| super::bad_request(&format!("Nothing was changed: {why}"));
    if let Some(why) = howdah_config::dynamic::passed_limit(before, data) {
        return Err(refuse(why));
    }
    // A member in trouble must stay open to the change that repairs it. Each member checks the values again before it uses them.
    let Some(found) = ConfigCheck::of_change(before, data, |it| objections(api, it)).await else {
        return Ok(vec![
            "PostgreSQL could not check the settings in time; the members log those that it rejects".to_owned(),
        ]);
    };
    found.refusal().map(refuse).map_or(Ok(found.warnings), Err)
}

/// Responds with the configuration as written.
fn with_warnings(api: &Api, data: &Map<String, Value>, warnings: &[String]) -> Response<Body> {
    let mut response = api.json(data);
    for line in warnings.iter().take(MAX_WARNINGS) {
        add_warning(&mut response, line);
    }
    response
}

fn add_warning(response: &mut Response<Body>, text: &str) {
    let text = text.replace(['"', '\\'], "'");
    let text = text.replace(|c: char| !(' '..='~').contains(&c), "?");
    if let Ok(value) = HeaderValue::try_from(format!("299 - \"{text}\"")) {
        response.headers_mut().append(WARNING, value);
    }
}

fn wake(api: &Api) {
    // If the queue is full, the loop will wake up anyway.
    let _ = api.commands.try_send(Command::Wake);
}
