//! Finds the lines of pg_hba.conf that let other hosts in too easily. As in PostgreSQL, the first line that matches a connection decides.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::access::Row as Rule;
use crate::access::gaps::Gaps;

/// The numbers of the lines that admit each kind of login.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Exposure {
    /// From another host, without any credential.
    pub trust: BTreeSet<u32>,
    /// From another host, without encryption.
    pub plain: BTreeSet<u32>,
    /// As a superuser, from any address, without a client certificate.
    pub superuser: BTreeSet<u32>,
    /// By an address rule that does not hold behind a router.
    pub by_address: BTreeSet<usize>,
    /// By an address rule that covers no client behind this host's router, for whom no other line stands in.
    pub not_behind_router: BTreeSet<usize>,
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

    fn is_for_anywhere(&self) -> bool {
        self.address.as_deref() == Some("all")
            || matches!(self.netmask.as_deref(), Some("0.0.0.0" | "::"))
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
    /// Judges the rules. Each superuser is given as its name and its groups, which begin with `+`.
    pub(crate) fn of(rules: &[Rule], superusers: &[Vec<String>], gaps: Gaps) -> Exposure {
        let mut exposure = Exposure {
            by_address: gaps.broken,
            not_behind_router: gaps.unreachable,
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
        Exposure::of(&rules.collect::<Vec<_>>(), &[superuser], Gaps::default())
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
