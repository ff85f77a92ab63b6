//! Applies what it can of this member's pg_hba.conf to the router's clients, because a server sees only the router's address.
//!
//! TLS hides the role and the database from the router, so it decides by the address alone.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::clock;
use crate::config::{Config, value};
use crate::hba::{Files, Rule, parse};
use crate::mutex::lock;
use crate::support::listen::own_addresses;

const READ_INTERVAL: Duration = Duration::from_secs(1);

/// A loopback address that rules for this host do not name. A client that must not be trusted reaches a server on this host from it.
pub(super) const UNTRUSTED_SOURCE: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 54, 32));

#[derive(Debug, Default)]
struct Rules {
    all: Vec<Rule>,
    /// This host's addresses, without loopback.
    own: Vec<IpAddr>,
    has_tls: bool,
}

/// The rules as last read. A router without a member has none.
#[derive(Debug, Default, Clone)]
pub(super) struct ClientRules(Arc<Mutex<Rules>>);

impl ClientRules {
    /// Follows the member's file. Never returns.
    pub(super) async fn watch(self, config: Arc<Config>) {
        loop {
            let config = Arc::clone(&config);
            let reading = tokio::task::spawn_blocking(move || {
                let (files, own) = (Files::read(&config)?, own_addresses().ok()?);
                let ssl = files.settings.get("ssl");
                Some(Rules {
                    all: parse(&files.rules, &own),
                    has_tls: ssl.and_then(|it| value::parse_bool(&it.as_str().into()))
                        == Some(true),
                    own,
                })
            });
            if let Ok(Some(rules)) = reading.await {
                *lock(&self.0) = rules;
            }
            tokio::time::sleep_until(clock::beat(READ_INTERVAL)).await;
        }
    }

    /// The line that rejects this address, for any role. A line that covers the router's address too is left to the server.
    pub(super) fn rejecting_line(&self, client: IpAddr, asks_for_tls: bool) -> Option<usize> {
        let rules = lock(&self.0);
        let has_tls = asks_for_tls && rules.has_tls;
        let applies = |it: &&Rule| {
            it.is_for_clients()
                && (if has_tls { it.tls } else { it.plain })
                && it.covers(client) == Some(true)
        };
        let rejects =
            |it: &Rule| it.rejects && !rules.own.iter().any(|own| it.covers(*own) == Some(true));
        let deciding = rules
            .all
            .iter()
            .filter(applies)
            .find(|it| rejects(it) || it.everybody)?;
        rejects(deciding).then_some(deciding.line)
    }

    /// Whether a rule trusts the router's address `own` and not the client's, and [`UNTRUSTED_SOURCE`] avoids that at no cost. It does if every
    /// rule treats it like one of the two.
    pub(super) fn needs_untrusted_source(&self, client: IpAddr, own: IpAddr) -> bool {
        let rules = lock(&self.0);
        let coverage = |it: &Rule| {
            Some([
                it.covers(client)?,
                it.covers(own)?,
                it.covers(UNTRUSTED_SOURCE)?,
            ])
        };
        (rules.all.iter()).any(|it| it.trusts && coverage(it) == Some([false, true, false]))
            && (rules.all.iter()).all(|it| {
                coverage(it).is_some_and(|[client, own, source]| source == client || source == own)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));
    const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 7, 7));

    fn rules(text: &str) -> ClientRules {
        ClientRules(Arc::new(Mutex::new(Rules {
            all: parse(&format!("{text}\nhost all all all md5"), &[OWN]),
            own: vec![OWN],
            has_tls: true,
        })))
    }

    #[test]
    fn an_address_is_refused_only_if_a_rule_names_it_and_not_the_router() {
        for (text, plain, tls) in [
            ("host all app 10.0.7.0/24 reject", Some(1), Some(1)),
            (
                "hostnossl all all 10.0.7.7 255.255.255.255 reject",
                Some(1),
                None,
            ),
            (
                "host all postgres all reject\nhostssl all all 10.0.7.7/32 reject",
                None,
                Some(2),
            ),
            (
                "host all all 10.0.7.7/32 md5\nhost all all 10.0.7.0/24 reject",
                None,
                None,
            ),
            ("host all admin 10.0.0.0/8 reject", None, None),
            ("host replication all 10.0.7.7/32 reject", None, None),
            ("host all all 10.0.8.0/24 reject", None, None),
        ] {
            let found = [false, true].map(|tls| rules(text).rejecting_line(CLIENT, tls));
            assert_eq!(found, [plain, tls], "{text}");
        }
    }

    #[test]
    fn another_source_is_used_only_where_it_loses_no_rule() {
        for (text, is_needed) in [
            (
                "host all cron 10.0.0.1/32 trust\nhost all all 127.0.0.1/32 trust",
                true,
            ),
            ("host all all samehost trust", true),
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
                "host all cron 10.0.0.1/32 trust\nhost all app samenet md5",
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
