//! Real drivers of four languages write through planned switchovers. Each client in `drivers/` ends at its first error.

use std::fs::{self, File};
use std::process::{Child, Command, Stdio};

use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, TIMEOUT, wait_until};
use crate::pgbench::{await_poolers, switchovers};
use crate::pooler::{self, await_pooler};
use crate::router;

/// Each driver's name, as it appears in its rows, and the command that runs its client. `tests/run.sh` fetches and builds the drivers.
const DRIVERS: [(&str, &str); 4] = [
    (
        "psycopg",
        "target/interop/drivers/bin/python tests/loopback/agent/drivers/client.py",
    ),
    (
        "pgjdbc",
        "java -XX:TieredStopAtLevel=1 -cp target/drivers:target/drivers/usr/share/java/postgresql.jar Client",
    ),
    (
        "node-postgres",
        "env NODE_PATH=target/drivers/usr/share/nodejs node tests/loopback/agent/drivers/client.js",
    ),
    ("lib/pq", "target/drivers/go-client"),
];

/// A running client and its output.
struct Client {
    driver: &'static str,
    program: Child,
    said: tempfile::NamedTempFile,
}

impl Client {
    fn start((driver, command): (&'static str, &str), port: u16, mode: &str) -> Client {
        let said = tempfile::NamedTempFile::new().unwrap();
        let log = File::create(said.path()).unwrap();
        let mut words = command.split(' ');
        let program = Command::new(words.next().unwrap())
            .args(words)
            .args([&port.to_string(), mode])
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap_or_else(|error| panic!("{command}: {error}"));
        Client {
            driver,
            program,
            said,
        }
    }

    /// Waits until the client has committed another row on `primary`. Panics if the client has exited.
    fn await_row(&mut self, primary: &Node, switchovers: usize) {
        let driver = self.driver;
        let count = format!("SELECT count(*) FROM written WHERE driver = '{driver}'");
        let before = primary.query(&count);
        wait_until(&format!("{driver} writes"), TIMEOUT, || {
            assert!(
                self.program.try_wait().unwrap().is_none(),
                "{driver} ended after {switchovers} switchovers: {}",
                fs::read_to_string(self.said.path()).unwrap()
            );
            primary.query(&count) != before
        });
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _gone = self.program.kill();
        let _status = self.program.wait();
    }
}

fn write_through_switchovers(cluster: &Cluster, ports: &[u16], mode: &str, count: usize) {
    let primary = || &cluster.nodes[cluster.await_primary()];
    primary().query("CREATE TABLE written (driver text)");
    let clients = DRIVERS.into_iter().zip(ports.iter().cycle());
    let mut clients: Vec<Client> = clients
        .map(|(driver, port)| Client::start(driver, *port, mode))
        .collect();
    for done in 0..=count {
        if done > 0 {
            cluster.switchover(cluster.others(cluster.await_primary())[0]);
            cluster.await_healthy();
        }
        let primary = primary();
        for client in &mut clients {
            client.await_row(primary, done);
        }
    }
}

#[test]
fn clients_that_check_idle_connections_see_no_error_through_the_router() {
    let (cluster, ports) = router::start(2);
    let ports: Vec<u16> = ports.iter().map(|ports| ports.primary).collect();
    write_through_switchovers(&cluster, &ports, "checked", switchovers());
}

#[test]
fn clients_that_check_nothing_see_no_error_through_the_pooler() {
    let (mut cluster, ports) = pooler::prepare(2);
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.await_healthy();
    ports.iter().copied().for_each(await_pooler);
    await_poolers(&cluster.nodes[cluster.await_primary()], ports.len());
    write_through_switchovers(&cluster, &ports, "unchecked", 3);
}
