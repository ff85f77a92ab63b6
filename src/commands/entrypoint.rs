//! Interprets the arguments of `docker-entrypoint.sh` as the image `postgres` does. Server options start a member with those settings, and
//! anything else is run as a command.
//!
//! This module is pure: [`read`] decides what to run, and `main` runs it. The settings become environment variables, so that they are read and
//! checked like all others.

use std::collections::BTreeMap;
use std::ffi::OsString;

use howdah_config::dynamic::CONTROLLED_PARAMETERS;
use howdah_config::variables::PARAMETER_PREFIX;
use howdah_config::{Fault, SERVER_OPTIONS, TEST_CLUSTER_MEMBERS, env};
use serde_json::{Map, Value};

/// What to run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Entry {
    /// A member, with these variables added to the environment.
    Member(Vec<(String, String)>),
    /// A test cluster, whose members get these variables added to their environment.
    TestCluster(Vec<(String, String)>),
    /// A command that runs in place of the entry point.
    Command(Vec<OsString>),
}

/// Options with which `postgres` does one task and exits, instead of starting a server.
const ONE_SHOT_OPTIONS: [&str; 9] = [
    "-?",
    "--help",
    "-V",
    "--version",
    "-C",
    "--describe-config",
    "--single",
    "--boot",
    "--check",
];

/// Server settings that map to a variable of their own instead of a PostgreSQL parameter.
const SETTING_VARIABLES: [(&str, &str); 2] = [
    ("config_file", "PATRONI_POSTGRESQL_CUSTOM_CONF"),
    ("data_directory", "PATRONI_POSTGRESQL_DATA_DIR"),
];
const LISTEN_VARIABLE: &str = "PATRONI_POSTGRESQL_LISTEN";
const LOCAL_PARAMETERS_VARIABLE: &str = "PATRONI_POSTGRESQL_LOCAL_PARAMETERS";

/// Interprets the arguments. `variables` is the environment, which the arguments override.
///
/// # Errors
/// Fails if an option is malformed or is not one that a member can take.
pub fn read(words: &[OsString], variables: &BTreeMap<String, String>) -> Result<Entry, Fault> {
    let text = |word: &OsString| word.to_string_lossy().into_owned();
    let first = words.first().map(text).unwrap_or_default();
    let wants_cluster = variables
        .get(TEST_CLUSTER_MEMBERS)
        .is_some_and(|count| !count.is_empty());
    let options = match first.as_str() {
        "cluster" | "ctl" | "raft-controller" | "router" | "secret" => {
            return Ok(Entry::Command([&["howdah".into()], words].concat()));
        }
        // This is the image's default command.
        "patroni" if wants_cluster && words.len() == 1 => &[],
        "postgres" => &words[1..],
        first if first.is_empty() || first.starts_with('-') => words,
        _ => return Ok(Entry::Command(words.to_vec())),
    };
    let given: Vec<String> = options.iter().map(text).collect();
    if given
        .iter()
        .any(|word| ONE_SHOT_OPTIONS.contains(&word.as_str()))
    {
        let server = std::iter::once(OsString::from("postgres"));
        return Ok(Entry::Command(
            server.chain(options.iter().cloned()).collect(),
        ));
    }
    let added = server_variables(&given, variables)?;
    Ok(match wants_cluster {
        true => Entry::TestCluster(added),
        false => Entry::Member(added),
    })
}

/// The variables that stand for these options of the server.
pub(crate) fn server_variables(
    options: &[String],
    variables: &BTreeMap<String, String>,
) -> Result<Vec<(String, String)>, Fault> {
    Ok(as_variables(settings(options)?, variables))
}

/// Name and value of each option, in order.
fn settings(words: &[String]) -> Result<Vec<(String, String)>, Fault> {
    let mut found = Vec::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let fault = |reason: &str| Fault::new(word, reason);
        let pair = |text: &str| {
            let (name, value) = text
                .split_once('=')
                .ok_or_else(|| fault("is not followed by NAME=VALUE"))?;
            Ok((
                name.trim().to_lowercase().replace('-', "_"),
                value.to_owned(),
            ))
        };
        if let Some(setting) = word.strip_prefix("--") {
            found.push(pair(setting)?);
            continue;
        }
        let mut letters = word.chars().skip(1);
        let Some(letter) = letters.next().filter(|_| word.starts_with('-')) else {
            return Err(fault("is not a server option"));
        };
        let rest: String = letters.collect();
        let fixed = |name: &str, value: &str| Ok((name.to_owned(), value.to_owned()));
        let mut value = || match rest.is_empty() {
            true => words.next().cloned().ok_or_else(|| fault("needs a value")),
            false => Ok(rest.clone()),
        };
        found.push(match letter {
            'c' => pair(&value()?)?,
            'B' => ("shared_buffers".to_owned(), value()?),
            'D' => ("data_directory".to_owned(), value()?),
            'h' => ("listen_addresses".to_owned(), value()?),
            'k' => ("unix_socket_directories".to_owned(), value()?),
            'N' => ("max_connections".to_owned(), value()?),
            'p' => ("port".to_owned(), value()?),
            'S' => ("work_mem".to_owned(), value()?),
            'F' if rest.is_empty() => fixed("fsync", "off")?,
            'i' if rest.is_empty() => fixed("listen_addresses", "*")?,
            'l' if rest.is_empty() => fixed("ssl", "on")?,
            _ => {
                return Err(fault(
                    "is not an option that a member accepts; use -c NAME=VALUE",
                ));
            }
        });
    }
    Ok(found)
}

/// Converts settings to variables. Those that must be equal across the cluster go into its initial configuration, and the rest apply to this member.
fn as_variables(
    settings: Vec<(String, String)>,
    variables: &BTreeMap<String, String>,
) -> Vec<(String, String)> {
    let mut all = BTreeMap::new();
    let mut of_cluster = Vec::new();
    let mut local = Map::new();
    let listen = variables
        .get(LISTEN_VARIABLE)
        .filter(|text| !text.is_empty());
    let listen = listen.map_or("*:5432", String::as_str);
    let (mut addresses, mut port) = match listen.rsplit_once(':') {
        Some((addresses, port)) => (addresses.to_owned(), port.to_owned()),
        None => (listen.to_owned(), "5432".to_owned()),
    };
    for (name, value) in settings {
        let place = SETTING_VARIABLES
            .iter()
            .find(|(setting, _)| *setting == name);
        match (name.as_str(), place) {
            ("listen_addresses", _) => addresses = value,
            ("port", _) => port = value,
            (_, Some((_, variable))) => {
                all.insert((*variable).to_owned(), value);
                continue;
            }
            (name, None) if CONTROLLED_PARAMETERS.contains(&name) => {
                let name = name.to_uppercase();
                all.insert(format!("{PARAMETER_PREFIX}{name}"), value);
                of_cluster.push(name.to_lowercase());
                continue;
            }
            _ => {
                local.insert(name, Value::String(value));
                continue;
            }
        }
        all.insert(LISTEN_VARIABLE.to_owned(), format!("{addresses}:{port}"));
    }
    if !of_cluster.is_empty() {
        all.insert(SERVER_OPTIONS.to_owned(), of_cluster.join(","));
    }
    if !local.is_empty() {
        // A malformed value is left as it is, so that the member reports it.
        let given = variables
            .get(LOCAL_PARAMETERS_VARIABLE)
            .map_or("", String::as_str);
        if let Ok(Value::Object(mut merged)) = env::dict(given) {
            merged.extend(local);
            all.insert(
                LOCAL_PARAMETERS_VARIABLE.to_owned(),
                Value::Object(merged).to_string(),
            );
        }
    }
    all.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_words(words: &[&str], variables: &[(&str, &str)]) -> Result<Entry, String> {
        let words: Vec<OsString> = words.iter().map(OsString::from).collect();
        let variables = variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        read(&words, &variables.collect()).map_err(|fault| fault.to_string())
    }

    fn member(words: &[&str], variables: &[(&str, &str)]) -> Vec<String> {
        match read_words(words, variables) {
            Ok(Entry::Member(variables)) => variables
                .into_iter()
                .map(|(name, value)| format!("{}={value}", name.replace("PATRONI_POSTGRESQL_", "")))
                .collect(),
            other => panic!("{words:?}: {other:?}"),
        }
    }

    #[test]
    fn the_servers_options_are_settings_of_a_member() {
        assert_eq!(member(&[], &[]), Vec::<String>::new());
        assert_eq!(member(&["postgres"], &[]), Vec::<String>::new());
        assert_eq!(
            member(
                &["postgres", "-c", "fsync=off", "-N", "200", "-cwork_mem=8MB"],
                &[]
            ),
            [
                "HOWDAH_SERVER_OPTIONS=max_connections",
                r#"LOCAL_PARAMETERS={"fsync":"off","work_mem":"8MB"}"#,
                "PARAMETERS_MAX_CONNECTIONS=200",
            ]
        );
        assert_eq!(
            member(
                &[
                    "-c",
                    "config_file=/etc/p.conf",
                    "--auto-explain.log-min=3",
                    "-F",
                    "-p5433"
                ],
                &[
                    ("PATRONI_POSTGRESQL_LISTEN", "127.0.0.1,::1:5432"),
                    ("PATRONI_POSTGRESQL_LOCAL_PARAMETERS", "fsync: on, jit: off"),
                ]
            ),
            [
                "CUSTOM_CONF=/etc/p.conf",
                "LISTEN=127.0.0.1,::1:5433",
                r#"LOCAL_PARAMETERS={"fsync":"off","jit":false,"auto_explain.log_min":"3"}"#,
            ]
        );
    }

    #[test]
    fn an_option_does_not_hide_malformed_local_parameters() {
        let malformed = [(LOCAL_PARAMETERS_VARIABLE, "{jit: [off")];
        assert!(member(&["-c", "work_mem=8MB"], &malformed).is_empty());
    }

    #[test]
    fn other_words_are_a_command() {
        let command =
            |words: &[&str]| Ok(Entry::Command(words.iter().map(OsString::from).collect()));
        for words in [
            &["bash", "-c", "x"][..],
            &["patroni"],
            &["postgres", "--version"],
        ] {
            assert_eq!(read_words(words, &[]), command(words));
        }
        assert_eq!(
            read_words(&["--version"], &[]),
            command(&["postgres", "--version"])
        );
        assert_eq!(
            read_words(&["-c", "fsync"], &[]),
            Err("-c: is not followed by NAME=VALUE".to_owned())
        );
        assert!(read_words(&["postgres", "-P"], &[]).is_err());
        assert!(read_words(&["postgres", "-N"], &[]).is_err());
    }
}
