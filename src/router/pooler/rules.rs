//! Translates pg_hba.conf into PgBouncer's own rules, which know the client's address and role.
//!
//! The result only ever tightens. Every line that admits somebody asks for the password as PgBouncer would without rules, and so does the last.
//! PgBouncer skips a line that it cannot parse, so only what its oldest supported version knows is written.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use howdah_config::hba;

use crate::hba::Rule;

/// PgBouncer knows the address `all` only from version 1.23 on.
const ANYWHERE: [&str; 2] = ["0.0.0.0/0", "::/0"];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Translation {
    /// The text of `auth_hba_file`, or `None` if no rule refuses anybody.
    pub(super) text: Option<String>,
    /// The lines that PgBouncer cannot follow, so that it may admit a client whom the server would refuse.
    pub(super) lost: BTreeSet<usize>,
}

impl Translation {
    /// `method` is PgBouncer's `auth_type`. `verifies` says whether it asks every client for a certificate.
    pub(super) fn of(rules: &[&Rule], method: &str, verifies: bool) -> Translation {
        let refuses = |rule: &Rule| rule.rejects || (rule.wants_certificate && !verifies);
        let lines = |wanted: &dyn Fn(&Rule) -> bool| {
            rules
                .iter()
                .filter(|it| wanted(it))
                .map(|it| it.line)
                .collect()
        };
        let mut lost: BTreeSet<usize> = lines(&|it| it.includes);
        let Some(last) = rules.iter().rposition(|it| refuses(it)) else {
            return Translation { text: None, lost };
        };
        if !matches!(method, "md5" | "scram-sha-256") {
            return Translation {
                text: None,
                lost: lines(&|it| it.includes || refuses(it)),
            };
        }
        let mut text = format!("local all all {method}\n");
        for rule in &rules[..=last] {
            let databases = names(&rule.databases, &["all", "sameuser", "replication"]);
            let (users, networks) = (names(&rule.users, &["all"]), rule.networks.as_ref());
            if databases.is_none() || users.is_none() || networks.is_none() {
                lost.insert(rule.line);
                // Such a line must lock nobody out, so a refusal is left out and anything else is widened.
                if refuses(rule) {
                    continue;
                }
            }
            let kind = match (rule.plain, rule.tls) {
                (false, _) => "hostssl",
                (_, false) => "hostnossl",
                _ => "host",
            };
            let [databases, users] =
                [databases, users].map(|it| it.unwrap_or_else(|| "all".to_owned()));
            let method = if refuses(rule) { "reject" } else { method };
            let networks = networks.map_or(ANYWHERE.map(str::to_owned).into(), |all| {
                Vec::from_iter(all.iter().map(ToString::to_string))
            });
            for network in networks {
                let _ = writeln!(text, "{kind} {databases} {users} {network} {method}");
            }
        }
        for network in ANYWHERE {
            let _ = writeln!(text, "host all,replication all {network} {method}");
        }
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

/// A list of databases or users for PgBouncer, or `None` if it has a group, a pattern or a file.
fn names(list: &str, keywords: &[&str]) -> Option<String> {
    let names = hba::items(list).map(|item| {
        let name = hba::name(item);
        match item {
            _ if keywords.contains(&item) => Some(name),
            "samerole" | "samegroup" => None,
            _ if item.starts_with(['+', '@']) || name.starts_with('/') => None,
            _ => Some(format!("\"{}\"", name.replace('"', "\"\""))),
        }
    });
    Some(names.collect::<Option<Vec<_>>>()?.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lines between the first and the last two, which are always the same, and the numbers of the lost ones.
    fn translated(rules: &str, verifies: bool) -> (Vec<String>, Vec<usize>) {
        let rules = crate::hba::parse(rules, &[]);
        let Translation { text, lost } = Translation::of(&Vec::from_iter(&rules), "md5", verifies);
        let lines = Vec::from_iter(text.iter().flat_map(|it| it.lines()).map(str::to_owned));
        let middle = lines
            .get(1..lines.len().saturating_sub(2))
            .unwrap_or_default();
        (middle.to_vec(), Vec::from_iter(lost))
    }

    #[test]
    fn rules_that_refuse_nobody_change_nothing() {
        let rules = "host all all 127.0.0.1/32 trust\nhost all +staff db.example.com md5";
        assert_eq!(translated(rules, false), (vec![], vec![]));
        assert_eq!(
            translated("hostssl all all all cert", true),
            (vec![], vec![])
        );
    }

    #[test]
    fn the_order_is_kept_and_nobody_is_trusted() {
        let rules = r#"host "my shop",b cron 10.0.0.9 255.255.255.0 trust
            hostssl all "all" fd00::1/64 md5 clientcert=verify-ca
            hostnossl all all 10.0.0.0/8 reject
            host all all all md5"#;
        let expected = [
            r#"host "my shop","b" "cron" 10.0.0.0/24 md5"#,
            r#"hostssl all "all" fd00::/64 reject"#,
            "hostnossl all all 10.0.0.0/8 reject",
        ];
        assert_eq!(
            translated(rules, false),
            (expected.map(String::from).into(), vec![])
        );
    }

    #[test]
    fn a_line_that_cannot_be_translated_is_named_and_locks_nobody_out() {
        let rules = "host all +staff 10.0.0.0/8 md5\nhost all /^x 10.0.0.0/8 reject\nhost all app 10.0.0.0/8 reject";
        let expected = [
            "host all all 10.0.0.0/8 md5",
            r#"host all "app" 10.0.0.0/8 reject"#,
        ];
        assert_eq!(
            translated(rules, false),
            (expected.map(String::from).into(), vec![1, 2])
        );
        assert_eq!(translated("include more.conf", false), (vec![], vec![1]));
    }
}
