//! Keeps this member's pg_hba.conf at hand for the forwarding thread, which applies it to clients because a server sees only the router's address.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use howdah_config::{Config, value};
use howdah_core::mutex::lock;
use howdah_peers::Client;
use howdah_postgres::access::{Listing, Method, RoutedAccess, Rule};
use howdah_support::clock;
use serde_json::Value;

use crate::hba::{Files, Loaded, has_tls};

const READ_INTERVAL: Duration = Duration::from_secs(1);

/// A loopback address that rules for this host do not name. A client that must not be trusted reaches a server on this host from it.
pub(super) const UNTRUSTED_SOURCE: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 54, 32));

#[derive(Debug)]
pub(super) struct Rules {
    pub(super) access: RoutedAccess,
    /// Whether the servers take TLS, or `None` while this member has no data.
    pub(super) has_tls: Option<bool>,
}

/// The rules as last read. A router without a member has none.
#[derive(Debug, Default, Clone)]
pub(super) struct ClientRules(Arc<Mutex<Option<Arc<Rules>>>>);

impl ClientRules {
    pub(super) fn get(&self) -> Option<Arc<Rules>> {
        lock(&self.0).clone()
    }

    /// Follows the member's rules in the background. Waits for its files, so that the first clients are judged too.
    pub(super) async fn follow(&self, config: Arc<Config>, client: Client) {
        let (own, mut loaded) = (self.clone(), None);
        let _ = tokio::time::timeout(READ_INTERVAL, own.read(&config, &mut loaded)).await;
        tokio::spawn(async move {
            loop {
                own.read(&config, &mut loaded).await;
                if loaded.is_none()
                    && let Some(listing) = configured(&config, &client).await
                {
                    own.set(&config, &listing, None);
                }
                tokio::time::sleep_until(clock::beat(READ_INTERVAL)).await;
            }
        });
    }

    /// The rules stay in force while the member's data is being replaced.
    async fn read(&self, config: &Arc<Config>, loaded: &mut Option<Loaded>) {
        if let Some(files) = Files::fetch(config).await {
            let now = files.loaded(loaded.take());
            self.set(config, &now.listing, Some(has_tls(&files.settings)));
            *loaded = Some(now);
        }
    }

    fn set(&self, config: &Config, listing: &Listing, has_tls: Option<bool>) {
        let access = RoutedAccess::new(config, listing);
        *lock(&self.0) = Some(Arc::new(Rules { access, has_tls }));
    }
}

/// The rules that a new member will write once it has been cloned, if `postgresql.pg_hba` has them.
async fn configured(config: &Config, client: &Client) -> Option<Listing> {
    let given = match config.local_postgresql("pg_hba") {
        Some(given) => given.clone(),
        None => {
            let agent = config.local_api_url();
            let call = client.call(hyper::Method::GET, &agent, "config", None, READ_INTERVAL);
            let dynamic: Value = serde_json::from_str(&call.await.ok()?.body).ok()?;
            dynamic.pointer("/postgresql/pg_hba")?.clone()
        }
    };
    let lines = value::lines(&given).filter(|it| !it.is_empty())?;
    Some(Listing::of_text(&lines.join("\n")))
}

impl Rules {
    /// Whether a rule trusts the router's address `own` and not the client's, and [`UNTRUSTED_SOURCE`] avoids that at no cost. It does if every
    /// rule treats it like one of the two.
    pub(super) fn needs_untrusted_source(&self, client: IpAddr, own: IpAddr) -> bool {
        let rules = &self.access.rules;
        let coverage = |it: &Rule| {
            Some([
                it.covers(client)?,
                it.covers(own)?,
                it.covers(UNTRUSTED_SOURCE)?,
            ])
        };
        rules
            .iter()
            .any(|it| it.method == Method::Trust && coverage(it) == Some([false, true, false]))
            && rules.iter().all(|it| {
                coverage(it).is_some_and(|[client, own, source]| source == client || source == own)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));
    const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 7, 7));

    fn rules(text: &str) -> Rules {
        let rules = Listing::of_text(&format!("{text}\nhost all all all md5")).rules();
        Rules {
            access: RoutedAccess {
                rules,
                ..RoutedAccess::default()
            },
            has_tls: None,
        }
    }

    #[test]
    fn another_source_is_used_only_where_it_loses_no_rule() {
        for (text, is_needed) in [
            (
                "host all cron 10.0.0.1/32 trust\nhost all all 127.0.0.1/32 trust",
                true,
            ),
            ("host all all 127.0.0.1/32 trust", false),
            ("host all all 10.0.0.0/8 trust", false),
            (
                "host all cron 10.0.0.1/32 trust\nhost all all 127.0.0.0/8 trust",
                false,
            ),
            (
                "host all cron 10.0.0.1/32 trust\nhost all admin 10.0.0.0/8 reject",
                false,
            ),
            (
                "host all cron 10.0.0.1/32 trust\nhost all app .example.com md5",
                false,
            ),
        ] {
            assert_eq!(
                rules(text).needs_untrusted_source(CLIENT, OWN),
                is_needed,
                "{text}"
            );
        }
    }
}
