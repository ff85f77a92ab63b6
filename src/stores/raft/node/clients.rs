//! Recognises the members that are only clients of a store without a password.
//!
//! While the store is open, a node finds out where each such member is, and records that. Afterwards only the record counts, and not what a caller
//! says about itself.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use howdah_support::clock;
use howdah_support::url::host_of;
use howdah_tls::client::Tls;
use hyper::Method;
use tokio::time::{sleep, timeout};

use super::super::member_records::{self, Whereabouts};
use super::super::transport::{Introduction, Token};
use super::Node;
use super::callers::{any, has_address};
use crate::http::{Request, Server};

/// The pause before a member is looked for again. A name server may learn of a new container late.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);

impl Node {
    /// Records the whereabouts of a member that the open store has admitted.
    pub(super) async fn locate(&self, from: IpAddr, caller: &Introduction) {
        let Some(member) = &caller.member else { return };
        let limit = self.settings().connection_timeout;
        let name = member_records::member(&member.key).map(str::to_owned);
        let hosts = Vec::from_iter(
            name.into_iter()
                .chain(member.api_url.iter().flat_map(|it| host_of(it))),
        );
        loop {
            let asking = hosts.iter().map(async |host| {
                let is_its = timeout(limit, has_address(host, from)).await == Ok(true);
                is_its.then(|| host.clone())
            });
            let its_hosts = Vec::from_iter(join_all(asking).await.into_iter().flatten());
            let found = match (&member.api_url, &caller.token) {
                _ if !its_hosts.is_empty() => Some(Whereabouts::Hosts(its_hosts)),
                (Some(url), Some(token)) if call_back(url, limit).await.shows(token) => {
                    Some(Whereabouts::BehindNat(url.clone()))
                }
                _ => None,
            };
            let write = (self.shared())
                .read(|it| member_records::locate(&member.key, found.as_ref(), &it.state.records));
            let is_recorded = match write {
                Some(write) => (self
                    .submit(&self.command(write), (self.clock)() + limit)
                    .await)
                    .is_ok(),
                None => true,
            };
            if is_recorded && found.is_some() {
                return;
            }
            sleep(SEARCH_INTERVAL).await;
        }
    }

    pub(super) fn whereabouts_of_clients(&self) -> Vec<Whereabouts> {
        self.shared().read(|it| {
            Vec::from_iter(member_records::clients(&it.state.records).filter_map(|it| it.1))
        })
    }

    /// Whether the caller is at these whereabouts.
    pub(super) async fn is_at(
        &self,
        place: Whereabouts,
        from: IpAddr,
        caller: &Introduction,
    ) -> bool {
        match place {
            Whereabouts::Hosts(hosts) => {
                let asking = hosts.iter().map(|host| has_address(host, from).boxed());
                any(asking.collect()).await
            }
            Whereabouts::BehindNat(url) => {
                match (
                    call_back(&url, self.settings().connection_timeout).await,
                    &caller.token,
                ) {
                    // The member has been rolled back, and cannot be told from a stranger.
                    (Shown::Status, _) => true,
                    (shown, Some(token)) => shown.shows(token),
                    (_, None) => false,
                }
            }
        }
    }
}

/// What a REST API answers to `GET /store_token`.
enum Shown {
    Digest(String),
    /// The last release takes the request for a health check.
    Status,
    Nothing,
}

impl Shown {
    fn shows(&self, token: &Token) -> bool {
        matches!(self, Shown::Digest(digest) if *digest == token.digest())
    }
}

async fn call_back(api_url: &str, limit: Duration) -> Shown {
    let asking = async {
        let server = Server::new(api_url, 8008, &Tls::accepting_any_certificate().ok()?).ok()?;
        let request = Request::new(Method::GET, "/store_token");
        server
            .ask(clock::now() + limit, &request)
            .await
            .ok()?
            .json()
    };
    let answer = asking.await.unwrap_or_default();
    match answer["digest"].as_str() {
        Some(digest) => Shown::Digest(digest.to_owned()),
        None if answer["patroni"].is_object() => Shown::Status,
        None => Shown::Nothing,
    }
}
