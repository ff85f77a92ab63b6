//! Parses the value of one variable.

use serde_json::{Map, Value};

use super::super::variables::Kind;
use super::super::{value, yaml};

pub(super) fn parse(kind: Kind, text: &str) -> Result<Value, String> {
    let trimmed = text.trim();
    let wrong = |what: &str| format!("{text:?} is not {what}");
    match kind {
        Kind::Text => Ok(Value::String(text.to_owned())),
        Kind::Choice(words) => {
            if words.iter().any(|word| word.eq_ignore_ascii_case(trimmed)) {
                Ok(Value::String(trimmed.to_owned()))
            } else {
                Err(format!("{text:?} is not one of {}", words.join(", ")))
            }
        }
        Kind::IntegerOrOff if value::parse_bool_text(trimmed) == Some(false) => Ok(Value::from(0)),
        Kind::Integer | Kind::IntegerOrOff => {
            value::parse_int(&Value::String(trimmed.to_owned()), None)
                .map(Value::from)
                .ok_or_else(|| wrong("an integer"))
        }
        Kind::Amount(unit) => value::parse_int(&Value::String(trimmed.to_owned()), Some(unit))
            .map(|_| {
                trimmed
                    .parse::<i64>()
                    .map_or_else(|_| Value::String(trimmed.to_owned()), Value::from)
            })
            .ok_or_else(|| {
                format!("{text:?} is not an integer with an optional unit (base unit {unit})")
            }),
        Kind::Real => trimmed
            .parse::<f64>()
            .ok()
            .and_then(serde_json::Number::from_f64)
            .map(Value::Number)
            .ok_or_else(|| wrong("a number")),
        Kind::Boolean => value::parse_bool_text(trimmed)
            .map(Value::Bool)
            .ok_or_else(|| wrong("a boolean (on, off, true, false, yes, no, 1, 0)")),
        Kind::BooleanOr(words) => match value::parse_bool_text(trimmed) {
            Some(boolean) => Ok(Value::Bool(boolean)),
            None if words.iter().any(|word| word.eq_ignore_ascii_case(trimmed)) => {
                Ok(Value::String(trimmed.to_lowercase()))
            }
            None => Err(format!(
                "{text:?} is neither a boolean nor one of {}",
                words.join(", ")
            )),
        },
        Kind::List => list(trimmed),
        Kind::Lines if trimmed.starts_with('[') || trimmed.starts_with("- ") => list(trimmed),
        Kind::Lines => {
            let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
            Ok(Value::Array(
                lines.map(|line| Value::String(line.to_owned())).collect(),
            ))
        }
        Kind::Dict => dict(text),
        Kind::Format if has_placeholder(text) => Ok(Value::String(text.to_owned())),
        Kind::Format => list(trimmed),
        Kind::Document => match yaml::parse(text) {
            Ok(Value::Object(map)) => Ok(Value::Object(map)),
            Ok(_) => Err("is not a map".to_owned()),
            Err(error) => Err(format!("is not YAML: {error}")),
        },
    }
}

/// Parses a YAML map whose braces may be left out.
pub fn dict(text: &str) -> Result<Value, String> {
    let trimmed = text.trim();
    let wrapped = if trimmed.starts_with('{') {
        trimmed.to_owned()
    } else {
        format!("{{{trimmed}}}")
    };
    // A block map over several lines is as good as the flow form that Patroni asks for.
    match (yaml::parse(&wrapped), yaml::parse(text)) {
        (Ok(Value::Object(map)), _) | (Err(_), Ok(Value::Object(map))) => Ok(Value::Object(map)),
        (Err(error), _) => Err(format!("is not a map: {error}")),
        _ => Err("is not a map".to_owned()),
    }
}

/// Parses a YAML map of names whose braces may be left out, and tells how its keys were written. An error shows nothing of the text.
pub(super) fn names(text: &str) -> Result<(Map<String, Value>, Vec<yaml::Written>), String> {
    let wrong = match yaml::parse_with_keys(text) {
        Ok((Value::Object(map), keys)) => return Ok((map, keys)),
        Ok((Value::Null, _)) => return Ok(Default::default()),
        Ok(_) if text.trim().starts_with(['"', '\'']) => {
            return Err(super::QUOTED_VALUE_HINT.to_owned());
        }
        Ok(_) => return Err(super::NOT_A_LIST.to_owned()),
        Err(yaml::YamlError { line, column, .. }) => format!(
            "is not YAML in line {line}, near column {column}; a value with punctuation needs quotes"
        ),
    };
    match yaml::parse_with_keys(&format!("{{{text}\n}}")) {
        Ok((Value::Object(map), keys)) if !text.trim().starts_with('{') => Ok((map, keys)),
        _ => Err(wrong),
    }
}

/// Whether the text contains a placeholder of the form `%(word)`.
fn has_placeholder(text: &str) -> bool {
    text.split("%(").skip(1).any(|rest| {
        rest.find(')').is_some_and(|end| {
            end > 0
                && rest[..end]
                    .bytes()
                    .all(|b| b == b'_' || b.is_ascii_alphanumeric())
        })
    })
}

/// List syntax of §3.11: YAML as it is when it starts with `-` or contains `[`, otherwise the inside of a list.
fn list(trimmed: &str) -> Result<Value, String> {
    let as_is = trimmed.starts_with('-') || trimmed.contains('[');
    let text = if as_is {
        trimmed.to_owned()
    } else {
        format!("[{trimmed}]")
    };
    match yaml::parse(&text) {
        Ok(Value::Array(items)) => Ok(Value::Array(items)),
        Ok(_) => Err(format!(
            "{trimmed:?} is not a list; quote items that contain brackets"
        )),
        Err(error) => Err(format!("{trimmed:?} is not a list: {error}")),
    }
}
