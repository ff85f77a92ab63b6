//! Tests the tools that route clients to the primary, configured as their documentation and Patroni's describe: HAProxy and Debian's vip-manager.

use std::fs;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use testkit::members::Members as _;

use crate::cluster::{Cluster, PROGRAMS, TIMEOUT, wait_until};
use crate::etcd::Etcd;
use crate::members::{self, Kind};
use crate::network::{Host, ip, leave_the_network};
use crate::port::free_port;

/// A child process that is killed when this is dropped.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn beside(command: &mut Command, log: &Path) -> KillOnDrop {
    let log = fs::File::create(log).unwrap();
    let child = command
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn();
    KillOnDrop(child.unwrap_or_else(|error| panic!("{command:?}: {error}")))
}

/// The port of the PostgreSQL that answers at this address, or `None` if none does.
fn answers(host: &str, port: u16) -> Option<u16> {
    let output = Command::new(format!("{PROGRAMS}/psql"))
        .args([
            "-XqAt",
            "-c",
            "SELECT setting FROM pg_settings WHERE name = 'port'",
        ])
        .arg(format!(
            "host={host} port={port} user=postgres dbname=postgres connect_timeout=2"
        ))
        .env("PGPASSWORD", "super")
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    output.status.success().then_some(())?;
    said.trim().parse().ok()
}

#[test]
fn haproxy_as_patronis_documentation_sets_it_up() {
    let etcd = Etcd::start();
    let mut cluster = members::start(&[Kind::Howdah; 3], |_| etcd.port);
    let (primary, replicas, plain) = (free_port(), free_port(), free_port());
    let servers: String = cluster
        .nodes
        .iter()
        .map(|node| {
            format!(
                "    server {} 127.0.0.1:{} maxconn 100 check port {}\n",
                node.name, node.port, node.rest
            )
        })
        .collect();
    // This is the template from Patroni's demo with other ports. `plain` adds the default check, which sends `OPTIONS /` with HTTP/1.0.
    let settings = format!(
        "\
global
    maxconn 100

defaults
    log global
    mode tcp
    retries 2
    timeout client 30m
    timeout connect 4s
    timeout server 30m
    timeout check 5s

listen primary
    bind 127.0.0.1:{primary}
    option httpchk HEAD /primary
    http-check expect status 200
    default-server inter 3s fall 3 rise 2 on-marked-down shutdown-sessions
{servers}
listen replicas
    bind 127.0.0.1:{replicas}
    option httpchk HEAD /replica
    http-check expect status 200
    default-server inter 3s fall 3 rise 2 on-marked-down shutdown-sessions
{servers}
listen plain
    bind 127.0.0.1:{plain}
    option httpchk
    default-server inter 3s fall 3 rise 2 on-marked-down shutdown-sessions
{servers}"
    );
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("haproxy.cfg");
    fs::write(&file, settings).unwrap();
    let log = dir.path().join("log");
    let _proxy = beside(
        Command::new("/usr/sbin/haproxy")
            .arg("-db")
            .arg("-f")
            .arg(&file),
        &log,
    );

    let first = cluster.await_primary();
    let follows = |cluster: &Cluster, leader: usize| {
        let leader = cluster.nodes[leader].port;
        wait_until("the proxy leads to the primary", TIMEOUT, || {
            [primary, plain].map(|port| answers("127.0.0.1", port)) == [Some(leader); 2]
        });
        wait_until("the proxy leads to both replicas", TIMEOUT, || {
            let seen: std::collections::BTreeSet<_> =
                (0..6).map(|_| answers("127.0.0.1", replicas)).collect();
            seen.len() == 2 && !seen.contains(&None) && !seen.contains(&Some(leader))
        });
    };
    follows(&cluster, first);
    let second = cluster.others(first)[0];
    cluster.switchover(second);
    cluster.await_healthy();
    follows(&cluster, second);
    // The proxy must stop sending clients to a member that has stopped.
    assert!(cluster.nodes[second].stop().success());
    let third = cluster.await_other(second, TIMEOUT);
    wait_until("the proxy leads to the new primary", TIMEOUT, || {
        answers("127.0.0.1", primary) == Some(cluster.nodes[third].port)
    });
}

/// A mock member whose REST API always reports it as the primary. The returned listener takes the place of its PostgreSQL.
fn stand_in() -> TcpListener {
    let api = TcpListener::bind((Host::ADDRESS, 8008)).unwrap();
    std::thread::spawn(move || {
        for caller in api.incoming() {
            let Ok(mut caller) = caller else { return };
            let _ = caller.read(&mut [0; 1024]);
            let _ = caller.write_all(b"HTTP/1.0 200 OK\r\n\r\n");
        }
    });
    TcpListener::bind((Host::ADDRESS, 5432)).unwrap()
}

/// Tests the `haproxy.cfg` that we ship, with the kernel setting that it asks for.
#[test]
fn haproxy_parts_with_a_host_that_is_gone_and_not_with_a_server_that_waits() {
    let story = std::thread::spawn(|| {
        leave_the_network();
        let host = Host::appear();
        let server = stand_in();
        let settings = include_str!("../../../docker/haproxy/haproxy.cfg");
        let setting = "net.ipv4.tcp_retries2=4";
        assert!(settings.contains(&format!("--sysctl {setting}")));
        let (name, value) = setting.split_once('=').unwrap();
        fs::write(format!("/proc/sys/{}", name.replace('.', "/")), value).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("haproxy.cfg");
        let here = format!(" {}:5432", Host::ADDRESS);
        fs::write(&file, settings.replace(" howdah1:5432", &here)).unwrap();
        let _proxy = beside(
            Command::new("/usr/sbin/haproxy")
                .arg("-db")
                .arg("-f")
                .arg(&file),
            &dir.path().join("log"),
        );
        let mut connected = None;
        server.set_nonblocking(true).unwrap();
        wait_until("the proxy leads to the server", TIMEOUT, || {
            let client = TcpStream::connect("127.0.0.1:5000").ok();
            let session = client.as_ref().and_then(|client| {
                client
                    .set_read_timeout(Some(Duration::from_millis(100)))
                    .unwrap();
                // HAProxy closes the connection if no server is available.
                let is_open = (&*client).read(&mut [0]).is_err();
                server.accept().ok().filter(|_| is_open)
            });
            connected = client.zip(session);
            connected.is_some()
        });
        let (client, (mut session, _)) = connected.unwrap();

        session.set_nonblocking(false).unwrap();
        client
            .set_write_timeout(Some(Duration::from_millis(500)))
            .unwrap();
        let mut sent = 0;
        while let Ok(count) = (&client).write(&[0; 65_536]) {
            sent += count;
        }
        // Wait longer than the proxy takes to give up on a lost host.
        client
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();
        let said = (&client).read(&mut [0]);
        assert_eq!(said.unwrap_err().kind(), ErrorKind::WouldBlock);
        let mut heard = vec![0; sent];
        session.read_exact(&mut heard).unwrap();

        host.vanish();
        (&client).write_all(b"Q").unwrap();
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        assert_eq!((&client).read(&mut [0]).unwrap_or_default(), 0);
    });
    story.join().unwrap();
}

const ADDRESS: &str = "10.77.0.100";

#[test]
fn debians_vip_manager_moves_the_address_to_each_leader() {
    let story = std::thread::spawn(|| {
        leave_the_network();
        let etcd = Etcd::start_with(&["--enable-v2=true"]);
        let mut cluster = Cluster::prepare(2);
        let mut managers = Vec::new();
        for (at, node) in cluster.nodes.iter_mut().enumerate() {
            // This vip-manager supports only etcd's v2 API, so the members must keep their state there.
            for (name, value) in [
                ("ETCD_HOST", format!("127.0.0.1:{}", etcd.port)),
                ("RAFT_SELF_ADDR", String::new()),
                ("RAFT_DATA_DIR", String::new()),
                ("RAFT_PASSWORD", String::new()),
                ("RAFT_PARTNER_ADDRS", String::new()),
            ] {
                node.environment.insert(format!("PATRONI_{name}"), value);
            }
            node.start();
            // Create a network interface for this member's machine.
            let card = &node.name;
            ip(&format!("link add {card} type veth peer name {card}-far"));
            ip(&format!("address add 10.77.0.{}/24 dev {card}", at + 1));
            ip(&format!("link set {card} up"));
            ip(&format!("link set {card}-far up"));
            let endpoint = format!("http://127.0.0.1:{}", etcd.port);
            managers.push(beside(
                Command::new("vip-manager")
                    .args(["--ip", ADDRESS, "--netmask", "32", "--interface", card])
                    .args(["--trigger-key", "/service/demo/leader"])
                    .args(["--trigger-value", card, "--dcs-endpoints", &endpoint]),
                &node.dir.join("vip-manager.log"),
            ));
        }
        cluster.await_healthy();
        let follows = |leader: usize| {
            wait_until("the leader alone has the address", TIMEOUT, || {
                let has = |at: usize| {
                    let card = &cluster.nodes[at].name;
                    ip(&format!("-o address show dev {card}")).contains(ADDRESS)
                };
                has(leader) && !has(1 - leader)
            });
        };
        let first = cluster.await_primary();
        follows(first);
        cluster.switchover(1 - first);
        cluster.await_healthy();
        follows(1 - first);
    });
    story.join().unwrap();
}
