//! Checks that the server at a member's address really is that member. Docker and clouds reuse addresses, so a member of another cluster may
//! have the address of one that is gone, and members of one cluster may have swapped addresses. Another server's answer proves nothing about the
//! member, which then counts as silent.

use std::time::Duration;

use howdah_core::ha::observation::Peer;
use howdah_core::types::{MemberName, SystemId};
use hyper::Method;
use tokio::sync::mpsc;

use super::Client;

pub use howdah_member::identity::ExpectedIdentity;
pub use howdah_member::identity::ReportedIdentity;

impl Client {
    /// Returns the identity of the server at this address, if it is a member of any cluster.
    pub async fn introduction(&self, api_url: &str, limit: Duration) -> Option<ReportedIdentity> {
        let answer = self.ask(Method::GET, api_url, "patroni", None, limit);
        ReportedIdentity::read(&answer.await.ok()?.body)
    }
}

/// A client for the members of one cluster.
#[derive(Clone)]
pub struct Members {
    client: Client,
    scope: String,
    system_ids: Vec<SystemId>,
}

impl Members {
    /// `system_ids` lists the system identifiers that this cluster's data can have. An empty list allows any.
    #[must_use]
    pub fn new(client: Client, scope: &str, system_ids: Vec<SystemId>) -> Members {
        Members {
            client,
            scope: scope.to_owned(),
            system_ids,
        }
    }

    /// The identity that the member of this name must report.
    #[must_use]
    pub fn expected_identity(&self, name: &MemberName) -> ExpectedIdentity {
        ExpectedIdentity {
            scope: self.scope.clone(),
            name: name.clone(),
            system_ids: self.system_ids.clone(),
        }
    }

    /// Returns a client that talks only to this member, and not to another server that may have its address.
    #[must_use]
    pub fn member(&self, name: &MemberName) -> Client {
        self.client.only(self.expected_identity(name))
    }

    /// Asks these members for their status concurrently. Answers and failures come through the channel as they arrive. Dropping the receiver
    /// ends the remaining calls, so drop it as soon as the outcome cannot change. A member whose address belongs to another server counts as
    /// silent. Must be called on a runtime.
    #[must_use]
    pub fn poll(
        &self,
        targets: impl IntoIterator<Item = (MemberName, String)>,
        timeout: Duration,
    ) -> mpsc::Receiver<Peer> {
        let targets = targets.into_iter();
        let expected = targets.map(|(name, api_url)| (self.expected_identity(&name), api_url));
        self.client.poll(expected, timeout)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::persistent::MonitoredPeer;
    use crate::{CallError, ClientSettings};

    /// Starts a server that answers with this status document and records the requests.
    async fn answering(status: &'static str) -> (String, Arc<Mutex<Vec<String>>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/patroni", listener.local_addr().unwrap());
        let asked = Arc::new(Mutex::new(Vec::new()));
        let kept = Arc::clone(&asked);
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut question = vec![0; 1024];
                let length = stream.read(&mut question).await.unwrap_or(0);
                let question = String::from_utf8_lossy(&question[..length]).into_owned();
                let line = question.lines().next().unwrap_or_default();
                kept.lock()
                    .unwrap()
                    .push(line.trim_end_matches(" HTTP/1.1").to_owned());
                let body = match line {
                    line if line.starts_with("HEAD") => "",
                    line if line.starts_with("POST /failsafe") => "Accepted",
                    _ => status,
                };
                let answer = format!("HTTP/1.0 200 OK\r\nlsn: 5\r\n\r\n{body}");
                let _gone = stream.write_all(answer.as_bytes()).await;
            }
        });
        (url, asked)
    }

    const LIMIT: Duration = Duration::from_secs(10);
    const OURS: &str = r#"{"xlog": {"location": 1}, "patroni": {"scope": "shop", "name": "a"}}"#;
    const THEIRS: &str = r#"{"xlog": {"location": 1}, "patroni": {"scope": "other", "name": "a"}}"#;

    #[tokio::test]
    async fn a_stranger_is_asked_who_it_is_and_nothing_else() {
        let client = Client::new(&ClientSettings::default()).unwrap();
        let members = Members::new(client, "shop", Vec::new());
        let name = MemberName::new("a").unwrap();
        for (status, is_expected_member) in [(OURS, true), (THEIRS, false)] {
            let (url, asked) = answering(status).await;
            let client = members.member(&name);
            let answer = client.call(Method::POST, &url, "restart", Some("{}"), LIMIT);
            match answer.await {
                Ok(_) => assert!(is_expected_member),
                Err(CallError::NotSent(why)) => {
                    assert!(
                        !is_expected_member && why.contains(r#"of cluster "other""#),
                        "{why}"
                    );
                }
                Err(error) => panic!("{error}"),
            }
            assert_eq!(
                client.agrees(&url, "{}", LIMIT).await.is_ok(),
                is_expected_member
            );
            let mut peers = members.poll([(name.clone(), url.clone())], LIMIT);
            let peer = peers.recv().await.unwrap();
            assert_eq!(
                (peer.answer.is_some(), peer.state),
                (is_expected_member, None)
            );
            let mut kept = MonitoredPeer::new(client, &url);
            assert_eq!(
                (kept.answers().await, kept.is_taken()),
                (is_expected_member, !is_expected_member)
            );
            let asked = asked.lock().unwrap().clone();
            let changing = asked
                .iter()
                .filter(|line| !line.starts_with("GET /patroni"));
            let changing: Vec<&str> = changing.map(String::as_str).collect();
            match is_expected_member {
                true => assert_eq!(
                    changing,
                    ["POST /restart", "POST /failsafe", "HEAD /liveness"]
                ),
                false => assert_eq!(changing, [""; 0]),
            }
        }
    }

    #[test]
    fn what_is_left_out_is_no_contradiction_and_what_differs_is_one() {
        let id = |id: &str| id.parse::<SystemId>().unwrap();
        let expected = ExpectedIdentity {
            scope: "shop".to_owned(),
            name: MemberName::new("a").unwrap(),
            system_ids: vec![id("7000000000000000001"), id("7000000000000000002")],
        };
        let status = |scope, name, system_id| {
            format!(
                r#"{{"database_system_identifier": "{system_id}", "patroni": {{"scope": "{scope}", "name": "{name}"}}}}"#
            )
        };
        for (status, is_expected_member) in [
            (status("shop", "a", "7000000000000000001"), true),
            (status("shop", "a", "7000000000000000002"), true),
            (status("other", "a", "7000000000000000001"), false),
            (status("shop", "b", "7000000000000000001"), false),
            (status("shop", "a", "7000000000000000003"), false),
            (
                r#"{"patroni": {"scope": "shop", "version": "2.1.0"}}"#.to_owned(),
                true,
            ),
            (r#"{"state": "running"}"#.to_owned(), true),
            ("<html>".to_owned(), false),
            (String::new(), false),
        ] {
            let stranger = expected.stranger(&status);
            assert_eq!(
                stranger.is_none(),
                is_expected_member,
                "{status}: {stranger:?}"
            );
        }
        let anybodys = ExpectedIdentity {
            system_ids: Vec::new(),
            ..expected
        };
        let status = status("shop", "a", "7000000000000000003");
        assert_eq!(anybodys.stranger(&status), None);
    }
}
