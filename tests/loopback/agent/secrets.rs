//! Secrets and certificates: where they stay, and what happens when they change.

use std::fs;
use std::process::Command;

use howdah_config::cluster_secret::ClusterSecret;
use testkit::members::{Member as _, Members as _};

use crate::backups::{at, repository};
use crate::cluster::{Cluster, TIMEOUT, give, short_lease, wait_until};
use crate::copies::copy_of;
use crate::production::is_served;
use crate::restore::ctl;

const APPLICATION: [(&str, &str); 2] = [
    ("PATRONI_APPLICATION_USERNAME", "app"),
    ("PATRONI_APPLICATION_PASSWORD", "app"),
];

#[test]
fn patronictl_leaves_no_key_behind() {
    let printed = Command::new(env!("CARGO_BIN_EXE_howdah"))
        .args(["ctl", "certificate"])
        .env_clear()
        .env("PATRONI_MEMBERS", "db1.example.com")
        .env("PATRONI_SECRET", ClusterSecret::generate())
        .output()
        .unwrap();
    let authority = String::from_utf8(printed.stdout).unwrap();
    assert!(
        authority.starts_with("-----BEGIN CERTIFICATE-----"),
        "{:?}",
        printed.stderr
    );
    for directory in fs::read_dir("/dev/shm").unwrap().flatten() {
        let left = fs::read_to_string(directory.path().join("authorities.crt"));
        assert!(
            !left.is_ok_and(|it| it.trim() == authority.trim()),
            "{directory:?}"
        );
    }
}

#[test]
fn a_production_cluster_records_no_password_and_its_ordinary_copy_admits_clients() {
    let (dir, secret) = (repository(), ClusterSecret::generate());
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    let store = format!("127.0.0.1:{}", node.raft);
    let variables = [
        ("PATRONI_MEMBERS", "127.0.0.1"),
        ("PATRONI_SECRET", &secret),
        ("PATRONI_RAFT_BIND_ADDR", &store),
        ("PATRONI_RAFT_PARTNER_ADDRS", &store),
        ("PATRONI_ROUTER_LISTEN", "off"),
        ("PATRONI_ROUTER_REPLICA_LISTEN", "off"),
        ("PATRONI_POOLER_LISTEN", "off"),
        ("PATRONI_SUPERUSER_PASSWORD", ""),
        ("PATRONI_REPLICATION_PASSWORD", ""),
        at(dir.path()),
    ];
    let variables = variables.iter().chain(&APPLICATION);
    node.environment
        .extend(variables.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
    node.start();
    node.await_backups(&["full"]);

    let query = |statement| ctl(node, &["query", "-U", "postgres", "-c", statement]).unwrap();
    node.await_log("created the extension pg_stat_statements");
    // A session of `patronictl query` has the settings of any other client.
    query("CREATE ROLE reader PASSWORD 'confidential'");
    query("SELECT count(*) FROM pg_database");
    let recorded = query("SELECT query FROM pg_stat_statements");
    assert!(
        recorded.contains("count(*) FROM pg_database") && !recorded.contains("confidential"),
        "{recorded}"
    );

    let mut search = Command::new("grep");
    search
        .args(["-rl", "-e", "PRIVATE KEY", "-e", &secret])
        .arg(&node.dir);
    assert_eq!(
        String::from_utf8(search.output().unwrap().stdout).unwrap(),
        ""
    );

    let copy = copy_of(dir.path(), "copy", &[]);
    let copy = &copy.nodes[0];
    wait_until(
        "the copy admits the superuser's password",
        TIMEOUT * 4,
        || copy.is_primary() && copy.sql("SELECT 1").is_ok(),
    );
    let mut psql = Command::new(format!("{}/psql", crate::cluster::PROGRAMS));
    psql.arg(format!("postgresql://app:app@127.0.0.1:{}/app", copy.port));
    assert_eq!(
        psql.args(["-wXAtc", "SELECT 1"]).output().unwrap().stdout,
        b"1\n"
    );
}

#[test]
fn a_former_leader_with_a_wrong_secret_is_not_ready() {
    short_lease();
    let mut cluster = Cluster::start(3);
    let old = cluster.await_primary();
    cluster.nodes[old].kill();
    cluster.await_other(old, TIMEOUT);
    let node = &mut cluster.nodes[old];
    node.environment
        .insert("PATRONI_RAFT_PASSWORD".to_owned(), "another".to_owned());
    node.start();
    wait_until("it serves reads", TIMEOUT, || {
        node.status_of("/replica") == Some(200)
    });
    assert_eq!(node.status_of("/readiness"), Some(503));
}

#[test]
fn postgresql_presents_a_renewed_certificate_outside_the_production_mode() {
    let cluster = Cluster::start_with(1, &APPLICATION);
    let node = &cluster.nodes[0];
    let install = |name: &str| {
        let mut wanted = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        wanted
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = wanted.self_signed(&key).unwrap().pem();
        fs::write(node.dir.join(name), &certificate).unwrap();
        let file = tempfile::NamedTempFile::new_in(&node.dir).unwrap();
        fs::write(&file, certificate + &key.serialize_pem()).unwrap();
        give(file.path());
        file.persist(node.dir.join("server.pem")).unwrap();
    };
    install("first");
    cluster.configure(r#"{"postgresql": {"parameters": {"ssl": "on", "ssl_cert_file": "../server.pem", "ssl_key_file": "../server.pem"}}}"#);
    let presents = |name: &str| is_served(node.port, &node.dir.join(name));
    wait_until("the first certificate is presented", TIMEOUT, || {
        presents("first")
    });
    node.await_log("uses its current TLS files");
    let server = node.postmaster();
    install("second");
    wait_until("the renewed one is presented", TIMEOUT, || {
        presents("second")
    });
    assert_eq!(node.postmaster(), server);
}
