//! Translates pg_hba.conf into PgBouncer's own rules, which know the client's address and role.
//!
//! Every line that admits somebody asks for the password, as PgBouncer would without rules. PgBouncer skips a line that it cannot parse, so only
//! what its oldest supported version knows is written.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::IpAddr;

use howdah_postgres::access::{Hosts, Method, Name, Rule};

/// PgBouncer knows the address `all` only from version 1.23 on.
const ANYWHERE: [&str; 2] = ["0.0.0.0/0", "::/0"];
const LOOPBACK: [&str; 2] = ["127.0.0.0/8", "::1/128"];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Translation {
    /// The text of `auth_hba_file`, or `None` if the server can judge every client itself.
    pub(super) text: Option<String>,
    /// The lines that PgBouncer cannot follow, so that it may admit a client whom the server would refuse.
    pub(super) lost: BTreeSet<usize>,
}

/// What the translation depends on besides the rules.
#[derive(Debug, Clone, Copy)]
pub(super) struct Setup<'a> {
    /// PgBouncer's `auth_type`.
    pub(super) method: &'a str,
    /// It asks every client for a certificate.
    pub(super) verifies: bool,
    /// The server is meant to be reached through the pooler, so no rule has to name a client.
    pub(super) is_only_way: bool,
    /// The addresses from which it reaches the server.
    pub(super) own: &'a [IpAddr],
}

impl Setup<'_> {
    /// Whether the pooler must refuse the rule's clients, because it cannot ask them for what the rule demands.
    fn refuses(&self, rule: &Rule) -> bool {
        match rule.method {
            Method::Reject => true,
            Method::Certificate => !self.verifies,
            Method::Other(_) => rule.from == Hosts::Some && !rule.covers_any(self.own),
            Method::Trust | Method::Password | Method::MembersCertificate => false,
        }
    }
}

impl Translation {
    pub(super) fn of(rules: &[Rule], setup: Setup<'_>) -> Translation {
        let is_limited = |it: &Rule| match it.from {
            Hosts::Some => true,
            Hosts::ThisOne => it.covers_any(setup.own),
            Hosts::All => false,
        };
        let lists_hosts = !setup.is_only_way && rules.iter().any(is_limited);
        let matters = |it: &Rule| setup.refuses(it) || lists_hosts && is_limited(it);
        let mut lost = BTreeSet::new();
        let Some(last) = rules.iter().rposition(matters) else {
            return Translation { text: None, lost };
        };
        let method = setup.method;
        if !matches!(method, "md5" | "scram-sha-256") {
            lost.extend(rules.iter().filter(|it| matters(it)).map(|it| it.line));
            return Translation { text: None, lost };
        }
        let mut text = format!("local all all {method}\n");
        let mut write = |kind: &str, names: &str, networks: &[String], method: &str| {
            for network in networks {
                let _ = writeln!(text, "{kind} {names} {network} {method}");
            }
        };
        let anywhere = ANYWHERE.map(str::to_owned);
        let is_left_to_server = |it: &Rule| it.is_expanded && !rules.iter().any(is_limited);
        for rule in if lists_hosts { rules } else { &rules[..=last] } {
            // The server knows a group's new member at once, and no rule depends on the address that it cannot see.
            if is_left_to_server(rule) && rule.method != Method::Certificate {
                break;
            }
            let lists = [&rule.databases, &rule.users];
            let is_known = rule.networks.is_some() && !rule.is_pending;
            if !rule.is_pending && (!is_known || rule.names_host) {
                lost.insert(rule.line);
            }
            // A rule for a suffix must lock nobody out for good, so a refusal is left out and anything else is taken to match.
            let refuses = setup.refuses(rule) || rule.is_pending && !setup.is_only_way;
            if lists.iter().any(|it| it.is_empty())
                || !is_known && refuses && (!rule.is_pending || setup.is_only_way)
            {
                continue;
            }
            let kind = match (rule.plain, rule.tls) {
                (false, _) => "hostssl",
                (_, false) => "hostnossl",
                _ => "host",
            };
            let networks = rule.networks.as_ref().map_or(anywhere.to_vec(), |all| {
                all.iter().map(ToString::to_string).collect()
            });
            let method = if refuses { "reject" } else { method };
            write(
                kind,
                &lists.map(|it| names(it)).join(" "),
                &networks,
                method,
            );
        }
        if lists_hosts {
            // PgBouncer's console has its own list of users, and a client on this host could connect from the pooler's address anyway.
            write("host", "\"pgbouncer\" all", &anywhere, method);
            write(
                "host",
                "all,replication all",
                &LOOPBACK.map(str::to_owned),
                method,
            );
        }
        write(
            "host",
            "all,replication all",
            &anywhere,
            if lists_hosts { "reject" } else { method },
        );
        Translation {
            text: Some(text),
            lost,
        }
    }

    pub(super) fn warning(&self) -> Option<String> {
        let lines = Vec::from_iter(self.lost.iter().map(usize::to_string)).join(", ");
        (!lines.is_empty()).then(|| format!("the pooler cannot follow pg_hba.conf (line {lines}), and may admit clients that it rejects; `patronictl check` has the remedy"))
    }
}

/// A list of databases or users for PgBouncer.
fn names(list: &[Name]) -> String {
    let names = list.iter().map(|name| match name {
        Name::All | Name::Unknown => "all".to_owned(),
        Name::Replication => "replication".to_owned(),
        Name::SameUser => "sameuser".to_owned(),
        // A line break in a role's name must not begin another rule.
        Name::Exactly(name) => format!(
            "\"{}\"",
            name.replace('"', "\"\"").replace(['\n', '\r'], " ")
        ),
    });
    Vec::from_iter(names).join(",")
}

#[cfg(test)]
mod tests {
    use howdah_postgres::access::Listing;

    use super::*;

    /// The lines that come from the rules, what becomes of all other hosts, and the numbers of the lost lines.
    fn translated(rules: &str, is_only_way: bool) -> Option<(Vec<String>, String, Vec<usize>)> {
        let setup = Setup {
            method: "md5",
            verifies: false,
            is_only_way,
            own: &["10.0.0.1".parse().unwrap()],
        };
        let Translation { text, lost } = Translation::of(&Listing::of_text(rules).rules(), setup);
        let text = text?;
        let own = text
            .lines()
            .skip(1)
            .take_while(|it| !it.contains("pgbouncer") && !it.contains("all,replication"));
        let rest = text.split_whitespace().last()?.to_owned();
        Some((own.map(str::to_owned).collect(), rest, Vec::from_iter(lost)))
    }

    #[test]
    fn rules_that_do_not_depend_on_the_address_change_nothing() {
        let rules = "host all all 127.0.0.1/32 trust\nhost all +staff all md5";
        assert_eq!(translated(rules, false), None);
        assert_eq!(translated("host all all 10.0.0.0/8 md5", true), None);
    }

    #[test]
    fn the_order_is_kept_nobody_is_trusted_and_other_hosts_are_refused() {
        let rules = r#"host "my shop",b cron 10.0.0.9 255.255.255.0 trust
            hostssl all "all" fd00::1/64 md5 clientcert=verify-ca
            host all all 192.0.2.0/24 ident
            hostnossl all all 10.0.0.0/8 reject"#;
        let expected = [
            r#"host "my shop","b" "cron" 10.0.0.0/24 md5"#,
            r#"hostssl all "all" fd00::/64 reject"#,
            "host all all 192.0.2.0/24 reject",
            "hostnossl all all 10.0.0.0/8 reject",
        ];
        let expected = (expected.map(String::from).into(), "reject".into(), vec![]);
        assert_eq!(translated(rules, false), Some(expected));
    }

    #[test]
    fn a_line_that_cannot_be_translated_is_named_and_locks_nobody_out() {
        let (lines, _, lost) = translated(
            "host all app .example.com md5\nhost all all .example.org reject",
            false,
        )
        .unwrap();
        assert_eq!(
            lines,
            [
                r#"host all "app" 0.0.0.0/0 md5"#,
                r#"host all "app" ::/0 md5"#
            ]
        );
        assert_eq!(lost, [1, 2]);
        let (lines, ..) =
            translated("host all app 10.0.0.0/8 md5\ninclude more.conf", false).unwrap();
        assert_eq!(
            lines,
            [r#"host all "app" 10.0.0.0/8 md5"#],
            "the rest is refused"
        );
    }
}
