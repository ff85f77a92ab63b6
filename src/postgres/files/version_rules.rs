//! Which settings a PostgreSQL version knows and which values it takes (spec/configuration.md §5.5, Appendices A and B).
//!
//! The rules are data (`parameter_rules.txt`). This module reads them and checks single values. It never writes or logs anything.

use std::collections::HashMap;
use std::sync::OnceLock;

use howdah_core::types::PgVersion;

use crate::files::quantity;

/// The kind of value a setting takes, with its limits.
#[derive(Debug, Clone, PartialEq)]
pub enum Kind {
    /// Any boolean spelling.
    Bool,
    /// A number that is rounded to an integer, in `unit`.
    Integer(Range),
    /// A number, in `unit`.
    Real(Range),
    /// One of the words, any case.
    Enum(Vec<&'static str>),
    /// A boolean or one of the words.
    EnumBool(Vec<&'static str>),
    /// Any text is accepted.
    Text,
}

/// Inclusive limits and the unit of a bare number.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Range {
    pub min: f64,
    pub max: f64,
    /// The unit, such as `kB`, `8kB` or `ms`, or `None` if no unit is accepted.
    pub unit: Option<&'static str>,
}

#[derive(Debug)]
struct Rule {
    kind: Kind,
    from: PgVersion,
    till: Option<PgVersion>,
}

type Rules = HashMap<String, Vec<Rule>>;

/// The result of checking a value.
#[derive(Debug, Clone, PartialEq)]
pub enum Validity {
    /// Write it as it is.
    Keep,
    /// Write this bare number (in the rule's unit) instead.
    Clamp {
        /// The text to write.
        value: String,
        /// Why, for the log.
        problem: Problem,
    },
    /// The setting exists but the value is invalid, so leave the setting out.
    Drop(Problem),
    /// No rule covers this setting in this version.
    NoRule,
}

/// What was wrong with a setting; `Display` gives Patroni's log line.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum Problem {
    /// The value is not of the setting's type (`bool`, `enum`, `integer`, `real`).
    #[error("Removing {kind} parameter={name} from the config due to the invalid value={value}")]
    Invalid {
        name: String,
        value: String,
        /// The type's name, as Patroni logs it.
        kind: &'static str,
    },
    #[error(
        "Value={value} of parameter={name} is {} to {bound}",
        if *.too_low { "too low, increasing" } else { "too big, decreasing" }
    )]
    OutOfRange {
        name: String,
        value: String,
        /// Whether it was below the minimum.
        too_low: bool,
        /// The bound that is used, with its unit.
        bound: String,
    },
    /// The server does not know the setting.
    #[error("Removing unexpected parameter={name} value={value} from the config")]
    Unexpected { name: String, value: String },
    /// A setting that the cluster controls has a value it must not have.
    #[error("postgresql parameter {name}={value} failed validation, defaulting to {default}")]
    Controlled {
        name: String,
        value: String,
        /// What is used instead.
        default: String,
    },
}

/// Checks the value of one ordinary setting.
#[must_use]
pub fn check(name: &str, value: &str, version: PgVersion) -> Validity {
    judge(&tables().0, name, value, version)
}

/// Checks the value of one recovery setting. `version` is the data directory's major.
#[must_use]
pub(crate) fn check_recovery(name: &str, value: &str, version: PgVersion) -> Validity {
    judge(&tables().1, name, value, version)
}

/// Whether the name is that of a recovery setting of any version (any case).
#[must_use]
pub fn is_recovery(name: &str) -> bool {
    tables().1.contains_key(&name.to_ascii_lowercase())
}

/// Names of all recovery settings that ever existed, lower case.
pub(crate) fn recovery_names() -> impl Iterator<Item = &'static str> {
    tables().1.keys().map(String::as_str)
}

fn judge(rules: &Rules, name: &str, value: &str, version: PgVersion) -> Validity {
    let applicable = rules.get(&name.to_ascii_lowercase()).and_then(|rules| {
        rules
            .iter()
            .find(|rule| rule.from <= version && rule.till.is_none_or(|till| version < till))
    });
    let Some(rule) = applicable else {
        return Validity::NoRule;
    };
    let invalid = |kind| {
        Validity::Drop(Problem::Invalid {
            name: name.to_owned(),
            value: value.to_owned(),
            kind,
        })
    };
    let is_word = |words: &[&str]| words.iter().any(|word| word.eq_ignore_ascii_case(value));
    match &rule.kind {
        Kind::Text => Validity::Keep,
        Kind::Bool if quantity::parse_bool(value).is_some() => Validity::Keep,
        Kind::Bool => invalid("bool"),
        Kind::Enum(words) if is_word(words) => Validity::Keep,
        Kind::EnumBool(words) if is_word(words) || quantity::parse_bool(value).is_some() => {
            Validity::Keep
        }
        Kind::Enum(_) | Kind::EnumBool(_) => invalid("enum"),
        Kind::Integer(range) => match quantity::parse_integer(value, range.unit) {
            #[expect(
                clippy::cast_precision_loss,
                reason = "compared with bounds below 2^53"
            )]
            Some(number) => within(name, value, number as f64, *range),
            None => invalid("integer"),
        },
        Kind::Real(range) => match quantity::parse_real(value, range.unit) {
            Some(number) => within(name, value, number, *range),
            None => invalid("real"),
        },
    }
}

fn within(name: &str, value: &str, number: f64, range: Range) -> Validity {
    let too_low = number < range.min;
    if !too_low && number <= range.max {
        return Validity::Keep;
    }
    let bound = if too_low { range.min } else { range.max };
    Validity::Clamp {
        value: bound.to_string(),
        problem: Problem::OutOfRange {
            name: name.to_owned(),
            value: value.to_owned(),
            too_low,
            bound: format!("{bound}{}", range.unit.unwrap_or_default()),
        },
    }
}

fn tables() -> &'static (Rules, Rules) {
    static TABLES: OnceLock<(Rules, Rules)> = OnceLock::new();
    TABLES.get_or_init(|| parse_tables(include_str!("parameter_rules.txt")))
}

/// Parses the rules for ordinary and recovery settings. Malformed lines are skipped; a unit test checks that the embedded table has none.
fn parse_tables(text: &'static str) -> (Rules, Rules) {
    let mut tables = (Rules::new(), Rules::new());
    let mut recovery = false;
    for line in text.lines() {
        if line == "[recovery_parameters]" {
            recovery = true;
        }
        let Some((rules, names)) = parse_line(line) else {
            continue;
        };
        let table = if recovery {
            &mut tables.1
        } else {
            &mut tables.0
        };
        for name in names.split_whitespace() {
            let rules = rules.split("; ").filter_map(parse_rule).collect();
            table.insert(name.to_ascii_lowercase(), rules);
        }
    }
    tables
}

fn parse_line(line: &'static str) -> Option<(&'static str, &'static str)> {
    if line.starts_with(['#', '[']) {
        return None;
    }
    line.rsplit_once(" = ")
}

fn parse_rule(text: &'static str) -> Option<Rule> {
    let (what, versions) = text.trim().rsplit_once(' ')?;
    let (from, till) = versions.split_once("..")?;
    Some(Rule {
        kind: parse_kind(what)?,
        from: parse_version(from)?,
        till: if till.is_empty() {
            None
        } else {
            Some(parse_version(till)?)
        },
    })
}

fn parse_kind(text: &'static str) -> Option<Kind> {
    let words = |list: &'static str| -> Option<Vec<&'static str>> {
        let list = list.strip_suffix('}')?;
        Some(
            list.split('|')
                .map(|word| if word == "\"\"" { "" } else { word })
                .collect(),
        )
    };
    let arguments_at = text.find(['{', '[']).map_or(text.len(), |at| at + 1);
    match text.split_at(arguments_at) {
        ("enum{", list) => words(list).map(Kind::Enum),
        ("enumbool{", list) => words(list).map(Kind::EnumBool),
        ("int[", range) => parse_range(range).map(Kind::Integer),
        ("real[", range) => parse_range(range).map(Kind::Real),
        ("bool", _) => Some(Kind::Bool),
        ("str", _) => Some(Kind::Text),
        _ => None,
    }
}

fn parse_range(text: &'static str) -> Option<Range> {
    let (limits, unit) = text.split_once(']')?;
    let (min, max) = limits.split_once(',')?;
    let bound = |text: &str| match text {
        "IMIN" => Some(-2_147_483_648.0),
        "IMAX" => Some(2_147_483_647.0),
        "DMAX" => Some(f64::MAX),
        number => number.parse().ok(),
    };
    let unit = unit.trim();
    Some(Range {
        min: bound(min)?,
        max: bound(max)?,
        unit: (!unit.is_empty()).then_some(unit),
    })
}

/// `9.6` → 90600, `14.5` → 140005, `15` → 150000.
fn parse_version(text: &str) -> Option<PgVersion> {
    let (first, second) = match text.split_once('.') {
        Some((first, second)) => (first.parse::<u32>().ok()?, second.parse::<u32>().ok()?),
        None => (text.parse().ok()?, 0),
    };
    Some(PgVersion(
        first * 10_000 + if first < 10 { second * 100 } else { second },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PG15: PgVersion = PgVersion(150_010);

    #[test]
    fn every_line_of_the_embedded_table_is_understood() {
        let mut rules = 0;
        for line in include_str!("parameter_rules.txt").lines() {
            if line.is_empty() || line.starts_with(['#', '[']) {
                continue;
            }
            let (left, names) = parse_line(line).unwrap_or_else(|| panic!("{line}"));
            assert!(!names.trim().is_empty(), "{line}");
            for rule in left.split("; ") {
                assert!(parse_rule(rule).is_some(), "{rule}");
                rules += 1;
            }
        }
        assert!(rules > 240, "{rules}");
        assert_eq!(tables().1.len(), 18);
        assert!(tables().0.len() > 350, "{}", tables().0.len());
    }

    #[test]
    fn a_rule_is_chosen_by_version() {
        assert_eq!(
            check("password_encryption", "on", PgVersion(90_624)),
            Validity::Keep
        );
        assert!(matches!(
            check("password_encryption", "on", PG15),
            Validity::Drop(_)
        ));
        assert_eq!(
            check("Password_Encryption", "SCRAM-sha-256", PG15),
            Validity::Keep
        );
        assert_eq!(
            check("checkpoint_segments", "8", PgVersion(90_400)),
            Validity::Keep
        );
        assert_eq!(check("checkpoint_segments", "8", PG15), Validity::NoRule);
        assert_eq!(
            check("allow_in_place_tablespaces", "on", PgVersion(140_004)),
            Validity::NoRule
        );
        assert_eq!(
            check("allow_in_place_tablespaces", "on", PgVersion(140_005)),
            Validity::Keep
        );
        assert_eq!(check("ssl_max_protocol_version", "", PG15), Validity::Keep);
        assert_eq!(
            check("default_transaction_isolation", "repeatable read", PG15),
            Validity::Keep
        );
    }

    #[test]
    fn numbers_are_clamped_to_the_bound_in_the_rules_unit() {
        let Validity::Clamp { value, problem } = check("shared_buffers", "1kB", PG15) else {
            panic!("not clamped")
        };
        assert_eq!(value, "16");
        assert_eq!(
            problem.to_string(),
            "Value=1kB of parameter=shared_buffers is too low, increasing to 168kB"
        );
        assert!(matches!(check("work_mem", "many", PG15), Validity::Drop(_)));
        assert!(
            matches!(check("checkpoint_completion_target", "1.2", PG15), Validity::Clamp { value, .. } if value == "1")
        );
        assert_eq!(check("random_page_cost", "1.1", PG15), Validity::Keep);
        assert_eq!(
            check("fsync", "maybe", PG15),
            Validity::Drop(Problem::Invalid {
                name: "fsync".into(),
                value: "maybe".into(),
                kind: "bool"
            })
        );
    }

    #[test]
    fn recovery_settings_have_their_own_table() {
        assert!(is_recovery("Restore_Command"));
        assert!(!is_recovery("work_mem"));
        assert_eq!(
            check_recovery("trigger_file", "/x", PgVersion(110_000)),
            Validity::Keep
        );
        assert_eq!(
            check_recovery("trigger_file", "/x", PgVersion(120_000)),
            Validity::NoRule
        );
        assert_eq!(
            check_recovery("recovery_min_apply_delay", "5min", PG15),
            Validity::Keep
        );
    }
}
