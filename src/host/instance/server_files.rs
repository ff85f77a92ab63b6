//! Handles settings that must agree across a cluster, when users set them as for a standalone server: in its own files, by ALTER SYSTEM, or as
//! arguments of the container. The agent passes these settings on PostgreSQL's command line, which overrides every file.
//!
//! A lone member that is configured with the variables of the `postgres` image adopts them when its server starts. Any other member logs that they
//! are not used, and what to do instead.

use std::collections::BTreeSet;

use howdah_config::dynamic::CONTROLLED_PARAMETERS;
use howdah_config::server_files::{self, Statement};
use howdah_config::{Bootstrap, value};
use howdah_postgres::Settings;
use howdah_postgres::files::own_file::write_into_data;
use howdah_postgres::files::{promotion_deadline, write};
use serde_json::{Value, json};

use super::arguments::{self, Arguments};
use super::effective::Effective;
use super::plan::StartAs;
use super::{extensions, keepalives};
use crate::host::{Agent, FILE_IO_TIMEOUT, Host};

/// The settings that the agent controls outside of `postgresql.parameters`, each with the variable that sets it.
const MANAGED_SETTINGS: [(&str, &str); 3] = [
    ("listen_addresses", "PATRONI_POSTGRESQL_LISTEN"),
    ("port", "PATRONI_POSTGRESQL_LISTEN"),
    ("cluster_name", "PATRONI_SCOPE"),
];

/// Files that the generated postgresql.conf names itself.
const AUTH_FILE_SETTINGS: [&str; 2] = ["hba_file", "ident_file"];

/// The settings read from the server's own files, and the warnings logged about them.
#[derive(Debug, Default)]
pub(in crate::host) struct ServerFiles {
    statements: Vec<Statement>,
    /// The names of all settings that the user has written.
    own: BTreeSet<String>,
    of_extensions: extensions::InFiles,
    logged: BTreeSet<String>,
    arguments: Arguments,
    /// What was logged about arguments that differ from the stored value.
    conflicts: BTreeSet<String>,
    is_stale: bool,
    has_keepalives: bool,
    end_command: String,
}

impl ServerFiles {
    /// Reads the files of this member.
    pub(in crate::host) fn read(settings: &Settings, custom_conf: Option<&str>) -> ServerFiles {
        ServerFiles {
            has_keepalives: keepalives::are_in_files(settings, custom_conf),
            end_command: end_command(settings, custom_conf),
            statements: statements(settings, custom_conf),
            own: own_names(settings, custom_conf),
            arguments: Arguments::read(settings),
            of_extensions: extensions::read_files(settings, custom_conf),
            ..ServerFiles::default()
        }
    }

    /// Lays the settings that this member adopts over its effective configuration.
    pub(in crate::host) fn apply_overrides(
        &mut self,
        effective: &mut Effective,
        bootstrap: &Bootstrap,
    ) {
        effective
            .extensions
            .in_files
            .clone_from(&self.of_extensions);
        effective.end_command_in_files.clone_from(&self.end_command);
        let parameters = &mut effective.parameters;
        for name in effective
            .derived
            .iter()
            .filter(|it| self.own.contains(**it))
        {
            parameters.remove(name);
        }
        self.arguments
            .retain(|name| bootstrap.server_options.contains_key(name));
        let mut conflicts = BTreeSet::new();
        for (name, argument) in &bootstrap.server_options {
            let (argument, stored) = (value::text(argument), parameters.get(name));
            let is_stored_newer = self.arguments.is_stored_newer(name, &argument, stored);
            conflicts.extend(stored.filter(|stored| !is_same(&argument, stored)).map(|stored| match is_stored_newer {
true => format!("{name} is {stored}, from the cluster's configuration; the argument -c {name}={argument} applies once you change it"),
false => format!("{name} is {argument}, from the argument -c; the value {stored} in the cluster's configuration applies once you change it"),
}));
            if !is_stored_newer {
                parameters.set(name.clone(), argument);
            }
        }
        for line in conflicts.difference(&self.conflicts) {
            tracing::warn!("{line}");
        }
        self.conflicts = conflicts;
        if effective.is_routed && !self.has_keepalives {
            keepalives::add_defaults(parameters);
        }
        if bootstrap.is_alone {
            for statement in &self.statements {
                let is_elsewhere = MANAGED_SETTINGS
                    .iter()
                    .any(|(name, _)| *name == statement.name);
                if !is_elsewhere && parameters.get(&statement.name).is_none() {
                    parameters.set(statement.name.clone(), statement.value.clone());
                }
            }
        }
    }

    /// Marks the files for another read, because the scripts of a new cluster or the user who asks for a reload may have written to them.
    pub(in crate::host) fn expect_changes(&mut self) {
        self.is_stale = true;
    }
}

/// The `recovery_end_command` in the user's files. One from ALTER SYSTEM does not count, because it is removed like every recovery setting there.
pub(in crate::host) fn end_command(settings: &Settings, custom_conf: Option<&str>) -> String {
    let (directory, base) = (&settings.config_dir, &settings.config_base_name);
    let all = server_files::of_member(&settings.data_dir, directory, base, custom_conf);
    let counts = |it: &Statement| {
        it.name == promotion_deadline::SETTING && !it.file.ends_with("postgresql.auto.conf")
    };
    all.into_iter()
        .rfind(counts)
        .map(|it| it.value)
        .unwrap_or_default()
}

fn own_names(settings: &Settings, custom_conf: Option<&str>) -> BTreeSet<String> {
    let (directory, base) = (&settings.config_dir, &settings.config_base_name);
    let all = server_files::of_member(&settings.data_dir, directory, base, custom_conf);
    let own = all
        .into_iter()
        .filter(|it| !it.is_of_initdb(directory, base));
    own.map(|it| it.name).collect()
}

/// Returns the last statement of each setting that the cluster controls, or that the generated file always sets.
fn statements(settings: &Settings, custom_conf: Option<&str>) -> Vec<Statement> {
    let (directory, base) = (&settings.config_dir, &settings.config_base_name);
    let all = server_files::of_member(&settings.data_dir, directory, base, custom_conf);
    let is_of_interest =
        |name: &str| CONTROLLED_PARAMETERS.contains(&name) || AUTH_FILE_SETTINGS.contains(&name);
    let mut last: Vec<Statement> = Vec::new();
    for statement in all {
        if is_of_interest(&statement.name) {
            last.retain(|earlier| earlier.name != statement.name);
            last.push(statement);
        }
    }
    last
}

fn is_same(written: &str, used: &str) -> bool {
    let (written, used) = (json!(written), json!(used));
    let is_level = |level: &Value| level == "replica" || level == "hot_standby";
    written == used
        || is_level(&written) && is_level(&used)
        || [None, Some("MB")].into_iter().any(|unit| {
            let number = value::parse_int(&written, unit);
            number.is_some() && number == value::parse_int(&used, unit)
        })
        || (value::parse_bool(&written).is_some()
            && value::parse_bool(&written) == value::parse_bool(&used))
}

impl Host {
    /// Reads the files again if they may have changed. See [`ServerFiles::expect_changes`].
    pub(in crate::host) async fn read_changed_server_files(&mut self, agent: &mut Agent) {
        if std::mem::take(&mut self.server_files.is_stale) {
            self.read_server_files(agent).await;
        }
    }

    /// Writes down which of an argument and a stored value was changed last, if there is data to keep that with.
    pub(in crate::host) async fn save_arguments(&mut self, agent: &Agent) {
        let Some(text) = self.server_files.arguments.unsaved() else {
            return;
        };
        let data_dir = self.instance.plan().effective.settings.data_dir.clone();
        let writing = move || write_into_data(&data_dir, arguments::FILE, &text);
        let limit = agent.budget(FILE_IO_TIMEOUT);
        match self
            .instance
            .blocking_worker
            .run(limit, writing)
            .await
            .and_then(|it| it)
        {
            Ok(true) => self.server_files.arguments.mark_saved(),
            Ok(false) => {}
            Err(error) => tracing::warn!(
                "cannot write {} in the data directory: {error}",
                arguments::FILE
            ),
        }
    }

    /// Reads the server's own files before a start, to pick up what users have written since the last one.
    pub(in crate::host) async fn read_server_files(&mut self, agent: &mut Agent) {
        self.save_arguments(agent).await;
        let effective = &self.instance.plan().effective;
        let (settings, custom) = (effective.settings.clone(), effective.custom_conf.clone());
        let reading = move || {
            let taken = write::take_over(&settings, custom.as_deref());
            let of_extensions = extensions::read_files(&settings, custom.as_deref());
            (
                taken,
                statements(&settings, custom.as_deref()),
                own_names(&settings, custom.as_deref()),
                of_extensions,
                keepalives::are_in_files(&settings, custom.as_deref()),
                end_command(&settings, custom.as_deref()),
            )
        };
        let limit = agent.budget(FILE_IO_TIMEOUT);
        match self.instance.blocking_worker.run(limit, reading).await {
            Ok((taken, found, own, of_extensions, has_keepalives, end_command)) => {
                if let Err(error) = taken {
                    tracing::warn!("{error}");
                }
                if found != self.server_files.statements
                    || own != self.server_files.own
                    || of_extensions != self.server_files.of_extensions
                    || has_keepalives != self.server_files.has_keepalives
                    || end_command != self.server_files.end_command
                {
                    self.server_files.end_command = end_command;
                    self.server_files.of_extensions = of_extensions;
                    self.server_files.has_keepalives = has_keepalives;
                    self.server_files.statements = found;
                    self.server_files.own = own;
                    self.apply_configuration(agent);
                }
            }
            Err(error) => tracing::warn!("cannot read PostgreSQL's own files: {error}"),
        }
        self.warn_of_unused_settings();
    }

    /// Warns about each setting in a file that the server does not use.
    fn warn_of_unused_settings(&mut self) {
        let plan = self.instance.plan();
        let used = plan.layout(self.instance.version(), &StartAs::Primary, None);
        let used = &used.wanted.parameters;
        let base = &plan.effective.settings.config_base_name;
        let mut unused = BTreeSet::new();
        for statement in &self.server_files.statements {
            let Statement {
                name,
                value,
                file,
                line,
            } = statement;
            let own = match name.as_str() {
                "hba_file" => "pg_hba.conf",
                "ident_file" => "pg_ident.conf",
                _ => "",
            };
            let own = plan
                .effective
                .settings
                .config_dir
                .join(own)
                .display()
                .to_string();
            let instead = used.get(name).unwrap_or(&own);
            if is_same(value, instead)
                || statement.is_of_initdb(&plan.effective.settings.config_dir, base)
            {
                continue;
            }
            let remedy = match MANAGED_SETTINGS.iter().find(|(known, _)| known == name) {
                Some((_, variable)) => format!("{variable} says it"),
                None => {
                    format!("patronictl edit-config -p {name}={value} changes it for all members")
                }
            };
            unused.insert(format!(
                "{name} = {value} in {}, line {line}, is not used: it is {instead} in this cluster; {remedy}",
                file.display()
            ));
        }
        for line in unused.difference(&self.server_files.logged) {
            tracing::warn!("{line}");
        }
        self.server_files.logged = unused;
    }
}

#[cfg(test)]
mod tests {
    use howdah_config::{Config, Dynamic, FakeEnvironment};

    use super::*;

    /// Returns the effective `max_connections` and `wal_level` when the files set 77 and `logical`.
    fn taken(variables: &[(&str, &str)], stored: &Value) -> (Option<String>, Option<String>) {
        let statement = |name: &str, value: &str| Statement {
            name: name.to_owned(),
            value: value.to_owned(),
            file: "/f".into(),
            line: 1,
        };
        let mut files = ServerFiles {
            statements: vec![
                statement("max_connections", "77"),
                statement("wal_level", "logical"),
                statement("port", "1"),
            ],
            ..ServerFiles::default()
        };
        let given = [("PATRONI_SCOPE", "s"), ("PATRONI_NAME", "n")];
        let environment = FakeEnvironment::new(&[&given[..], variables].concat());
        let config = Config::load(None, &environment).unwrap().config;
        let document = json!({"postgresql": {"parameters": stored}});
        let (dynamic, _) = Dynamic::read(document.as_object().unwrap()).unwrap();
        let (mut effective, _) = Effective::build(&config, &dynamic, None);
        files.apply_overrides(&mut effective, &config.bootstrap);
        assert_eq!(effective.parameters.get("port"), None);
        let value = |name: &str| effective.parameters.get(name).map(str::to_owned);
        (value("max_connections"), value("wal_level"))
    }

    #[test]
    fn a_lone_member_takes_over_what_the_cluster_leaves_open() {
        let some = |text: &str| Some(text.to_owned());
        let official = ("POSTGRES_PASSWORD", "x");
        let stored = json!({"Max_Connections": 150});
        assert_eq!(
            taken(&[official], &json!({})),
            (some("77"), some("logical"))
        );
        assert_eq!(taken(&[official], &stored), (some("150"), some("logical")));
        let options = [
            official,
            ("PATRONI_POSTGRESQL_PARAMETERS_MAX_CONNECTIONS", "300"),
            ("HOWDAH_SERVER_OPTIONS", "max_connections"),
        ];
        // Patroni's rules apply if only Patroni's variables are used, or if there are several members.
        assert_eq!(taken(&[], &stored), (some("150"), None));
        assert_eq!(taken(&options[1..], &stored), (some("150"), None));
        let several = [
            ("PATRONI_RAFT_PARTNER_ADDRS", "other:2222"),
            ("PATRONI_REPLICATION_PASSWORD", "y"),
            ("PATRONI_RAFT_PASSWORD", "z"),
        ];
        let several = [&options[..], &several].concat();
        assert_eq!(taken(&several, &stored), (some("150"), None));
        // A new argument overrides everything else.
        assert_eq!(taken(&options, &stored), (some("300"), some("logical")));
    }

    #[test]
    fn the_same_may_be_written_in_many_ways() {
        for (written, used) in [
            ("on", "True"),
            ("1GB", "1024MB"),
            ("hot_standby", "replica"),
        ] {
            assert!(is_same(written, used), "{written} {used}");
        }
        assert!(!is_same("77", "100") && !is_same("logical", "replica"));
    }
}
