//! Requests that change something: switchover and failover, restart, reload, reinitialize, failsafe and Citus (spec/rest-api.md §12–§14).
//!
//! A switchover is a document in the store. It is written here, and the agents carry it out and clear it. Every other request is a [`Command`]
//! to our own agent. Both kinds wait under a limit of their own, so they do not delay health checks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Extension, Request, State};
use axum::http::{HeaderName, HeaderValue, Response};
use howdah_config::value;
use howdah_core::cluster::{Cluster, Member};
use howdah_core::timestamps::{self, Parsed};
use howdah_core::types::{Lsn, MemberName, WallTime};
use howdah_member::dcs::{Document, Expect, Write};
use howdah_support::clock;
use howdah_view::node::{
    CitusEvent, Command, FailsafeOutcome, FailsafePing, FailsafeRelease, ReinitializeOutcome,
    RestartOutcome, SynchronousMode,
};
use howdah_view::restart::{RestartConditions, ScheduledRestart};
use howdah_view::topology;
use serde_json::{Map, Value};
use tokio::sync::oneshot;

use super::{
    Api, BodyRequirement, Context, PEER_STATUS_TIMEOUT, ask_through, bad_request, error_page,
    read_object,
};

/// A handler's result. The error is the response to a refusal or failure that ends the handler early.
pub(super) type Answer = Result<Response<Body>, Response<Body>>;

/// The timeout for commands that the agent answers without long work.
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);
const AGENT_SILENT: &str = "The node is busy or shutting down and did not answer";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Switchover,
    Failover,
}

impl Action {
    fn lower(self) -> &'static str {
        match self {
            Action::Switchover => "switchover",
            Action::Failover => "failover",
        }
    }

    fn title(self) -> &'static str {
        match self {
            Action::Switchover => "Switchover",
            Action::Failover => "Failover",
        }
    }

    fn past(self) -> (&'static str, &'static str) {
        match self {
            Action::Switchover => ("Successfully switched", "Switched"),
            Action::Failover => ("Successfully failed", "Failed"),
        }
    }
}

pub(super) async fn switchover(State(api): State<Arc<Api>>, request: Request) -> Answer {
    change_leader(&api, request, Action::Switchover).await
}

pub(super) async fn failover(State(api): State<Arc<Api>>, request: Request) -> Answer {
    change_leader(&api, request, Action::Failover).await
}

/// Reads a member name from a request body. `""`, null and absent all mean no name. Any other value that is not a string is refused, because a
/// switchover to an unreadable candidate must not become a switchover to any member.
pub(super) fn name_in(
    body: &Map<String, Value>,
    keys: &[&str],
) -> Result<Option<MemberName>, Response<Body>> {
    for key in keys {
        match body.get(*key) {
            None | Some(Value::Null) => {}
            Some(Value::String(text)) => {
                if let Ok(name) = MemberName::new(text.as_str()) {
                    return Ok(Some(name));
                }
            }
            Some(_) => {
                return Err(bad_request(&format!("{key} should be a text")));
            }
        }
    }
    Ok(None)
}

/// Reads the site of a switchover, as strictly as [`name_in`] reads a name.
fn site_in(body: &Map<String, Value>) -> Result<Option<&str>, Response<Body>> {
    match body.get("site") {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(site)) => Ok(Some(site.as_str()).filter(|it| !it.is_empty())),
        Some(_) => Err(bad_request("site should be a text")),
    }
}

/// Builds the log line for a request, in Patroni's wording.
fn request_line(
    asked: Action,
    leader: Option<&MemberName>,
    candidate: Option<&MemberName>,
    scheduled_at: Option<&Value>,
) -> String {
    let name = |name: Option<&MemberName>| name.map_or("None", MemberName::as_str).to_owned();
    let at = match scheduled_at {
        None => "None".to_owned(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    };
    let line = format!(
        "received {} request with leader={} candidate={} scheduled_at={at}",
        asked.lower(),
        name(leader),
        name(candidate)
    );
    // Replace control characters, so that a caller cannot inject log lines.
    line.replace(char::is_control, "?")
}

async fn change_leader(api: &Api, request: Request, asked: Action) -> Answer {
    let mark = request
        .extensions()
        .get::<Context>()
        .map(|context| context.mark.clone());
    let body = read_object(request, BodyRequirement::Body).await?;
    let leader = name_in(&body, &["leader"])?;
    let candidate = name_in(&body, &["candidate", "member"])?;
    let site = match candidate {
        Some(_) => None,
        None => site_in(&body)?,
    };
    let scheduled_at = body
        .get("scheduled_at")
        .filter(|value| !matches!(value, Value::Null) && value.as_str() != Some(""));
    tracing::info!(
        "{}",
        request_line(asked, leader.as_ref(), candidate.as_ref(), scheduled_at)
    );
    let cluster = api.fresh_cluster().await?;
    let paused = topology::is_paused(&cluster);

    let refuse = |status: u16, message: &str| Err(api.text(status, message));
    if asked == Action::Failover && candidate.is_none() {
        return refuse(
            400,
            "Failover could be performed only to a specific candidate",
        );
    }
    if asked == Action::Switchover && leader.is_none() {
        return refuse(
            400,
            "Switchover could be performed only from a specific leader",
        );
    }
    if asked == Action::Failover && scheduled_at.is_some() {
        return refuse(400, "Failover can't be scheduled");
    }
    if scheduled_at.is_some() && paused {
        return refuse(400, "Can't schedule switchover in the paused state");
    }
    let schedule = scheduled_at
        .map(|value| parse_schedule(api, value, "switchover"))
        .transpose()?;
    if paused && candidate.is_none() {
        return refuse(
            400,
            "Switchover is possible only to a specific candidate in a paused state",
        );
    }
    let action = if asked == Action::Failover && leader.is_some() {
        tracing::warn!(
            "received failover request with leader specified - performing switchover instead"
        );
        Action::Switchover
    } else {
        asked
    };
    if leader.is_some() && leader == candidate {
        return refuse(400, "Switchover target and source are the same");
    }
    if schedule.is_none()
        && let Err(reason) = precheck(
            api,
            &cluster,
            action,
            leader.as_ref(),
            candidate.as_ref(),
            site,
        )
        .await
    {
        return refuse(412, &reason);
    }

    let at = schedule.as_ref().map(|(_, text)| text.as_str());
    let text = topology::failover_text(leader.as_ref(), candidate.as_ref(), at, site);
    let store = api.store()?;
    let written = store.put(Document::Failover, &text, Expect::Anything).await;
    if !matches!(written, Write::Done(_)) {
        tracing::warn!("the failover document was not written: {written:?}");
        return refuse(503, "failed to write failover key into DCS");
    }
    let _ = api.commands.try_send(Command::Wake);
    if schedule.is_some() {
        return Ok(api.text(202, "Switchover scheduled"));
    }
    let _busy = mark.map(|mark| mark.busy());
    let Ok(_permit) = api.long_calls.try_acquire() else {
        return Err(api.text(503, &unknown_outcome(action, Duration::ZERO)));
    };
    Ok(await_leader(
        api,
        action,
        cluster.leader.map(|leader| leader.name),
        candidate,
        site,
    )
    .await)
}

/// Checks that the change of leader is possible. The error gives the reason in the wording of spec §12.1.
async fn precheck(
    api: &Api,
    cluster: &Cluster,
    action: Action,
    leader: Option<&MemberName>,
    candidate: Option<&MemberName>,
    site: Option<&str>,
) -> Result<(), String> {
    let current = cluster.leader.as_ref().map(|leader| &leader.name);
    if leader.is_some() && leader != current {
        return Err("leader name does not match".to_owned());
    }
    let only_synchronous = topology::synchronous_mode(cluster) == SynchronousMode::On;
    let considered: Vec<&Member> = match candidate {
        Some(candidate) => {
            if action == Action::Switchover
                && only_synchronous
                && !topology::is_synchronous(cluster, candidate)
            {
                return Err("candidate name does not match with sync_standby".to_owned());
            }
            match cluster.members.get(candidate) {
                Some(member) => vec![member],
                None => return Err("candidate does not exists".to_owned()),
            }
        }
        None => {
            let others = cluster
                .members
                .values()
                .filter(|member| Some(&member.name) != current)
                .filter(|member| site.is_none() || member.site.as_deref() == site);
            if let Some(site) = site
                && others.clone().next().is_none()
            {
                return Err(format!(
                    "{} is not possible: can not find members in site {site}",
                    action.lower()
                ));
            }
            let members: Vec<_> = others
                .filter(|member| {
                    !only_synchronous || topology::is_synchronous(cluster, &member.name)
                })
                .collect();
            if members.is_empty() {
                let reason = if only_synchronous {
                    "can not find sync_standby"
                } else {
                    "cluster does not have members except leader"
                };
                return Err(format!("{} is not possible: {reason}", action.lower()));
            }
            members
        }
    };
    let urls = considered
        .iter()
        .filter_map(|member| Some((member.name.clone(), member.api_url.clone()?)));
    let mut answers = api.peers(cluster).poll(urls, PEER_STATUS_TIMEOUT);
    let mut lacking = None;
    let awaits_copies = action == Action::Switchover && !api.view().logical_slots.is_empty();
    while let Some(peer) = answers.recv().await {
        // The candidate may be restarting for its copies of the logical slots, which the leader waits for.
        if awaits_copies && peer.error.is_none() && peer.answer.is_none() {
            return Ok(());
        }
        match peer.answer.filter(|answer| answer.may_be_requested()) {
            Some(answer)
                if action == Action::Switchover
                    && answer.lacks_locale == Some(true)
                    && !matches!(api.view().locales(), Some(Err(_))) =>
            {
                lacking = Some(peer.name)
            }
            Some(_) => return Ok(()),
            None => {}
        }
    }
    if let Some(name) = lacking {
        return Err(format!(
            "switchover is not possible: {name} lacks the locale of a database, which `patronictl explain` names"
        ));
    }
    tracing::warn!(
        "no candidate both answers at its REST API and may lead. `patronictl explain` names each member's reason: open that port between the \
         members, correct restapi.connect_address, or remove the tag nofailover"
    );
    Err(format!(
        "{} is not possible: no good candidates have been found",
        action.lower()
    ))
}

fn unknown_outcome(action: Action, waited: Duration) -> String {
    format!(
        "{} status unknown after {} seconds; operation may still be in progress",
        action.title(),
        waited.as_secs()
    )
}

/// Waits for a new leader. The agent's snapshots only trigger reads of the store, because they may be older than the request. The store is also
/// read once a second, in case our loop is stuck.
async fn await_leader(
    api: &Api,
    action: Action,
    old: Option<MemberName>,
    candidate: Option<MemberName>,
    site: Option<&str>,
) -> Response<Body> {
    let (loop_wait, asked_at) = (api.view().settings.loop_wait, clock::now());
    let time_limit = 2 * loop_wait.max(Duration::from_secs(10));
    let is_led_by_old =
        |cluster: &Cluster| cluster.leader.as_ref().map(|leader| &leader.name) == old.as_ref();
    let outcome = async {
        let mut views = api.view.clone();
        loop {
            let changed = tokio::time::timeout(Duration::from_secs(1), views.changed()).await;
            if let Ok(Err(_)) = changed {
                // The agent is gone, so its view will not change again.
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            let view = views.borrow_and_update().clone();
            let goes_on = view
                .current_cluster(clock::now())
                .is_some_and(|cluster| cluster.failover.is_some() && is_led_by_old(cluster));
            if changed.is_ok() && goes_on {
                continue;
            }
            let Ok(cluster) = api.fresh_cluster().await else {
                continue;
            };
            if let Some(text) = success(action, &cluster, old.as_ref(), candidate.as_ref(), site) {
                return api.text(200, &text);
            }
            if cluster.failover.is_none() && is_led_by_old(&cluster) {
                let refusal = api.view().refusal_for_slots.clone();
                let reason = refusal.filter(|(at, _)| *at > asked_at);
                let reason = reason.map_or_else(String::new, |(_, text)| format!(": {text}"));
                return api.text(503, &format!("{} failed{reason}", action.title()));
            }
        }
    };
    match tokio::time::timeout(time_limit, outcome).await {
        Ok(response) => response,
        Err(_) => api.text(503, &unknown_outcome(action, time_limit)),
    }
}

fn success(
    action: Action,
    cluster: &Cluster,
    old: Option<&MemberName>,
    candidate: Option<&MemberName>,
    site: Option<&str>,
) -> Option<String> {
    let new = &cluster.leader.as_ref()?.name;
    if Some(new) == old {
        return None;
    }
    let (successfully, plainly) = action.past();
    let is_elsewhere = |site: &&str| {
        cluster
            .members
            .get(new)
            .is_some_and(|it| it.site.as_deref() != Some(site))
    };
    if let Some(site) = site.filter(is_elsewhere) {
        let text = format!("{plainly} over to \"{new}\" instead of a member in site {site}");
        return Some(text);
    }
    Some(match candidate {
        Some(candidate) if candidate != new => {
            format!("{plainly} over to \"{new}\" instead of \"{candidate}\"")
        }
        _ => format!("{successfully} over to \"{new}\""),
    })
}

/// Parses a scheduled time (spec §12.6). Returns the time and its text for the store.
fn parse_schedule(
    api: &Api,
    value: &Value,
    action: &str,
) -> Result<(WallTime, String), Response<Body>> {
    match value.as_str().and_then(timestamps::parse) {
        None => Err(api.text(422, "Unable to parse scheduled timestamp. It should be in an unambiguous format, e.g. ISO 8601")),
        Some(Parsed::Local(_)) => Err(api.text(400, &format!("Timezone information is mandatory for the scheduled {action}"))),
        Some(Parsed::Zoned(time)) if timestamps::wall(time) < clock::wall() => {
            Err(api.text(422, &format!("Cannot schedule {action} in the past")))
        }
        Some(Parsed::Zoned(time)) => Ok((timestamps::wall(time), timestamps::iso(time))),
    }
}

pub(super) async fn delete_switchover(State(api): State<Arc<Api>>) -> Answer {
    let cluster = api.fresh_cluster().await?;
    let Some(request) = cluster
        .failover
        .filter(|request| request.scheduled_at.is_some())
    else {
        return Ok(api.text(404, "no switchover is scheduled"));
    };
    match api
        .store()?
        .put(Document::Failover, "{}", Expect::At(request.revision))
        .await
    {
        Write::Done(_) => {
            let _ = api.commands.try_send(Command::Wake);
            Ok(api.text(200, "scheduled switchover deleted"))
        }
        failed => {
            tracing::warn!("the scheduled switchover was not deleted: {failed:?}");
            Err(error_page(
                409,
                "Conflict",
                "The request was changed by someone else, or the store did not answer",
            ))
        }
    }
}

/// Sends a command and waits for its answer.
pub(super) async fn ask<T>(
    api: &Api,
    time_limit: Option<Duration>,
    command: impl FnOnce(oneshot::Sender<T>) -> Command,
) -> Result<T, Response<Body>> {
    let answer = ask_through(&api.commands, time_limit, command).await;
    answer.ok_or_else(|| api.text(503, AGENT_SILENT))
}

pub(super) async fn restart(
    State(api): State<Arc<Api>>,
    Extension(context): Extension<Context>,
    request: Request,
) -> Answer {
    let body = read_object(request, BodyRequirement::Optional).await?;
    if body.contains_key("schedule") && api.view().settings.pause {
        return Err(api.text(500, "Can't schedule restart in the paused state"));
    }
    let mut conditions = RestartConditions::default();
    let mut schedule = None;
    let mut document = Map::new();
    for (key, value) in &body {
        if key == "schedule" {
            let (at, text) = parse_schedule(&api, value, "restart")?;
            schedule = Some(at);
            document.insert(key.clone(), text.into());
            continue;
        }
        conditions
            .add(key, value)
            .map_err(|message| api.text(400, &message))?;
        document.insert(key.clone(), value.clone());
    }
    if let Some(at) = schedule {
        let restart = ScheduledRestart {
            at,
            conditions,
            postmaster_start_time: None,
            document,
        };
        let accepted = ask(&api, Some(AGENT_TIMEOUT), |reply| {
            Command::ScheduleRestart { restart, reply }
        })
        .await?;
        return Ok(if accepted {
            api.text(202, "Restart scheduled")
        } else {
            api.text(409, "Another restart is already scheduled")
        });
    }
    let _long = api.long_call(&context)?;
    Ok(
        match ask(&api, None, |reply| Command::Restart { conditions, reply }).await? {
            RestartOutcome::Done => api.text(200, "restarted successfully"),
            RestartOutcome::ConditionsNotMet => {
                api.text(503, "restart conditions are not satisfied")
            }
            RestartOutcome::Busy(job) => api.text(503, &format!("{job} already in progress")),
            RestartOutcome::Refused(why) => api.text(503, &why),
            RestartOutcome::StillStarting => api.text(503, "postgres is still starting"),
            RestartOutcome::Failed => api.text(503, "restart failed"),
        },
    )
}

pub(super) async fn delete_restart(State(api): State<Arc<Api>>) -> Answer {
    let deleted = ask(&api, Some(AGENT_TIMEOUT), |reply| Command::CancelRestart {
        reply,
    })
    .await?;
    Ok(if deleted {
        api.text(200, "scheduled restart deleted")
    } else {
        api.text(404, "no restarts are scheduled")
    })
}

/// Queues a command that has no answer, and responds with `accepted`.
async fn tell(api: &Api, command: Command, accepted: &str) -> Answer {
    match tokio::time::timeout(AGENT_TIMEOUT, api.commands.send(command)).await {
        Ok(Ok(())) => Ok(api.text(202, accepted)),
        _ => Err(api.text(503, AGENT_SILENT)),
    }
}

pub(super) async fn reload(State(api): State<Arc<Api>>) -> Answer {
    tell(&api, Command::Reload, "reload scheduled").await
}

/// `POST /demote` (not in Patroni): the member that is to lead asks this one to stop a primary that runs without a lease.
pub(super) async fn demote(State(api): State<Arc<Api>>) -> Answer {
    let accepted = "PostgreSQL is stopped unless this member holds the leader key";
    tell(&api, Command::StepDown, accepted).await
}

pub(super) async fn reinitialize(State(api): State<Arc<Api>>, request: Request) -> Answer {
    let body = read_object(request, BodyRequirement::Optional).await?;
    let given = |keys: &[&str]| {
        let mut values = keys.iter().filter_map(|key| body.get(*key));
        values.find(|value| !value.is_null()).cloned()
    };
    let flag = |keys: &[&str]| match &given(keys) {
        None => Ok(false),
        Some(value) => value::parse_bool(value)
            .ok_or_else(|| api.text(400, &format!("{} should be a boolean", keys[0]))),
    };
    let force = flag(&["force"])?;
    let from_leader = flag(&["from_leader", "from-leader"])?;
    let outcome = ask(&api, Some(AGENT_TIMEOUT * 3), |reply| {
        Command::Reinitialize {
            force,
            from_leader,
            reply,
        }
    })
    .await?;
    Ok(match outcome {
        ReinitializeOutcome::Started => api.text(200, "reinitialize started"),
        ReinitializeOutcome::NoLeader => {
            api.text(503, "Cluster has no leader, can not reinitialize")
        }
        ReinitializeOutcome::IAmLeader => api.text(503, "I am the leader, can not reinitialize"),
        ReinitializeOutcome::Busy(job) => api.text(503, &format!("{job} already in progress")),
    })
}

pub(super) async fn sigterm(State(api): State<Arc<Api>>) -> Response<Body> {
    api.text(202, "shutdown scheduled")
}

pub(super) async fn failsafe(State(api): State<Arc<Api>>, request: Request) -> Answer {
    let body = read_object(request, BodyRequirement::Body).await?;
    let text = |key: &str| {
        body.get(key)
            .and_then(Value::as_str)
            .filter(|text| !text.is_empty())
    };
    let (Some(name), Some(conn_url), Some(api_url)) = (
        name_in(&body, &["name"])?,
        text("conn_url"),
        text("api_url"),
    ) else {
        return Err(bad_request("name, conn_url and api_url are required"));
    };
    let slots: BTreeMap<String, Lsn> = body
        .get("slots")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
        .filter_map(|(slot, lsn)| Some((slot.clone(), Lsn(lsn.as_u64()?))))
        .collect();
    let ttl = body.get("ttl").and_then(Value::as_u64);
    let ttl = ttl.and_then(|seconds| u32::try_from(seconds).ok());
    let ping = FailsafePing {
        ttl: ttl
            .filter(|seconds| *seconds > 0)
            .map(|seconds| Duration::from_secs(seconds.into())),
        name,
        conn_url: conn_url.to_owned(),
        api_url: api_url.to_owned(),
        slots,
        refused: body.get("refused") == Some(&Value::Bool(true)),
        cannot_serve: body.get("cannot_serve") == Some(&Value::Bool(true)),
        leadership: text("leadership").map(str::to_owned),
    };
    match ask(&api, Some(AGENT_TIMEOUT), |reply| Command::FailsafePing {
        ping,
        reply,
    })
    .await?
    {
        FailsafeOutcome::Accepted(lsn) => {
            let mut response = api.text(200, "Accepted");
            if let Some(value) = lsn.and_then(|lsn| HeaderValue::try_from(lsn.0.to_string()).ok()) {
                response
                    .headers_mut()
                    .insert(HeaderName::from_static("lsn"), value);
            }
            Ok(response)
        }
        FailsafeOutcome::RunningAsLeader => Err(api.text(500, "Running as a leader")),
        FailsafeOutcome::AnotherLeads(leader) => {
            Err(api.text(500, &format!("{leader} holds the leader lock")))
        }
        FailsafeOutcome::Refused => {
            let text = "The store is reachable from here and refuses the caller: this member may become the leader";
            Err(api.text(500, text))
        }
        FailsafeOutcome::CannotServe => {
            let text = "The store is reachable from here and the caller cannot serve: this member may become the leader";
            Err(api.text(500, text))
        }
        FailsafeOutcome::FailoverRequested => {
            Err(api.text(500, "A failover to this member has been requested"))
        }
        FailsafeOutcome::Removed => {
            let text = "The store says that the caller has been removed from the cluster";
            Err(api.text(500, text))
        }
        FailsafeOutcome::Stranger => {
            let text = "The caller is not a member of this cluster with that api_url";
            Err(api.text(500, text))
        }
        FailsafeOutcome::NotEnabled => Err(error_page(
            502,
            "Bad Gateway",
            "Failsafe mode is not enabled",
        )),
    }
}

/// `DELETE /failsafe`: a former primary that has stopped writing releases this member from its promise not to take the leader key.
pub(super) async fn delete_failsafe(State(api): State<Arc<Api>>, request: Request) -> Answer {
    let body = read_object(request, BodyRequirement::Body).await?;
    let leadership = body.get("leadership").and_then(Value::as_str);
    let (Some(name), Some(leadership)) = (name_in(&body, &["name"])?, leadership) else {
        let text = "name and leadership are required";
        return Err(bad_request(text));
    };
    let release = FailsafeRelease {
        name,
        leadership: leadership.to_owned(),
    };
    let command = |reply| Command::FailsafeRelease { release, reply };
    if ask(&api, Some(AGENT_TIMEOUT), command).await? {
        Ok(api.text(200, "Released"))
    } else {
        Err(api.text(404, "No such promise was given"))
    }
}

pub(super) async fn citus(State(api): State<Arc<Api>>, request: Request) -> Answer {
    let mark = request
        .extensions()
        .get::<Context>()
        .map(|context| context.mark.clone());
    let body = read_object(request, BodyRequirement::Body).await?;
    let seconds =
        |key: &str| value::parse_seconds(body.get(key).unwrap_or(&Value::Null)).unwrap_or_default();
    let leader = name_in(&body, &["leader"])?;
    let event = (|| {
        Some(CitusEvent {
            kind: body.get("type")?.as_str()?.to_owned(),
            group: u32::try_from(body.get("group")?.as_u64()?).ok()?,
            leader: leader?,
            timeout: seconds("timeout"),
            cooldown: seconds("cooldown"),
        })
    })();
    if let Some(event) = event {
        let _busy = mark.map(|mark| mark.busy());
        if let Ok(_permit) = api.long_calls.try_acquire() {
            // Always 200 `OK`: the worker goes on whatever happened here.
            let time_limit = event.timeout.max(AGENT_TIMEOUT);
            let _ = ask(&api, Some(time_limit), |reply| Command::Citus {
                event,
                reply,
            })
            .await;
        }
    }
    Ok(api.text(200, "OK"))
}

/// `GET /store_token` (not in Patroni): a node of the embedded store asks this to recognise a member behind NAT.
pub(super) async fn store_token(State(api): State<Arc<Api>>) -> Answer {
    Ok(api.json(&serde_json::json!({"digest": api.store()?.token_digest()})))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_for_another_leader_is_a_line_in_the_log() {
        let name = |name: &str| MemberName::new(name).unwrap();
        let (a, b, at) = (name("a"), name("b"), Value::from("2030-01-01T00:00\nZ"));
        for (line, want) in [
            (
                request_line(Action::Switchover, Some(&a), None, Some(&at)),
                "received switchover request with leader=a candidate=None scheduled_at=2030-01-01T00:00?Z",
            ),
            (
                request_line(Action::Failover, None, Some(&b), None),
                "received failover request with leader=None candidate=b scheduled_at=None",
            ),
        ] {
            assert_eq!(line, want);
        }
    }
}
