//! Picks the program by subcommand or by the name it was called with, and turns results into exit statuses.
//!
//! - `howdah [CONFIG]`, `patroni [CONFIG]`: the daemon. As PID 1, and always in the image, it runs as init, with the agent as its child.
//! - `docker-entrypoint.sh …`: takes the same arguments as the entry point of the image `postgres` (`entrypoint`).
//! - `howdah ctl …`, `patronictl …`: the command line.
//! - `howdah raft-controller`, `patroni_raft_controller`: a witness.
//! - `howdah router`: routes connections on a machine without a member.
//! - `howdah cluster`: a whole cluster on one machine, for tests.
//! - `howdah secret`: prints a new secret for a cluster.
//! - `howdah aws`, `patroni_aws` and similar: the programs of `helpers`.

use std::ffi::OsString;
use std::io::{ErrorKind, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::FutureExt as _;
use howdah::commands::daemon::validate::SystemProbes;
use howdah::commands::daemon::{self, OneShotCommand, Request};
use howdah::commands::entrypoint::{self, Entry};
use howdah::commands::helpers::{self, Helper};
use howdah::commands::{healthcheck, test_cluster};
use howdah::host;
use howdah_api::ApiSettings;
use howdah_config::cluster_secret::ClusterSecret;
use howdah_config::env::SPARE_SOCKET_DIR;
use howdah_config::{
    Config, EXIT_BAD_CONFIGURATION, Environment as _, Faults, Guard as GuardMode, IN_CONTAINER,
    Loaded, ProcessEnvironment, Purpose, TEST_CLUSTER_FILE,
};
use howdah_ctl::Screen;
use howdah_init::{BESIDE_AGENT, Container, EXIT_LOG_QUEUE_FULL, Limits, Options};
use howdah_router::pooler::BECOME_POOLER;
use howdah_support::threads::BLOCKING_THREADS;
use howdah_support::{build, causes, printable, stop_signals, telemetry};
use signal_hook::consts::SIGXFSZ;

/// What to run: under which name, with which arguments.
#[derive(Debug, PartialEq, Eq)]
enum Program {
    Daemon(&'static str, Vec<OsString>),
    Ctl(Vec<OsString>),
    RaftController(&'static str, Vec<OsString>),
    Healthcheck(Vec<OsString>),
    Router(Vec<OsString>),
    TestCluster(Vec<OsString>),
    Helper(Helper, Vec<OsString>),
    Entrypoint(Vec<OsString>),
    Secret,
}

/// Picks the program by the name of the link it was called through, or else by the first argument.
fn program(mut arguments: impl Iterator<Item = OsString>) -> Program {
    let called = arguments.next().unwrap_or_default();
    let name = Path::new(&called)
        .file_name()
        .map(|name| name.to_string_lossy().into_owned())
        .unwrap_or_default();
    let rest: Vec<OsString> = arguments.collect();
    let name = match name.as_str() {
        "patronictl" => return Program::Ctl(rest),
        "docker-entrypoint.sh" => return Program::Entrypoint(rest),
        "patroni_raft_controller" => {
            return Program::RaftController("patroni_raft_controller", rest);
        }
        "patroni" => "patroni",
        link => match Helper::named(link).filter(|_| link.starts_with("patroni_")) {
            Some(helper) => return Program::Helper(helper, rest),
            None => "howdah",
        },
    };
    let after = || rest[1..].to_vec();
    match rest.first().and_then(|first| first.to_str()) {
        Some("ctl") => Program::Ctl(after()),
        Some("raft-controller") => Program::RaftController("howdah raft-controller", after()),
        Some("router") => Program::Router(after()),
        Some("cluster") if name == "howdah" && !is_configuration(&rest) => {
            Program::TestCluster(after())
        }
        Some("secret") if name == "howdah" && rest.len() == 1 && !is_yaml_configuration(&rest) => {
            Program::Secret
        }
        Some("healthcheck") => Program::Healthcheck(after()),
        Some("run") => Program::Daemon(name, after()),
        Some(word) => match Helper::named(word) {
            Some(helper) => Program::Helper(helper, after()),
            None => Program::Daemon(name, rest),
        },
        None => Program::Daemon(name, rest),
    }
}

/// Whether the only argument names a configuration: `howdah cluster` starts a member if there is a file or directory of that name.
fn is_configuration(arguments: &[OsString]) -> bool {
    let [path] = arguments else { return false };
    let is_yaml = |entry: std::fs::DirEntry| {
        entry.file_name() != TEST_CLUSTER_FILE
            && entry
                .path()
                .extension()
                .is_some_and(|it| it == "yml" || it == "yaml")
    };
    Path::new(path).is_file() || std::fs::read_dir(path).is_ok_and(|it| it.flatten().any(is_yaml))
}

/// Whether the only argument names a configuration rather than a file of that name that holds a secret, or that the shell has just created for one.
fn is_yaml_configuration(arguments: &[OsString]) -> bool {
    let has_keys = |path| std::fs::read(path).map_or(true, |text| text.contains(&b':'));
    is_configuration(arguments) && arguments.iter().all(has_keys)
}

fn main() -> ExitCode {
    let checked_out = git_version::git_version!(
        args = ["--always", "--abbrev=40", "--exclude=*"],
        fallback = ""
    );
    build::set_commit(option_env!("HOWDAH_COMMIT").unwrap_or(checked_out));
    let program = program(std::env::args_os());
    match program {
        Program::Daemon(..) | Program::Entrypoint(_) if std::process::id() == 1 => {
            stop_signals::hold();
        }
        _ if stop_signals::release() => return ExitCode::SUCCESS,
        _ => {}
    }
    match program {
        Program::Daemon(name, arguments) => match daemon::parse(name, &arguments) {
            Request::Run(config) => run_daemon(&arguments, config.as_deref()),
            Request::Answer(question) => answer(question),
        },
        Program::Ctl(arguments) => command_line(arguments),
        Program::RaftController(name, arguments) => match daemon::parse_voter(name, &arguments) {
            Request::Run(config) => voter(config.as_deref()),
            Request::Answer(question) => answer(question),
        },
        Program::Healthcheck(arguments) => health_check(&arguments),
        Program::Router(arguments) => route(&arguments),
        Program::TestCluster(words) => {
            test_cluster::main(&words, &ProcessEnvironment, container().as_ref())
                .map_or_else(|error| conclude(Err(error)), ExitCode::from)
        }
        Program::Entrypoint(words) => enter(&words),
        Program::Secret => {
            let written = writeln!(std::io::stdout(), "{}", ClusterSecret::generate());
            conclude(written.context("print the secret"))
        }
        Program::Helper(helper, arguments) => {
            let arguments: Vec<String> = arguments
                .iter()
                .map(|argument| argument.to_string_lossy().into_owned())
                .collect();
            ExitCode::from(helpers::main(helper, &arguments, &ProcessEnvironment))
        }
    }
}

fn complain(text: &str) {
    // If standard error is closed, there is nowhere to report that.
    let _ = writeln!(std::io::stderr(), "{}", printable::on_terminal(text));
}

fn fail(text: &str) -> ExitCode {
    complain(text);
    ExitCode::FAILURE
}

fn answer(question: OneShotCommand) -> ExitCode {
    if stop_signals::release() {
        return ExitCode::SUCCESS;
    }
    ExitCode::from(daemon::answer(
        question,
        &ProcessEnvironment,
        &SystemProbes,
        &mut Screen::process(),
    ))
}

/// Runs the daemon. As PID 1, in the image, or if the guard or a router is configured, this process becomes init and runs the agent as its child.
fn run_daemon(given: &[OsString], config: Option<&Path>) -> ExitCode {
    // Except for root's check below, nothing is read or changed before init is running.
    let guarded = howdah_init::is_guarded();
    let mut container = container();
    if !guarded && (std::process::id() == 1 || container.is_some()) {
        // Root changes the owner of the volume. Load the configuration first, to find the right volume and to leave it alone if the node cannot
        // start.
        if rustix::process::geteuid().is_root() {
            let loaded = match Config::load(config, &ProcessEnvironment) {
                Ok(loaded) => loaded,
                Err(faults) => return refuse(&faults),
            };
            if let Some(container) = &mut container {
                container.data_dir = loaded.config.postgresql.data_dir;
            }
        }
        return supervise(given, container);
    }
    let loaded = match Config::load(config, &ProcessEnvironment) {
        Ok(loaded) => loaded,
        Err(faults) => return refuse(&faults),
    };
    // Only init can run a router beside the agent.
    if !guarded
        && (loaded.config.guard == GuardMode::On
            || howdah_router::fingerprint(&loaded.config).is_some())
    {
        return supervise(given, None);
    }
    run_agent(loaded)
}

fn refuse(faults: &Faults) -> ExitCode {
    complain(&format!("the configuration cannot be used:\n{faults}"));
    ExitCode::from(EXIT_BAD_CONFIGURATION)
}

/// Replaces this process with the program that the container was started for.
fn enter(words: &[OsString]) -> ExitCode {
    let mut command = match entrypoint::read(words, &ProcessEnvironment.variables()) {
        Ok(Entry::Member(variables)) => {
            let mut command = Command::new("/proc/self/exe");
            command.arg0("howdah").envs(variables);
            command
        }
        Ok(Entry::TestCluster(variables)) => {
            let mut command = Command::new("/proc/self/exe");
            command.arg0("howdah").arg("cluster").envs(variables);
            command
        }
        Ok(Entry::Command(words)) => {
            let is_member = matches!(
                LocalProcess::read(words.clone()),
                Some(LocalProcess::Member(_))
            );
            if !is_member && stop_signals::release() {
                return ExitCode::SUCCESS;
            }
            let mut command = Command::new(&words[0]);
            command.args(&words[1..]);
            command
        }
        Err(fault) => return refuse(&Faults(vec![fault])),
    };
    let error = command.exec();
    let program = command.get_program().to_string_lossy();
    complain(&format!("cannot run {program}: {error}"));
    // These are the exit statuses that a shell uses.
    ExitCode::from(match error.kind() {
        ErrorKind::NotFound => 127,
        _ => 126,
    })
}

/// Becomes init, which starts the agent as its child.
fn supervise(given: &[OsString], container: Option<Container>) -> ExitCode {
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(error) => return fail(&format!("cannot find the running program: {error}")),
    };
    howdah_init::run(Options {
        program,
        arg0: OsString::from("howdah"),
        args: given.to_vec(),
        data_dir: None,
        container,
        limits: Limits::default(),
    })
}

/// Returns the image's layout if this runs in the image. A variable marks the image, since PID 1 may be another program (`docker run --init`, or
/// a pod with a shared process namespace). A third-party image counts too, if it sets the data directory and this process is its PID 1.
fn container() -> Option<Container> {
    let mut variables = ProcessEnvironment.variables();
    let named = variables
        .remove("PATRONI_POSTGRESQL_DATA_DIR")
        .filter(|path| !path.is_empty());
    let data_dir = match (variables.contains_key(IN_CONTAINER), named) {
        (true, None) => howdah_config::env::pgdata(&ProcessEnvironment)
            .unwrap_or_else(|| "/var/lib/postgresql/data".to_owned()),
        (true, Some(path)) => path,
        (false, Some(path)) if std::process::id() == 1 => path,
        (false, _) => return None,
    };
    Some(Container {
        data_dir: PathBuf::from(data_dir),
        wal_dir: variables
            .remove("POSTGRES_INITDB_WALDIR")
            .map(PathBuf::from)
            .filter(|path| path.is_absolute()),
        user: "postgres".to_owned(),
        socket_dir: PathBuf::from("/var/run/postgresql"),
        spare_socket_dir: PathBuf::from(SPARE_SOCKET_DIR),
        secrets: |may_read| {
            howdah_config::root_secrets::root_only_secrets(&ProcessEnvironment, may_read)
        },
    })
}

fn run_agent(loaded: Loaded) -> ExitCode {
    // A write beyond `ulimit -f` then fails like one to a full disk, as it does in PostgreSQL, instead of killing the agent.
    if let Err(error) = signal_hook::flag::register(SIGXFSZ, Arc::default()) {
        complain(&format!("cannot catch SIGXFSZ: {error}"));
    }
    let guard = match howdah_init::Guard::from_env() {
        Ok(guard) => guard,
        Err(error) => return fail(&format!("{error}")),
    };
    let log = match telemetry::install(&telemetry::LogSettings::from_config(&loaded.config.log)) {
        Ok(installed) => installed,
        Err(error) => {
            complain(&causes::line(&error));
            return ExitCode::from(EXIT_BAD_CONFIGURATION);
        }
    };
    for warning in &loaded.warnings {
        tracing::warn!("{warning}");
    }
    for note in &loaded.notes {
        tracing::info!("{note}");
    }
    tracing::info!(
        version = build::VERSION,
        name = %loaded.config.name,
        scope = loaded.config.scope,
        store = loaded.config.dcs.name(),
        commit = build::commit(),
        "howdah starts"
    );
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder
        .enable_all()
        .max_blocking_threads(BLOCKING_THREADS)
        // This is longer than the default time between turns, so that each turn does not start a new thread.
        .thread_keep_alive(Duration::from_secs(15));
    let runtime = match howdah_support::clock::runtime(&mut builder) {
        Ok(runtime) => runtime,
        Err(error) => return fail(&format!("cannot start the runtime: {error}")),
    };
    let end = runtime.block_on(tokio::task::LocalSet::new().run_until(host::start(loaded, guard)));
    // Abandoned blocking work (an fsync, a name look-up) must not hold up the exit.
    runtime.shutdown_background();
    let clean = match end {
        Ok(host::End::Clean) => true,
        Ok(host::End::Failure) => false,
        Err(error) => {
            telemetry::critical(&causes::line(&error));
            false
        }
    };
    match (clean, log.finish()) {
        (true, true) => ExitCode::SUCCESS,
        (true, false) => ExitCode::from(EXIT_LOG_QUEUE_FULL),
        (false, _) => ExitCode::FAILURE,
    }
}

/// `howdah ctl …`.
fn command_line(mut arguments: Vec<OsString>) -> ExitCode {
    // A container has one member, whereas on a host the file might be another cluster's.
    if !arguments.is_empty()
        && ProcessEnvironment.variables().contains_key(IN_CONTAINER)
        && let Some(LocalProcess::Member(Some(file))) = LocalProcess::find()
    {
        arguments.splice(0..0, ["--member-file".into(), file.into()]);
    }
    if let Err(error) = howdah_ctl::watch_for_interrupts() {
        complain(&format!("cannot catch Ctrl-C: {error}"));
    }
    // The command also works if the log cannot be installed.
    let _log = telemetry::install(&howdah_ctl::log_settings(&ProcessEnvironment));
    let opener = |config: Config, identity| {
        async move { howdah_stores::open_client(&config, &identity) }.boxed()
    };
    let mut screen = Screen::process();
    let command = howdah_ctl::run(
        arguments,
        &ProcessEnvironment,
        &opener,
        host::local_server,
        &mut screen,
    );
    daemon::in_runtime(command).map_or_else(|error| fail(&error), ExitCode::from)
}

/// A member or router that runs beside this process, and the configuration file that it was started with.
#[derive(Debug, Clone, PartialEq, Eq)]
enum LocalProcess {
    Member(Option<PathBuf>),
    Router(Option<PathBuf>),
}

impl LocalProcess {
    /// Recognises a member or router by its command line. Returns `None` for any other program.
    fn read(words: Vec<OsString>) -> Option<LocalProcess> {
        let called = Path::new(words.first()?).file_name()?;
        if called != "howdah" && called != "patroni" {
            return None;
        }
        let (request, kind): (_, fn(_) -> _) = match program(words.into_iter()) {
            Program::Daemon(name, arguments) => {
                (daemon::parse(name, &arguments), LocalProcess::Member)
            }
            // A router that init has started belongs to a member.
            Program::Router(arguments) if arguments.first().is_none_or(|it| it != BESIDE_AGENT) => {
                (daemon::parse_router(&arguments), LocalProcess::Router)
            }
            _ => return None,
        };
        match request {
            Request::Run(file) => Some(kind(file)),
            Request::Answer(_) => None,
        }
    }

    /// Finds the member or router that runs in this container or on this machine. The image's health check has only the environment, but the
    /// address to ask may be in that program's configuration file.
    fn find() -> Option<LocalProcess> {
        use std::os::unix::ffi::OsStringExt as _;
        let processes = std::fs::read_dir("/proc").ok()?;
        let found = processes.filter_map(Result::ok).filter_map(|process| {
            let process = process.path();
            let words = std::fs::read(process.join("cmdline")).ok()?;
            let words = words.strip_suffix(b"\0")?.split(|byte| *byte == 0);
            let words = words.map(|word| OsString::from_vec(word.to_vec()));
            // The working directory of another user's process cannot be read, but an absolute path does not need it.
            let place = std::fs::read_link(process.join("cwd")).unwrap_or_default();
            let whole = |file: PathBuf| place.join(file);
            Some(match LocalProcess::read(words.collect())? {
                LocalProcess::Member(file) => LocalProcess::Member(file.map(whole)),
                LocalProcess::Router(file) => LocalProcess::Router(file.map(whole)),
            })
        });
        found.max_by_key(|beside| match beside {
            LocalProcess::Member(file) => (true, file.is_some()),
            LocalProcess::Router(file) => (false, file.is_some()),
        })
    }
}

/// `howdah healthcheck [ENDPOINT | --watch]`: queries the local REST API, by default for liveness. A witness is checked at the embedded store's
/// port, and a router without a member at the port of its page.
fn health_check(arguments: &[OsString]) -> ExitCode {
    let beside = LocalProcess::find();
    let (is_router, file) = match &beside {
        Some(LocalProcess::Router(file)) => (true, file.as_deref()),
        Some(LocalProcess::Member(file)) => (false, file.as_deref()),
        None => (false, None),
    };
    let purpose = if is_router {
        Purpose::Router
    } else {
        Purpose::Client
    };
    let load = |file: Option<&Path>| Config::load_for(purpose, file, &ProcessEnvironment);
    // Fall back to the environment if the file has become invalid, because the daemon then keeps running with its old configuration.
    let loaded = load(file).or_else(|faults| load(None).map_err(|_| faults));
    let loaded = match loaded {
        Ok(loaded) => loaded,
        Err(faults) => return fail(&faults.to_string()),
    };
    let settings = if is_router {
        ApiSettings {
            listen: loaded.config.router.status_address().to_string(),
            ..ApiSettings::default()
        }
    } else {
        ApiSettings::from_config(&loaded.config)
    };
    // A witness has no REST API, and must not fail the image's health check for that reason.
    let ask = |endpoint: &str| {
        healthcheck::run(&settings, endpoint).or_else(|silent| {
            howdah::commands::witness::check(&loaded.config)
                .map_err(|error| format!("{silent}; {error}"))
        })
    };
    let outcome = match arguments.first().and_then(|argument| argument.to_str()) {
        None => ask("liveness"),
        Some("--watch") => {
            let note = Path::new("/dev/shm/howdah-health");
            healthcheck::watch(ask, note, healthcheck::WatchTiming::default())
        }
        Some(endpoint) => healthcheck::run(&settings, endpoint),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&error),
    }
}

/// `howdah router`.
fn route(arguments: &[OsString]) -> ExitCode {
    if let Some((first, rest)) = arguments.split_first()
        && first == BESIDE_AGENT
    {
        let config = rest.first().map(Path::new);
        return conclude(howdah_router::beside_agent(config, &ProcessEnvironment));
    }
    if let [first, parent, program @ ..] = arguments
        && first == BECOME_POOLER
    {
        return become_pooler(&parent.to_string_lossy(), program);
    }
    match daemon::parse_router(arguments) {
        Request::Run(config) => {
            conclude(howdah_router::alone(config.as_deref(), &ProcessEnvironment))
        }
        Request::Answer(question) => answer(question),
    }
}

/// Replaces this process with PgBouncer, set up to end together with the router that started it.
fn become_pooler(parent: &str, words: &[OsString]) -> ExitCode {
    let started = howdah_router::pooler::prepare_exec(parent).and_then(|()| {
        let (program, arguments) = words.split_first().context("no program is named")?;
        Err(Command::new(program).args(arguments).exec().into())
    });
    conclude(started)
}

/// `howdah raft-controller`.
fn voter(config: Option<&Path>) -> ExitCode {
    conclude(howdah::commands::witness::main(config, &ProcessEnvironment))
}

fn conclude(outcome: anyhow::Result<()>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => match error.downcast_ref::<Faults>() {
            Some(faults) => refuse(faults),
            None => fail(&causes::line(&error)),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn called(words: &[&str]) -> Program {
        program(words.iter().map(OsString::from))
    }

    #[test]
    fn the_program_is_picked_by_link_name_or_subcommand() {
        let list = vec![OsString::from("list")];
        assert_eq!(
            called(&["/usr/bin/patronictl", "list"]),
            Program::Ctl(list.clone())
        );
        assert_eq!(called(&["howdah", "ctl", "list"]), Program::Ctl(list));
        assert_eq!(
            called(&["patroni", "/etc/patroni.yml"]),
            Program::Daemon("patroni", vec![OsString::from("/etc/patroni.yml")])
        );
        assert_eq!(called(&["howdah"]), Program::Daemon("howdah", Vec::new()));
        assert_eq!(
            called(&["patroni_raft_controller"]),
            Program::RaftController("patroni_raft_controller", Vec::new())
        );
        let word = vec![OsString::from("on_start")];
        for words in [
            ["patroni_aws", "on_start"].as_slice(),
            &["howdah", "aws", "on_start"],
        ] {
            assert_eq!(called(words), Program::Helper(Helper::Aws, word.clone()));
        }
        assert_eq!(
            called(&["howdah", "healthcheck"]),
            Program::Healthcheck(Vec::new())
        );
        assert_eq!(called(&["howdah", "router"]), Program::Router(Vec::new()));
    }

    /// This decides which program the health check asks, and which file has its address.
    #[test]
    fn a_program_of_ours_is_known_by_its_command_line() {
        let file = || Some(PathBuf::from("/etc/patroni.yml"));
        for (line, beside) in [
            (
                "/usr/bin/patroni /etc/patroni.yml",
                Some(LocalProcess::Member(file())),
            ),
            ("howdah", Some(LocalProcess::Member(None))),
            ("howdah router", Some(LocalProcess::Router(None))),
            (
                "howdah router /etc/patroni.yml",
                Some(LocalProcess::Router(file())),
            ),
            ("howdah healthcheck --watch", None),
            ("postgres -D /data", None),
        ] {
            let words = line.split(' ').map(OsString::from).collect();
            assert_eq!(LocalProcess::read(words), beside, "{line}");
        }
        let words = ["howdah", "router", howdah_init::BESIDE_AGENT].map(OsString::from);
        assert_eq!(LocalProcess::read(words.into()), None, "it is a member's");
    }
}
