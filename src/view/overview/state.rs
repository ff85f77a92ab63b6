//! Says in one sentence who is missing, and what that means for writes. This module does no I/O.

use serde::{Deserialize, Serialize};

use super::{Condition, Presence};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    pub severity: Severity,
    pub sentence: String,
    pub remedy: Option<String>,
    /// Too few voters of the embedded store answer, which is why it fails.
    pub lacks_majority: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    Healthy,
    Degraded,
    Stopped,
}

impl std::fmt::Display for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.", self.sentence)?;
        self.remedy.iter().try_for_each(|it| write!(f, " {it}"))
    }
}

/// What one member has found out.
#[derive(Debug, Clone, Copy)]
pub struct Findings<'a> {
    pub teller: &'a str,
    /// A node of the embedded store that is down counts as a member.
    pub members: &'a [Presence],
    /// For each voter of the embedded store, whether it answers.
    pub voters: &'a [bool],
    /// The teller has found addresses to ask. Otherwise another member may lead without its knowing.
    pub knows_members: bool,
    /// The configuration lists the members.
    pub is_listed: bool,
    /// Commits wait while no standby is there.
    pub needs_standby: bool,
    pub is_standby_cluster: bool,
    pub is_paused: bool,
}

impl Findings<'_> {
    fn names(&self, condition: Condition) -> Vec<&str> {
        let members = self.members.iter().filter(|it| it.condition == condition);
        members.map(|it| it.name.as_str()).collect()
    }

    /// Returns `None` if too little is known, or if the cluster's only member is well.
    #[must_use]
    pub fn state(&self) -> Option<State> {
        let (down, mut unready) = (self.names(Condition::Down), self.names(Condition::NotReady));
        let votes = self.voters.iter().filter(|it| **it).count();
        let spare_votes = match self.voters.len() {
            0 => Some(usize::MAX),
            all => votes.checked_sub(all / 2 + 1),
        };
        // No standby can stream without a leader, so only the cause is named.
        if spare_votes.is_none() && self.names(Condition::Leads).is_empty() {
            unready.clear();
        }
        let (work, stopped) = match self.is_standby_cluster {
            true => ("replication", "replication has stopped"),
            false => ("writes", "writes have stopped"),
        };
        let is_led = !self.names(Condition::Leads).is_empty();
        let is_size_known = self.is_listed || !self.voters.is_empty();
        let may_be_led = !is_led && !self.knows_members && spare_votes.is_some();
        if may_be_led || (!is_size_known && down.is_empty()) {
            return None;
        }
        let is_whole = down.is_empty() && unready.is_empty() && spare_votes.is_some();
        if is_led && is_whole {
            return (self.members.len() > 1).then(|| State {
                severity: Severity::Healthy,
                sentence: match self.members.len() {
                    2 => "Both members are up".to_owned(),
                    count => format!("All {count} members are up"),
                },
                remedy: None,
                lacks_majority: false,
            });
        }
        let faults = [are(&down, "down"), are(&unready, "not ready")];
        let mut faults = Vec::from_iter(faults.into_iter().flatten());
        if down.is_empty() && spare_votes.is_none() {
            faults.push("the store has no majority".to_owned());
        }
        let waiting = self.names(Condition::CommitsWait);
        if faults.is_empty() {
            faults.push(match waiting.first() {
                Some(leader) => format!("{leader} has no standby that confirms its commits"),
                None => "Nobody leads".to_owned(),
            });
        }
        let faults = faults.join(", ");
        let needed = usize::from(self.needs_standby && !self.is_standby_cluster);
        let can_spare_one =
            self.names(Condition::Follows).len() > needed && spare_votes.is_some_and(|it| it > 0);
        let (severity, sentence) = match (is_led, can_spare_one) {
            (false, _) => (Severity::Stopped, format!("{faults}, and {stopped}")),
            (true, false) => (
                Severity::Degraded,
                format!("{faults}; one more loss stops {work}"),
            ),
            (true, true) => (
                Severity::Degraded,
                format!("{faults}; the cluster survives one more loss"),
            ),
        };
        let lacks_majority = spare_votes.is_none();
        Some(State {
            severity,
            sentence,
            remedy: Some(self.remedy(&down, lacks_majority)),
            lacks_majority,
        })
    }

    fn remedy(&self, down: &[&str], lacks_majority: bool) -> String {
        let teller = self.teller;
        let remedy = match down {
            [] => "`patronictl explain` says what each member waits for.".to_owned(),
            [_, _, ..] if lacks_majority => format!(
                "Start them, or repair the network between them and {teller}. If they are lost for good, run `patronictl continue-alone`."
            ),
            [one] => format!("Start {one}, or replace it if it is lost."),
            _ => "Start them, or replace those that are lost.".to_owned(),
        };
        match self.is_paused {
            true => format!(
                "{remedy} The cluster is paused, so no PostgreSQL starts or takes over before `patronictl resume`."
            ),
            false => remedy,
        }
    }
}

/// Such as `a, b and c are down`.
fn are(names: &[&str], what: &str) -> Option<String> {
    Some(match names.split_last()? {
        (one, []) => format!("{one} is {what}"),
        (last, others) => format!("{} and {last} are {what}", others.join(", ")),
    })
}

#[cfg(test)]
mod tests {
    use super::Condition::{CommitsWait, Down, Follows, Leads, NotReady};
    use super::*;

    /// The sentence about the members `db1`, `db2` and so on, each of which votes.
    fn sentence(conditions: &[Condition], change: impl Fn(&mut Findings<'_>)) -> Option<String> {
        let member = |(condition, number): (&Condition, u8)| Presence {
            name: format!("db{number}"),
            condition: *condition,
            figures: None,
        };
        let members = Vec::from_iter(conditions.iter().zip(1..).map(member));
        let voters = members.iter().map(|it| it.condition != Down);
        let mut findings = Findings {
            teller: "db2",
            members: &members,
            voters: &Vec::from_iter(voters),
            knows_members: true,
            is_listed: false,
            needs_standby: false,
            is_standby_cluster: false,
            is_paused: false,
        };
        change(&mut findings);
        findings.state().map(|it| it.sentence)
    }

    #[test]
    fn the_sentence_names_who_is_missing_and_what_follows() {
        for (conditions, expected) in [
            (&[Leads, Follows, Follows][..], "All 3 members are up"),
            (
                &[Leads, Follows, Down],
                "db3 is down; one more loss stops writes",
            ),
            (
                &[Down, NotReady, NotReady],
                "db1 is down, db2 and db3 are not ready, and writes have stopped",
            ),
            (
                &[Down, NotReady, Down],
                "db1 and db3 are down, and writes have stopped",
            ),
            (
                &[Leads, Follows, Follows, Follows, Down],
                "db5 is down; the cluster survives one more loss",
            ),
            (
                &[Leads, NotReady, NotReady],
                "db2 and db3 are not ready; one more loss stops writes",
            ),
            (
                &[Follows, Follows, Follows],
                "Nobody leads, and writes have stopped",
            ),
            (
                &[CommitsWait, Follows],
                "db1 has no standby that confirms its commits, and writes have stopped",
            ),
        ] {
            assert_eq!(sentence(conditions, |_| {}).unwrap(), expected);
        }
    }

    #[test]
    fn with_an_external_store_the_synchronous_mode_decides() {
        let one_down = [Leads, Follows, Down];
        let lenient = sentence(&one_down, |it| it.voters = &[]).unwrap();
        assert_eq!(lenient, "db3 is down; the cluster survives one more loss");
        let strict = sentence(&one_down, |it| (it.voters, it.needs_standby) = (&[], true));
        assert_eq!(strict.unwrap(), "db3 is down; one more loss stops writes");
    }

    #[test]
    fn nothing_is_called_whole_if_its_size_is_unknown() {
        assert_eq!(sentence(&[Leads, Follows], |it| it.voters = &[]), None);
        assert_eq!(sentence(&[Leads], |_| {}), None);
        assert_eq!(sentence(&[Follows], |it| it.knows_members = false), None);
    }

    #[test]
    fn a_standby_cluster_has_no_writes_to_lose() {
        let said = sentence(&[Leads, Follows, Down], |it| it.is_standby_cluster = true);
        assert_eq!(
            said.unwrap(),
            "db3 is down; one more loss stops replication"
        );
    }
}
