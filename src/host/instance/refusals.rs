//! Configured settings that PostgreSQL refuses: they count as not set.

use std::collections::BTreeMap;

use howdah_postgres::files::params::Parameters;

/// The rejected settings, by lower-case name.
pub(in crate::host) type Refusals = BTreeMap<String, Refusal>;

/// A configured value that PostgreSQL rejects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::host) struct Refusal {
    /// The value as the configuration has it.
    pub(in crate::host) value: String,
    /// PostgreSQL's error message.
    pub(in crate::host) why: String,
}

/// Returns the usable settings, and a log line for each rejected one.
pub(in crate::host) fn without_refused(
    configured: &Parameters,
    refusals: &Refusals,
) -> (Parameters, Vec<String>) {
    let mut problems = Vec::new();
    let mut usable = configured.clone();
    for (name, value) in configured.iter() {
        if let Some(refusal) = refusals
            .get(&name.to_ascii_lowercase())
            .filter(|refusal| refusal.value == value)
        {
            usable.remove(name);
            problems.push(format!(
                "PostgreSQL rejects {name} = '{value}', so it is treated as not set: {}",
                refusal.why
            ));
        }
    }
    (usable, problems)
}
