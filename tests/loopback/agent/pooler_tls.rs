//! The router and the pooler in a cluster that admits only TLS, with clients that verify the certificate and list every member.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use rustls::{ClientConfig, RootCertStore};
use testkit::members::{Member as _, Members as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_postgres::{Client, NoTls};
use tokio_rustls::TlsConnector;

use crate::cluster::{Node, TIMEOUT, give, wait_until};
use crate::pooler::{client_of, connect, in_runtime, prepare};
use crate::port::free_port;

pub(crate) const SSL_REQUEST: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x2f";
const RULES: &str = "postgresql:
  pg_hba: [local all all trust, hostssl replication all all scram-sha-256, hostssl all all all scram-sha-256]
";

/// Writes a new certificate and its key into `dir`, and returns a client that trusts only that one.
pub(crate) fn issue(dir: &Path) -> TlsConnector {
    let made = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
    for (name, text) in [
        ("tls.crt", made.cert.pem()),
        ("tls.key", made.signing_key.serialize_pem()),
    ] {
        let path = dir.join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        give(&path);
    }
    let mut roots = RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(howdah_tls::provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    TlsConnector::from(Arc::new(config.with_no_client_auth()))
}

/// Logs in at the first of `ports` that is open. As in libpq, any later failure is final.
async fn log_in(ports: &[u16], tls: &TlsConnector) -> anyhow::Result<Client> {
    for port in ports {
        let Ok(mut stream) = TcpStream::connect(("127.0.0.1", *port)).await else {
            continue;
        };
        stream.set_nodelay(true)?;
        stream.write_all(SSL_REQUEST).await?;
        anyhow::ensure!(stream.read_u8().await? == b'S', "no TLS");
        let stream = tls.connect("localhost".try_into()?, stream).await?;
        let config = client_of(*port, "postgres", "super", "postgres");
        let (client, connection) = config.connect_raw(stream, NoTls).await?;
        tokio::spawn(connection);
        return Ok(client);
    }
    anyhow::bail!("no port is open")
}

/// Writes rows almost without a pause, and checks its connection before each transaction. Returns the errors of everything but those checks.
async fn write(
    ports: &[u16],
    tls: &TlsConnector,
    over: &AtomicBool,
    written: &AtomicUsize,
) -> Vec<String> {
    let (mut kept, mut errors) = (None::<Client>, Vec::new());
    while !over.load(Ordering::SeqCst) {
        let transaction = async {
            let client = match kept.take() {
                Some(client) if client.batch_execute("SELECT 1").await.is_ok() => client,
                _ => log_in(ports, tls).await?,
            };
            // This is the moment at which the end of the session would reach the application.
            tokio::time::sleep(Duration::from_millis(10)).await;
            for statement in ["BEGIN", "INSERT INTO rows DEFAULT VALUES", "COMMIT"] {
                client.batch_execute(statement).await?;
            }
            anyhow::Ok(client)
        };
        match transaction.await {
            Ok(client) => {
                kept = Some(client);
                written.fetch_add(1, Ordering::SeqCst);
            }
            Err(error) => errors.push(format!(
                "{} {ports:?}: {error:#}",
                howdah_support::clock::wall().0
            )),
        }
    }
    errors
}

/// Sets the flag on drop, so that a failed test does not wait for its clients for ever.
struct Finish<'a>(&'a AtomicBool);

impl Drop for Finish<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[test]
fn members_are_stopped_one_by_one_without_an_error_for_clients() {
    let (mut cluster, poolers) = prepare(3);
    let dir = cluster.nodes[0].dir.clone();
    let tls = issue(&dir);
    let file = dir.join("tls.yml");
    fs::write(&file, RULES).unwrap();
    let routers: Vec<u16> = cluster.nodes.iter().map(|_| free_port()).collect();
    for (node, port) in cluster.nodes.iter_mut().zip(&routers) {
        let (name, dir) = ("PATRONI_POSTGRESQL_LOCAL_PARAMETERS", dir.display());
        let with_tls =
            format!(", ssl: 'on', ssl_cert_file: '{dir}/tls.crt', ssl_key_file: '{dir}/tls.key'}}");
        let parameters = node.variables()[name].replace('}', &with_tls);
        node.environment.insert(name.to_owned(), parameters);
        (node.environment).insert(
            "PATRONI_ROUTER_LISTEN".to_owned(),
            format!("127.0.0.1:{port}"),
        );
        // The default of 2 s is too short for twelve busy clients on a slow machine.
        (node.environment).insert("PATRONI_DRAIN_TIMEOUT".to_owned(), "10".to_owned());
        node.file = Some(file.clone());
    }
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.await_healthy();
    let await_poolers = |tls: &TlsConnector| {
        wait_until("every pooler lets clients in", TIMEOUT, || {
            (poolers.iter()).all(|port| in_runtime(log_in(&[*port], tls)).is_ok())
        });
    };
    await_poolers(&tls);
    let plain = client_of(poolers[0], "postgres", "super", "postgres");
    let refusal = in_runtime(connect(&plain)).unwrap_err();
    assert_eq!(refusal.as_db_error().unwrap().message(), "SSL required");
    let leader = cluster.await_primary();
    cluster.nodes[leader].query("CREATE TABLE rows (id serial)");
    for node in &cluster.nodes {
        assert!(!node.log().contains("login failed"), "{}", node.log());
    }

    let (over, written) = (AtomicBool::new(false), AtomicUsize::new(0));
    let errors: Vec<String> = std::thread::scope(|scope| {
        let (over, written, tls) = (&over, &written, &tls);
        let finish = Finish(over);
        let mut clients = Vec::new();
        for ports in [&routers, &poolers] {
            for first in [0, 0, 1, 1, 2, 2] {
                let mut ports = ports.clone();
                ports.rotate_left(first);
                clients.push(scope.spawn(move || in_runtime(write(&ports, tls, over, written))));
            }
        }
        let goes_on = || {
            let enough = written.load(Ordering::SeqCst) + 100;
            wait_until("rows are written", TIMEOUT, || {
                written.load(Ordering::SeqCst) >= enough
            });
        };
        let replica = cluster.others(leader)[0];
        goes_on();
        assert!(cluster.nodes[replica].stop().success());
        cluster.nodes[replica].start();
        cluster.await_healthy();
        goes_on();
        assert!(cluster.nodes[leader].stop().success());
        goes_on();
        drop(finish);
        clients
            .into_iter()
            .flat_map(|client| client.join().unwrap())
            .collect()
    });
    assert_eq!(errors, Vec::<String>::new());
    let successor = cluster.await_other(leader, TIMEOUT);
    let rows = cluster.nodes[successor].query("SELECT count(*) FROM rows");
    assert_eq!(rows, written.into_inner().to_string());

    let renewed = issue(&dir);
    wait_until("the pooler has the renewed certificate", TIMEOUT, || {
        in_runtime(log_in(&[poolers[successor]], &renewed)).is_ok()
    });
}
