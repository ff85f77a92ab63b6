//! `howdah cluster`: a whole cluster on one machine, for tests, with faults on request.
//!
//! The members and the router are ordinary processes of this program and do not know that they are being tested. This process starts them
//! (`supervisor`), proxies every connection between them (`network`), and takes requests for faults over HTTP (`control`). It needs no privileges.

mod arguments;
mod client;
mod control;
mod directory;
mod fault;
mod network;
mod ports;
mod process;
mod statuses;
mod supervisor;
mod unix_socket;
mod variables;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use clap::Parser as _;
use howdah_config::{Environment, Faults, ProcessEnvironment, TEST_CLUSTER_DIR, TEST_CLUSTER_FILE};
use howdah_support::listen;
use tokio::signal::unix::{SignalKind, signal};

use crate::commands::entrypoint;
use arguments::{Arguments, Command, Start};
use directory::Directory;
use process::Log;
use supervisor::Supervisor;
use variables::Variables;

/// Runs `howdah cluster` with the words that follow it, and returns the exit status. `container` is the image's layout, if this runs in it.
///
/// # Errors
/// Fails if the cluster cannot start or a request fails. For invalid settings the error is [`Faults`].
pub fn main(
    words: &[OsString],
    environment: &dyn Environment,
    container: Option<&howdah_init::Container>,
) -> anyhow::Result<u8> {
    let words = [&[OsString::from("cluster")], words].concat();
    let arguments = match Arguments::try_parse_from(&words) {
        Ok(arguments) => arguments,
        Err(usage) => {
            usage.print()?;
            return Ok(if usage.use_stderr() { 2 } else { 0 });
        }
    };
    let mut given = environment.variables();
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all();
    match arguments.command {
        Some(Command::Supervised { parent, words }) => {
            Err(process::exec_tied_to_parent(parent, &words))
        }
        Some(Command::Request(request)) => {
            let address = variables::control_address(&given, false)?;
            say(&runtime.build()?.block_on(client::ask(&address, &request))?);
            Ok(0)
        }
        None => {
            add_server_settings(&mut given, &arguments.start.settings)?;
            let members = arguments.start.members(&given)?;
            let mut variables = Variables::read(given, container.is_some())?;
            let directory = place(&arguments.start, container)?;
            match container {
                Some(container) => variables.extend(container.prepare(&"howdah".into(), &words)?),
                None if rustix::process::geteuid().is_root() => bail!(
                    "PostgreSQL does not run as root: start the cluster as another user, for example with `runuser -u postgres -- howdah cluster`"
                ),
                None => {}
            }
            let running = run(directory, members, variables, container);
            runtime.build()?.block_on(running)
        }
    }
}

/// Turns `-c NAME=VALUE` into variables, as the image's entry point does for a single member.
fn add_server_settings(
    given: &mut BTreeMap<String, String>,
    settings: &[String],
) -> Result<(), Faults> {
    let words: Vec<String> = settings
        .iter()
        .flat_map(|it| ["-c".to_owned(), it.clone()])
        .collect();
    let added = entrypoint::server_variables(&words, given);
    given.extend(added.map_err(|fault| Faults(vec![fault]))?);
    Ok(())
}

/// Returns the directory in which the cluster is kept, or `None` for a temporary one.
fn place(
    start: &Start,
    container: Option<&howdah_init::Container>,
) -> anyhow::Result<Option<PathBuf>> {
    let Some(container) = container else {
        return Ok(start.directory.clone());
    };
    if start.directory.is_some() {
        bail!("--directory is for hosts: in the image the cluster lives below PGDATA");
    }
    if container.data_dir.join("PG_VERSION").exists() {
        bail!(
            "{} holds a database, which a test cluster would not use: give it an empty volume",
            container.data_dir.display()
        );
    }
    Ok(Some(container.data_dir.join(TEST_CLUSTER_DIR)))
}

async fn run(
    directory: Option<PathBuf>,
    members: usize,
    mut variables: Variables,
    container: Option<&howdah_init::Container>,
) -> anyhow::Result<u8> {
    let stop_signal = stop_signal()?;
    let address = variables.control.to_string();
    let listener = listen::bind(&address, 0).with_context(|| {
        format!("cannot listen for fault requests on {address}; set another address in PATRONI_RESTAPI_LISTEN")
    })?;
    let _client_ports = variables.reserve_client_ports()?;
    let directory = Directory::open(directory, members, variables.is_throwaway)?;
    directory.write(TEST_CLUSTER_FILE, &variables.for_ctl(&directory.layout))?;
    let log = match container {
        Some(_) => Log::Streams,
        None => Log::in_file(directory.path.join("log"))?,
    };
    say(&format!(
        "Starting {members} members in {}. This cluster is for tests: a single machine is not highly available.",
        directory.path.display()
    ));
    let socket = container.map(|it| {
        let directory = match ProcessEnvironment.may_write(&it.socket_dir) {
            true => &it.socket_dir,
            false => &it.spare_socket_dir,
        };
        unix_socket::listen(directory, variables.primary_port())
    });
    let socket = socket.transpose()?;
    let greeting = greeting(&variables, &directory, container.is_some());
    let supervisor = Arc::new(Supervisor::new(&directory, &variables, log)?);
    tokio::spawn(control::serve(supervisor.clone(), listener.try_into()?));
    if let Some(socket) = socket {
        tokio::spawn(unix_socket::serve(supervisor.clone(), socket));
    }
    let greet = async {
        supervisor.await_start().await;
        say(&greeting);
        std::future::pending().await
    };
    let outcome = tokio::select! {
        () = stop_signal => Ok(0),
        () = greet => Ok(0),
        failed = supervisor.keep_running() => failed,
    };
    supervisor.shut_down().await;
    directory.close()?;
    outcome
}

/// Resolves when the cluster is to end. The handlers are installed at once, so that an early Ctrl-C cleans up as well.
fn stop_signal() -> std::io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut quit = signal(SignalKind::quit())?;
    let mut hangup = signal(SignalKind::hangup())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            _ = quit.recv() => {}
            // On a host this means that the terminal was closed; in a container people send it to reload.
            _ = hangup.recv(), if std::process::id() != 1 => {}
        }
    })
}

/// Returns the message that is printed once the cluster is ready.
fn greeting(variables: &Variables, directory: &Directory, is_in_image: bool) -> String {
    let [writes, reads] = variables.urls(&directory.layout);
    let page = variables::from_here(&variables.control);
    let path = directory.path.display();
    let tools = match is_in_image {
        true => "members  patronictl list".to_owned(),
        false => format!(
            "members  howdah ctl -c {path}/{TEST_CLUSTER_FILE} list\n  log      {path}/log\nCtrl-C ends it."
        ),
    };
    format!(
        "The test cluster is ready.\n  writes   {writes}\n  reads    {reads}\n  page     http://{page}/ui\n  \
         faults   howdah cluster kill leader --for 5s\n  {tools}"
    )
}

fn say(text: &str) {
    // The cluster keeps running even if its output is closed.
    let _ = writeln!(
        std::io::stdout(),
        "{}",
        howdah_support::printable::on_terminal(text)
    );
}
