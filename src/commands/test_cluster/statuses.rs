//! Asks the members for their roles, and sends them restarts and switchovers. The requests bypass `network`.

use std::time::Duration;

use anyhow::ensure;
use futures_util::future::join_all;
use howdah_config::{BasicAuth, value};
use howdah_peers::{Client, ClientSettings};
use hyper::Method;
use serde::Serialize;
use serde_json::Value;

use super::directory::Layout;
use super::fault::Member;
use super::variables::API_USER;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ReportedRole {
    /// The member holds the leader key and takes writes.
    Leader,
    /// The member streams from another one.
    Replica,
    Unavailable,
}

/// The role and the status document of each member at one moment.
pub(super) struct Statuses(Vec<(ReportedRole, Value)>);

impl Statuses {
    pub(super) fn roles(&self) -> impl Iterator<Item = (Member, ReportedRole)> {
        (0..).map(Member).zip(self.0.iter().map(|(role, _)| *role))
    }

    pub(super) fn with_role(&self, wanted: ReportedRole) -> impl Iterator<Item = Member> {
        self.roles()
            .filter_map(move |(member, role)| (role == wanted).then_some(member))
    }

    /// Returns the leader, unless two members claim that role. One that has just been thawed may not know yet that it was replaced.
    pub(super) fn leader(&self) -> Option<Member> {
        let mut leaders = self.with_role(ReportedRole::Leader);
        leaders.next().filter(|_| leaders.next().is_none())
    }

    fn count(&self, flag: &str) -> usize {
        self.0
            .iter()
            .filter(|(_, status)| status[flag] == true)
            .count()
    }
}

pub(super) struct Api {
    client: Client,
    urls: Vec<String>,
    router: String,
}

impl Api {
    pub(super) fn new(layout: &Layout) -> anyhow::Result<Api> {
        let credentials = Some(BasicAuth {
            username: API_USER.to_owned(),
            password: layout.secret.as_str().into(),
        });
        let url = |port| format!("http://127.0.0.1:{port}");
        Ok(Api {
            client: Client::new(&ClientSettings {
                credentials,
                ..ClientSettings::default()
            })?,
            urls: layout.members.iter().map(|it| url(it.api.own)).collect(),
            router: url(layout.page),
        })
    }

    /// Returns whether the answer was 200, and its document.
    async fn get(&self, url: &str, path: &str) -> (bool, Value) {
        let answer = self
            .client
            .call(Method::GET, url, path, None, ANSWER_TIMEOUT)
            .await;
        answer.map_or((false, Value::Null), |it| {
            (
                it.status == 200,
                serde_json::from_str(&it.body).unwrap_or_default(),
            )
        })
    }

    pub(super) async fn statuses(&self, is_reachable: impl Fn(Member) -> bool) -> Statuses {
        let ask = |position| self.status(Member(position), is_reachable(Member(position)));
        Statuses(join_all((0..self.urls.len()).map(ask)).await)
    }

    async fn status(&self, member: Member, is_reachable: bool) -> (ReportedRole, Value) {
        if !is_reachable {
            return (ReportedRole::Unavailable, Value::Null);
        }
        match self.get(&self.urls[member.0], "primary").await {
            (true, status) => (ReportedRole::Leader, status),
            (false, status) if status["replication_state"] == "streaming" => {
                (ReportedRole::Replica, status)
            }
            (false, status) => (ReportedRole::Unavailable, status),
        }
    }

    /// Whether the cluster is ready for the next fault: all replicas stream from the leader, and commits wait for them as configured.
    pub(super) async fn is_healthy(&self, statuses: &Statuses) -> bool {
        let Some(leader) = statuses.leader() else {
            return false;
        };
        let replicas = self.urls.len() - 1;
        let senders = statuses.0[leader.0].1["replication"].as_array();
        let streams = |member: &Member| {
            let name = member.to_string();
            let mut senders = senders.into_iter().flatten();
            senders.any(|it| it["application_name"] == name.as_str() && it["state"] == "streaming")
        };
        if statuses
            .with_role(ReportedRole::Replica)
            .filter(streams)
            .count()
            < replicas
        {
            return false;
        }
        let (is_known, config) = self.get(&self.urls[leader.0], "config").await;
        let is_protected = match &config["synchronous_mode"] {
            mode if value::text(mode).eq_ignore_ascii_case("quorum") => {
                statuses.count("quorum_standby") == replicas
            }
            mode if value::parse_bool(mode) == Some(true) => statuses.count("sync_standby") > 0,
            _ => true,
        };
        is_known && is_protected && self.get(&self.router, "readiness").await.0
    }

    /// Asks for a restart or a switchover, and returns the member's answer once it is done.
    pub(super) async fn post(
        &self,
        member: Member,
        path: &str,
        body: Value,
    ) -> anyhow::Result<String> {
        let (url, body) = (&self.urls[member.0], body.to_string());
        let answer = self
            .client
            .call(Method::POST, url, path, Some(&body), OPERATION_TIMEOUT)
            .await?;
        ensure!(
            answer.status == 200,
            "{member} refuses the {path}: {}",
            answer.body
        );
        Ok(format!("{member}: {}", answer.body))
    }
}
