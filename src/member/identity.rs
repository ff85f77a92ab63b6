//! Who must answer at a member's address, and whether the server that does answer contradicts that.

use howdah_core::types::{MemberName, SystemId};
use serde_json::{Map, Value};

/// The identity that a member is expected to report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpectedIdentity {
    /// The cluster's name.
    pub scope: String,
    pub name: MemberName,
    /// The system identifiers that the member's data can have. An empty list allows any.
    pub system_ids: Vec<SystemId>,
}

/// The identity that a member reports in its status document. Omitted fields are `None`: early Patroni releases omit the name, and a member
/// without data omits the system identifier.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReportedIdentity {
    pub scope: Option<String>,
    pub name: Option<String>,
    pub system_id: Option<String>,
}

impl ReportedIdentity {
    /// Returns `None` if the text is not a JSON object, and so does not come from a cluster member.
    #[must_use]
    pub fn read(status: &str) -> Option<ReportedIdentity> {
        let document: Map<String, Value> = serde_json::from_str(status).ok()?;
        let text = |value: Option<&Value>| value.and_then(Value::as_str).map(str::to_owned);
        let identity = document.get("patroni").and_then(Value::as_object);
        Some(ReportedIdentity {
            scope: text(identity.and_then(|it| it.get("scope"))),
            name: text(identity.and_then(|it| it.get("name"))),
            system_id: text(document.get("database_system_identifier")),
        })
    }
}

impl ExpectedIdentity {
    /// Describes the server that sent `status` if it is not this member. Returns `None` if nothing contradicts this identity. Omitted fields do not.
    #[must_use]
    pub fn stranger(&self, status: &str) -> Option<String> {
        match ReportedIdentity::read(status) {
            Some(reported) => self.other(&reported),
            None => Some("the server at this address is not a cluster member".to_owned()),
        }
    }

    /// Describes the server behind `reported` if it is not this member. Returns `None` if nothing contradicts this identity.
    pub fn other(&self, reported: &ReportedIdentity) -> Option<String> {
        if let Some(scope) = reported
            .scope
            .as_ref()
            .filter(|reported| **reported != self.scope)
        {
            return Some(format!("a member of cluster {scope:?} has this address"));
        }
        if let Some(name) =
            (reported.name.as_ref()).filter(|reported| **reported != self.name.as_str())
        {
            return Some(format!("member {name:?} has this address"));
        }
        let is_foreign = |reported: &&String| {
            !self.system_ids.is_empty()
                && self.system_ids.iter().all(|it| it.as_str() != **reported)
        };
        let foreign = reported.system_id.as_ref().filter(is_foreign)?;
        Some(format!(
            "a member of another cluster of this name has this address: its system identifier is {foreign}"
        ))
    }
}
