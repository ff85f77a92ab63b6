//! What the `postgres` program has said about the configured settings, and which values are written as a result.

use std::collections::{BTreeMap, BTreeSet};

use howdah_postgres::files::params::{self, Parameters};
use howdah_postgres::files::recovery_names;
use howdah_postgres::files::validate::{self, Rejection};

/// The result of the last check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::host) struct Verdicts {
    /// The rejected settings, by lower-case name and configured value.
    pub(super) refused: BTreeMap<(String, String), Refusal>,
    /// The lower-case names that the program accepts although it does not list them.
    pub(super) hidden_names: BTreeSet<String>,
}

/// A configured setting that PostgreSQL rejects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) rejection: Rejection,
    /// The known name that an unknown one was probably meant to be.
    pub(super) nearest: Option<String>,
    /// The last value that PostgreSQL accepted, which stays in force.
    pub(super) kept: Option<String>,
}

impl Refusal {
    /// The line for the log.
    pub(super) fn line(&self, name: &str, value: &str) -> String {
        if self.rejection.is_of_name() {
            let advice = match &self.nearest {
                Some(nearest) => format!("did you mean {nearest}?"),
                None => "correct or remove it".to_owned(),
            };
            return format!("PostgreSQL has no setting {name}, so it is ignored; {advice}");
        }
        let result = match &self.kept {
            Some(kept) => format!("it stays '{kept}'"),
            None => "it stays unset".to_owned(),
        };
        let why = &self.rejection.why;
        format!("PostgreSQL rejects {name} = '{value}', so {result} until you correct it: {why}")
    }
}

impl Verdicts {
    /// Whether a rejected value has no earlier one to stand in for it. A copy of another member's data may bring one.
    pub(in crate::host) fn lacks_earlier_value(&self) -> bool {
        (self.refused.values()).any(|it| it.kept.is_none() && !it.rejection.is_of_name())
    }

    /// Returns the settings to write, and a log line for each rejected one. `listed` has the names that the program lists.
    ///
    /// A promotion does not wait for a check, so a setting may have had none. A reload passes over a bad value, but applies nothing at all from a file
    /// with an unknown name. A name that may be unknown therefore waits for its check.
    pub(super) fn usable(
        &self,
        configured: &Parameters,
        listed: Option<&BTreeSet<String>>,
    ) -> (Parameters, Vec<String>) {
        let (mut usable, mut problems) = (Parameters::new(), Vec::new());
        for (name, value) in configured.iter() {
            let key = (name.to_ascii_lowercase(), value.to_owned());
            if let Some(refusal) = self.refused.get(&key) {
                problems.push(refusal.line(name, value));
                if let Some(kept) = &refusal.kept {
                    usable.set(name, kept);
                }
            } else if self.hidden_names.contains(&key.0) || needs_no_check(&key.0, listed) {
                usable.set(name, value);
            }
        }
        (usable, problems)
    }
}

/// Whether a lower-case name is safe to write without asking the program.
pub(super) fn needs_no_check(name: &str, listed: Option<&BTreeSet<String>>) -> bool {
    listed.is_some_and(|it| it.contains(name))
        || (validate::is_name(name) && (listed.is_none() || name.contains('.')))
        // These are translated to the names that the version has.
        || params::is_controlled(name)
        || recovery_names::is_recovery(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_that_may_be_unknown_waits_for_its_check() {
        let names = [
            "a.b",
            "trigger_file",
            "wal_keep_segments",
            "work_mem",
            "zero_damaged_pages",
        ];
        let configured: Parameters = names.iter().map(|it| (*it, "1")).collect();
        let listed = BTreeSet::from(["work_mem".to_owned()]);
        let written = |verdicts: &Verdicts| {
            let (usable, _) = verdicts.usable(&configured, Some(&listed));
            Vec::from_iter(usable.iter().map(|(name, _)| name.to_owned()))
        };
        let mut verdicts = Verdicts::default();
        assert_eq!(written(&verdicts), names[..4]);
        verdicts.hidden_names.insert(names[4].to_owned());
        assert_eq!(written(&verdicts), names);
    }
}
