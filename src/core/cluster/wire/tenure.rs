//! The documents of the members' lease: `tenure` in the store, and what a member reports of its own part.

use std::time::Duration;

use serde_json::{Value, json};

use crate::cluster::{Grant, Tenure};
use crate::types::{MemberName, Revision};

/// Reads `tenure`. Unlike Patroni's documents it is read strictly, because a shorter list would be unsafe.
#[must_use]
pub fn parse_tenure(text: &str) -> Option<Tenure> {
    let data: Value = serde_json::from_str(text).ok()?;
    let name = |value: &Value| MemberName::new(value.as_str()?).ok();
    let heard_by = data["heard_by"].as_array()?.iter().map(name);
    Some(Tenure {
        leader: name(&data["leader"])?,
        session: data["session"].as_str().map(str::to_owned),
        instance: data["instance"].as_str().map(str::to_owned),
        generation: data["edition"].as_u64()?,
        heard_by: heard_by.collect::<Option<_>>()?,
        timeout: Duration::from_millis(data["timeout"].as_u64()?),
        revoked: data["revoked"].as_u64().map(Revision),
    })
}

#[must_use]
pub fn tenure_text(tenure: &Tenure) -> String {
    let heard_by: Vec<&str> = tenure.heard_by.iter().map(MemberName::as_str).collect();
    json!({
        "leader": tenure.leader.as_str(),
        "session": tenure.session,
        "instance": tenure.instance,
        "edition": tenure.generation,
        "heard_by": heard_by,
        "timeout": millis(tenure.timeout),
        "revoked": tenure.revoked.map(|revision| revision.0),
    })
    .to_string()
}

#[must_use]
pub fn parse_grant(value: &Value) -> Option<Grant> {
    Some(Grant {
        closed: value["closed"].as_u64()?,
        age: Duration::from_millis(value["age"].as_u64()?),
    })
}

#[must_use]
pub fn grant_value(grant: Grant) -> Value {
    json!({"closed": grant.closed, "age": millis(grant.age)})
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenure_reads_back_whole_or_not_at_all() {
        let text = r#"{"leader":"a","session":"7","instance":"x","edition":3,"heard_by":["b","c"],"timeout":10000,"revoked":12}"#;
        assert_eq!(tenure_text(&parse_tenure(text).unwrap()), text);
        for broken in [&text.replace(r#""c""#, "5"), "[]", "{}", ""] {
            assert_eq!(parse_tenure(broken), None, "{broken}");
        }
    }
}
