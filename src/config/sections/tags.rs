//! The section `tags`.

use howdah_core::cluster::Tags;
use howdah_core::types::MemberName;
use serde_json::Value;

use crate::reader::Reader;
use crate::value;

/// Tags (§3.10); unreadable values of known tags are dropped with a warning.
pub(super) fn tags(reader: &mut Reader<'_>) -> Tags {
    let given = value::at(&reader.layers.local, "tags")
        .and_then(Value::as_object)
        .cloned()
        .unwrap_or_default();
    let mut tags = Tags::default();
    for (name, given) in given {
        if given.is_null() {
            continue;
        }
        let boolean = value::parse_bool(&given);
        let integer = value::parse_int(&given, None);
        let understood = match name.as_str() {
            "nofailover" => boolean.map(|value| tags.nofailover = Some(value)).is_some(),
            "failover_priority" => integer
                .map(|value| tags.failover_priority = Some(value))
                .is_some(),
            "nosync" => boolean.map(|value| tags.nosync = Some(value)).is_some(),
            "sync_priority" => integer
                .map(|value| tags.sync_priority = Some(value))
                .is_some(),
            "noloadbalance" => boolean.map(|value| tags.noloadbalance = value).is_some(),
            "clonefrom" => boolean.map(|value| tags.clonefrom = value).is_some(),
            "nostream" => boolean.map(|value| tags.nostream = value).is_some(),
            "replicatefrom" if !value::is_truthy(&given) => true,
            "replicatefrom" => MemberName::new(value::text(&given))
                .map(|value| tags.replicatefrom = Some(value))
                .is_ok(),
            _ => true,
        };
        if understood {
            tags.written.insert(name, given);
        } else {
            reader.warnings.push(format!(
                "tag {name} has the unreadable value {} and is ignored",
                value::text(&given)
            ));
        }
    }
    let pairs = [
        (
            "nofailover",
            tags.nofailover,
            "failover_priority",
            tags.failover_priority,
        ),
        ("nosync", tags.nosync, "sync_priority", tags.sync_priority),
    ];
    for (boolean_name, boolean, priority_name, priority) in pairs {
        if let (Some(boolean), Some(priority)) = (boolean, priority)
            && boolean == (priority > 0)
        {
            let shown = value::text(&Value::Bool(boolean));
            reader.warnings.push(format!(
                "Conflicting configuration between {boolean_name}: {shown} and {priority_name}: {priority}. Defaulting to {boolean_name}: {shown}"
            ));
        }
    }
    tags
}
