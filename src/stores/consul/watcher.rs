//! Keeps the copy up to date with one blocking query after another.

use std::sync::Arc;
use std::time::Duration;

use howdah_member::dcs::keys::Keys;
use howdah_support::clock;

use super::agent::Agent;
use crate::calls::Failure;
use crate::copy::{KeyCache, heartbeat};

/// Runs for as long as the store's handle lives.
pub(super) async fn run(agent: Arc<Agent>, copy: Arc<KeyCache>, keys: Keys) {
    let mut restarted = false;
    loop {
        if let Err(failure) = follow(&agent, &copy, &keys, restarted).await {
            let error = agent.error(failure);
            tracing::debug!(%error, "the watch was interrupted, restarting it");
        }
        copy.set_alive(false);
        restarted = true;
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

/// Reads all keys and then follows their changes until the first failure.
async fn follow(
    agent: &Agent,
    copy: &KeyCache,
    keys: &Keys,
    restarted: bool,
) -> Result<(), Failure> {
    let mut index = read(agent, copy, keys).await?;
    if restarted {
        copy.announce();
    }
    loop {
        let wait = heartbeat(agent.timings.get().ttl);
        // Consul adds up to a sixteenth, so that not all clients come back at once.
        let deadline = clock::now() + wait + wait / 16 + Duration::from_millis(500);
        let (contents, next) = agent.cluster(deadline, keys, Some((index, wait))).await?;
        if next < index {
            // The server lags (`consistency: stale`), or it was restored from a backup.
            index = read(agent, copy, keys).await?;
        } else {
            copy.replace(contents, next, None);
            // A `stale` answer confirms nothing, because a server that hangs or is cut off reports no changes, just as if there were none.
            if !agent.asks_any_server() {
                copy.set_alive(true);
            }
            index = next;
        }
    }
}

/// Reads all keys consistently into the copy. Returns the index up to which they are complete.
async fn read(agent: &Agent, copy: &KeyCache, keys: &Keys) -> Result<u64, Failure> {
    let begun = copy.mark();
    let (contents, index) = agent.cluster(agent.timings.deadline(), keys, None).await?;
    copy.replace(contents, index, Some(begun));
    copy.set_alive(true);
    Ok(index)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use howdah_config::{Consul, TlsFiles};
    use howdah_member::dcs::Identity;
    use howdah_tls::client::Tls;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Returns a local listener, an `Agent` that connects to it, and the cluster's keys.
    async fn agent(consistency: &str) -> (TcpListener, Agent, Keys) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let settings = Consul {
            url: format!("http://{}", listener.local_addr().unwrap()),
            token: None,
            verify: true,
            tls: TlsFiles::default(),
            dc: None,
            consistency: consistency.to_owned(),
            checks: Vec::new(),
            register_service: false,
            service_tags: Vec::new(),
            service_check_interval: String::new(),
            service_check_tls_server_name: None,
        };
        let identity = Identity {
            name: None,
            base: "/service/demo".to_owned(),
            group: None,
            ttl: Duration::from_secs(30),
            retry_timeout: Duration::from_secs(10),
        };
        let tls = Tls::accepting_any_certificate().unwrap();
        let agent = Agent::new(&settings, &tls, &identity).unwrap();
        (listener, agent, Keys::of(&identity))
    }

    /// Answers the next request, and returns whether it asked for a consistent read.
    async fn answer(listener: &TcpListener, respond: impl Fn(bool) -> (&'static str, u64)) -> bool {
        let (mut wire, _) = listener.accept().await.unwrap();
        let mut asked = Vec::new();
        while !asked.ends_with(b"\r\n\r\n") {
            asked.push(wire.read_u8().await.unwrap());
        }
        let latest = String::from_utf8_lossy(&asked).contains("consistent");
        let (name, index) = respond(latest);
        let body = format!(
            r#"[{{"Key":"service/demo/leader","Value":"{}","ModifyIndex":{index}}}]"#,
            STANDARD.encode(name)
        );
        let answer = format!(
            "HTTP/1.1 200 OK\r\nX-Consul-Index: {index}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        wire.write_all(answer.as_bytes()).await.unwrap();
        latest
    }

    /// An answer that nothing has changed counts only if it comes from Consul's leader.
    #[tokio::test]
    async fn a_server_that_may_be_behind_does_not_confirm_the_copy() {
        for (consistency, confirms) in [("stale", false), ("default", true)] {
            let (listener, agent, keys) = agent(consistency).await;
            let copy = KeyCache::new(None);
            let serving = async {
                answer(&listener, |_| ("a", 9)).await;
                // Each request shows that the previous answer has been processed.
                let before = Cell::new(clock::now());
                answer(&listener, |_| {
                    before.set(clock::now());
                    ("a", 9)
                })
                .await;
                answer(&listener, |_| {
                    let since = clock::now().since(before.get());
                    assert_eq!(copy.recent(since).is_some(), confirms, "{consistency}");
                    ("a", 9)
                })
                .await;
            };
            tokio::select! {
                end = follow(&agent, &copy, &keys, false) => panic!("{end:?}"),
                () = serving => {}
            }
        }
    }

    /// The mock answers like a lagging server unless the read is consistent, as can happen with `consistency: stale`.
    #[tokio::test]
    async fn a_server_that_is_behind_does_not_bring_the_previous_leader_back() {
        let (listener, agent, keys) = agent("stale").await;
        let copy = KeyCache::new(None);
        let leader = || {
            let cluster = copy.recent(Duration::from_secs(60))?;
            Some(cluster.leader?.name.to_string())
        };
        let serving = async {
            for request in 0..7 {
                let latest = answer(&listener, |latest| {
                    assert_eq!(leader(), (request > 0).then(|| "new".to_owned()));
                    if latest { ("new", 9) } else { ("old", 5) }
                });
                assert_eq!(latest.await, request % 2 == 0);
            }
        };
        tokio::select! {
            end = follow(&agent, &copy, &keys, false) => panic!("{end:?}"),
            () = serving => {}
        }
    }
}
