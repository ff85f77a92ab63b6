//! A recorder for each kind of cluster that the tests start.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::sessions::{cancelling, libpq, native};
use super::{CREATE_TABLE, Habit, Recorder, Route, Session};
use crate::containers::cluster::Node;
use crate::containers::docker::Container;
use crate::containers::production::{MEMBERS, PASSWORD};
use crate::members::{Member as _, Members as _};
use crate::{clock, processes};

/// It leaves CPU time for the members and for other tests.
const PAUSE: Duration = Duration::from_millis(10);
const PATIENCE: Duration = Duration::from_secs(3);
/// Long enough to record the late answer of a server that was frozen.
const LONG_PATIENCE: Duration = Duration::from_secs(15);
/// How long an application waits for an answer before it connects again.
const APPLICATION_PATIENCE: Duration = Duration::from_secs(20);
/// The timeout after which an application's driver sends a cancel request.
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);
/// A restarted container may have another address. Asking Docker more often would take CPU time from the failover that is being measured.
const ADDRESS_TRUSTED: Duration = Duration::from_millis(500);

/// The route of [`Recorder::in_container`] that an application would use.
pub const PRINTED: usize = 0;

/// The members' current addresses.
pub type Addresses = Arc<Mutex<Vec<IpAddr>>>;

impl Recorder {
    /// Creates the table, writes to every member on this machine, and waits for the first row.
    pub fn on(cluster: &processes::cluster::Cluster) -> Recorder {
        cluster.leader().query(CREATE_TABLE);
        let route = |node: &processes::cluster::Node| {
            let address = (Ipv4Addr::LOCALHOST, node.port).into();
            Route {
                connect: Box::new(move || native(address, "super", PATIENCE)),
                habit: Habit::Stays,
                server: format!("'{}'", node.name),
                padding: 0,
            }
        };
        let recorder = Recorder::through(cluster.nodes.iter().map(route), PAUSE);
        recorder.written_after(clock::now(), processes::cluster::TIMEOUT);
        recorder
    }

    /// Creates the table, and writes to each of these containers.
    pub fn start(primary: &Node, nodes: &[&Node]) -> Recorder {
        Recorder::every(PAUSE, primary, nodes)
    }

    /// Like `start`, with another pause between the writes.
    pub fn every(pause: Duration, primary: &Node, nodes: &[&Node]) -> Recorder {
        primary.sql(CREATE_TABLE).unwrap();
        let route = |node: Node| {
            let known = Mutex::new((node.container.ip(), clock::now()));
            Route {
                server: format!("'{}'", node.name()),
                connect: Box::new(move || {
                    let mut known = known.lock().unwrap();
                    if clock::now().since(known.1) > ADDRESS_TRUSTED {
                        *known = (node.container.ip(), clock::now());
                    }
                    native(
                        (known.0.ok_or("the container has no address")?, 5432).into(),
                        &node.password,
                        PATIENCE,
                    )
                }),
                habit: Habit::Stays,
                padding: 0,
            }
        };
        Recorder::through(nodes.iter().copied().cloned().map(route), pause)
    }

    /// Writes to each address. Two more clients look for the primary, as an application does.
    pub fn roaming(addresses: &Addresses, password: &str) -> Recorder {
        let members = addresses.lock().unwrap().len();
        let route = |number| {
            let (addresses, password, turn) = (
                Arc::clone(addresses),
                password.to_owned(),
                AtomicUsize::new(number),
            );
            let (habit, step, patience) = if number < members {
                (Habit::Stays, 0, LONG_PATIENCE)
            } else {
                (Habit::Roams, 1, PATIENCE)
            };
            Route {
                connect: Box::new(move || {
                    let addresses = addresses.lock().unwrap().clone();
                    let address =
                        addresses[turn.fetch_add(step, Ordering::Relaxed) % addresses.len()];
                    native((address, 5432).into(), &password, patience)
                }),
                habit,
                // An address can move to another container.
                server: r"trim(e'\n' FROM pg_read_file('/etc/hostname'))".to_owned(),
                padding: 0,
            }
        };
        Recorder::through((0..members + 2).map(route), PAUSE)
    }

    /// Writes from the `client` through the `printed` connection string, and through each of the `direct` ones, which would find two primaries.
    pub fn in_container(
        client: &Container,
        printed: &str,
        direct: &[String],
        pause: Duration,
    ) -> Recorder {
        Recorder::through(patient_routes(client, printed, direct), pause)
    }

    /// Like `in_container`, with two more clients that cancel a statement after four seconds. The second bypasses the routers.
    pub fn with_cancelling_clients(
        client: &Container,
        printed: &str,
        direct: &[String],
        pause: Duration,
    ) -> Recorder {
        let any = format!(
            "host={} user=app sslmode=require connect_timeout=2 target_session_attrs=primary",
            MEMBERS.join(",")
        );
        let impatient = [printed, &any].map(|it| route(client, it, cancelling, QUERY_TIMEOUT));
        let routes = patient_routes(client, printed, direct);
        Recorder::through(routes.into_iter().chain(impatient), pause)
    }
}

fn patient_routes(client: &Container, printed: &str, direct: &[String]) -> Vec<Route> {
    let urls = std::iter::once(printed).chain(direct.iter().map(String::as_str));
    Vec::from_iter(urls.map(|it| route(client, it, libpq, APPLICATION_PATIENCE)))
}

type Driver = fn(&str, &str, &str, Duration) -> Result<Session, String>;

fn route(client: &Container, url: &str, driver: Driver, patience: Duration) -> Route {
    let (pid, url) = (client.pid(), url.to_owned());
    Route {
        connect: Box::new(move || driver(&pid, &url, PASSWORD, patience)),
        habit: Habit::Stays,
        server: "pg_postmaster_start_time()".to_owned(),
        // The table must soon need more of a disk that is full.
        padding: 1500,
    }
}
