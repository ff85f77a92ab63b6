//! For generated files of rules, the router and the pooler answer each address as PostgreSQL's own port does.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::LazyLock;
use std::time::Duration;

use howdah_support::clock;
use howdah_support::network::Network;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use testkit::members::{Member as _, Members as _};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio_postgres::NoTls;
use tokio_rustls::TlsConnector;

use crate::cluster::{Cluster, Node};
use crate::network::{ip, leave_the_network};
use crate::pooler::{self, client_of, in_runtime, prepare_with_defaults};
use crate::pooler_tls::{SSL_REQUEST, issue};
use crate::port::free_port;
use crate::restore::ctl;

const MEMBER: &str = "10.9.0.1";
const CLIENTS: [&str; 3] = ["10.9.0.2", "10.9.1.1", "10.9.2.1"];
const ADDRESSES: [&str; 9] = [
    "all",
    "samenet",
    "10.9.0.0/16",
    "10.9.0.0/24",
    "10.9.0.0/24",
    "10.9.0.1/32",
    "10.9.0.0/23",
    "10.9.1.1/32",
    "10.9.2.0/24",
];
/// Each list of a rule. `ann` is in the group `staff`, and the database `ann` has the name of a role.
const DATABASES: [&str; 8] = [
    "all",
    "all",
    "shop",
    "shop,ann",
    "replication",
    "all,replication",
    "sameuser",
    "samerole",
];
const ROLES: [&str; 7] = ["all", "all", "ann", "bob", "+staff", "@listed", "\"all\""];
/// A role with a database, or with none for physical replication.
type Login = (&'static str, Option<&'static str>);
const LOGINS: [Login; 10] = [
    ("ann", Some("shop")),
    ("ann", Some("ann")),
    ("ann", None),
    ("bob", Some("shop")),
    ("bob", Some("bob")),
    ("bob", None),
    ("all", Some("shop")),
    ("all", Some("all")),
    ("all", None),
    ("eve", Some("postgres")),
];
/// Admits the agent and the pooler's lookups.
const OWN_RULES: &str = "local all all trust\nhost all,replication postgres,replicator 127.0.0.1/32 trust\nhost all howdah_pooler 10.9.0.1/32 md5\n";
/// The pooler names its directory after its port, so tests that run at once need different ones.
static POOLER: LazyLock<u16> = LazyLock::new(free_port);
const FILES: usize = 5;
/// How long the router and the pooler may take to follow a reload.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(12);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Answer {
    Refused,
    Password,
    Trusted,
}

struct Line {
    kind: &'static str,
    address: &'static str,
    method: &'static str,
    text: String,
}

fn generate(random: &mut StdRng) -> Vec<Line> {
    let lines = (0..random.random_range(2..6)).map(|_| {
        let mut pick = |from: &[&'static str]| *from.choose(random).unwrap();
        let kind = pick(&["host", "host", "host", "hostssl", "hostnossl"]);
        let (databases, roles, address) = (pick(&DATABASES), pick(&ROLES), pick(&ADDRESSES));
        let method = pick(&["md5", "scram-sha-256", "scram-sha-256", "trust", "reject"]);
        let text = format!("{kind} {databases} {roles} {address} {method}\n");
        Line {
            kind,
            address,
            method,
            text,
        }
    });
    lines.collect()
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

async fn open(
    from: &str,
    port: u16,
    tls: Option<&TlsConnector>,
) -> anyhow::Result<Box<dyn Stream>> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddr::new(from.parse()?, 0))?;
    let mut stream = socket
        .connect(SocketAddr::new(MEMBER.parse()?, port))
        .await?;
    stream.set_nodelay(true)?;
    let Some(tls) = tls else {
        return Ok(Box::new(stream));
    };
    stream.write_all(SSL_REQUEST).await?;
    anyhow::ensure!(stream.read_u8().await? == b'S', "no TLS");
    Ok(Box::new(
        tls.connect("localhost".try_into()?, stream).await?,
    ))
}

/// What a port asks of a login, by its first answer.
async fn ask(from: &str, port: u16, tls: Option<&TlsConnector>, (role, database): Login) -> Answer {
    let asking = async {
        let mut stream = open(from, port, tls).await?;
        let target = database.map_or("replication\0true".to_owned(), |it| {
            format!("database\0{it}")
        });
        let packet = format!("\0\x03\0\0user\0{role}\0{target}\0\0");
        let length = u32::try_from(packet.len() + 4)?.to_be_bytes();
        stream
            .write_all(&[&length, packet.as_bytes()].concat())
            .await?;
        let mut head = [0; 9];
        stream.read_exact(&mut head).await?;
        anyhow::Ok(match head {
            [b'R', .., 0] => Answer::Trusted,
            [b'R', ..] => Answer::Password,
            _ => Answer::Refused,
        })
    };
    asking.await.unwrap_or(Answer::Refused)
}

/// The pooler logs in to the server only for a statement.
async fn pooler_serves(from: &str, tls: Option<&TlsConnector>, role: &str, database: &str) -> bool {
    let serving = async {
        let stream = open(from, *POOLER, tls).await?;
        let (client, connection) = client_of(*POOLER, role, "secret", database)
            .connect_raw(stream, NoTls)
            .await?;
        tokio::spawn(connection);
        anyhow::Ok(client.batch_execute("SELECT 1").await?)
    };
    let served = tokio::time::timeout(Duration::from_secs(1), serving).await;
    served.is_ok_and(|it| it.is_ok())
}

/// The answers of PostgreSQL's own port, by address, use of TLS and login.
type Truth = BTreeMap<(&'static str, bool, Login), Answer>;

async fn truth(port: u16, tls: Option<&TlsConnector>) -> Truth {
    let mut truth = Truth::new();
    for from in CLIENTS.into_iter().chain([MEMBER]) {
        for tls in [None].into_iter().chain(tls.map(Some)) {
            for login in LOGINS {
                truth.insert(
                    (from, tls.is_some(), login),
                    ask(from, port, tls, login).await,
                );
            }
        }
    }
    truth
}

#[derive(Debug, Default)]
struct Comparison {
    faults: Vec<String>,
    /// Logins that the router admits more easily than the server, which `patronictl check` must report.
    leaks: Vec<String>,
    /// How many logins had to be admitted, and how many had to be refused although the server admits them from the member's address.
    admitted: usize,
    refused: usize,
}

async fn compare(lines: &[Line], truth: &Truth, tls: Option<&TlsConnector>) -> Comparison {
    let mut found = Comparison::default();
    for (&(from, has_tls, login), &direct) in truth.iter().filter(|it| it.0.0 != MEMBER) {
        let of_member = truth[&(MEMBER, has_tls, login)];
        let refuses_all = LOGINS
            .iter()
            .all(|it| truth[&(from, has_tls, *it)] == Answer::Refused);
        let covers = |it: &&Line| {
            let network = it
                .address
                .replace("samenet", "10.9.0.0/24")
                .replace("all", "0.0.0.0/0");
            it.kind != "hostnossl"
                && Network::parse(&network)
                    .unwrap()
                    .contains(from.parse::<Ipv4Addr>().unwrap().into())
        };
        let is_rejected_first = has_tls
            && lines
                .iter()
                .find(covers)
                .is_some_and(|it| it.method == "reject");
        let is_due = direct == Answer::Password && of_member == Answer::Password;
        found.admitted += usize::from(is_due);
        found.refused += usize::from(direct == Answer::Refused && of_member != Answer::Refused);
        let used = tls.filter(|_| has_tls);
        let told = |port| {
            format!("{login:?} from {from} at {port}, TLS {has_tls}, the server: {direct:?}")
        };
        for port in [5000, 5001] {
            let routed = ask(from, port, used, login).await;
            let is_easier = matches!(
                (direct, routed),
                (Answer::Refused, Answer::Password | Answer::Trusted)
                    | (Answer::Password, Answer::Trusted)
            );
            if is_easier && has_tls && !refuses_all {
                found.leaks.push(told(port));
            } else if is_easier || is_due && !is_rejected_first && routed != Answer::Password {
                found
                    .faults
                    .push(format!("{}, the router: {routed:?}", told(port)));
            }
        }
        // The pooler of a server with TLS requires it. A login that the server refuses from the member's address would only wait there.
        if let (role, Some(database)) = login
            && has_tls == tls.is_some()
            && of_member != Answer::Refused
            && pooler_serves(from, used, role, database).await != (direct != Answer::Refused)
        {
            found
                .faults
                .push(format!("{}, the pooler differs", told(*POOLER)));
        }
    }
    found
}

fn start(has_tls: bool) -> (Cluster, Option<TlsConnector>) {
    // The first call may download PgBouncer.
    pooler::program();
    leave_the_network();
    ip("link add near type veth peer name far");
    ip(&format!("address add {MEMBER}/24 dev near"));
    ip("link set near up");
    // Clients can then connect from any of these addresses, which no interface has.
    ip("route add local 10.9.0.0/16 dev lo");
    ip(&format!("route add local {} dev lo", CLIENTS[0]));
    let (mut cluster, _) = prepare_with_defaults(1);
    let node = &mut cluster.nodes[0];
    let tls = has_tls.then(|| issue(&node.dir));
    let (port, dir) = (node.port, node.dir.display());
    let (certificate, key) = (format!("'{dir}/tls.crt'"), format!("'{dir}/tls.key'"));
    let mut server = node.variables()["PATRONI_POSTGRESQL_LOCAL_PARAMETERS"].clone();
    let mut pooler = "{server_login_retry: 0}".to_owned();
    if has_tls {
        server = server.replace(
            '}',
            &format!(", ssl: 'on', ssl_cert_file: {certificate}, ssl_key_file: {key}}}"),
        );
        pooler = pooler.replace('}', &format!(", client_tls_sslmode: require, client_tls_cert_file: {certificate}, client_tls_key_file: {key}}}"));
    }
    for (name, value) in [
        ("POSTGRESQL_LISTEN", format!("127.0.0.1,{MEMBER}:{port}")),
        ("POSTGRESQL_CONNECT_ADDRESS", format!("{MEMBER}:{port}")),
        ("POSTGRESQL_LOCAL_PARAMETERS", server),
        ("ROUTER_LISTEN", "0.0.0.0:5000".to_owned()),
        ("ROUTER_REPLICA_LISTEN", "0.0.0.0:5001".to_owned()),
        ("POOLER_LISTEN", format!("0.0.0.0:{}", *POOLER)),
        ("POOLER_PARAMETERS", pooler),
    ] {
        node.environment.insert(format!("PATRONI_{name}"), value);
    }
    node.start();
    cluster.await_primary();
    let node = &cluster.nodes[0];
    for role in ["ann", "bob", "eve", "\"all\""] {
        node.query(&format!(
            "CREATE ROLE {role} LOGIN REPLICATION PASSWORD 'secret'"
        ));
    }
    node.query("CREATE ROLE staff ROLE ann");
    for database in ["shop", "ann", "bob", "\"all\""] {
        node.query(&format!("CREATE DATABASE {database}"));
    }
    std::fs::write(node.data().join("listed"), "bob\n").unwrap();
    (cluster, tls)
}

/// Returns once the server has read the file, whether or not it has loaded it.
fn reload(node: &Node, rules: &str) {
    let before = node.query("SELECT pg_conf_load_time()");
    std::fs::write(
        node.data().join("pg_hba.conf"),
        format!("{OWN_RULES}{rules}"),
    )
    .unwrap();
    node.query("SELECT pg_reload_conf()");
    crate::cluster::wait_until("the server has reloaded", FOLLOW_TIMEOUT, || {
        node.query("SELECT pg_conf_load_time()") != before
    });
}

fn agrees_with_the_server(has_tls: bool) {
    let (cluster, tls) = start(has_tls);
    let (node, tls, mut random) = (&cluster.nodes[0], tls.as_ref(), super::generator());
    let (mut files, mut admitted, mut refused) = (0, 0, 0);
    while files < FILES || admitted == 0 || refused == 0 {
        let lines = generate(&mut random);
        let text = String::from_iter(lines.iter().map(|it| it.text.as_str()));
        reload(node, &text);
        let truth = in_runtime(truth(node.port, tls));
        // If the server refuses the member's address, the router cannot admit anybody, whatever it does.
        if !truth
            .iter()
            .any(|it| it.0.0 == MEMBER && *it.1 != Answer::Refused)
        {
            continue;
        }
        let until = clock::now() + FOLLOW_TIMEOUT;
        let found = loop {
            let found = in_runtime(compare(&lines, &truth, tls));
            if found.faults.is_empty() {
                break found;
            }
            assert!(clock::now() < until, "{text}{}", found.faults.join("\n"));
        };
        // A leak may still be one of the previous file.
        let mut leaks = found.leaks;
        while !leaks.is_empty() {
            let said = ctl(node, &["check"]).unwrap_err();
            if said.contains("client-addresses") {
                break;
            }
            assert!(clock::now() < until, "{text}{}\n{said}", leaks.join("\n"));
            leaks = in_runtime(compare(&lines, &truth, tls)).leaks;
        }
        (files, admitted, refused) = (
            files + 1,
            admitted + found.admitted,
            refused + found.refused,
        );
    }
    println!("{files} files, {admitted} logins to admit, {refused} to refuse");
}

#[test]
fn the_ports_agree_with_the_server_without_tls() {
    agrees_with_the_server(false);
}

#[test]
fn the_ports_agree_with_the_server_with_tls() {
    agrees_with_the_server(true);
}

#[test]
fn a_file_counts_only_once_the_server_has_loaded_it() {
    let (cluster, _) = start(false);
    let node = &cluster.nodes[0];
    let admitted = || {
        CLIENTS.map(|from| {
            let routed = in_runtime(ask(from, 5000, None, LOGINS[0])) == Answer::Password;
            (routed, in_runtime(pooler_serves(from, None, "ann", "shop")))
        })
    };
    let (yes, no) = ((true, true), (false, false));
    let await_admitted = |wanted| {
        crate::cluster::wait_until("the ports follow the rules", FOLLOW_TIMEOUT, || {
            admitted() == wanted
        });
    };
    reload(node, "host all all 10.9.0.0/23 md5\n");
    await_admitted([yes, yes, no]);
    node.await_log("add `host all all 10.9.2.1/32 scram-sha-256`");

    let others = "host all all 10.9.1.0/24 reject\nhost all all 10.9.0.0/16 md5\n";
    reload(node, &format!("{others}host all all all mistyped\n"));
    let until = clock::now() + Duration::from_secs(4);
    while clock::now() < until {
        assert_eq!(admitted(), [yes, yes, no]);
    }
    reload(node, others);
    await_admitted([yes, no, yes]);
}

#[test]
fn a_member_whose_server_is_down_follows_the_file_and_admits_nobody_on_a_guess() {
    let (cluster, _) = start(false);
    let node = &cluster.nodes[0];
    reload(node, "host all all 10.9.0.0/16 md5\n");
    let is_admitted = || in_runtime(ask(CLIENTS[1], 5000, None, LOGINS[0])) == Answer::Password;
    crate::cluster::wait_until("the client is admitted", FOLLOW_TIMEOUT, is_admitted);
    node.query("ALTER SYSTEM SET shared_preload_libraries = missing");
    ctl(node, &["restart", "demo", "--force", "--timeout", "2"]).ok();
    node.await_log("could not access file \"missing\"");
    for (rule, reason) in [
        (
            "host all all 10.9.1.0/24 reject",
            "line 4 of pg_hba.conf rejects",
        ),
        (
            "host all all app.invalid md5",
            "whom line 4 of pg_hba.conf admits",
        ),
    ] {
        std::fs::write(
            node.data().join("pg_hba.conf"),
            format!("{OWN_RULES}{rule}\n"),
        )
        .unwrap();
        crate::cluster::wait_until("the router gives its reason", FOLLOW_TIMEOUT, || {
            let asking = async {
                tokio::time::timeout(
                    Duration::from_secs(1),
                    ask(CLIENTS[1], 5000, None, LOGINS[0]),
                )
                .await
            };
            in_runtime(asking) == Ok(Answer::Refused) && node.log().contains(reason)
        });
    }
}
