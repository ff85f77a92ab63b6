//! Applies what it can of this member's pg_hba.conf to the router's clients, because a server sees only the router's address.
//!
//! TLS hides the role and the database from the router, which then decides by the address alone.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use howdah_config::{Config, hba};
use howdah_core::mutex::lock;
use howdah_support::clock;
use howdah_support::listen::own_addresses;

use super::protocol::Login;
use crate::hba::{Files, Hosts, Rule, has_tls, parse};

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
                Some(Rules {
                    all: parse(&files.rules, &own),
                    has_tls: has_tls(&files.settings),
                    own,
                })
            });
            if let Ok(Some(rules)) = reading.await {
                *lock(&self.0) = rules;
            }
            tokio::time::sleep_until(clock::beat(READ_INTERVAL)).await;
        }
    }

    /// Whether the servers take TLS, as far as this member's files show.
    pub(super) fn has_tls(&self) -> bool {
        lock(&self.0).has_tls
    }

    /// The line that rejects this client. `login` is known only without TLS. A line that covers the router's address too is left to the server.
    pub(super) fn rejecting_line(&self, client: IpAddr, login: Option<&Login>) -> Option<usize> {
        let rules = lock(&self.0);
        let has_tls = login.is_none() && rules.has_tls;
        for rule in rules
            .all
            .iter()
            .filter(|it| it.is_for_clients() && (if has_tls { it.tls } else { it.plain }))
        {
            let (covers, names) = (rule.covers(client), names(rule, login));
            if covers == Some(false) || names == Some(false) {
                continue;
            }
            let covers_router = rules.own.iter().any(|own| rule.covers(*own) == Some(true));
            if rule.rejects && covers.is_some() && !covers_router {
                return Some(rule.line);
            }
            // A line that may admit this very host must not be undone by a later one for its neighbours or its other roles.
            if names == Some(true) && covers.is_some()
                || !rule.rejects && rule.from != Hosts::All && !covers_router
            {
                return None;
            }
        }
        None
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

/// Whether the rule is for this login, if that can be told.
fn names(rule: &Rule, login: Option<&Login>) -> Option<bool> {
    let has = |list: &str, name: Option<&String>| {
        let mut found = Some(false);
        for item in hba::items(list) {
            let is_plain =
                !item.starts_with("same") && !hba::name(item).starts_with(['+', '@', '/']);
            match name.filter(|_| is_plain) {
                _ if item == "all" => return Some(true),
                Some(name) if hba::name(item) == *name => return Some(true),
                Some(_) => {}
                None => found = None,
            }
        }
        found
    };
    match [
        has(&rule.databases, login.map(|it| &it.database)),
        has(&rule.users, login.map(|it| &it.user)),
    ] {
        both if both.contains(&Some(false)) => Some(false),
        [database, user] => database.and(user),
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
            ("host all postgres 10.0.7.7/32 reject", None, Some(1)),
            ("host all +staff 10.0.7.7/32 reject", Some(1), Some(1)),
            (
                "host all report 10.0.7.7/32 md5\nhost all all 10.0.7.0/24 reject",
                Some(2),
                None,
            ),
            (
                "host all all .example.com md5\nhost all all 10.0.7.0/24 reject",
                None,
                None,
            ),
            ("host all admin 10.0.0.0/8 reject", None, None),
            ("host replication all 10.0.7.7/32 reject", None, None),
            ("host all all 10.0.8.0/24 reject", None, None),
        ] {
            let login = Login {
                user: "app".to_owned(),
                database: "shop".to_owned(),
            };
            let found = [Some(&login), None].map(|it| rules(text).rejecting_line(CLIENT, it));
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
