//! Finds the lines of pg_hba.conf that let other hosts in too easily. As in PostgreSQL, the first line that matches a connection decides.

use std::collections::BTreeSet;
use std::net::IpAddr;

use howdah_support::network::Network;
use serde::{Deserialize, Serialize};

/// A valid row of `pg_hba_file_rules`.
#[derive(Debug, Clone, Deserialize)]
pub struct Rule {
    line_number: u32,
    #[serde(rename = "type")]
    kind: String,
    database: Vec<String>,
    user_name: Vec<String>,
    address: Option<String>,
    netmask: Option<String>,
    auth_method: String,
    options: Option<Vec<String>>,
}

/// The numbers of the lines that admit each kind of login.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Exposure {
    /// From another host, without any credential.
    pub trust: BTreeSet<u32>,
    /// From another host, without encryption.
    pub plain: BTreeSet<u32>,
    /// As a superuser, from any address, without a client certificate.
    pub superuser: BTreeSet<u32>,
    /// By an address rule that does not hold behind a router: it names a host, covers this host's address and so everybody's, or treats roles unequally.
    pub by_address: BTreeSet<u32>,
    /// By an address rule that covers no client behind this host's router, for whom no other line stands in.
    pub not_behind_router: BTreeSet<u32>,
}

/// A class of connections from other hosts.
#[derive(Clone, Copy)]
struct Attempt {
    is_ipv6: bool,
    has_tls: bool,
    is_replication: bool,
}

fn has(list: &[String], word: &str) -> bool {
    list.iter().any(|item| item == word)
}

impl Rule {
    /// Whether the line matches some connections of this class.
    fn applies_to(&self, attempt: Attempt) -> bool {
        let kind = match self.kind.as_str() {
            "host" | "hostnogssenc" => true,
            "hostssl" => attempt.has_tls,
            "hostnossl" => !attempt.has_tls,
            _ => false,
        };
        let database = match attempt.is_replication {
            true => has(&self.database, "replication"),
            false => self.database.iter().any(|name| name != "replication"),
        };
        let address = self.address.as_deref().unwrap_or_default();
        let host = match address.parse::<IpAddr>() {
            Ok(ip) => !ip.is_loopback() && ip.is_ipv6() == attempt.is_ipv6,
            Err(_) => !matches!(address, "localhost" | "samehost"),
        };
        kind && database && host
    }

    /// The line's address and its range, unless it has a name.
    fn network(&self) -> Option<(IpAddr, Network)> {
        let address = self.address.as_deref()?.parse().ok()?;
        Some((
            address,
            Network::with_mask(address, self.netmask.as_deref()?.parse().ok()?)?,
        ))
    }

    fn is_for_anywhere(&self) -> bool {
        self.address.as_deref() == Some("all")
            || matches!(self.netmask.as_deref(), Some("0.0.0.0" | "::"))
    }

    /// Whether a router or a pooler on a host with these addresses defeats the line's limit to some addresses.
    fn is_defeated_by(&self, own: &[IpAddr]) -> bool {
        let is_for_clients =
            self.kind.starts_with("host") && self.database.iter().any(|name| name != "replication");
        let address = self.address.as_deref().unwrap_or_default();
        if !is_for_clients || self.is_for_anywhere() || address == "localhost" {
            return false;
        }
        // `samehost`, `samenet` and host names may well cover a member.
        let Some((network, range)) = self.network() else {
            return true;
        };
        let covers_this_host = own.iter().any(|it| range.contains(*it));
        // The router follows a line that rejects everybody. TLS hides whom any other is for, and the server asks the router for no more than a password.
        let holds = match self.auth_method.as_str() {
            "reject" => has(&self.database, "all") && has(&self.user_name, "all"),
            "trust" | "md5" | "scram-sha-256" | "password" => !self.needs_certificate(),
            _ => false,
        };
        !network.is_loopback() && (covers_this_host || !holds)
    }

    /// Whether this line admits clients from some other hosts, whom `rules` would shut out if they came from one of the addresses `own`.
    fn shuts_out_behind_router(&self, rules: &[Rule], own: &[IpAddr]) -> bool {
        let admits = |it: &Rule| it.kind.starts_with("host") && it.auth_method != "reject";
        let covers = |list: &[String], wanted: &[String]| {
            has(list, "all") || wanted.iter().all(|it| list.contains(it))
        };
        let decides = |it: &&Rule| {
            let covers_router = match admits(it) {
                true => {
                    it.is_for_anywhere()
                        || it.is_defeated_by(own)
                            && it
                                .network()
                                .is_none_or(|(_, range)| own.iter().any(|it| range.contains(*it)))
                }
                false => it.is_for_anywhere() && (it.kind == "host" || it.kind == self.kind),
            };
            covers_router
                && covers(&it.database, &self.database)
                && covers(&it.user_name, &self.user_name)
        };
        let network = self
            .address
            .as_deref()
            .and_then(|it| it.parse::<IpAddr>().ok());
        admits(self)
            && self.database != ["replication"]
            && network.is_some_and(|it| !it.is_loopback())
            && !rules.iter().find(decides).is_some_and(admits)
    }

    fn names(&self, user: &[String]) -> bool {
        self.user_name
            .iter()
            .any(|name| name == "all" || user.contains(name))
    }

    fn needs_certificate(&self) -> bool {
        let mut options = self.options.iter().flatten();
        self.auth_method == "cert" || options.any(|option| option.starts_with("clientcert="))
    }
}

/// The lines that can admit such a connection, up to the first line that decides all of them for `user`.
fn admitting<'a>(rules: &'a [Rule], attempt: Attempt, user: &[String]) -> Vec<&'a Rule> {
    let mut found = Vec::new();
    for rule in rules.iter().filter(|rule| rule.applies_to(attempt)) {
        if rule.auth_method != "reject" {
            found.push(rule);
        }
        if rule.is_for_anywhere()
            && rule.names(user)
            && (attempt.is_replication || has(&rule.database, "all"))
        {
            break;
        }
    }
    found
}

impl Exposure {
    /// Judges the rules. Each superuser is given as its name and its groups, which begin with `+`. `own` are this host's addresses.
    #[must_use]
    pub fn of(rules: &[Rule], superusers: &[Vec<String>], own: &[IpAddr]) -> Exposure {
        // The router lets a host pass that an earlier line admits for some roles.
        let has_exception = |rule: &Rule| {
            let mut before = rules
                .iter()
                .take_while(|it| it.line_number < rule.line_number);
            let network = rule
                .network()
                .filter(|_| rule.auth_method == "reject" && !rule.is_for_anywhere());
            network.is_some_and(|(address, network)| {
                before.any(|it| {
                    let is_partial = !(has(&it.database, "all") && has(&it.user_name, "all"));
                    let overlaps = it.network().is_some_and(|(theirs, other)| {
                        network.contains(theirs) || other.contains(address)
                    });
                    is_partial
                        && overlaps
                        && !it.is_for_anywhere()
                        && it.auth_method != "reject"
                        && it.database != ["replication"]
                })
            })
        };
        let defeated = rules
            .iter()
            .filter(|rule| rule.is_defeated_by(own) || has_exception(rule));
        let mut exposure = Exposure {
            by_address: defeated.map(|rule| rule.line_number).collect(),
            not_behind_router: rules
                .iter()
                .filter(|rule| rule.shuts_out_behind_router(rules, own))
                .map(|rule| rule.line_number)
                .collect(),
            ..Exposure::default()
        };
        for bits in 0..8 {
            let attempt = Attempt {
                is_ipv6: bits & 1 != 0,
                has_tls: bits & 2 != 0,
                is_replication: bits & 4 != 0,
            };
            for rule in admitting(rules, attempt, &[]) {
                if rule.auth_method == "trust" && !rule.needs_certificate() {
                    exposure.trust.insert(rule.line_number);
                }
                if !attempt.has_tls {
                    exposure.plain.insert(rule.line_number);
                }
            }
            for user in superusers {
                let rules = admitting(rules, attempt, user).into_iter();
                let open = rules.filter(|rule| {
                    rule.is_for_anywhere() && rule.names(user) && !rule.needs_certificate()
                });
                exposure.superuser.extend(open.map(|rule| rule.line_number));
            }
        }
        exposure
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lines with trust, without TLS, and for superusers.
    fn judged(lines: &[&str]) -> [Vec<u32>; 3] {
        let found = exposure(lines);
        [found.trust, found.plain, found.superuser].map(Vec::from_iter)
    }

    fn exposure(lines: &[&str]) -> Exposure {
        let rules = lines.iter().zip(1..).map(|(line, line_number)| {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let mut address = words[3].split('/').map(str::to_owned);
            Rule {
                line_number,
                kind: words[0].clone(),
                database: vec![words[1].clone()],
                user_name: vec![words[2].clone()],
                address: address.next(),
                netmask: address.next(),
                auth_method: words[4].clone(),
                options: Some(words[5..].to_vec()),
            }
        });
        let superuser = vec!["postgres".to_owned(), "+admins".to_owned()];
        Exposure::of(
            &rules.collect::<Vec<_>>(),
            &[superuser],
            &["10.0.0.1".parse().unwrap()],
        )
    }

    #[test]
    fn an_address_rule_is_named_if_a_router_defeats_it() {
        let lines = [
            "host all all 127.0.0.1/255.255.255.255 trust",
            "host all postgres 10.0.9.9/255.255.255.255 md5",
            "host replication all 10.0.0.0/255.0.0.0 md5",
            "host all all 192.0.2.7/255.255.255.255 reject",
            "host all app 10.0.0.0/255.0.0.0 md5",
            "host all all samehost md5",
            "host all all all reject",
            "host all app 192.0.2.8/255.255.255.255 reject",
            "host all app 192.0.2.9/255.255.255.255 ident",
            "host all app 198.51.100.1/255.255.255.255 md5",
            "host all all 198.51.100.0/255.255.255.0 reject",
        ];
        assert_eq!(exposure(&lines).by_address, [5, 6, 8, 9, 11].into());
    }

    #[test]
    fn an_address_rule_is_named_if_nothing_admits_its_clients_behind_a_router() {
        let named = |last| {
            exposure(&["host app report 192.0.2.0/255.255.255.0 md5", last]).not_behind_router
        };
        assert_eq!(named("host app app all md5"), [1].into());
        assert_eq!(named("host all all all md5"), [].into());
        let with_reject = |reject| {
            let first = "hostssl all report 192.0.2.7/255.255.255.255 md5";
            exposure(&[first, reject, "hostssl all all all md5"]).not_behind_router
        };
        assert_eq!(with_reject("hostssl all report all reject"), [1].into());
        assert_eq!(with_reject("hostnossl all report all reject"), [].into());
        assert_eq!(with_reject("hostssl all guest all reject"), [].into());
        assert_eq!(named("host all report 10.0.0.0/255.0.0.0 md5"), [].into());
    }

    #[test]
    fn open_lines_are_found() {
        let lines = [
            "host all all 127.0.0.1/255.255.255.255 trust",
            "hostssl app app 10.0.0.0/255.0.0.0 trust",
            "host replication replicator all md5",
            "hostssl app +admins ::/:: md5",
            "host all all all md5",
            "host all all all trust",
        ];
        assert_eq!(judged(&lines), [vec![2], vec![3, 5], vec![4, 5]]);
    }

    #[test]
    fn an_earlier_reject_counts_only_for_what_it_covers() {
        let superuser = |first| judged(&[first, "hostssl all all all md5"])[2].clone();
        assert!(superuser("host all postgres all reject").is_empty());
        assert!(superuser("hostssl all postgres all cert").is_empty());
        for partial in [
            "host all postgres 0.0.0.0/0.0.0.0 reject",
            "host app postgres all reject",
            "hostnossl all postgres all reject",
            "host all other all reject",
        ] {
            assert_eq!(superuser(partial), [2], "{partial}");
        }
        assert!(judged(&["hostnossl all all all reject", "host all app all md5"])[1].is_empty());
    }
}
