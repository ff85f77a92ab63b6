//! `howdah ctl` and `patronictl` (spec/ctl.md). It reads the store, calls nodes over REST and prints the results. It decides nothing about a cluster.
//!
//! [`run`] parses, opens what the command needs and hands over to the command's file below. All output goes through [`Screen`].

mod actions;
mod activity;
mod alone;
mod apply;
mod backups;
mod calls;
mod certificate;
mod check;
mod clients;
mod commands;
mod dynamic;
mod explain;
mod help;
mod interrupt;
mod last_standby;
mod leader;
mod members;
mod moving;
mod package;
mod passfile;
mod query;
mod reindex;
mod rejoin;
mod restore;
mod rolling;
mod screen;
mod settings;
mod shell;
mod state;
mod storeless;
mod table;
mod upgrade;
mod voters;
mod yaml;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand, ValueEnum};
use futures_util::future::BoxFuture;
use howdah_config::{Config, Environment, LogFormat};
use howdah_core::cluster::Cluster;
use howdah_core::types::{COORDINATOR, SystemId};
use howdah_member::dcs::{Freshness, Identity};
use howdah_peers::{Client, ClientSettings, Members};
use howdah_stores::Store;
use howdah_support::telemetry;

use table::Format;

pub use interrupt::watch as watch_for_interrupts;
pub use screen::Screen;

/// Opens the store of a configuration without a session. `main` supplies it, because it knows the backends.
pub type StoreOpener =
    dyn Fn(Config, Identity) -> BoxFuture<'static, anyhow::Result<Store>> + Send + Sync;

/// Says how to reach the PostgreSQL of a configuration. `main` supplies it, because the agent has those rules.
pub type LocalServer = fn(&Config) -> howdah_postgres::Settings;

/// Why a command ended early.
#[derive(Debug)]
pub enum Failure {
    /// `Error: …` on stderr, exit 1.
    Error(String),
    /// `Aborted!` on stderr, exit 1. The input ended at a prompt, or the output was closed.
    Aborted,
    /// Neither the command line nor the configuration names a cluster. It is reported like any other error.
    Unnamed,
    /// A node refused the request, and the message is already printed. Exit 0, or 1 with `--strict-exit`.
    Refused,
    /// A usage error of this command that the argument parser cannot detect. Exit 2.
    Usage(&'static str, String),
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Failure::Error(format!("{error:#}"))
    }
}

impl From<howdah_member::dcs::DcsError> for Failure {
    fn from(error: howdah_member::dcs::DcsError) -> Self {
        Failure::Error(error.to_string())
    }
}

/// The error of a command that needs an explicit Citus group.
const GROUP_MISSING: &str = "For Citus clusters the --group must me specified";

/// How often a command with work for the leader tries to read the store. Each attempt takes up to ten seconds.
const STORE_ATTEMPTS: u32 = 6;

type Done = Result<(), Failure>;

fn error<T>(text: impl Into<String>) -> Result<T, Failure> {
    Err(Failure::Error(text.into()))
}

#[derive(Debug, Parser)]
#[command(
    name = "patronictl",
    about = "Command-line interface of the cluster",
    subcommand_required = true,
    arg_required_else_help = true,
    // As in Patroni, the last occurrence of an option wins, because shell aliases bring options of their own.
    args_override_self = true
)]
struct Arguments {
    #[command(flatten)]
    globals: Globals,
    /// Exit with 1 when a node refused the request (recommended in scripts; Patroni exits with 0). PATRONICTL_STRICT_EXIT=1 does the same.
    #[arg(long)]
    strict_exit: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Args)]
struct Globals {
    /// Configuration file or directory.
    #[arg(short = 'c', long = "config-file", value_name = "PATH")]
    config_file: Option<String>,
    /// The file of the member in this container, for when there is no other.
    #[arg(long, hide = true)]
    member_file: Option<std::path::PathBuf>,
    /// The store: [scheme://]host[:port][/namespace].
    #[arg(
        short = 'd',
        long = "dcs-url",
        visible_alias = "dcs",
        value_name = "URL"
    )]
    dcs_url: Option<String>,
    /// Do not verify the REST server's certificate.
    #[arg(short = 'k', long)]
    insecure: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the members of a cluster.
    List(List),
    /// Print the members as a tree.
    Topology(Topology),
    /// Explain why each member is or is not the leader, and what it is waiting for.
    Explain(explain::Explain),
    /// Show who blocks whom, the oldest transactions, the connections and the slowest statements.
    Activity(activity::Activity),
    /// List what stands between the cluster and production, with remedies.
    Check(check::Check),
    /// Run SQL on a member.
    Query(query::Query),
    /// Print a connection string of a member.
    Dsn(query::Dsn),
    /// Print the cluster's certificate authority and a connection string that verifies it.
    Certificate(certificate::Certificate),
    /// Show which client is behind each connection of the routers.
    Clients(clients::Clients),
    /// Remove a cluster from the store.
    Remove(commands::Remove),
    /// Reload members' configuration.
    Reload(actions::Reload),
    /// Restart members.
    Restart(actions::Restart),
    /// Rebuild members from another member.
    Reinit(actions::Reinit),
    /// Switch over to another member, now or later.
    Switchover(leader::Switchover),
    /// Fail over to a replica.
    Failover(leader::Failover),
    /// Discard scheduled events.
    Flush(actions::Flush),
    /// List, take and manage backups.
    Backup(backups::Backup),
    /// Restore the cluster to an earlier point in time.
    Restore(restore::Restore),
    /// Restore tables or one database from an earlier point in time, under a new name.
    Extract(restore::Extract),
    /// Upgrade to a newer major version of PostgreSQL.
    Upgrade(upgrade::Upgrade),
    /// Move a live database into a new cluster.
    Move(moving::Moving),
    /// Rebuild indexes that were built with a different collation version.
    Reindex(ClusterArgument),
    /// List, add and remove the voters of the embedded store.
    Voters(voters::Voters),
    /// Make this member the whole cluster, after the others are lost for good.
    ContinueAlone(alone::ContinueAlone),
    /// Make this member join the others, after both sides have gone on separately.
    Rejoin(rejoin::Rejoin),
    /// Disable automatic failover.
    Pause(dynamic::Pause),
    /// Resume automatic failover.
    Resume(dynamic::Pause),
    /// Edit the dynamic configuration.
    EditConfig(dynamic::EditConfig),
    /// Make the cluster agree with its declared roles and databases.
    Apply(apply::Apply),
    /// Show the dynamic configuration.
    ShowConfig(ClusterArgument),
    /// Show the history of failovers and switchovers.
    History(commands::History),
    /// Show versions.
    Version(commands::Version),
    /// Turn a cluster into a standby cluster.
    DemoteCluster(dynamic::DemoteCluster),
    /// Turn a standby cluster into a regular one.
    PromoteCluster(dynamic::PromoteCluster),
    /// Print a shell completion script.
    Completions(shell::Completions),
    /// Print the manual page, in roff.
    Man(shell::Man),
}

/// An optional cluster name and its group.
#[derive(Debug, Clone, Args)]
struct ClusterArgument {
    /// Name of the cluster; `scope` of the configuration by default.
    cluster: Option<String>,
    /// Citus group.
    #[arg(long)]
    group: Option<u32>,
}

#[derive(Debug, Args)]
struct List {
    /// Names of clusters.
    clusters: Vec<String>,
    /// Citus group.
    #[arg(long)]
    group: Option<u32>,
    /// Show more columns.
    #[arg(short, long)]
    extended: bool,
    /// Print the time first.
    #[arg(short, long)]
    timestamp: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    format: Format,
    #[command(flatten)]
    watch: Watch,
}

#[derive(Debug, Args)]
struct Topology {
    /// Names of clusters.
    clusters: Vec<String>,
    /// Citus group.
    #[arg(long)]
    group: Option<u32>,
    #[command(flatten)]
    watch: Watch,
}

#[derive(Debug, Args)]
struct Watch {
    /// Repeat every two seconds.
    #[arg(short = 'W')]
    every_two_seconds: bool,
    /// Repeat every SECONDS.
    #[arg(short, long, value_name = "SECONDS")]
    watch: Option<f64>,
}

impl Watch {
    /// The pause between two rounds.
    fn pause(&self) -> Option<Duration> {
        match self.watch {
            Some(seconds) if seconds > 0.0 => Duration::try_from_secs_f64(seconds).ok(),
            _ => self.every_two_seconds.then_some(Duration::from_secs(2)),
        }
    }
}

/// `-r/--role`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum RoleChoice {
    /// Holder of the lock.
    Leader,
    /// Holder of the lock, unless it is a standby leader.
    Primary,
    /// Holder of the lock, unless it is a primary.
    StandbyLeader,
    /// Everyone else.
    Replica,
    /// Same as replica.
    Standby,
    /// All.
    Any,
}

impl RoleChoice {
    /// The role as it is written on the command line.
    fn text(self) -> String {
        self.to_possible_value()
            .map(|value| value.get_name().to_owned())
            .unwrap_or_default()
    }
}

/// The options, environment, store opener and screen that commands work with.
struct Session<'a> {
    arguments: Globals,
    environment: &'a dyn Environment,
    opener: &'a StoreOpener,
    local_server: LocalServer,
    screen: &'a mut Screen,
}

/// The part of a cluster that a command applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    /// A whole cluster without Citus.
    Whole,
    /// This group of a Citus cluster.
    Group(u32),
    /// All groups of a Citus cluster. Anything that is not specific to a group goes to the coordinator.
    Groups,
}

/// One cluster, its configuration and its store.
struct Target {
    name: String,
    part: Part,
    store: Store,
    /// The REST client's settings, for [`Target::peers`].
    rest: ClientSettings,
    /// The keys of the REST API as of the last [`Target::load`].
    api_keys: std::sync::Mutex<Vec<howdah_core::cluster::ApiKey>>,
}

/// A snapshot of a [`Target`]: one cluster, or the coordinator and its workers if all groups are selected.
#[derive(Debug, Default)]
struct View {
    cluster: Cluster,
    workers: BTreeMap<u32, Cluster>,
    /// The members whose REST API took no connection. Only the table for people finds that out.
    silent: Vec<howdah_core::types::MemberName>,
    /// Those of them that another member has just reached.
    alive: Vec<howdah_core::types::MemberName>,
}

impl View {
    /// Returns the groups with their numbers. `cluster` comes first and always has the coordinator's number, even if it is another group.
    fn groups(&self) -> impl Iterator<Item = (u32, &Cluster)> {
        let workers = self
            .workers
            .iter()
            .map(|(group, cluster)| (*group, cluster));
        std::iter::once((COORDINATOR, &self.cluster)).chain(workers)
    }

    /// Returns every system identifier that the members' data can have. An empty list allows any.
    fn system_ids(&self) -> Vec<SystemId> {
        let of_groups: Vec<_> = (self.groups())
            .map(|(_, cluster)| cluster.system_ids())
            .collect();
        match of_groups.iter().any(Vec::is_empty) {
            true => Vec::new(),
            false => of_groups.concat(),
        }
    }
}

impl Target {
    /// Creates a client for the members. Only commands that call members do this, because it needs certificates, which a user with access to the
    /// store may not be allowed to read.
    fn peers(&self, system_ids: Vec<SystemId>) -> Result<Members, Failure> {
        let client = Client::new(&self.rest).map_err(|error| Failure::Error(error.to_string()))?;
        let client = client.with_api_keys(howdah_core::mutex::lock(&self.api_keys).clone());
        Ok(Members::new(client, &self.name, system_ids))
    }

    async fn load(&self) -> Result<View, Failure> {
        let mut workers = BTreeMap::new();
        let mut cluster = if self.part == Part::Groups {
            workers = self.store.load_groups().await?;
            workers.remove(&COORDINATOR).unwrap_or_default()
        } else {
            self.store.load(Freshness::Latest).await?
        };
        let groups = std::iter::once(&cluster).chain(workers.values());
        *howdah_core::mutex::lock(&self.api_keys) =
            groups.filter_map(|it| it.api_key.clone()).collect();
        if cluster.config.is_none()
            && let Ok(peers) = self.peers(cluster.system_ids())
            && let Some(data) = dynamic::in_force(&peers, &cluster).await
        {
            cluster.set_fallback_config(data);
        }
        Ok(View {
            cluster,
            workers,
            silent: Vec::new(),
            alive: Vec::new(),
        })
    }

    /// Like [`Target::load`], for a command that has long work for the leader. The load that calls for such work also slows the disks of the embedded
    /// store, whose election takes several flushes, and the leader goes on meanwhile in failsafe mode.
    async fn load_for_work(&self) -> Result<View, Failure> {
        for attempt in 1..STORE_ATTEMPTS {
            match self.load().await {
                Err(Failure::Error(why)) if !self.store.is_refused() => {
                    if attempt == 1 {
                        tracing::warn!("waiting for the store: {why}");
                    }
                }
                loaded => return loaded,
            }
        }
        self.load().await
    }

    /// `loop_wait` of the cluster, in seconds.
    fn loop_wait(cluster: &Cluster) -> u64 {
        let value = cluster
            .config
            .as_ref()
            .and_then(|config| config.data.get("loop_wait"));
        value
            .and_then(howdah_config::value::to_integer)
            .and_then(|seconds| u64::try_from(seconds).ok())
            .unwrap_or(10)
    }
}

impl Session<'_> {
    /// Opens the named cluster, or else the configured one. In a Citus cluster it opens all groups unless one is named.
    async fn open(&mut self, cluster: Option<&str>, group: Option<u32>) -> Result<Target, Failure> {
        let config = settings::load(&self.arguments, cluster, self.environment)?;
        let part = match (group, &config.citus) {
            (Some(group), _) => Part::Group(group),
            (None, Some(_)) => Part::Groups,
            (None, None) => Part::Whole,
        };
        self.open_part(config, part).await
    }

    /// Opens the cluster for a command that is always about one Citus group: the configured one, unless another is named.
    async fn open_default(&mut self, argument: &ClusterArgument) -> Result<Target, Failure> {
        let cluster = argument.cluster.as_deref();
        let config = settings::load(&self.arguments, cluster, self.environment)?;
        let own = config.citus.as_ref().map(|citus| citus.group);
        let part = argument.group.or(own).map_or(Part::Whole, Part::Group);
        self.open_part(config, part).await
    }

    async fn open_part(&mut self, config: Config, part: Part) -> Result<Target, Failure> {
        if config.scope.is_empty() {
            return Err(Failure::Unnamed);
        }
        let identity = Identity {
            name: None,
            base: config.base_path(),
            group: match part {
                Part::Whole => None,
                Part::Group(group) => Some(group),
                Part::Groups => Some(COORDINATOR),
            },
            ttl: howdah_core::lease::DEFAULT_TTL,
            retry_timeout: Duration::from_secs(10),
        };
        let name = config.scope.clone();
        let store = (self.opener)(config.clone(), identity).await?;
        let rest = ClientSettings::for_ctl(&config, self.arguments.insecure);
        Ok(Target {
            name,
            part,
            store,
            rest,
            api_keys: Default::default(),
        })
    }
}

/// Returns the log settings of the command line: warnings on standard error, unless the environment sets another level (spec/ctl.md §1.1).
#[must_use]
pub fn log_settings(environment: &dyn Environment) -> telemetry::LogSettings {
    let variables = environment.variables();
    let names = ["PATRONI_LOG_LEVEL", "PATRONI_LOGLEVEL", "LOGLEVEL"];
    let level = names.iter().find_map(|name| {
        let text = variables.get(*name)?;
        (!text.is_empty()).then(|| text.clone())
    });
    telemetry::LogSettings {
        format: LogFormat::Plain("%(asctime)s - %(levelname)s - %(message)s".to_owned()),
        dateformat: None,
        level: level.unwrap_or_else(|| "WARNING".to_owned()),
        loggers: Vec::new(),
        static_fields: serde_json::Map::new(),
        max_queue_size: 1000,
        file: None,
    }
}

/// Runs one command and returns the exit code. `arguments` excludes the program's name.
pub async fn run(
    arguments: Vec<OsString>,
    environment: &dyn Environment,
    opener: &StoreOpener,
    local_server: LocalServer,
    screen: &mut Screen,
) -> u8 {
    let with_program = std::iter::once(OsString::from("patronictl")).chain(arguments);
    let matches = help::program().try_get_matches_from(with_program);
    let parsed = match matches.and_then(|it| Arguments::from_arg_matches(&it)) {
        Ok(parsed) => parsed,
        Err(error) => return usage(&error, screen),
    };
    let variables = environment.variables();
    let named = |name: &str| variables.get(name).filter(|text| !text.is_empty()).cloned();
    let mut globals = parsed.globals;
    globals.config_file = globals.config_file.or(named("PATRONICTL_CONFIG_FILE"));
    globals.dcs_url = globals.dcs_url.or(named("DCS_URL"));
    let strict_exit = parsed.strict_exit
        || named("PATRONICTL_STRICT_EXIT")
            .and_then(|text| howdah_config::value::parse_bool(&text.into()))
            .unwrap_or(false);
    let plain =
        named("NO_COLOR").is_some() || variables.get("TERM").is_some_and(|term| term == "dumb");
    screen.colours = screen.is_terminal && !plain;
    let mut session = Session {
        arguments: globals,
        environment,
        opener,
        local_server,
        screen,
    };
    match session.dispatch(parsed.command).await {
        Ok(()) => 0,
        Err(Failure::Refused) => u8::from(strict_exit),
        Err(Failure::Error(text)) => {
            session.screen.complain(&format!("Error: {text}"));
            1
        }
        Err(Failure::Unnamed) => {
            session.screen.complain(
                "Error: no cluster is named: give its name, or set scope (PATRONI_SCOPE)",
            );
            1
        }
        Err(Failure::Aborted) => {
            session.screen.complain("Aborted!");
            1
        }
        Err(Failure::Usage(command, text)) => {
            let mut program = Arguments::command();
            program.build();
            let command = program.find_subcommand_mut(command);
            let error = command.map(|command| command.error(ErrorKind::InvalidValue, text));
            error.map_or(2, |error| usage(&error, session.screen))
        }
    }
}

/// Prints help on stdout or a usage error on stderr, in Patroni's format. Returns 0 for requested help, and 2 otherwise.
fn usage(error: &clap::Error, screen: &mut Screen) -> u8 {
    match error.kind() {
        ErrorKind::DisplayHelp => {
            let _ = screen.text(&error.to_string());
            0
        }
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            let _ = screen.text(&error.to_string());
            2
        }
        _ => {
            let text = error.to_string();
            let usage = text
                .lines()
                .find_map(|line| line.strip_prefix("Usage: "))
                .unwrap_or("patronictl [OPTIONS] COMMAND");
            let command: Vec<&str> = usage
                .split(' ')
                .take_while(|word| !word.starts_with(['[', '<', '-']))
                .collect();
            let message: Vec<&str> = text.lines().take_while(|line| !line.is_empty()).collect();
            let message = message.join(" ");
            let message = message.strip_prefix("error: ").unwrap_or(&message);
            screen.complain(&format!(
                "Usage: {usage}\nTry '{} --help' for help.\n\nError: {message}",
                command.join(" ")
            ));
            2
        }
    }
}

impl Session<'_> {
    async fn dispatch(&mut self, command: Command) -> Done {
        match command {
            Command::Certificate(certificate) => self.certificate(&certificate),
            Command::Clients(clients) => self.clients(clients).await,
            Command::List(list) => {
                let options = members::Options {
                    format: list.format,
                    extended: list.extended,
                    timestamp: list.timestamp,
                    colours: self.screen.colours,
                };
                self.list(list.clusters, list.group, options, list.watch.pause())
                    .await
            }
            Command::Topology(topology) => {
                let options = self.table_options(Format::Topology);
                self.list(
                    topology.clusters,
                    topology.group,
                    options,
                    topology.watch.pause(),
                )
                .await
            }
            Command::Explain(explain) => self.explain(explain).await,
            Command::Activity(activity) => self.activity(activity).await,
            Command::Check(check) => self.check(check).await,
            Command::Backup(backup) => self.backup(backup).await,
            Command::Restore(restore) => self.restore(restore).await,
            Command::Extract(extract) => self.extract(extract).await,
            Command::Upgrade(upgrade) => self.upgrade(upgrade).await,
            Command::Move(moving) => Box::pin(self.moving(moving)).await,
            Command::Apply(arguments) => self.apply(arguments).await,
            Command::Reindex(cluster) => self.reindex(cluster).await,
            Command::Voters(voters) => self.voters(voters).await,
            Command::ContinueAlone(alone) => self.continue_alone(alone).await,
            Command::Rejoin(rejoin) => self.rejoin(rejoin).await,
            Command::Query(query) => self.query(query).await,
            Command::Dsn(dsn) => self.dsn(dsn).await,
            Command::Remove(remove) => self.remove(remove).await,
            Command::Reload(reload) => self.reload(reload).await,
            Command::Restart(restart) => self.restart(restart).await,
            Command::Reinit(reinit) => self.reinit(reinit).await,
            Command::Switchover(switchover) => self.switchover(switchover).await,
            Command::Failover(failover) => self.failover(failover).await,
            Command::Flush(flush) => self.flush(flush).await,
            Command::Pause(pause) => self.pause(pause, true).await,
            Command::Resume(resume) => self.pause(resume, false).await,
            Command::EditConfig(edit) => self.edit_config(edit).await,
            Command::ShowConfig(argument) => self.show_config(argument).await,
            Command::History(history) => self.history(history).await,
            Command::Version(version) => self.version(version).await,
            Command::DemoteCluster(demote) => self.demote_cluster(demote).await,
            Command::PromoteCluster(promote) => self.promote_cluster(promote).await,
            Command::Completions(completions) => self.completions(completions),
            Command::Man(man) => self.man(man),
        }
    }
}

#[cfg(test)]
mod tests;
