//! Checks a caller's name and password against what the database has for its superuser now. `ALTER ROLE` is how a leaked password is revoked, so
//! neither the configured password nor an earlier answer counts.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use futures_util::future::join_all;
use howdah_config::BasicAuth;
use howdah_support::clock;
use howdah_view::node::Command;
use hyper::Method;
use serde_json::{Value, json};

use super::actions::Answer;
use super::{Api, BodyRequirement, ask_through, read_object};

/// Time for a login and one query.
const CHECK_TIMEOUT: Duration = Duration::from_secs(6);

impl Api {
    /// Whether the request has the superuser's name and password. Returns `None` if no PostgreSQL can say.
    pub(super) async fn is_superuser(&self, headers: &HeaderMap) -> Option<bool> {
        let header = headers.get(AUTHORIZATION).and_then(|it| it.to_str().ok());
        let Some(credentials) = header.and_then(BasicAuth::from_header) else {
            return Some(false);
        };
        // Guesses must not use up the server's connections.
        let _turn = self.password_checks.lock().await;
        // The leader comes first, because a standby may not have replayed the last change.
        if let Some(verdict) = self.members_accept(&credentials, true).await {
            return Some(verdict);
        }
        match self.server_accepts(credentials.clone()).await {
            None => self.members_accept(&credentials, false).await,
            verdict => verdict,
        }
    }

    /// Asks the leader, or else the other standbys. All that answer must accept the password.
    async fn members_accept(&self, credentials: &BasicAuth, of_leader: bool) -> Option<bool> {
        let view = self.view();
        let cluster = view.current_cluster(clock::now())?;
        let leader = cluster.leader_member().map(|it| &it.name);
        let body = json!({"header": credentials.header()}).to_string();
        let asked = (cluster.members.values())
            .filter(|it| it.name != view.name && (leader == Some(&it.name)) == of_leader);
        let answers = asked.map(async |member| {
            let client = self.peers(cluster).member(&member.name);
            let url = member.api_url.as_ref()?;
            let asking = client.call(Method::POST, url, "superuser", Some(&body), CHECK_TIMEOUT);
            let answer = asking.await.ok().filter(|it| it.status == 200)?;
            serde_json::from_str::<bool>(&answer.body).ok()
        });
        join_all(answers).await.into_iter().flatten().min()
    }

    async fn server_accepts(&self, credentials: BasicAuth) -> Option<bool> {
        let command = |reply| Command::IsSuperuser { credentials, reply };
        ask_through(&self.commands, Some(CHECK_TIMEOUT), command).await
    }
}

/// `POST /superuser` (not in Patroni): whether `header` has the name and password of this server's superuser.
pub(super) async fn post(State(api): State<Arc<Api>>, request: Request) -> Answer {
    let body = read_object(request, BodyRequirement::Body).await?;
    let header = body.get("header").and_then(Value::as_str);
    let verdict = match header.and_then(BasicAuth::from_header) {
        Some(credentials) => api.server_accepts(credentials).await,
        None => Some(false),
    };
    let verdict = verdict.ok_or_else(|| api.text(503, "Its PostgreSQL does not answer"))?;
    Ok(api.json(&verdict))
}
