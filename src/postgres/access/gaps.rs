//! Finds where the router's port and PostgreSQL's would answer a client differently, for `patronictl check`.
//!
//! The answer changes only at the edges of the rules' networks, and with the names that they list. So those are all tried.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::{Denial, Hosts, Login, Method, Name, RoutedAccess, Rule, Transport, deciding, evades};

/// The numbers of the lines that do not hold behind the router.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Gaps {
    /// The router may admit a client whom the server would refuse, or it refuses more roles than the line names.
    pub broken: BTreeSet<usize>,
    /// The line admits a client whom the server refuses once it arrives from the router's address.
    pub unreachable: BTreeSet<usize>,
}

impl Gaps {
    #[must_use]
    pub fn of(access: &RoutedAccess, has_tls: bool) -> Gaps {
        let mut gaps = Gaps::default();
        if access.is_on_loopback {
            return gaps;
        }
        let rules = &access.rules;
        let inexact = rules
            .iter()
            .filter(|it| it.names_host || it.networks.is_none());
        let inexact = inexact.filter(|it| !it.is_only_for_replication() || it.rejects());
        gaps.broken.extend(inexact.map(|it| it.line));
        let has_gssapi = rules.iter().any(|it| it.gssapi && !it.plain);
        let transports = [
            Some(Transport::Plain),
            has_tls.then_some(Transport::Tls),
            has_gssapi.then_some(Transport::Gssapi),
        ];
        let covering =
            |address| Vec::from_iter(rules.iter().filter(|it| it.covers(address) != Some(false)));
        let routers = Vec::from_iter(access.own.iter().map(|it| (*it, covering(*it))));
        for client in clients(access) {
            let own = covering(client);
            let logins = logins(
                own.iter()
                    .chain(routers.iter().flat_map(|it| &it.1))
                    .copied(),
            );
            for transport in transports.into_iter().flatten() {
                // Without encryption, the router sees the login and judges it like the server.
                let is_hidden = transport != Transport::Plain;
                let denial = access.denial(client, transport, None).filter(|_| is_hidden);
                for login in &logins {
                    let direct = deciding(own.iter().copied(), client, transport, login);
                    let routed = routers.iter().filter_map(|(address, rules)| {
                        deciding(rules.iter().copied(), *address, transport, login)
                    });
                    let routed = Vec::from_iter(routed.filter(|it| !it.rejects()));
                    let admitting = direct.filter(|it| !it.rejects());
                    if let Some(rule) =
                        admitting.filter(|it| it.method != Method::MembersCertificate)
                    {
                        if let Some(Denial::MayBeRejected(line)) = denial {
                            gaps.broken.insert(line);
                        }
                        if routed.is_empty()
                            && !access.is_for_members(rule)
                            && rule.from == Hosts::Some
                        {
                            gaps.unreachable.insert(rule.line);
                        }
                    }
                    let evaded = routed.iter().filter(|it| evades(direct, it));
                    for borrowed in evaded.filter(|_| is_hidden && denial.is_none()) {
                        // Name whichever of the two lines comes first, because that one makes the difference.
                        let lines = direct.iter().chain([borrowed]).map(|it| it.line);
                        gaps.broken.extend(lines.min());
                    }
                }
            }
        }
        gaps
    }
}

/// One address of another host for each way in which the rules can treat it.
fn clients(access: &RoutedAccess) -> Vec<IpAddr> {
    let networks = access
        .rules
        .iter()
        .flat_map(|it| it.networks.iter().flatten());
    let edges = networks.flat_map(|it| it.edges());
    let beside_own = access
        .own
        .iter()
        .flat_map(|it| howdah_support::network::Network::from(*it).edges());
    let is_other = |it: &IpAddr| {
        let has_family = access.own.iter().any(|own| own.is_ipv4() == it.is_ipv4());
        has_family && !it.is_loopback() && !access.own.contains(it) && !access.is_like_router(*it)
    };
    let treatment = |address| Vec::from_iter(access.rules.iter().map(|it| it.covers(address)));
    let clients = edges
        .chain(beside_own)
        .filter(is_other)
        .map(|it| (treatment(it), it));
    BTreeMap::from_iter(clients).into_values().collect()
}

/// One login for each way in which these rules can treat it.
fn logins<'a>(rules: impl Iterator<Item = &'a Rule>) -> Vec<Login> {
    let rules = Vec::from_iter(rules);
    let distinct = |list: fn(&Rule) -> &Vec<Name>| {
        // No role or database has an empty name, so that stands for all which no rule lists.
        let mut listed_by = BTreeMap::from([("", Vec::new())]);
        for (at, rule) in rules.iter().enumerate() {
            for name in list(rule) {
                if let Name::Exactly(name) = name {
                    listed_by.entry(name.as_str()).or_default().push(at);
                }
            }
        }
        let names = BTreeMap::from_iter(listed_by.into_iter().map(|(name, by)| (by, name)));
        Vec::from_iter(names.into_values())
    };
    let (databases, mut logins) = (distinct(|it| &it.databases), Vec::new());
    for user in distinct(|it| &it.users) {
        let login = |database: &str, is_replication| Login {
            user: user.to_owned(),
            database: database.to_owned(),
            is_replication,
        };
        // The space keeps an unlisted database from matching `sameuser`.
        let others = databases
            .iter()
            .map(|it| if it.is_empty() { " " } else { it });
        logins.extend(others.chain([user]).map(|it| login(it, false)));
        logins.push(login("", true));
    }
    logins
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::routed::tests::access;

    fn broken(text: &str, has_tls: bool) -> Vec<usize> {
        Vec::from_iter(Gaps::of(&access(text), has_tls).broken)
    }

    #[test]
    fn rules_that_the_router_follows_exactly_pass() {
        for text in [
            "host all all 127.0.0.1/32 trust; host replication replicator all md5; host all all all md5",
            "hostssl all all 10.0.0.0/24 md5; hostssl all all 192.0.2.7/32 md5",
            "host all all 192.0.2.0/24 reject; host all admin all reject; host all all all md5",
            "host all all 0.0.0.0/0 md5",
        ] {
            assert_eq!(broken(text, true), [0; 0], "{text}");
        }
    }

    #[test]
    fn what_tls_hides_is_named() {
        for (first, line) in [
            ("host all cron 10.0.0.1/32 trust", 1),
            ("host all app 192.0.2.7/32 ident", 1),
            ("host all app 192.0.2.7/32 reject", 1),
            (
                "host all app 192.0.2.7/32 md5; host all all 192.0.2.0/24 reject",
                2,
            ),
            (
                "host all admin 10.0.0.0/24 md5; host all admin all reject",
                1,
            ),
        ] {
            let text = format!("{first}; host all all all md5");
            assert_eq!(broken(&text, true), [line], "{text}");
            assert_eq!(broken(&text, false), [0; 0], "{text}");
        }
        assert_eq!(broken("host all all .example.com md5", false), [1]);
    }

    #[test]
    fn a_rule_is_named_if_nothing_admits_its_clients_from_the_routers_address() {
        let unreachable = |last: &str| {
            let text = format!("host app report 192.0.2.0/24 md5; {last}");
            Vec::from_iter(Gaps::of(&access(&text), true).unreachable)
        };
        assert_eq!(unreachable("host app app all md5"), [1]);
        assert_eq!(
            unreachable("hostssl all report all reject; host all all all md5"),
            [1]
        );
        assert_eq!(unreachable("host all all all md5"), [0; 0]);
        let replication =
            |role| format!("host replication {role} 192.0.2.7/32 md5; host all all all md5");
        assert_eq!(unreachable(&replication("copier")), [2]);
        assert_eq!(unreachable(&replication("replicator")), [0; 0]);
        assert_eq!(unreachable("host all report 10.0.0.0/8 md5"), [0; 0]);
    }
}
