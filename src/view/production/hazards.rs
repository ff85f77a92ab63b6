//! What makes a cluster lose rows or queries where a single server would not, and that only the user can mend. `check` and the log report it.

use super::{Facts, Finding, unchecked};

pub use howdah_postgres::inspection::hazards::{
    BrokenDatabase, Hazards, SessionDefault, Subscription,
};
pub use howdah_postgres::wal::senders::Namesakes;

/// The most unlogged tables that one message names.
const MAX_NAMES_SHOWN: usize = 50;

/// `is_synchronous` says whether the cluster promises to keep commits in a failover.
#[must_use]
pub fn findings(hazards: &Hazards, is_synchronous: bool) -> Vec<Finding> {
    let subscriptions = (hazards.unwaiting_subscriptions.iter())
        .filter(|it| !it.declines)
        .map(of_subscription);
    let sessions = hazards.unwaiting_sessions.iter().map(of_session_default);
    let commits = subscriptions.chain(sessions).filter(|_| is_synchronous);
    let conflicts = (hazards.cancelled_queries > 0).then(|| Finding {
            check: "recovery-conflicts",
            problem: "queries on a standby were cancelled, because the primary removed rows that they needed".to_owned(),
            remedy: "Run `patronictl edit-config -p hot_standby_feedback=on`. A long query on a standby then delays vacuum, as it would on the primary."
                .to_owned(),
        });
    let closed = hazards.closed_databases.iter().map(|name| Finding {
        check: "database",
        problem: format!("the database {name} accepts no connections"),
        remedy: format!(
            "Run `ALTER DATABASE {name} ALLOW_CONNECTIONS true CONNECTION LIMIT -1`, or drop it."
        ),
    });
    let aged = hazards.aged_databases.iter().map(|name| Finding {
check: "wraparound",
problem: format!("the database {name} is running out of transaction IDs, after which the whole cluster refuses writes"),
remedy: "End old transactions, prepared transactions and unused replication slots, and run `VACUUM` in that database.".to_owned(),
});
    let namesakes = hazards.namesakes.iter().map(of_namesakes);
    (commits
        .chain(namesakes)
        .chain(conflicts)
        .chain(closed)
        .chain(aged))
    .collect()
}

/// What the user has chosen, and may not know the price of.
pub fn advice(hazards: &Hazards) -> impl Iterator<Item = Finding> {
    let declining = hazards
        .unwaiting_subscriptions
        .iter()
        .filter(|it| it.declines);
    declining.map(of_subscription)
}

fn of_namesakes(Namesakes { name, addresses }: &Namesakes) -> Finding {
    Finding {
        check: "standby-name",
        problem: format!(
            "several standbys connect as the member {name}, from {}. PostgreSQL cannot tell them apart, so a failover can lose commits that the wrong one has confirmed",
            addresses.join(" and ")
        ),
        remedy: "Give the one that is not the member another application_name. In a standby cluster, run `patronictl edit-config -s standby_cluster.application_name=NAME`.".to_owned(),
    }
}

fn of_subscription(Subscription { name, database, .. }: &Subscription) -> Finding {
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

/// The findings about the databases that fail their clients on this member.
#[must_use]
pub fn of_databases(facts: &Facts) -> Vec<Finding> {
    let finding = |broken: &BrokenDatabase| {
        match broken {
        BrokenDatabase::CannotBeOpened { database, error } => Finding {
            check: "database",
            problem: format!("the database {database} cannot be opened: {error}"),
            remedy: "If other members can open it, let one of them lead and run `patronictl reinit` for this one.".to_owned(),
        },
        BrokenDatabase::LacksExtension { database, extension } => Finding {
            check: "extension",
            problem: format!("the database {database} uses the extension {extension}, whose files are missing, so queries that need it fail"),
            remedy: "Give this member the same image or packages as the others, before it leads.".to_owned(),
        },
    }
    };
    match facts
        .server
        .as_ref()
        .ok()
        .and_then(|it| it.broken_databases.as_ref())
    {
        None => Vec::new(),
        Some(Ok(broken)) => broken.iter().map(finding).collect(),
        Some(Err(why)) => vec![unchecked("the databases", why)],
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
            ..Hazards::default()
        };
        let checks = |is_synchronous| {
            let found = findings(&hazards, is_synchronous);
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
