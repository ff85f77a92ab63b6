//! Compares a member's cluster-wide variables with the dynamic configuration, and with those of its previous start (docs/operations.md).

use howdah_core::tunables::DECLARATIONS;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::dynamic::{PARAMETER_KEYS, PERMANENT_SLOT_KEYS};
use super::{env, same_setting, value};

type Document = Map<String, Value>;

/// The parameters with which PostgreSQL can lose commits. They are turned off for a bulk load or a test, and must end with their variable.
const DURABILITY_PARAMETERS: [&str; 3] = ["fsync", "full_page_writes", "synchronous_commit"];

/// One value of the dynamic configuration. The path is a list, because a parameter's name may have dots.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Setting {
    path: Vec<String>,
    value: Value,
}

/// A parameter that a member has written to the cluster, and with which it has not started PostgreSQL yet.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Untried {
    written: Setting,
    /// The cluster's value until then.
    before: Option<Value>,
}

impl Untried {
    /// Adds `setting` to `all` if it is a parameter that changes `cluster`. Over an untried value, it keeps the value before that.
    pub fn note(all: &mut Vec<Untried>, setting: &Setting, cluster: &Document) {
        if setting.as_parameter().is_none() || setting.holds_in(cluster) {
            return;
        }
        let earlier = (all.extract_if(.., |it| it.written.path == setting.path)).next();
        let before = match earlier {
            Some(earlier) if earlier.written.holds_in(cluster) => earlier.before,
            Some(_) | None => setting.value_in(cluster).cloned(),
        };
        let written = setting.clone();
        all.push(Untried { written, before });
    }

    /// Whether its variable is gone.
    #[must_use]
    pub fn is_withdrawn(&self, variables: &Document) -> bool {
        self.written.is_withdrawn(variables)
    }

    /// Puts the previous value back, unless somebody has changed the setting since. Returns a description for the log.
    pub fn take_back(&self, cluster: &mut Document) -> Option<String> {
        let Untried { written, before } = self;
        written.replace_in(cluster, before.as_ref())?;
        Some(format!(
            "{} = {} (PostgreSQL never started with {}, whose variable is gone)",
            written.key(),
            shown(before.as_ref()),
            shown(Some(&written.value))
        ))
    }
}

/// The settings of a document. A slot counts as one setting.
fn settings(document: &Document) -> Vec<Setting> {
    fn collect(above: &[String], map: &Document, found: &mut Vec<Setting>) {
        for (key, value) in map {
            let setting = Setting {
                path: [above, std::slice::from_ref(key)].concat(),
                value: value.clone(),
            };
            match value {
                _ if setting.is_slot() => found.push(setting),
                Value::Object(inner) => collect(&setting.path, inner, found),
                Value::Null => {}
                _ => found.push(setting),
            }
        }
    }
    let mut found = Vec::new();
    collect(&[], document, &mut found);
    found
}

/// The settings that `other` lacks, or has with another value.
pub fn differing(document: &Document, other: &Document) -> Vec<Setting> {
    let mut all = settings(document);
    all.retain(|it| !it.holds_in(other));
    all
}

/// The values that `document` gives to `fsync`, `full_page_writes` and `synchronous_commit`.
pub fn of_durability(document: &Document) -> Vec<Setting> {
    let is_listed =
        |name: &str| (DURABILITY_PARAMETERS.iter()).any(|it| it.eq_ignore_ascii_case(name));
    let mut all = settings(document);
    all.retain(|it| it.as_parameter().is_some_and(|(name, _)| is_listed(name)));
    all
}

/// The key as the map spells it. PostgreSQL ignores the case of a parameter's name, and a variable cannot express it.
fn spelling<'a>(map: &'a Document, key: &'a str) -> &'a str {
    map.keys()
        .rfind(|it| it.eq_ignore_ascii_case(key))
        .map_or(key, String::as_str)
}

impl Setting {
    fn is_slot(&self) -> bool {
        matches!(&self.path[..], [key, _] if PERMANENT_SLOT_KEYS.contains(&key.as_str()))
    }

    fn key(&self) -> String {
        self.path.join(".")
    }

    /// The name and value, if this is one of PostgreSQL's parameters.
    pub fn as_parameter(&self) -> Option<(&str, String)> {
        match &self.path[..] {
            [top, section, name]
                if top == "postgresql" && PARAMETER_KEYS.contains(&section.as_str()) =>
            {
                Some((name, shown(Some(&self.value))))
            }
            _ => None,
        }
    }

    /// Whether somebody else has changed this setting of the cluster to a third value since the `previous` start.
    pub fn overrules(&self, previous: &Document, cluster: &Document) -> bool {
        !self.holds_in(cluster)
            && self
                .value_in(previous)
                .zip(self.value_in(cluster))
                .is_some_and(|(own, present)| !same_setting(own, present))
    }

    /// Whether its variable is gone.
    #[must_use]
    pub fn is_withdrawn(&self, variables: &Document) -> bool {
        self.value_in(variables).is_none()
    }

    /// Removes the setting if the cluster still has this value. Returns a description for the log.
    pub fn take_back(&self, cluster: &mut Document) -> Option<String> {
        self.replace_in(cluster, None)?;
        let (key, value) = (self.key(), shown(Some(&self.value)));
        Some(format!(
            "{key} = none (the cluster had {value}, whose variable is gone)"
        ))
    }

    /// Puts `other` in the place of this value. Returns `None` if the cluster does not have this value.
    fn replace_in(&self, cluster: &mut Document, other: Option<&Value>) -> Option<Value> {
        let (last, above) = (self.path.split_last()).filter(|_| self.holds_in(cluster))?;
        let map = (above.iter()).fold(cluster, |map, key| env::section(map, key));
        let key = spelling(map, last).to_owned();
        match other {
            Some(other) => map.insert(key, other.clone()),
            None => map.shift_remove(&key),
        }
    }

    fn value_in<'a>(&self, document: &'a Document) -> Option<&'a Value> {
        let (last, above) = self.path.split_last()?;
        let map = above
            .iter()
            .try_fold(document, |map, key| map.get(key)?.as_object())?;
        map.get(spelling(map, last))
    }

    fn holds_in(&self, document: &Document) -> bool {
        self.value_in(document)
            .is_some_and(|it| same_setting(it, &self.value))
    }

    /// Whether a variable may make this change. It must neither create a second writer nor drop a slot, so unknown keys are left alone too.
    fn may_change(&self, cluster: &Document) -> bool {
        let path: Vec<&str> = self.path.iter().map(String::as_str).collect();
        let present = self.value_in(cluster);
        match path[..] {
            ["pause"] => false,
            ["synchronous_mode" | "synchronous_cross_site"]
            | ["postgresql", "use_pg_rewind" | "keep_lost_commits"] => true,
            ["keep_user_slots"] | ["postgresql", "use_slots"] => {
                value::parse_bool(&self.value) == Some(true)
            }
            ["ignore_slots"] => {
                let mut kept = present.and_then(Value::as_array).into_iter().flatten();
                self.value
                    .as_array()
                    .is_some_and(|new| kept.all(|it| new.contains(it)))
            }
            // A slot whose definition changes is dropped and made again.
            ["slots", _] => present.is_none(),
            ["postgresql", section, _] => PARAMETER_KEYS.contains(&section),
            [key] => DECLARATIONS.iter().any(|it| it.key == key),
            _ => false,
        }
    }

    /// Makes the change if it is one and is allowed. Returns a description for the log.
    pub fn apply(&self, cluster: &mut Document) -> Option<String> {
        if self.holds_in(cluster) || !self.may_change(cluster) {
            return None;
        }
        let (last, above) = self.path.split_last()?;
        let map = above
            .iter()
            .fold(cluster, |map, key| env::section(map, key));
        let before = map.insert(spelling(map, last).to_owned(), self.value.clone());
        Some(format!(
            "{} = {} (the cluster had {})",
            self.key(),
            shown(Some(&self.value)),
            shown(before.as_ref())
        ))
    }
}

fn shown(value: Option<&Value>) -> String {
    match value {
        None => "none".to_owned(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    }
}

/// The command that sets these values, quoted for YAML and for a shell.
fn command<'a>(settings: impl Iterator<Item = (String, &'a Value)>) -> String {
    let is_plain = |text: &str| {
        !text.is_empty()
            && text
                .chars()
                .all(|it| it.is_ascii_alphanumeric() || "._-=".contains(it))
    };
    let option = |(key, value): (String, &Value)| {
        let word = match value {
            Value::String(text) if is_plain(text) => format!("{key}={text}"),
            other => format!("{key}={other}"),
        };
        match is_plain(&word) {
            true => format!(" -s {word}"),
            false => format!(" -s '{}'", word.replace('\'', r"'\''")),
        }
    };
    format!(
        "patronictl edit-config{}",
        settings.map(option).collect::<String>()
    )
}

/// Says which variables the cluster does not follow, and how to make it follow them. `None` when nothing differs.
#[must_use]
pub fn ignored_bootstrap_settings(variables: &Document, cluster: &Document) -> Option<String> {
    let (list, remedy) = differences(&differing(variables, cluster), cluster, "the environment")?;
    Some(format!(
        "the cluster already exists, so these settings of the environment are not used: {list}. {remedy}"
    ))
}

/// Says what has changed in `bootstrap.dcs` of the configuration files since the `previous` start without reaching the cluster, and how to apply it.
/// A setting that one of the `variables` overrides is left out.
#[must_use]
pub fn changed_in_files(
    previous: &Document,
    files: &Document,
    variables: &Document,
    cluster: &Document,
) -> Option<String> {
    let mut all = differing(files, previous);
    all.retain(|it| !it.holds_in(cluster));
    let removed = settings(previous).into_iter();
    let removed = removed.filter(|it| it.is_withdrawn(files) && it.holds_in(cluster));
    all.extend(removed.map(|it| Setting {
        value: Value::Null,
        ..it
    }));
    all.retain(|it| it.value_in(variables).is_none());
    let (list, remedy) = differences(&all, cluster, "the file")?;
    Some(format!(
        "bootstrap.dcs has changed since the last start, but counts only when a cluster is created: {list}. {remedy}"
    ))
}

/// Lists settings that the cluster does not have, and says how to make it agree with their `origin`. `None` if there are none.
fn differences(all: &[Setting], cluster: &Document, origin: &str) -> Option<(String, String)> {
    let describe = |it: &Setting| {
        format!(
            "{} = {} (the cluster has {})",
            it.key(),
            shown(Some(&it.value).filter(|it| !it.is_null())),
            shown(it.value_in(cluster))
        )
    };
    let list: Vec<String> = all.iter().map(describe).collect();
    // A promoted site still has the variables of a standby cluster, and a pasted command must not demote it.
    let (of_standby, others): (Vec<_>, Vec<_>) =
        all.iter().partition(|it| it.path[0] == "standby_cluster");
    let mut remedy = format!("Make {origin} agree");
    if !others.is_empty() {
        remedy += &format!(
            ", or run `{}`",
            command(others.iter().map(|it| (it.key(), &it.value)))
        );
    }
    if !of_standby.is_empty() {
        remedy += "; only `patronictl demote-cluster`, `promote-cluster` and `edit-config` change standby_cluster";
    }
    (!all.is_empty()).then(|| (list.join(", "), remedy))
}

/// Says which settings the cluster keeps although their variables are gone since the `previous` start.
pub fn outlived_settings(
    previous: &Document,
    variables: &Document,
    cluster: &Document,
) -> Option<String> {
    let mut kept = settings(previous);
    kept.retain(|it| it.value_in(variables).is_none() && it.holds_in(cluster));
    let keys: Vec<String> = kept.iter().map(Setting::key).collect();
    let remedy = match kept.iter().any(|it| it.path[0] == "standby_cluster") {
        true => "Once the other site takes no writes, `patronictl promote-cluster` ends a standby cluster".to_owned(),
        false => format!("To remove them, run `{}`", command(keys.iter().map(|key| (key.clone(), &Value::Null)))),
    };
    (!kept.is_empty()).then(|| {
        format!(
            "the cluster keeps these settings although their variables were removed: {}. {remedy}",
            keys.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn map(value: &Value) -> &Document {
        value.as_object().unwrap()
    }

    fn applied(previous: &Value, variables: &Value, cluster: &Value) -> Value {
        let mut cluster = map(cluster).clone();
        for setting in differing(map(variables), map(previous)) {
            setting.apply(&mut cluster);
        }
        cluster.into()
    }

    #[test]
    fn only_what_differs_from_the_previous_start_is_applied() {
        let previous = json!({"ttl": 30, "loop_wait": 5, "failsafe_mode": "on"});
        let variables = json!({"ttl": 40, "loop_wait": "5", "failsafe_mode": true, "postgresql": {"parameters": {"timezone": "UTC", "a.b": 1}}});
        let cluster = json!({"ttl": 35, "loop_wait": 2, "failsafe_mode": false, "postgresql": {"parameters": {"TimeZone": "CET"}}});
        assert_eq!(
            applied(&previous, &variables, &cluster),
            json!({"ttl": 40, "loop_wait": 2, "failsafe_mode": false, "postgresql": {"parameters": {"TimeZone": "UTC", "a.b": 1}}})
        );
    }

    #[test]
    fn an_untried_parameter_is_taken_back_unless_it_was_changed_since() {
        let with = |value: &str| json!({"postgresql": {"parameters": {"huge_pages": value}}});
        for original in [with("try"), json!({"postgresql": {"parameters": {}}})] {
            let (mut cluster, mut all) = (map(&original).clone(), Vec::new());
            for value in ["off", "on"] {
                let setting = settings(map(&with(value))).remove(0);
                Untried::note(&mut all, &setting, &cluster);
                setting.apply(&mut cluster);
            }
            let [untried] = &all[..] else {
                panic!("{all:?}")
            };
            assert!(untried.is_withdrawn(&Map::new()) && !untried.is_withdrawn(map(&with("off"))));
            assert_eq!(untried.take_back(&mut map(&with("off")).clone()), None);
            untried.take_back(&mut cluster).unwrap();
            assert_eq!(&cluster, map(&original));
        }
    }

    #[test]
    fn only_durability_is_taken_back_and_only_from_the_variables_value() {
        let parameters = |all: Value| json!({"postgresql": {"parameters": all}});
        let previous =
            parameters(json!({"fsync": "off", "synchronous_commit": "off", "work_mem": "8MB"}));
        let cluster =
            parameters(json!({"FSync": false, "synchronous_commit": "local", "work_mem": "8MB"}));
        let mut cluster = map(&cluster).clone();
        for setting in of_durability(map(&previous)) {
            setting.take_back(&mut cluster);
        }
        let left = parameters(json!({"synchronous_commit": "local", "work_mem": "8MB"}));
        assert_eq!(&cluster, map(&left));
    }

    #[test]
    fn a_file_is_named_only_for_what_has_changed_in_it_and_differs_from_the_cluster() {
        let previous =
            json!({"ttl": 30, "loop_wait": 5, "retry_timeout": 5, "failsafe_mode": true});
        let files = json!({"ttl": 30, "loop_wait": 6, "retry_timeout": 7, "synchronous_mode": true, "check_timeline": true});
        let cluster = json!({"ttl": 40, "loop_wait": 6, "retry_timeout": 4, "failsafe_mode": true});
        let variables = json!({"retry_timeout": 4, "check_timeline": false});
        let line =
            |previous| changed_in_files(map(previous), map(&files), map(&variables), map(&cluster));
        let said = line(&previous).unwrap();
        assert!(
            said.ends_with(
                "`patronictl edit-config -s synchronous_mode=true -s failsafe_mode=null`"
            ),
            "{said}"
        );
        assert_eq!(line(&files), None);
    }

    #[test]
    fn no_variable_promotes_pauses_or_drops_a_slot() {
        let cluster = json!({
            "ttl": 20, "standby_cluster": {"host": "a"}, "keep_user_slots": true, "ignore_slots": [{"name": "x"}],
            "slots": {"one": {"type": "physical"}, "two": {"database": "d", "plugin": "p"}},
        });
        for variables in [
            json!({}),
            json!({"ttl": null, "standby_cluster": null, "slots": null}),
            json!({"standby_cluster": {"host": ""}, "pause": true}),
            json!({"standby_cluster": false, "slots": false, "postgresql": 1}),
            json!({"slots": {"two": null, "one": {"cluster_type": "primary"}}}),
            json!({"permanent_slots": {"three": {}}, "ignore_slots": []}),
            json!({"keep_user_slots": false, "postgresql": {"use_slots": false, "remove_data_directory_on_rewind_failure": true}}),
        ] {
            assert_eq!(
                applied(&cluster, &variables, &cluster),
                cluster,
                "{variables}"
            );
        }
        let more =
            json!({"slots": {"three": null}, "ignore_slots": [{"name": "y"}, {"name": "x"}]});
        let grown = applied(&cluster, &more, &cluster);
        assert_eq!(
            (map(&grown["slots"]).len(), &grown["ignore_slots"]),
            (3, &more["ignore_slots"])
        );
    }

    #[test]
    fn advice_has_a_command_that_can_be_pasted() {
        let variables = json!({"ttl": 9, "standby_cluster": {"host": "a"}, "postgresql": {"parameters": {"x": "it's %m"}}});
        let advice = ignored_bootstrap_settings(map(&variables), &Map::new()).unwrap();
        assert!(
            advice.contains(
                r#"`patronictl edit-config -s ttl=9 -s 'postgresql.parameters.x="it'\''s %m"'`"#
            ),
            "{advice}"
        );
        let previous = json!({"ttl": 9, "loop_wait": 1});
        let advice = outlived_settings(map(&previous), &Map::new(), map(&variables)).unwrap();
        assert!(
            advice.ends_with("`patronictl edit-config -s ttl=null`"),
            "{advice}"
        );
    }
}
