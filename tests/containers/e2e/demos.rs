//! Tests each store's demo from its compose file: starts it, reads and writes through the router, kills the leader, and removes it.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Command;

use howdah_support::clock;
use tempfile::TempDir;
use testkit::judge::{assert_one_steady_writer, longest_gap, missing};
use testkit::members::Members as _;
use testkit::recorder::Recorder;
use testkit::safety::Rule;

use crate::client::{self, SILENCE};
use crate::cluster::{Node, TIMEOUT};
use crate::docker::{Container, docker, setting, wait_until};
use crate::manual::printed_commands;
use crate::port::free_port;
use testkit::shell::shell;

/// One running demo. Dropping it removes its containers and volumes.
struct Demo {
    flavour: &'static str,
    project: String,
    folder: TempDir,
    ports: [u16; 3],
}

impl Demo {
    fn new(flavour: &'static str) -> Demo {
        let run =
            setting("HOWDAH_TEST_RUN").unwrap_or_else(|| format!("run{}", std::process::id()));
        Demo {
            flavour,
            project: format!("{run}-demo-{flavour}"),
            folder: TempDir::new().unwrap(),
            ports: [(); 3].map(|()| free_port()),
        }
    }

    /// Runs `docker/demo.sh` and returns its output.
    fn script(&self, action: &str) -> String {
        self.try_script(action)
            .unwrap_or_else(|said| panic!("demo.sh {action}: {said}"))
    }

    fn try_script(&self, action: &str) -> Result<String, String> {
        let [primary, replica, statistics] = self.ports.map(|port| port.to_string());
        let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/docker/demo.sh"))
            .args([action, self.flavour])
            .env("DEMO_PROJECT", &self.project)
            .env("DEMO_SECRETS", self.folder.path().join("demo.env"))
            .env("HOWDAH_IMAGE", crate::docker::image())
            .env("HOWDAH_PRIMARY_PORT", primary)
            .env("HOWDAH_REPLICA_PORT", replica)
            .env("HOWDAH_STATS_PORT", statistics)
            .output()
            .unwrap();
        let said = [output.stdout, output.stderr].concat();
        let said = String::from_utf8_lossy(&said).into_owned();
        if output.status.success() {
            Ok(said)
        } else {
            Err(said)
        }
    }

    /// The container of a service.
    fn container(&self, service: &str) -> Container {
        let label = "label=com.docker.compose";
        let project = format!("{label}.project={}", self.project);
        let named = format!("{label}.service={service}");
        let filters = ["--filter", project.as_str(), "--filter", named.as_str()];
        Container {
            name: service.to_owned(),
            full: docker(&[&["ps", "-aq"], &filters[..]].concat()),
        }
    }

    /// Whether the port of the web page serves the cluster's state.
    fn shows_the_cluster(&self) -> bool {
        let mut answer = String::new();
        let asked = TcpStream::connect(("127.0.0.1", self.ports[2])).and_then(|mut page| {
            page.write_all(b"GET /cluster HTTP/1.0\r\n\r\n")?;
            page.read_to_string(&mut answer)
        });
        asked.is_ok() && answer.contains(r#""members""#)
    }

    /// The members as `Node`s, for use with the shared helpers.
    fn members(&self) -> Vec<Node> {
        let secrets = std::fs::read_to_string(self.folder.path().join("demo.env")).unwrap();
        let password = secrets
            .lines()
            .find_map(|line| line.strip_prefix("PATRONI_SUPERUSER_PASSWORD="))
            .unwrap();
        let member = |name: &str| Node {
            container: self.container(name),
            password: password.to_owned(),
        };
        ["howdah1", "howdah2", "howdah3"].map(member).into()
    }

    /// Runs SQL through the router. `port` is 0 for the primary and 1 for the replicas.
    fn sql(&self, port: usize, member: &Node, sql: &str) -> Result<String, String> {
        let address = ([127, 0, 0, 1], self.ports[port]).into();
        client::query(address, &member.password, sql)
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.script("down");
            return;
        }
        // A second panic would hide the first.
        let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| self.script("down")));
    }
}

/// Kills the leader's container under load, and starts it again.
fn fails_over(flavour: &'static str) {
    let demo = Demo::new(flavour);
    println!("{}", demo.script("up"));
    let members = demo.members();
    let old = members.leader().clone();
    members.await_quorum();
    let recorder = Recorder::start(&old, &members.iter().collect::<Vec<_>>());
    recorder.written_after(clock::now(), TIMEOUT);
    let through_router = |sql| demo.sql(0, &old, sql);
    wait_until("the router takes a write", TIMEOUT, || {
        through_router("create table if not exists t (v int primary key)").is_ok()
    });
    through_router("insert into t values (1)").unwrap();

    let router = demo.container("router").full;
    wait_until("the router's container is healthy", TIMEOUT, || {
        docker(&["inspect", "-f", "{{.State.Health.Status}}", &router]) == "healthy"
    });

    old.container.kill();
    let killed = clock::now();
    let answer = through_router("select 1");
    assert!(
        answer.is_ok() || answer == Err(SILENCE.to_owned()),
        "a client that came while the leader was going was refused: {answer:?}"
    );
    recorder.written_after(killed, TIMEOUT);
    wait_until("the page is there without the leader", TIMEOUT, || {
        demo.shows_the_cluster()
    });
    wait_until("the router takes a write again", TIMEOUT, || {
        // An earlier attempt may have committed and then lost its connection.
        through_router("insert into t values (2) on conflict do nothing").is_ok()
    });
    old.container.start();
    members.await_healthy();
    wait_until("a replica shows both rows", TIMEOUT, || {
        demo.sql(1, &old, "select string_agg(v::text, ',' order by v) from t")
            .is_ok_and(|rows| rows == "1,2")
    });
    let acks = recorder.finish();
    println!("{flavour}: no writes for {:?}", longest_gap(&acks));
    assert_one_steady_writer(&acks);
    let lost = missing(&acks, members.leader());
    Rule::Kept.check(|| assert_eq!(lost, Vec::<u64>::new(), "acknowledged and lost"));
}

#[test]
fn the_printed_lines_lead_through_a_failover() {
    let demo = Demo::new("production");
    let other = TcpListener::bind(("127.0.0.1", demo.ports[2])).unwrap();
    let refusal = demo.try_script("check").unwrap_err();
    assert!(
        refusal.contains("set HOWDAH_STATS_PORT") && refusal.lines().count() == 1,
        "{refusal}"
    );
    drop(other);

    let said = demo.script("up");
    assert!(said.lines().count() < 40, "{said}");
    // The demo's own router is no other program.
    assert_eq!(demo.script("check"), "");
    let [kill, write, start, list] = printed_commands(&said);
    let readme = std::fs::read_to_string("README.md").unwrap();
    let (_, statement) = write.split_once("@localhost").unwrap();
    assert!(readme.contains(statement), "README.md lacks {statement}");

    let leader = || {
        let members = shell(&format!("{list} -f tsv")).unwrap();
        let row = members.lines().find(|it| it.contains("\tLeader\t"));
        row.and_then(|it| it.split('\t').nth(1).map(str::to_owned))
    };
    let old = leader().unwrap();
    assert!(kill.contains(&old), "{kill}");
    shell(&kill).unwrap();
    assert!(shell(&write).unwrap().contains("INSERT 0 1"));
    shell(&start).unwrap();
    wait_until("the former leader is a standby", TIMEOUT, || {
        shell(&list).is_ok_and(|it| it.matches("streaming").count() == 2)
    });
    assert_ne!(leader().unwrap(), old);
}

#[test]
fn raft() {
    fails_over("raft");
}

#[test]
fn etcd() {
    fails_over("etcd");
}

#[test]
fn etcd2() {
    fails_over("etcd2");
}

#[test]
fn consul() {
    fails_over("consul");
}

#[test]
fn exhibitor() {
    fails_over("exhibitor");
}

#[test]
fn kubernetes() {
    fails_over("kubernetes");
}

#[test]
fn zookeeper() {
    fails_over("zookeeper");
}
