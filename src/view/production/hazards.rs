//! What makes a cluster lose rows or queries where a single server would not, and that only the user can mend. `check` and the log report it.

use serde::{Deserialize, Serialize};

use super::Facts;
use super::findings::{Finding, unchecked};

/// The most unlogged tables that one message names.
const MAX_NAMES_SHOWN: usize = 50;

/// What a server's shared catalogs and statistics show. All names are quoted for SQL.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Hazards {
    pub unwaiting_subscriptions: Vec<Subscription>,
    pub unwaiting_sessions: Vec<SessionDefault>,
    /// How many queries this standby has cancelled because the primary removed rows that they needed. It is zero with `hot_standby_feedback`.
    pub cancelled_queries: u64,
}

/// A subscription whose commits wait for no standby.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscription {
    pub name: String,
    pub database: String,
}

/// A role, a database or a role in one database whose commits wait for no standby. With neither, it applies to all roles.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionDefault {
    pub role: Option<String>,
    pub database: Option<String>,
}

impl Hazards {
    /// `is_synchronous` says whether the cluster promises to keep commits in a failover.
    #[must_use]
    pub fn findings(&self, is_synchronous: bool) -> Vec<Finding> {
        let subscriptions = self.unwaiting_subscriptions.iter().map(of_subscription);
        let sessions = self.unwaiting_sessions.iter().map(of_session_default);
        let commits = subscriptions.chain(sessions).filter(|_| is_synchronous);
        let conflicts = (self.cancelled_queries > 0).then(|| Finding {
            check: "recovery-conflicts",
            problem: "queries on a standby were cancelled, because the primary removed rows that they needed".to_owned(),
            remedy: "Run `patronictl edit-config -p hot_standby_feedback=on`. A long query on a standby then delays vacuum, as it would on the primary."
                .to_owned(),
        });
        commits.chain(conflicts).collect()
    }
}

fn of_subscription(Subscription { name, database }: &Subscription) -> Finding {
    Finding {
        check: "subscription",
        problem: format!(
            "the subscription {name} in the database {database} waits for no standby, so a failover can lose rows that its publisher does not send again"
        ),
        remedy: format!(
            "Run `ALTER SUBSCRIPTION {name} SET (synchronous_commit = on)` in that database. It then applies small transactions much more slowly."
        ),
    }
}

fn of_session_default(default: &SessionDefault) -> Finding {
    let (whose, object) = match (&default.role, &default.database) {
        (Some(role), Some(database)) => (
            format!("of the role {role} in the database {database}"),
            format!("ROLE {role} IN DATABASE {database}"),
        ),
        (Some(role), None) => (format!("of the role {role}"), format!("ROLE {role}")),
        (None, Some(database)) => (
            format!("in the database {database}"),
            format!("DATABASE {database}"),
        ),
        (None, None) => ("of all roles".to_owned(), "ROLE ALL".to_owned()),
    };
    Finding {
        check: "synchronous-commit",
        problem: format!(
            "commits {whose} wait for no standby, so a failover can lose the last ones"
        ),
        remedy: format!("Run `ALTER {object} RESET synchronous_commit`."),
    }
}

/// The finding about what a change of leader would cost this member.
#[must_use]
pub fn of_leader_change(facts: &Facts) -> Option<Finding> {
    match facts.server.as_ref().ok()?.unlogged.as_ref()? {
        Ok(names) => of_unlogged(names),
        Err(why) => Some(unchecked("the unlogged tables", why)),
    }
}

fn of_unlogged(names: &[String]) -> Option<Finding> {
    let shown = &names[..names.len().min(MAX_NAMES_SHOWN)];
    let more = match names.len() - shown.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    (!names.is_empty()).then(|| Finding {
        check: "unlogged",
        problem: format!(
            "unlogged tables are not replicated, so a change of leader empties {}{more}",
            shown.join(", ")
        ),
        remedy: "Run `ALTER TABLE … SET LOGGED` for each one whose rows you need.".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_are_judged_only_where_they_are_promised_and_conflicts_everywhere() {
        let hazards = Hazards {
            unwaiting_subscriptions: Vec::new(),
            unwaiting_sessions: vec![SessionDefault {
                role: None,
                database: None,
            }],
            cancelled_queries: 1,
        };
        let checks = |is_synchronous| {
            let found = hazards.findings(is_synchronous);
            found.iter().map(|it| it.check).collect::<Vec<_>>()
        };
        assert_eq!(checks(true), ["synchronous-commit", "recovery-conflicts"]);
        assert_eq!(checks(false), ["recovery-conflicts"]);
    }

    #[test]
    fn a_long_list_of_unlogged_tables_is_cut() {
        assert_eq!(of_unlogged(&[]), None);
        let names: Vec<String> = (1..=52).map(|number| format!("t{number}")).collect();
        let problem = of_unlogged(&names).unwrap().problem;
        assert!(problem.ends_with("t49, t50 and 2 more"), "{problem}");
    }
}
