//! The layers of the local configuration, lowest first: defaults, files (or `PATRONI_CONFIGURATION`), environment variables
//! (spec/configuration.md §2). figment holds them, so that every value knows which layer it came from.
//!
//! Maps are merged. For any other value the later layer wins, and a null there removes the value below. The dynamic configuration is not a layer
//! here: `effective` lays local settings over it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use figment::value::{Dict, Map as FigmentMap};
use figment::{Figment, Metadata, Profile, Provider};
use serde_json::{Map, Value};

use super::store_table::STORE_SECTIONS;
use super::{Fault, env, text, variables, yaml};

/// One source of settings.
#[derive(Clone)]
struct Layer {
    /// The layer's name in messages: a file's path, `PATRONI_CONFIGURATION` or `environment`.
    name: String,
    settings: Map<String, Value>,
    /// The keys of a file, as they were written.
    written: Vec<yaml::Written>,
}

impl Provider for Layer {
    fn metadata(&self) -> Metadata {
        Metadata::named(self.name.clone())
    }

    fn data(&self) -> figment::Result<FigmentMap<Profile, Dict>> {
        let value = figment::value::Value::serialize(&self.settings)?;
        let dict = value.into_dict().unwrap_or_default();
        Ok(Profile::Default.collect(dict))
    }
}

/// The name of the environment's layer.
const ENVIRONMENT: &str = "environment";

/// What was read before any merging, kept so that a reload reads only the files again.
#[derive(Clone)]
pub(crate) struct Sources {
    /// The file or directory that was given on the command line.
    pub path: Option<PathBuf>,
    /// The environment, read once.
    pub environment: env::ParsedEnvironment,
}

pub struct Layers {
    /// The settings from files and the environment, in their written order and without defaults.
    pub local: Map<String, Value>,
    /// The defaults from the table of variables.
    pub defaults: Map<String, Value>,
    /// Whether a file or `PATRONI_CONFIGURATION` took part.
    pub from_file: bool,
    /// `bootstrap.dcs` as the files alone have it.
    pub dcs_in_files: Map<String, Value>,
    /// The keys of each file as they were written, with the name of the file. Later files come last.
    pub written: Vec<(String, Vec<yaml::Written>)>,
    figment: Figment,
    origins: BTreeMap<String, String>,
}

impl Layers {
    /// A key's name in a fault: the variable that set it, or else the key and its file.
    pub(crate) fn name_of(&self, key: &str) -> String {
        if let Some(variable) = self.variable_of(key) {
            return variable.to_owned();
        }
        match self.figment.find_metadata(key) {
            Some(layer) if layer.name != ENVIRONMENT => {
                format!("{key} ({})", layer.name)
            }
            _ => key.to_owned(),
        }
    }

    /// The line on which a file has set this key.
    pub(crate) fn line_of(&self, key: &str) -> Option<usize> {
        let mut all = self.written.iter().flat_map(|(_, keys)| keys);
        all.rfind(|it| it.key == key).map(|it| it.line)
    }

    /// The variable that set this key or a section that contains it.
    pub(crate) fn variable_of(&self, key: &str) -> Option<&str> {
        let mut key = key;
        loop {
            if let Some(name) = self.origins.get(key) {
                return Some(name);
            }
            key = key.rsplit_once('.')?.0;
        }
    }

    /// A variable that set something in a section.
    pub(crate) fn variable_in(&self, section: &str) -> Option<&str> {
        let inside = |key: &str| {
            key.strip_prefix(section)
                .is_some_and(|rest| rest.starts_with('.'))
        };
        let mut origins = self.origins.iter();
        origins.find_map(|(key, variable)| inside(key).then_some(variable.as_str()))
    }
}

/// Reads the files of `path`, in the order in which they are laid over each other.
fn files(path: &Path, faults: &mut Vec<Fault>) -> Vec<Layer> {
    let mut fault = |path: &Path, reason| faults.push(Fault::new(&path.to_string_lossy(), reason));
    let paths = paths(path).map_err(|reason| fault(path, reason));
    let read = |path: &PathBuf| file(path).map_err(|reason| fault(path, reason)).ok();
    paths.iter().flatten().filter_map(read).collect()
}

/// The file itself, or the YAML files of a directory by name.
fn paths(path: &Path) -> Result<Vec<PathBuf>, String> {
    let metadata = std::fs::metadata(path).map_err(unreadable)?;
    if metadata.is_file() {
        return Ok(vec![path.to_owned()]);
    }
    if !metadata.is_dir() {
        return Err("config path is neither directory nor file".to_owned());
    }
    let mut paths: Vec<PathBuf> = std::fs::read_dir(path)
        .map_err(|error| format!("cannot list the configuration directory: {error}"))?
        .filter_map(Result::ok)
        .map(|entry| entry.path())
        .filter(|path| {
            path.extension().is_some_and(|e| e == "yml" || e == "yaml") && path.is_file()
        })
        .collect();
    paths.sort();
    Ok(paths)
}

fn file(path: &Path) -> Result<Layer, String> {
    let text = text::read(path).map_err(unreadable)?;
    match yaml::parse_with_keys(&text).map_err(|error| error.to_string())? {
        (Value::Object(settings), written) => Ok(Layer {
            name: path.display().to_string(),
            settings,
            written,
        }),
        _ => Err("invalid config file: it does not contain a map".to_owned()),
    }
}

fn unreadable(error: std::io::Error) -> String {
    format!("cannot read the configuration: {error}")
}

/// Reads the files again and merges everything.
pub(crate) fn merge(sources: &Sources, faults: &mut Vec<Fault>) -> Layers {
    let mut stack = Vec::new();
    if let Some(path) = &sources.path {
        stack.extend(files(path, faults));
    }
    // As in Patroni, a file on the command line hides the variable. Howdah also warns about it.
    if let (None, Some(document)) = (&sources.path, &sources.environment.document) {
        stack.push(Layer {
            name: "PATRONI_CONFIGURATION".to_owned(),
            settings: document.clone(),
            written: sources.environment.document_keys.clone(),
        });
    }
    let from_file = !stack.is_empty();
    stack.push(Layer {
        name: ENVIRONMENT.to_owned(),
        settings: sources.environment.settings.clone(),
        written: Vec::new(),
    });

    let (mut figment, mut dcs_in_files) = (Figment::new(), Map::new());
    for layer in &stack {
        if layer.name == ENVIRONMENT {
            dcs_in_files = figment.extract_inner("bootstrap.dcs").unwrap_or_default();
        }
        figment = figment.merge(layer.clone());
    }
    let merged = match figment.extract() {
        Ok(merged) => merged,
        Err(error) => {
            faults.push(Fault::new("configuration", error.to_string()));
            Map::new()
        }
    };
    let written: Vec<&Map<String, Value>> = stack.iter().map(|layer| &layer.settings).collect();
    let local = as_written(merged, &written);
    Layers {
        defaults: defaults(&local),
        local,
        from_file,
        dcs_in_files,
        written: stack
            .into_iter()
            .map(|layer| (layer.name, layer.written))
            .collect(),
        figment,
        origins: sources.environment.origins.clone(),
    }
}

/// Restores the order in which the layers, lowest first, wrote the keys, because figment sorts them. Drops the keys that a later layer's null
/// removed.
fn as_written(
    mut merged: Map<String, Value>,
    layers: &[&Map<String, Value>],
) -> Map<String, Value> {
    let mut ordered = Map::new();
    for key in layers.iter().flat_map(|layer| layer.keys()) {
        let Some(value) = merged.swap_remove(key) else {
            continue;
        };
        let given: Vec<&Value> = layers.iter().filter_map(|layer| layer.get(key)).collect();
        if !value.is_null() || given.len() == 1 {
            ordered.insert(key.clone(), in_order(value, &given));
        }
    }
    ordered
}

fn in_order(value: Value, given: &[&Value]) -> Value {
    match (value, given) {
        (Value::Object(map), given) => {
            let maps: Vec<_> = given.iter().filter_map(|given| given.as_object()).collect();
            Value::Object(as_written(map, &maps))
        }
        (Value::Array(items), [.., Value::Array(given)]) => {
            let items = items.into_iter().zip(given);
            Value::Array(
                items
                    .map(|(item, given)| in_order(item, &[given]))
                    .collect(),
            )
        }
        (scalar, _) => scalar,
    }
}

/// The defaults from the table of variables. A store's defaults are included only if its section is in use.
pub(super) fn defaults(local: &Map<String, Value>) -> Map<String, Value> {
    let mut defaults = Map::new();
    for row in variables::table() {
        let section = row.key.split('.').next().unwrap_or_default();
        if row.alias.is_some()
            || row.is_dynamic()
            || (STORE_SECTIONS.contains(&section) && !local.contains_key(section))
        {
            continue;
        }
        if let Some(preset) = env::preset(row) {
            env::put(&mut defaults, &row.key, preset);
        }
    }
    defaults
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn later_layers_count_and_everything_stays_in_its_order() {
        let dir = tempfile::tempdir().unwrap();
        let low =
            "z: 1\nm: {b: 1, a: 2, c: 3}\ngone: {x: 1}\nlist: [{b: 1, a: 2}]\nempty:\nback: 1\n";
        let high = "y: [{d: 1, c: 2}]\nm: {a: null, 0: on, b: {f: 1.0, e: 18446744073709551615}}\ngone:\nback:\n";
        std::fs::write(dir.path().join("1.yml"), low).unwrap();
        std::fs::write(dir.path().join("2.yml"), high).unwrap();
        std::fs::write(dir.path().join("3.yml"), "back: {k: 1}\n").unwrap();
        let sources = Sources {
            path: Some(dir.path().to_owned()),
            environment: env::ParsedEnvironment::default(),
        };
        let mut faults = Vec::new();
        let layers = merge(&sources, &mut faults);
        assert_eq!(faults, []);
        assert_eq!(
            Value::Object(layers.local).to_string(),
            json!({
                "z": 1, "m": {"b": {"f": 1.0, "e": u64::MAX}, "c": 3, "0": true}, "list": [{"b": 1, "a": 2}], "empty": null,
                "back": {"k": 1}, "y": [{"d": 1, "c": 2}],
            })
            .to_string()
        );
    }
}
