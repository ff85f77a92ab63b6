//! What a test asks of members and waits for, whether they are [processes](crate::processes) or [containers](crate::containers).

use std::time::Duration;

use serde_json::Value;

use crate::http::Response;
use crate::wait::{wait_for, wait_until};

/// One member. A backend says how to reach it.
pub trait Member {
    /// The timeout for any wait whose duration the test does not measure.
    const TIMEOUT: Duration;

    fn name(&self) -> &str;

    /// Sends one request to the REST API, as an operator who may change the cluster. Returns `None` if there is no response.
    fn ask(&self, method: &str, path: &str, body: &str) -> Option<Response>;

    /// Runs SQL as the superuser, and returns one line for each row.
    fn sql(&self, statement: &str) -> Result<String, String>;

    fn log(&self) -> String;

    /// Whether a healthy cluster includes this member.
    fn is_expected(&self) -> bool {
        true
    }

    fn get(&self, path: &str) -> Option<Response> {
        self.ask("GET", path, "")
    }

    fn status_of(&self, path: &str) -> Option<u16> {
        self.get(path).map(|(status, _)| status)
    }

    /// The body of a GET, or `null` if there is none.
    fn json(&self, path: &str) -> Value {
        let body = self.get(path).map(|(_, body)| body).unwrap_or_default();
        serde_json::from_str(&body).unwrap_or_default()
    }

    /// `GET /patroni`.
    fn about(&self) -> Value {
        self.json("/patroni")
    }

    /// The value of a metric in `GET /metrics`.
    fn metric(&self, name: &str) -> Option<f64> {
        let (_, page) = self.get("/metrics")?;
        let line = page
            .lines()
            .find(|line| line.starts_with(&format!("{name}{{")))?;
        line.rsplit(' ').next()?.parse().ok()
    }

    #[track_caller]
    fn query(&self, statement: &str) -> String {
        self.sql(statement)
            .unwrap_or_else(|error| panic!("{}: {statement}: {error}", self.name()))
    }

    /// Whether it has the leader key. That is so during its promotion too.
    fn is_primary(&self) -> bool {
        self.status_of("/primary") == Some(200)
    }

    /// Whether it has the leader key and its server has been promoted.
    fn takes_writes(&self) -> bool {
        self.is_primary()
            && self.status_of("/health") == Some(200)
            && self.about()["role"] == "primary"
    }

    /// Whether it streams and reports its state as `running`. Patroni ignores a changed setting until it has seen the start finish.
    fn streams(&self) -> bool {
        let about = self.about();
        about["role"] == "replica"
            && about["replication_state"] == "streaming"
            && about["state"] == "running"
    }

    #[track_caller]
    fn await_writable(&self) {
        let what = format!("{} is primary", self.name());
        wait_until(&what, Self::TIMEOUT, || self.takes_writes());
    }

    #[track_caller]
    fn await_streaming(&self) {
        let what = format!("{} is a streaming standby", self.name());
        wait_until(&what, Self::TIMEOUT, || self.streams());
    }

    #[track_caller]
    fn await_log(&self, text: &str) {
        let what = format!("the log of {} says {text:?}", self.name());
        wait_until(&what, Self::TIMEOUT, || self.log().contains(text));
    }
}

/// The members of one cluster, which are known by their index.
pub trait Members {
    type Member;

    /// The member that reports itself as primary.
    fn primary(&self) -> Option<usize>;

    fn await_primary(&self) -> usize;

    /// Like `await_primary`, but returns the member itself.
    fn leader(&self) -> &Self::Member;

    /// Waits until a member other than `old` leads.
    fn await_other(&self, old: usize, limit: Duration) -> usize;

    /// Waits until one member is the primary and the others stream.
    fn await_healthy(&self);

    /// Waits until two standbys are voters. Until the primary has published them, no standby may take over and commits are not guaranteed.
    fn await_quorum(&self);

    /// Waits until two standbys would learn at once that the leader's container has ended.
    fn await_lifelines(&self);

    /// Waits until the leader has listed two standbys for the members' lease.
    fn await_members_lease(&self);

    fn others(&self, than: usize) -> Vec<usize>;

    /// Sends `POST /switchover` to the leader, asserts that it succeeds, and returns the response body.
    fn switchover(&self, to: usize) -> String;

    /// Sends `PATCH /config` to the leader.
    #[track_caller]
    fn configure(&self, change: &str) {
        self.configure_at(self.await_primary(), change);
    }

    fn configure_at(&self, at: usize, change: &str);
}

impl<M: Member> Members for [M] {
    type Member = M;

    fn primary(&self) -> Option<usize> {
        // Another server may answer at the address of a member that was stopped.
        (self.iter()).position(|it| it.is_expected() && it.is_primary())
    }

    #[track_caller]
    fn await_primary(&self) -> usize {
        wait_for("somebody leads", M::TIMEOUT, || self.primary())
    }

    #[track_caller]
    fn leader(&self) -> &M {
        &self[self.await_primary()]
    }

    #[track_caller]
    fn await_other(&self, old: usize, limit: Duration) -> usize {
        wait_for("somebody else leads", limit, || {
            (self.others(old).into_iter()).find(|at| self[*at].is_primary())
        })
    }

    #[track_caller]
    fn await_healthy(&self) {
        // This may include initdb and the clones.
        wait_until("one leads and the others stream", 2 * M::TIMEOUT, || {
            self.primary().is_some_and(|leader| {
                let follows = |at: usize| !self[at].is_expected() || self[at].streams();
                self.others(leader).into_iter().all(follows) && self[leader].takes_writes()
            })
        });
    }

    #[track_caller]
    fn await_quorum(&self) {
        wait_until("both standbys are voters", M::TIMEOUT, || {
            let answer = self.leader().get("/cluster");
            answer.is_some_and(|(_, body)| body.matches("\"quorum_standby\"").count() == 2)
        });
    }

    #[track_caller]
    fn await_lifelines(&self) {
        wait_until("both standbys watch the leader", M::TIMEOUT, || {
            let watches = |it: &&M| it.about()["leader_watched"] == true;
            self.iter().filter(watches).count() == 2
        });
    }

    #[track_caller]
    fn await_members_lease(&self) {
        wait_until("both standbys are listed in tenure", 2 * M::TIMEOUT, || {
            let is_listed = |it: &&M| it.about()["members_lease"].is_object();
            self.iter().filter(is_listed).count() == 2
        });
    }

    fn others(&self, than: usize) -> Vec<usize> {
        (0..self.len()).filter(|at| *at != than).collect()
    }

    #[track_caller]
    fn switchover(&self, to: usize) -> String {
        let leader = self.leader();
        let body = serde_json::json!({"leader": leader.name(), "candidate": self[to].name()});
        let answer = leader.ask("POST", "/switchover", &body.to_string());
        let (status, text) = answer.expect("an answer");
        assert_eq!(status, 200, "{text}");
        text
    }

    #[track_caller]
    fn configure_at(&self, at: usize, change: &str) {
        let (status, body) = self[at].ask("PATCH", "/config", change).expect("an answer");
        assert_eq!(status, 200, "{body}");
    }
}
