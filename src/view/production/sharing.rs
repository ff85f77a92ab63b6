//! Judges whether a member sees the leader's repositories. One that does not cannot archive once it leads, and restores nothing or an old state.

use super::Finding;
use crate::backups::document::{Backup, Backups};
use crate::backups::inventory;

/// How many milliseconds after its end a backup is listed at the latest. pgBackRest first waits up to a minute for its WAL.
const LISTED_WITHIN_MS: i64 = 120_000;

/// The findings about a member's answer to `GET /backups`. What is wrong on the leader too has a finding of its own.
#[must_use]
pub fn findings(leader: &Backups, member: &Backups) -> Vec<Finding> {
    let working = leader.repositories.iter().flatten();
    let working = working.filter(|it| it.trouble.is_none());
    let finding = |problem| {
        Finding {
        check: "backup",
        problem,
        remedy: "Give every member the same repository. A directory must be a volume that all of them share.".to_owned(),
    }
    };
    (working.filter_map(|it| problem(leader, member, it.number)))
        .map(finding)
        .collect()
}

fn problem(leader: &Backups, member: &Backups, number: u32) -> Option<String> {
    let trouble = match &member.repositories {
        Some(all) => &all.iter().find(|it| it.number == number)?.trouble,
        None => &member.trouble,
    };
    if let Some(trouble) = trouble {
        // The rest is advice for a repository that the leader lacks too.
        let trouble = trouble.split_inclusive('?').next().unwrap_or(trouble);
        return Some(format!(
            "the leader has repository {number}, and this member does not: {trouble}"
        ));
    }
    let (leaders, own) = (backups_in(leader, number), backups_in(member, number));
    let ended = inventory::time(&leaders.first()?.ended)?;
    let read_at = inventory::time(member.read_at.as_deref()?)?;
    let is_shared = |made: &&Backup| leaders.iter().any(|it| it.label == made.label);
    let may_be_late = own.is_empty() && read_at.0 - ended.0 < LISTED_WITHIN_MS;
    (leader.stanza == member.stanza && !may_be_late && !own.iter().any(is_shared)).then(|| {
        format!("this member sees none of the leader's backups in repository {number}, so they have different directories or buckets")
    })
}

fn backups_in(report: &Backups, number: u32) -> Vec<&Backup> {
    let all = report.backups.iter().flatten();
    all.filter(|it| it.repository == Some(number)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The answer of a member that has read its repository this many minutes after the end of its backups.
    fn report(labels: &[&str], minutes: u8, trouble: Option<&str>) -> Backups {
        let made =
            |label| json!({"repository": 1, "label": label, "ended": "2027-01-01T00:00:00+00:00"});
        let report = json!({
            "repositories": [{"number": 1, "trouble": trouble}],
            "backups": Vec::from_iter(labels.iter().map(made)),
            "read_at": format!("2027-01-01T00:{minutes:02}:00+00:00"),
        });
        serde_json::from_value(report).unwrap()
    }

    #[test]
    fn a_member_with_another_repository_is_told_from_one_that_has_read_earlier() {
        let leader = report(&["a", "b"], 5, None);
        let count = |member| findings(&leader, &member).len();
        assert_eq!(count(report(&[], 0, Some("is it mounted?"))), 1);
        assert_eq!(count(report(&["c"], 0, None)), 1);
        assert_eq!(count(report(&[], 5, None)), 1);
        assert_eq!(count(report(&[], 0, None)), 0);
        assert_eq!(count(report(&["a"], 5, None)), 0);
        let away = report(&[], 5, Some("is it mounted?"));
        assert_eq!(findings(&away, &away), []);
    }
}
