//! Runs the last release and this build through the same configurations, on a new cluster and on one that the release made. Whatever a user could
//! notice must be the same, or be named in the changelog.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use howdah_config::cluster_secret::ClusterSecret;
use testkit::members::{Member as _, Members as _};
use testkit::releases::last_program;

use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, as_database_user, give, wait_until};
use crate::etcd::Etcd;
use crate::restore::ctl;

const TODAY: &str = env!("CARGO_BIN_EXE_howdah");

/// What a user can see of a cluster. Each item is named as in the changelog, and has a value for each member.
type Facts = BTreeMap<String, BTreeMap<String, String>>;

/// Variables that replace the harness's. An empty one is removed.
type Variables = &'static [(&'static str, &'static str)];

/// Two members on a host, with lines of their own in pg_hba.conf, libpq's variables and a quiet logger.
const HOST: Variables = &[
    ("PATRONI_POSTGRESQL_PGPASS", ""),
    (
        "PATRONI_BOOTSTRAP_PG_HBA",
        "[local all app scram-sha-256, host replication replicator 127.0.0.1/32 md5, host all all 127.0.0.1/32 md5]",
    ),
    (
        "PATRONI_LOG_LOGGERS",
        "{'howdah::postgres::rewind': WARNING}",
    ),
    ("PGPASSFILE", "/remote/pgpass"),
    ("PGSERVICEFILE", "/dev/null"),
    ("PGSSLROOTCERT", "/remote/root.crt"),
    ("PGTZ", "UTC"),
];

/// One member with generated passwords, started as the image starts `postgres -c max_connections=50`.
const LONE: Variables = &[
    ("POSTGRES_PASSWORD", "super"),
    ("PATRONI_REPLICATION_PASSWORD", ""),
    ("PATRONI_POSTGRESQL_PARAMETERS_MAX_CONNECTIONS", "50"),
    ("HOWDAH_SERVER_OPTIONS", "max_connections"),
];

/// Two members in the production mode, with the certificates that the cluster issues.
const PRODUCTION: Variables = &[
    ("PATRONI_MEMBERS", "127.0.0.1"),
    ("PATRONI_ROUTER_LISTEN", "off"),
    ("PATRONI_ROUTER_REPLICA_LISTEN", "off"),
    ("PATRONI_SUPERUSER_PASSWORD", ""),
    ("PATRONI_REPLICATION_PASSWORD", ""),
    ("PATRONI_RAFT_PASSWORD", ""),
    ("PATRONI_APPLICATION_USERNAME", "app"),
    ("PATRONI_APPLICATION_PASSWORD", "app"),
];

fn start(node: &mut Node, program: &Path) {
    node.program = Some(vec![program.to_owned()]);
    node.start();
}

fn configure(cluster: &mut Cluster, variables: Variables) {
    for node in &mut cluster.nodes {
        let mut all = node.variables();
        all.extend(
            variables
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned())),
        );
        all.insert("HOME".to_owned(), node.dir.display().to_string());
        all.retain(|_, value| !value.is_empty());
        node.environment = all;
    }
}

fn stop(cluster: &mut Cluster) {
    let leader = cluster.await_primary();
    for at in cluster.others(leader).into_iter().chain([leader]) {
        assert!(cluster.nodes[at].stop().success());
        fs::remove_file(cluster.nodes[at].dir.join("log")).unwrap();
    }
}

fn wipe(cluster: &Cluster) {
    for node in &cluster.nodes {
        fs::remove_dir_all(&node.dir).unwrap();
        fs::create_dir(&node.dir).unwrap();
        give(&node.dir);
    }
}

fn facts(cluster: &Cluster) -> Facts {
    facts_by(cluster, Node::query)
}

fn facts_by(cluster: &Cluster, query: fn(&Node, &str) -> String) -> Facts {
    cluster.await_healthy();
    let mut facts = Facts::new();
    for node in &cluster.nodes {
        let mut note = |item: &str, value: &str| {
            facts
                .entry(item.to_owned())
                .or_default()
                .insert(node.name.clone(), value.to_owned());
        };
        wait_until(
            "the settings for a change of leader are withdrawn",
            TIMEOUT,
            || {
                query(
                    node,
                    "SELECT current_setting('wal_init_zero'), current_setting('max_standby_streaming_delay')",
                ) == "on|30s"
            },
        );
        // A primary has `recovery_end_command` only if it was promoted, whichever release it is of.
        let settings = query(
            node,
            "SELECT name, setting FROM pg_settings WHERE source <> 'client' AND context <> 'internal'
             AND (name <> 'recovery_end_command' OR pg_is_in_recovery())",
        );
        let environment = format!(
            "/proc/{}/environ",
            node.postmaster().unwrap().as_raw_nonzero()
        );
        let environment = fs::read_to_string(environment).unwrap();
        let settings = settings.lines().filter_map(|line| line.split_once('|'));
        for (name, value) in
            settings.chain(environment.split('\0').filter_map(|it| it.split_once('=')))
        {
            note(name, value);
        }
        note(
            "pg_hba.conf",
            &query(
                node,
                "SELECT type, database, user_name, address, auth_method FROM pg_hba_file_rules ORDER BY line_number",
            ),
        );
        note(
            "log.loggers",
            &node.log().contains("Local timeline=").to_string(),
        );
        for entry in fs::read_dir(&node.dir).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            match name.as_str() {
                "pgpass" => note(&name, &fs::read_to_string(node.dir.join(&name)).unwrap()),
                _ if name.starts_with("pgpass-") => note("pgpass-…", "a file"),
                _ => note(&name, "a file"),
            }
        }
    }
    facts
}

/// The facts of a cluster that the release made, of that cluster after an update, and of a new one.
fn on_a_host(released: &Path) -> [Facts; 3] {
    let etcd = Etcd::start();
    let (mut cluster, _wires) = Cluster::prepare_over(&etcd, 2);
    configure(&mut cluster, HOST);
    let run = |cluster: &mut Cluster, program: &Path, first: usize| {
        start(&mut cluster.nodes[first], program);
        cluster.await_healthy();
        start(&mut cluster.nodes[1 - first], program);
        cluster.await_healthy();
        if first == 0 {
            cluster.switchover(1);
        }
        let found = facts(cluster);
        stop(cluster);
        found
    };
    let (before, updated) = (
        run(&mut cluster, released, 0),
        run(&mut cluster, Path::new(TODAY), 1),
    );
    wipe(&cluster);
    let other = Etcd::start();
    let wire = other.wire();
    for node in &mut cluster.nodes {
        node.environment.insert(
            "PATRONI_ETCD3_PROXY".to_owned(),
            format!("http://127.0.0.1:{}", wire.port),
        );
    }
    [before, updated, run(&mut cluster, Path::new(TODAY), 0)]
}

/// Like [`on_a_host`], for a lone member whose user raises `max_connections`, and opens the volume to everybody before the update.
fn alone(released: &Path) -> [Facts; 3] {
    let mut cluster = Cluster::prepare(1);
    configure(&mut cluster, LONE);
    let run = |cluster: &mut Cluster, program: &Path| {
        start(&mut cluster.nodes[0], program);
        let found = facts(cluster);
        stop(cluster);
        found
    };
    let create = |cluster: &mut Cluster, program: &Path| {
        start(&mut cluster.nodes[0], program);
        cluster.await_healthy();
        cluster.configure(r#"{"postgresql": {"parameters": {"max_connections": 300}}}"#);
        let cache = cluster.nodes[0].data().join("patroni.dynamic.json");
        wait_until("the member has the value", TIMEOUT, || {
            fs::read_to_string(&cache).is_ok_and(|it| it.contains(":300"))
        });
        stop(cluster);
        run(cluster, program)
    };
    let before = create(&mut cluster, released);
    let opened = Command::new("chmod")
        .args(["-R", "777"])
        .arg(&cluster.nodes[0].dir)
        .status();
    assert!(opened.unwrap().success());
    let updated = run(&mut cluster, Path::new(TODAY));
    assert_eq!(updated["max_connections"], before["max_connections"]);
    wipe(&cluster);
    [before, updated, create(&mut cluster, Path::new(TODAY))]
}

/// Like [`on_a_host`], in the production mode. The members are updated one at a time, so each release has to accept the other's certificates.
fn in_production(released: &Path) -> [Facts; 3] {
    let (mut cluster, _poolers) = crate::pooler::prepare(2);
    let secret = ClusterSecret::generate();
    for node in &mut cluster.nodes {
        let own = [
            ("SECRET", secret.to_string()),
            ("RAFT_BIND_ADDR", format!("127.0.0.1:{}", node.raft)),
            // The same member leads each time.
            ("TAGS_NOFAILOVER", (node.name != "n1").to_string()),
        ];
        (node.environment).extend(own.map(|(name, value)| (format!("PATRONI_{name}"), value)));
    }
    configure(&mut cluster, PRODUCTION);
    let settled = |cluster: &Cluster| {
        wait_until("the standby is synchronous", TIMEOUT, || {
            cluster.nodes[0].is_primary() && cluster.nodes[1].status_of("/quorum") == Some(200)
        });
        cluster.await_healthy();
    };
    let observe = |cluster: &Cluster| {
        settled(cluster);
        let mut found = facts_by(cluster, over_the_socket);
        // The first is a process ID, and the second needs the variables of `HOST`.
        found.retain(|item, _| item != "HOWDAH_GUARD_PID" && item != "log.loggers");
        let leader = &cluster.nodes[0];
        let mut note = |item: &str, value| {
            found.insert(item.to_owned(), [(leader.name.clone(), value)].into())
        };
        note(
            "pg_ident.conf",
            over_the_socket(
                leader,
                "SELECT map_name, sys_name, pg_username FROM pg_ident_file_mappings ORDER BY line_number",
            ),
        );
        note(
            "pg_roles",
            over_the_socket(
                leader,
                "SELECT rolname, rolsuper, rolcanlogin, rolreplication FROM pg_roles ORDER BY 1",
            ),
        );
        let (_, dynamic) = leader.ask("GET", "/config", "").unwrap();
        let dynamic: BTreeMap<String, serde_json::Value> = serde_json::from_str(&dynamic).unwrap();
        // PostgreSQL's own settings are among the facts already.
        for (name, value) in dynamic.iter().filter(|(name, _)| *name != "postgresql") {
            note(name, value.to_string());
        }
        found
    };
    let create = |cluster: &mut Cluster, program: &Path| {
        cluster
            .nodes
            .iter_mut()
            .for_each(|node| start(node, program));
        observe(cluster)
    };
    let before = create(&mut cluster, released);
    for node in [1, 0] {
        assert!(cluster.nodes[node].stop().success());
        start(&mut cluster.nodes[node], Path::new(TODAY));
        settled(&cluster);
    }
    let updated = observe(&cluster);
    cluster.nodes.iter_mut().for_each(Node::kill);
    wipe(&cluster);
    [before, updated, create(&mut cluster, Path::new(TODAY))]
}

/// Runs SQL as the superuser, who has no password in the production mode.
fn over_the_socket(node: &Node, statement: &str) -> String {
    let address = format!(
        "host={} port={} user=postgres",
        node.dir.display(),
        node.port
    );
    let mut psql = Command::new(format!("{PROGRAMS}/psql"));
    psql.args(["-XwAt", &address, "-c", statement])
        .current_dir("/");
    let output = as_database_user(&mut psql).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Whether the changelog's section for this version names the item.
fn is_announced(item: &str) -> bool {
    let mut sections = include_str!("../../../CHANGELOG.md").split("\n## ");
    let own = sections.find(|it| it.starts_with(env!("CARGO_PKG_VERSION")));
    own.unwrap().contains(&format!("`{item}`"))
}

fn differs_only_as_announced(setup: fn(&Path) -> [Facts; 3]) {
    let [before, updated, new] = setup(&last_program());
    let mut differences = BTreeMap::new();
    for today in [&updated, &new] {
        for item in before.keys().chain(today.keys()) {
            let (was, is) = (before.get(item), today.get(item));
            if was != is && !is_announced(item) {
                differences.insert(item, format!("{item}: {was:?}\n  is {is:?}\n"));
            }
        }
    }
    let differences: String = differences.into_values().collect();
    assert!(differences.is_empty(), "\n{differences}");
}

#[test]
fn members_on_hosts_differ_only_as_announced() {
    differs_only_as_announced(on_a_host);
}

#[test]
fn a_lone_member_differs_only_as_announced() {
    differs_only_as_announced(alone);
}

#[test]
fn the_production_mode_differs_only_as_announced() {
    differs_only_as_announced(in_production);
}

#[test]
fn different_builds_are_named_until_the_update_is_done() {
    let released = last_program();
    // The line is like `howdah 0.4.0 (speaks Patroni 4.1.5) commit 0123abcd`.
    let build_of = |program: &Path| {
        let line = Command::new(program).arg("--version").output().unwrap();
        let line = String::from_utf8(line.stdout).unwrap();
        let (version, commit) = line.trim().split_once(") commit ").unwrap();
        let known = Command::new("git")
            .args(["cat-file", "-e", commit])
            .status();
        assert!(known.unwrap().success(), "{line}");
        format!("{} commit {commit}", version.split(' ').nth(1).unwrap())
    };

    let mut cluster = Cluster::prepare(2);
    cluster.nodes[1].environment = cluster.nodes[1].variables();
    cluster.nodes[0].start();
    start(&mut cluster.nodes[1], &released);
    cluster.await_healthy();
    let said = ctl(&cluster.nodes[0], &["check"]).unwrap_err();
    let builds = format!(
        "({} on n2; {} on n1)",
        build_of(&released),
        build_of(Path::new(TODAY))
    );
    assert!(said.contains(&builds), "{said}");

    assert!(cluster.nodes[1].stop().success());
    start(&mut cluster.nodes[1], Path::new(TODAY));
    cluster.await_healthy();
    let said = ctl(&cluster.nodes[0], &["check"]).unwrap_err();
    assert!(
        said.contains("api-tls") && !said.contains("different builds"),
        "{said}"
    );
}
