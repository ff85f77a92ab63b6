//! `POST /check` (not in Patroni): this member's facts for `patronictl check`.
//!
//! It changes nothing. It is a POST because it is guarded, and because a GET of any unknown path is a health check that a balancer may be using.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{RawQuery, State};
use howdah_view::node::Command;
use howdah_view::production::clients::refused_parameter_advice;

use super::Api;
use super::actions::{Answer, ask};

/// Time for a connection to PostgreSQL and one query.
const FACTS_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn post(State(api): State<Arc<Api>>, RawQuery(query): RawQuery) -> Answer {
    let logs_in = super::health::Query::parse(query.as_deref()).get("login") == Some("on");
    let mut facts = ask(&api, Some(FACTS_TIMEOUT), |reply| Command::Facts {
        logs_in,
        reply,
    })
    .await?;
    let store = api.store.get().and_then(|it| it.open_to_strangers());
    let open = Vec::from_iter(api.open_routes().into_iter().chain(store));
    facts.open_ports = (!open.is_empty()).then(|| open.join("; "));
    facts.are_commits_blocked = api.view().commits_wait;
    facts.lacking_locale = api.view().locales().and_then(Result::err);
    if let Some(upgrades) = &api.view().upgrades {
        facts
            .stale_collations
            .clone_from(&upgrades.report.borrow().collations);
    }
    facts.full_disk = api.view().volumes.full().await;
    let reported = api.fresh_router_counters().and_then(|it| it.pooler);
    let refused = reported.iter().flat_map(|it| &it.refused_parameters);
    facts
        .advice
        .extend(refused.map(|name| refused_parameter_advice(name)));
    facts.lost_pooler_rules = reported
        .iter()
        .flat_map(|it| it.lost_rules.clone())
        .collect();
    facts.ports.blocks_clients = reported.as_ref().is_some_and(|it| it.blocks_clients);
    // The trial login has waited like the other clients, which has a finding of its own.
    let is_blocked = facts.ports.blocks_clients;
    (facts.failed_login).take_if(|it| is_blocked && it.through == "pooler");
    facts.ports.pooler = facts
        .ports
        .pooler
        .map(|silent| reported.map_or(silent, |it| it.state()));
    Ok(api.json(&facts))
}
