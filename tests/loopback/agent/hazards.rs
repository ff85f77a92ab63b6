//! What a cluster loses where a single server would not is either prevented, or named beforehand with its remedy.

use std::process::Command;

use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, TIMEOUT, wait_until};
use crate::restore::ctl;

fn check(node: &Node) -> String {
    ctl(node, &["check"]).unwrap_err()
}

/// Scrapes the member meanwhile, because it looks less often while nobody does.
#[track_caller]
fn await_warning(node: &Node, text: &str) {
    wait_until(&format!("the log has {text:?}"), TIMEOUT, || {
        node.status_of("/metrics");
        node.log().contains(text)
    });
}

#[test]
fn commits_that_wait_for_no_standby_are_named_with_the_statement_that_mends_them() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    node.query("CREATE DATABASE \"Shop\"");
    node.query(
        "CREATE ROLE loader; ALTER ROLE loader SET synchronous_commit = off; ALTER DATABASE \"Shop\" SET synchronous_commit = 'LOCAL'; \
         ALTER ROLE loader IN DATABASE postgres SET synchronous_commit = false; ALTER ROLE postgres SET synchronous_commit = remote_apply",
    );
    assert!(!check(node).contains("ALTER"), "nothing is promised yet");

    cluster.configure(r#"{"synchronous_mode": "quorum"}"#);
    let remedies = [
        "ALTER ROLE loader RESET synchronous_commit",
        "ALTER DATABASE \"Shop\" RESET synchronous_commit",
        "ALTER ROLE loader IN DATABASE postgres RESET synchronous_commit",
    ];
    remedies.iter().for_each(|it| await_warning(node, it));
    let said = check(node);
    assert_eq!(said.matches("`ALTER").count(), remedies.len(), "{said}");
    for remedy in remedies {
        assert!(said.contains(remedy), "{said}");
        node.sql_in("Shop", remedy).unwrap();
    }
    assert!(!check(node).contains("ALTER"));
}

#[test]
fn a_subscription_waits_for_the_standbys_unless_it_declines() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    node.query("CREATE DATABASE shop");
    for (name, commit) in [
        ("feed", "off"),
        ("fast", "local"),
        ("howdah_move", "off"),
        ("citus_shard_move_subscription_1", "off"),
    ] {
        let subscribe = format!(
            "CREATE SUBSCRIPTION {name} CONNECTION 'host=/nonexistent' PUBLICATION p WITH (connect = false, synchronous_commit = {commit}); \
             ALTER SUBSCRIPTION {name} ENABLE"
        );
        node.sql_in("shop", &subscribe).unwrap();
    }
    let waiting = || {
        node.query(
            "SELECT string_agg(subname, ' ') FROM pg_subscription WHERE subsynccommit = 'on'",
        )
    };
    assert!(!check(node).contains("ALTER"), "nothing is promised yet");
    cluster.configure(r#"{"synchronous_mode": "quorum", "pause": true}"#);
    let remedy = |name: &str| format!("ALTER SUBSCRIPTION {name} SET (synchronous_commit = on)");
    await_warning(node, &remedy("feed"));
    assert_eq!(waiting(), "");

    cluster.configure(r#"{"pause": false}"#);
    node.await_log("the subscription feed in shop now has synchronous_commit = on");
    assert_eq!(waiting(), "feed");
    wait_until("the watch only reads", TIMEOUT, || {
        node.query(
            "SELECT query FROM pg_stat_activity WHERE application_name = 'Patroni subscriptions'",
        )
        .starts_with("SELECT FROM pg_catalog.pg_subscription")
    });
    let said = check(node);
    let lines: Vec<&str> = said.lines().filter(|it| it.contains("ALTER")).collect();
    assert!(
        matches!(lines[..], [it] if it.starts_with("advice") && it.contains(&remedy("fast"))),
        "{said}"
    );
}

#[test]
fn a_slow_login_leaves_no_session_that_blocks_create_database() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    node.query("CREATE DATABASE shop");
    let exists = |rows: &str| {
        node.sql_in("shop", &format!("SELECT EXISTS (SELECT FROM {rows})"))
            .unwrap()
            == "t"
    };
    let holder = "pg_stat_activity WHERE wait_event = 'PgSleep'";
    std::thread::scope(|scope| {
        scope.spawn(|| {
            node.sql("BEGIN; LOCK pg_class; SELECT pg_sleep(300)")
                .unwrap_err()
        });
        wait_until("the lock is held", TIMEOUT, || exists(holder));
        cluster.configure(r#"{"synchronous_mode": "quorum"}"#);
        wait_until("a login has waited for it", TIMEOUT, || {
            exists("pg_locks WHERE waitstart < now() - interval '3 s'")
        });
        node.sql_in(
            "shop",
            &format!("SELECT pg_terminate_backend(pid) FROM {holder}"),
        )
        .unwrap();
    });
    wait_until("the subscriptions are watched", TIMEOUT, || {
        exists("pg_stat_activity WHERE application_name = 'Patroni subscriptions'")
    });
    node.query("CREATE DATABASE another");
}

#[test]
fn a_database_that_accepts_no_connections_is_named_with_the_statement_that_opens_it() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    node.query("CREATE DATABASE \"Shop\" ALLOW_CONNECTIONS false");
    let remedy = "ALTER DATABASE \"Shop\" ALLOW_CONNECTIONS true CONNECTION LIMIT -1";
    assert!(check(node).contains(remedy));
    node.query(remedy);
    assert!(!check(node).contains("Shop"));
}

#[test]
fn unlogged_tables_are_named_before_a_switchover_and_dead_rows_are_counted_after_it() {
    let (cluster, old, new) = Cluster::pair("{}");
    let node = &cluster.nodes[old];
    node.query("CREATE DATABASE shop");
    let cache = "CREATE UNLOGGED TABLE cache (id serial PRIMARY KEY)";
    node.sql_in("shop", cache).unwrap();
    let named = "a change of leader empties shop.public.cache";
    let checked = check(node);
    let line = checked
        .lines()
        .find(|it| it.contains(&format!("{named}. ")));
    assert!(line.is_some_and(|it| it.starts_with("advice")), "{checked}");
    for (table, is_vacuumed) in [("orders", true), ("manual", false)] {
        let create = format!(
            "CREATE TABLE {table} WITH (autovacuum_enabled = {is_vacuumed}, autovacuum_analyze_threshold = 1000000, \
             autovacuum_vacuum_insert_threshold = -1) AS SELECT generate_series(1, 10000) AS id"
        );
        node.sql_in("shop", &create).unwrap();
        node.sql_in("shop", &format!("ANALYZE {table}")).unwrap();
        let delete = format!("DELETE FROM {table} WHERE id <= 900");
        node.sql_in("shop", &delete).unwrap();
    }

    let output = Command::new(env!("CARGO_BIN_EXE_howdah"))
        .args(["ctl", "switchover", "--force"])
        .env_clear()
        .envs(node.variables())
        .output()
        .unwrap();
    let warning = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{output:?}");
    assert!(warning.contains(named), "{warning}");

    let node = &cluster.nodes[new];
    node.await_log("ran ANALYZE");
    let dead = "SELECT string_agg(relname || '=' || n_dead_tup, ' ' ORDER BY relname) FROM pg_stat_user_tables";
    assert_eq!(
        node.sql_in("shop", dead).unwrap(),
        "cache=0 manual=0 orders=900"
    );
}

#[test]
fn a_cancelled_report_names_the_setting_that_lets_it_finish() {
    let settings = "{ttl: 20, loop_wait: 1, retry_timeout: 2, postgresql: {parameters: {max_standby_streaming_delay: 0}}}";
    let cluster = Cluster::start_with(2, &[("PATRONI_BOOTSTRAP_DCS", settings)]);
    let leader = cluster.await_primary();
    let (primary, standby) = (&cluster.nodes[leader], &cluster.nodes[1 - leader]);
    primary.query("CREATE TABLE t WITH (vacuum_truncate = off) AS SELECT 1 AS v");
    wait_until("the table arrives", TIMEOUT, || {
        standby.sql("TABLE t").is_ok()
    });
    let session = standby.session();
    let report = std::thread::spawn(move || session.run("SELECT pg_sleep(600) FROM t"));
    let sleeping = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    wait_until("the report runs", TIMEOUT, || {
        standby.query(sleeping) == "1"
    });
    primary.query("UPDATE t SET v = 2");
    primary.query("VACUUM t");
    let error = report.join().unwrap().unwrap_err();
    assert!(error.contains("conflict with recovery"), "{error}");

    let remedy = "edit-config -p hot_standby_feedback=on";
    await_warning(standby, remedy);
    assert!(check(primary).contains(remedy));
    cluster.configure(r#"{"postgresql": {"parameters": {"hot_standby_feedback": "on"}}}"#);
    wait_until("the finding is gone", TIMEOUT, || {
        !check(primary).contains(remedy)
    });
}

#[test]
fn edit_config_overrides_the_tuning_and_says_what_a_member_overrides() {
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    (node.environment).insert("PATRONI_TUNE_BY_MEMORY".to_owned(), "on".to_owned());
    node.start();
    cluster.await_healthy();
    let node = &cluster.nodes[0];
    cluster.configure(
        r#"{"postgresql": {"parameters": {"effective_cache_size": "33MB", "shared_buffers": "20MB"}}}"#,
    );
    wait_until("the cluster's value applies", TIMEOUT, || {
        node.query("SHOW effective_cache_size") == "33MB"
    });
    // The harness sets this one in the member's own configuration.
    node.await_log("postgresql.parameters.shared_buffers has no effect on this member");
}
