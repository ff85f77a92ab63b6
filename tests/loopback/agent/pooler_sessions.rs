//! What the pooler's clients get of each other, and what they leave to everybody else.

use std::fs;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use futures_util::future::join_all;
use testkit::members::{Member as _, Members as _};
use tokio_postgres::Client;

use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, give, wait_until};
use crate::pooler::{await_pooler, client_of, connect, in_runtime, prepare};
use crate::restore::ctl;

const LEAK_WARNING: &str = "does not reset server connections between clients";

fn set(node: &mut Node, variable: &str, value: &str) {
    (node.environment).insert(format!("PATRONI_{variable}"), value.to_owned());
}

fn start_one(variables: &[(&str, &str)]) -> (Cluster, u16) {
    let (mut cluster, ports) = prepare(1);
    for (variable, value) in variables {
        set(&mut cluster.nodes[0], variable, value);
    }
    cluster.nodes[0].start();
    cluster.await_healthy();
    (cluster, ports[0])
}

fn restart(cluster: &mut Cluster) {
    cluster.nodes[0].stop();
    cluster.nodes[0].start();
    cluster.await_healthy();
}

async fn text(client: &Client, query: &str) -> String {
    client.query_one(query, &[]).await.unwrap().get(0)
}

/// What a client finds of the session state of the one before it.
fn left_behind(port: u16) -> String {
    let config = client_of(port, "postgres", "super", "postgres");
    in_runtime(async {
        let [first, second] = [
            connect(&config).await.unwrap(),
            connect(&config).await.unwrap(),
        ];
        let state = "SET app.tenant = 'a'; SELECT pg_advisory_lock(1); LISTEN jobs; CREATE TEMP TABLE IF NOT EXISTS mine (); \
                     CLOSE ALL; DECLARE held CURSOR WITH HOLD FOR SELECT 1; SET ROLE pg_monitor";
        first.batch_execute(state).await.unwrap();
        let found = "SELECT concat_ws(' ', nullif(current_setting('app.tenant', true), ''), nullif(current_user, 'postgres'), \
                     (SELECT 'lock' FROM pg_locks WHERE locktype = 'advisory'), (SELECT pg_listening_channels()), \
                     to_regclass('mine'), (SELECT name FROM pg_cursors WHERE is_holdable))";
        let found = text(&second, found).await;
        second.batch_execute("RESET ROLE").await.unwrap();
        found
    })
}

#[test]
fn nothing_of_one_client_reaches_the_next_unless_the_user_declines() {
    let (mut cluster, port) = start_one(&[("POOLER_SIZE", "1")]);
    await_pooler(port);
    assert_eq!(left_behind(port), "");
    let config = client_of(port, "postgres", "super", "postgres");
    in_runtime(async {
        let client = connect(&config).await.unwrap();
        let named =
            "SELECT pg_backend_pid() || ' ' || max(prepare_time) FROM pg_prepared_statements";
        let named = client.prepare(named).await.unwrap();
        let prepared = async || {
            client
                .query_one(&named, &[])
                .await
                .unwrap()
                .get::<_, String>(0)
        };
        assert_eq!(prepared().await, prepared().await);

        client
            .batch_execute("PREPARE mine AS SELECT 1")
            .await
            .unwrap();
        let other = connect(&config).await.unwrap();
        let refusal = other.batch_execute("EXECUTE mine").await.unwrap_err();
        assert_eq!(refusal.code().unwrap().code(), "26000", "{refusal:?}");
    });
    assert!(!cluster.nodes[0].log().contains(LEAK_WARNING));

    set(
        &mut cluster.nodes[0],
        "POOLER_PARAMETERS",
        "{pool_mode: transaction, server_reset_query_always: 0}",
    );
    restart(&mut cluster);
    await_pooler(port);
    assert_eq!(left_behind(port), "a pg_monitor lock jobs mine held");
    cluster.nodes[0].await_log(LEAK_WARNING);
    wait_until("the check names the setting", TIMEOUT, || {
        let said = ctl(&cluster.nodes[0], &["check"]).unwrap_err();
        said.contains("pooler-reset") && said.contains("server_reset_query_always")
    });
}

#[test]
fn two_busy_applications_leave_connections_to_others() {
    let (cluster, port) = start_one(&[("POSTGRESQL_PARAMETERS_MAX_CONNECTIONS", "30")]);
    await_pooler(port);
    let node = &cluster.nodes[0];
    node.query("CREATE ROLE one LOGIN PASSWORD 'x'; CREATE ROLE two LOGIN PASSWORD 'x'");
    in_runtime(async {
        let direct = connect(&client_of(node.port, "postgres", "super", "postgres"))
            .await
            .unwrap();
        direct
            .batch_execute("SELECT pg_advisory_lock(1)")
            .await
            .unwrap();
        let work = async |user: &str| {
            let client = connect(&client_of(port, user, "x", "postgres"))
                .await
                .unwrap();
            client
                .batch_execute("SELECT pg_advisory_xact_lock_shared(1)")
                .await
                .unwrap();
        };
        let clients = join_all(["one", "two"].repeat(20).into_iter().map(work));
        let watching = async {
            let waiting = || {
                node.metric("howdah_pooler_clients_waiting")
                    .unwrap_or_default()
            };
            let sessions = "SELECT count(*)::text FROM pg_stat_activity WHERE usename IN ('one', 'two', 'howdah_pooler')";
            // The share is four fifths of the 27 connections that ordinary roles may have. The later pool may exceed it to get its first.
            let mut used = 0;
            while used < 18 || waiting() == 0.0 {
                used = text(&direct, sessions).await.parse().unwrap();
                assert!(used <= 24, "the pooler has {used} connections");
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            }
            connect(&client_of(node.port, "one", "x", "postgres"))
                .await
                .unwrap();
            direct
                .batch_execute("SELECT pg_advisory_unlock(1)")
                .await
                .unwrap();
        };
        let all = async { tokio::join!(clients, watching) };
        tokio::time::timeout(TIMEOUT, all).await.unwrap();
    });
    assert!(!node.log().contains("connection slots"), "{}", node.log());
}

#[test]
fn a_client_that_still_reads_its_result_keeps_its_session_through_a_switchover() {
    let (mut cluster, ports) = prepare(2);
    for node in &mut cluster.nodes {
        set(node, "DRAIN_TIMEOUT", "30");
        node.start();
    }
    cluster.await_healthy();
    let old = cluster.await_primary();
    await_pooler(ports[old]);
    let node = &cluster.nodes[old];
    let address = format!(
        "host=127.0.0.1 port={} user=postgres password=super",
        ports[old]
    );
    let copy = "COPY (SELECT repeat('x', 999) FROM generate_series(1, 30000)) TO STDOUT";
    let mut client = Command::new(format!("{PROGRAMS}/psql"))
        .args([
            "-Xqw",
            &address,
            "-c",
            copy,
            "-c",
            "CREATE TABLE went_on ()",
        ])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut rows = client.stdout.take().unwrap();
    rows.read_exact(&mut [0]).unwrap();
    let (log, server) = (node.dir.join("log"), node.session());
    let reader = std::thread::spawn(move || {
        wait_until("the pooler pauses", TIMEOUT, || {
            fs::read_to_string(&log).is_ok_and(|log| log.contains("clients wait: the primary"))
        });
        // The reader falls silent once the server has sent the last row, for longer than a drain spares an idle session.
        let copying = |state: &str| {
            let query = format!(
                "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'COPY%' AND {state}"
            );
            server.run(&query).is_ok_and(|count| count == "1")
        };
        // Each query starts a process, which is slow on a busy machine, so only the last steps are small.
        let step =
            "SELECT greatest((30000000 - bytes_processed) / 2, 500000) FROM pg_stat_progress_copy";
        while let Ok(bytes) = server.run(step).unwrap_or_default().parse() {
            std::io::copy(&mut (&mut rows).take(bytes), &mut std::io::sink()).unwrap();
        }
        wait_until("the session has been idle for a while", TIMEOUT, || {
            !copying("state_change > now() - interval '2 s'")
        });
        std::io::copy(&mut rows, &mut std::io::sink()).unwrap();
    });
    cluster.switchover(1 - old);
    reader.join().unwrap();
    assert!(client.wait().unwrap().success());
    cluster.nodes[1 - old].query("TABLE went_on");
}

#[test]
fn the_pooler_requires_tls_where_the_rules_do() {
    let (mut cluster, ports) = prepare(1);
    let node = &mut cluster.nodes[0];
    let made = Command::new("openssl")
        .args(
            "req -x509 -newkey rsa:2048 -passout pass:sesame -subj /CN=db -keyout key -out crt"
                .split(' '),
        )
        .current_dir(&node.dir)
        .output();
    assert!(made.unwrap().status.success());
    fs::set_permissions(node.dir.join("key"), fs::Permissions::from_mode(0o600)).unwrap();
    give(&node.dir.join("key"));
    let with_tls = format!(
        ", ssl: 'on', ssl_cert_file: '{0}/crt', ssl_key_file: '{0}/key', ssl_passphrase_command: echo sesame}}",
        node.dir.display()
    );
    let parameters =
        node.variables()["PATRONI_POSTGRESQL_LOCAL_PARAMETERS"].replace('}', &with_tls);
    set(node, "POSTGRESQL_LOCAL_PARAMETERS", &parameters);
    let rules = "[local all all trust, hostssl replication all all scram-sha-256, hostssl all all all scram-sha-256]";
    set(node, "POSTGRESQL_PG_HBA", rules);
    node.start();
    cluster.await_healthy();
    let logs_in = |mode: &str| {
        let address = format!(
            "host=127.0.0.1 port={} user=postgres password=super sslmode={mode}",
            ports[0]
        );
        let psql = Command::new(format!("{PROGRAMS}/psql"))
            .args(["-Xw", &address, "-c", ""])
            .output();
        psql.unwrap().status.success()
    };
    wait_until("the key with a passphrase serves", TIMEOUT, || {
        logs_in("require")
    });
    assert!(!logs_in("disable"));

    // The role is as the first release with a pooler made it.
    cluster.nodes[0].query("COMMENT ON ROLE howdah_pooler IS NULL; REVOKE CONNECT ON DATABASE postgres FROM howdah_pooler");
    restart(&mut cluster);
    wait_until("a client with TLS is served", TIMEOUT, || {
        logs_in("require")
    });
    assert!(!logs_in("disable"));
}

#[test]
fn no_client_runs_under_anothers_name() {
    let (_cluster, port) = start_one(&[("POOLER_SIZE", "1")]);
    await_pooler(port);
    in_runtime(async {
        let shown_as = async |name: &str| {
            let mut config = client_of(port, "postgres", "super", "postgres");
            let client = connect(config.application_name(name)).await.unwrap();
            text(&client, "SHOW application_name").await
        };
        for other in ["", "CAROL", &"x".repeat(130)] {
            assert_eq!(shown_as("carol").await, "carol");
            assert_ne!(shown_as(other).await, "carol");
        }
    });
}

#[test]
fn new_sessions_get_changed_settings_while_transactions_and_other_databases_go_on() {
    let (cluster, port) = start_one(&[]);
    await_pooler(port);
    let node = &cluster.nodes[0];
    node.query("CREATE ROLE app LOGIN PASSWORD 'x'");
    node.query("CREATE DATABASE shop");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let open = |user, password, database| {
        let config = client_of(port, user, password, database);
        runtime.block_on(connect(&config)).unwrap()
    };
    let ask = |client: &Client, query: &str| runtime.block_on(text(client, query));
    let await_value = |name: &str, value: &str| {
        wait_until(
            &format!("a new session has {name} = {value}"),
            TIMEOUT,
            || ask(&open("app", "x", "shop"), &format!("SHOW {name}")) == value,
        );
    };
    let pid = "SELECT pg_backend_pid()::text";
    let (busy, other) = (
        open("app", "x", "shop"),
        open("postgres", "super", "postgres"),
    );
    runtime.block_on(busy.batch_execute("BEGIN")).unwrap();
    let before = [ask(&busy, pid), ask(&other, pid)];
    await_value("DateStyle", "ISO, MDY");

    node.query("ALTER ROLE app SET timezone = 'Asia/Tokyo'");
    await_value("timezone", "Asia/Tokyo");
    node.query("ALTER DATABASE shop SET search_path = v2");
    await_value("search_path", "v2");
    node.query("ALTER DATABASE shop RESET ALL");
    await_value("search_path", "\"$user\", public");
    assert_eq!([ask(&busy, pid), ask(&other, pid)], before);

    cluster.configure(r#"{"postgresql": {"parameters": {"datestyle": "ISO, DMY"}}}"#);
    await_value("DateStyle", "ISO, DMY");
    runtime.block_on(busy.batch_execute("COMMIT")).unwrap();
}
