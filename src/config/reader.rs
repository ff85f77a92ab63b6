//! Typed access to a merged configuration that collects faults instead of stopping at the first one.
//!
//! A fault names the variable, or the key and its file. A value that is missing or wrong reads as `None`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use howdah_core::secret::Secret;
use serde_json::{Map, Value};

use super::address::HostPort;
use super::layers::Layers;
use super::{Fault, value};

pub struct Reader<'a> {
    pub layers: &'a Layers,
    /// The keys whose values are invalid and already reported as faults.
    broken: &'a BTreeSet<String>,
    pub faults: Vec<Fault>,
    pub warnings: Vec<String>,
    pub notes: Vec<String>,
}

impl<'a> Reader<'a> {
    pub fn new(layers: &'a Layers, broken: &'a BTreeSet<String>) -> Self {
        Reader {
            layers,
            broken,
            faults: Vec::new(),
            warnings: Vec::new(),
            notes: Vec::new(),
        }
    }

    pub fn fault(&mut self, key: &str, reason: impl Into<String>) {
        let name = self.layers.name_of(key);
        self.faults.push(Fault::new(&name, reason));
    }

    /// Reports a missing setting, unless its value was already reported as invalid. `name` is the variable to set, or the key.
    pub fn missing(&mut self, key: &str, name: &str, reason: impl Into<String>) {
        if !self.broken.contains(key) {
            self.fault(name, reason);
        }
    }

    /// The value at a dotted key, defaults included.
    pub fn get(&self, key: &str) -> Option<&'a Value> {
        let Layers {
            local, defaults, ..
        } = self.layers;
        value::at(local, key).or_else(|| value::at(defaults, key))
    }

    /// Whether the files or the environment give this key a value other than null.
    pub fn is_given(&self, key: &str) -> bool {
        value::at(&self.layers.local, key).is_some()
    }

    /// Whether `key` is unset, so that another image's variable `theirs` applies. If `key` is set, it wins and a warning is added.
    pub(crate) fn is_unset_or_warn(&mut self, theirs: &str, key: &str) -> bool {
        if !self.is_given(key) {
            return true;
        }
        let ours = self.layers.name_of(key);
        self.warnings
            .push(format!("{theirs} is not used: {ours} sets the same thing"));
        false
    }

    fn wrong<T>(&mut self, key: &str, what: &str) -> Option<T> {
        self.fault(key, format!("is not {what}"));
        None
    }

    /// Text; numbers are taken as their text. Empty text counts as absent.
    pub fn text(&mut self, key: &str) -> Option<String> {
        match self.get(key)? {
            Value::String(text) if text.is_empty() => None,
            scalar @ (Value::String(_) | Value::Number(_)) => Some(value::text(scalar)),
            _ => self.wrong(key, "a string"),
        }
    }

    pub fn secret(&mut self, key: &str) -> Option<Secret> {
        self.text(key).map(Secret::new)
    }

    pub fn path(&mut self, key: &str) -> Option<PathBuf> {
        self.text(key).map(PathBuf::from)
    }

    pub fn boolean(&mut self, key: &str) -> Option<bool> {
        let value = self.get(key)?;
        value::parse_bool(value).or_else(|| self.wrong(key, "a boolean"))
    }

    pub fn integer(&mut self, key: &str, least: i64, most: i64) -> Option<i64> {
        let given = self.get(key)?;
        match value::parse_int(given, None) {
            Some(number) if (least..=most).contains(&number) => Some(number),
            Some(number) if most == i64::MAX => {
                self.fault(key, format!("is {number}, and must be at least {least}"));
                None
            }
            Some(number) => {
                self.fault(
                    key,
                    format!("is {number}, and must be between {least} and {most}"),
                );
                None
            }
            None => self.wrong(key, "an integer"),
        }
    }

    pub(crate) fn unsigned<T: TryFrom<i64>>(&mut self, key: &str, most: i64) -> Option<T> {
        self.integer(key, 0, most)
            .and_then(|number| T::try_from(number).ok())
    }

    pub(crate) fn positive<T: TryFrom<i64>>(&mut self, key: &str, most: i64) -> Option<T> {
        T::try_from(self.integer(key, 1, most)?).ok()
    }

    pub fn port(&mut self, key: &str) -> Option<u16> {
        self.positive(key, 65_535)
    }

    /// A number of seconds, with fraction.
    pub fn seconds(&mut self, key: &str) -> Option<Duration> {
        let given = self.get(key)?;
        match value::parse_real(given, None).map(Duration::try_from_secs_f64) {
            Some(Ok(duration)) => Some(duration),
            _ => self.wrong(key, "a number of seconds"),
        }
    }

    /// Reads one of the given words, ignoring case.
    pub fn word<T: Copy>(&mut self, key: &str, words: &[(&str, T)]) -> Option<T> {
        let given = self.get(key)?;
        let text = value::text(given).to_lowercase();
        let found = words
            .iter()
            .find(|(word, _)| word.to_lowercase() == text)
            .map(|(_, meaning)| *meaning);
        found.or_else(|| {
            let known: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
            self.wrong(key, &format!("one of {}", known.join(", ")))
        })
    }

    /// A list; a single text is split at commas, as `hosts` may be given (§3.7).
    pub fn texts(&mut self, key: &str) -> Option<Vec<String>> {
        match self.get(key)? {
            Value::String(text) => Some(
                text.split(',')
                    .map(|item| item.trim().trim_matches(['"', '\'']).to_owned())
                    .filter(|i| !i.is_empty())
                    .collect(),
            ),
            Value::Array(items)
                if items
                    .iter()
                    .all(|item| !item.is_array() && !item.is_object()) =>
            {
                Some(
                    items
                        .iter()
                        .filter(|item| !item.is_null())
                        .map(value::text)
                        .collect(),
                )
            }
            number @ Value::Number(_) => Some(vec![value::text(number)]),
            _ => self.wrong(key, "a list of texts"),
        }
    }

    /// Reads the lines for a file, given as a list or as one text.
    pub fn lines(&mut self, key: &str) -> Option<Vec<String>> {
        let given = self.get(key)?;
        value::lines(given).or_else(|| self.wrong(key, "a list of lines"))
    }

    pub fn map(&mut self, key: &str) -> Option<Map<String, Value>> {
        match self.get(key)? {
            Value::Object(map) => Some(map.clone()),
            _ => self.wrong(key, "a dictionary"),
        }
    }

    pub(crate) fn text_map(&mut self, key: &str) -> Option<BTreeMap<String, String>> {
        self.map(key).map(|map| {
            map.iter()
                .map(|(name, value)| (name.clone(), value::text(value)))
                .collect()
        })
    }

    pub fn address(&mut self, key: &str) -> Option<HostPort> {
        let text = self.text(key)?;
        self.accept(key, text.parse())
    }

    /// Takes the result of parsing a key's value. An error becomes a fault.
    pub fn accept<T>(&mut self, key: &str, parsed: Result<T, impl ToString>) -> Option<T> {
        parsed.map_err(|why| self.fault(key, why.to_string())).ok()
    }
}
