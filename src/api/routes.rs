//! The routes, and who may call each. A GET of anything else is a health check, and so is every HEAD and OPTIONS.

use std::sync::Arc;

use axum::Router;
use axum::http::Method;
use axum::middleware;
use axum::routing::{MethodFilter, MethodRouter, on};

use self::Audience::{Anyone, Members, Operators};
use super::{
    Api, actions, activity, backups, dashboard, declared, dynamic, explain, extraction, guard,
    lifeline, members_lease, moving, overview, prewarm, production, replication, routing,
    superuser, unsupported, upgrade,
};

/// Who calls a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    /// The route only reads, and shows no secret to a caller who may not make changes.
    Anyone,
    /// Users, with `patronictl` or their own programs.
    Operators,
    /// Only members and their routers.
    Members,
}

type Handler = fn(MethodFilter) -> MethodRouter<Arc<Api>>;

const ROUTES: &[(&str, &str, Audience, Handler)] = &[
    ("GET", "patroni", Anyone, |it| on(it, super::patroni)),
    ("GET", "cluster", Anyone, |it| on(it, super::pages::cluster)),
    ("GET", "history", Anyone, |it| on(it, super::history)),
    ("GET", "metrics", Anyone, |it| on(it, super::metrics_page)),
    ("GET", "config", Anyone, |it| on(it, dynamic::get)),
    ("GET", "failsafe", Anyone, |it| {
        on(it, super::failsafe_topology)
    }),
    ("GET", "explain", Anyone, |it| on(it, explain::explain)),
    ("GET", "overview", Anyone, |it| on(it, overview::get)),
    ("GET", "backups", Anyone, |it| on(it, backups::get)),
    ("GET", "upgrade", Anyone, |it| on(it, upgrade::get)),
    ("GET", "ui", Anyone, |it| on(it, dashboard::get)),
    ("GET", "router", Anyone, |it| on(it, routing::get)),
    ("GET", "store_token", Anyone, |it| {
        on(it, actions::store_token)
    }),
    ("PATCH", "config", Operators, |it| on(it, dynamic::patch)),
    ("PUT", "config", Operators, |it| on(it, dynamic::put)),
    ("POST", "config", Operators, |it| on(it, dynamic::check)),
    ("POST", "switchover", Operators, |it| {
        on(it, actions::switchover)
    }),
    ("DELETE", "switchover", Operators, |it| {
        on(it, actions::delete_switchover)
    }),
    ("POST", "failover", Operators, |it| {
        on(it, actions::failover)
    }),
    ("POST", "restart", Operators, |it| on(it, actions::restart)),
    ("DELETE", "restart", Operators, |it| {
        on(it, actions::delete_restart)
    }),
    ("POST", "reload", Operators, |it| on(it, actions::reload)),
    ("POST", "reinitialize", Operators, |it| {
        on(it, actions::reinitialize)
    }),
    ("POST", "backup", Operators, |it| on(it, backups::post)),
    ("POST", "restore", Operators, |it| on(it, backups::restore)),
    ("POST", "take_stanza", Operators, |it| on(it, backups::take)),
    ("POST", "keep_backup", Operators, |it| on(it, backups::keep)),
    ("POST", "extract", Operators, |it| {
        on(it, extraction::extract)
    }),
    ("POST", "drops", Operators, |it| on(it, extraction::drops)),
    ("POST", "upgrade", Operators, |it| on(it, upgrade::post)),
    ("POST", "move", Operators, |it| on(it, moving::post)),
    ("POST", "reindex", Operators, |it| on(it, upgrade::reindex)),
    ("POST", "apply", Operators, |it| on(it, declared::post)),
    ("POST", "declared", Operators, |it| on(it, declared::list)),
    ("POST", "superuser", Operators, |it| on(it, superuser::post)),
    ("POST", "sigterm", Operators, |it| on(it, actions::sigterm)),
    ("POST", "ui", Operators, |it| on(it, dashboard::post)),
    ("POST", "check", Operators, |it| on(it, production::post)),
    ("POST", "activity", Operators, |it| on(it, activity::post)),
    ("POST", "clients", Operators, |it| on(it, routing::clients)),
    ("POST", "router", Operators, |it| on(it, routing::post)),
    ("POST", "failsafe", Members, |it| on(it, actions::failsafe)),
    ("DELETE", "failsafe", Members, |it| {
        on(it, actions::delete_failsafe)
    }),
    ("POST", "lease", Members, |it| on(it, members_lease::post)),
    ("POST", "lifeline", Members, |it| on(it, lifeline::post)),
    ("POST", "demote", Members, |it| on(it, actions::demote)),
    ("POST", "citus", Members, |it| on(it, actions::citus)),
    ("POST", "mpp", Members, |it| on(it, actions::citus)),
    ("POST", "replica_backup", Members, |it| {
        on(it, backups::post_task)
    }),
    ("DELETE", "replication", Members, |it| {
        on(it, replication::delete)
    }),
    ("POST", "prewarm", Members, |it| on(it, prewarm::post)),
    ("DELETE", "router", Members, |it| on(it, routing::delete)),
];

/// The method, the first segment of the path and the audience of each route.
pub fn all() -> impl Iterator<Item = (&'static str, &'static str, Audience)> {
    (ROUTES.iter()).map(|(method, segment, audience, _)| (*method, *segment, *audience))
}

pub(super) fn audience(method: &Method, segment: &str) -> Option<Audience> {
    all().find_map(|it| (it.0 == method && it.1 == segment).then_some(it.2))
}

pub(super) fn router(api: &Arc<Api>) -> anyhow::Result<Router> {
    let mut router = Router::new();
    for (method, segment, audience, handler) in ROUTES {
        let mut handler = handler(method.parse::<Method>()?.try_into()?);
        if *audience != Anyone {
            handler = handler.route_layer(middleware::from_fn_with_state(api.clone(), guard));
        }
        router = router.route(&format!("/{segment}"), handler);
    }
    Ok(router
        .fallback(unsupported)
        .method_not_allowed_fallback(unsupported)
        .with_state(api.clone()))
}
