//! Changes of the lists in a running cluster.

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};

use howdah_config::cluster_secret::ClusterSecret;
use rustix::process::Signal;
use testkit::members::{Member as _, Members as _};
use testkit::port::free_port;

use super::{
    DATABASES, ROLES, admits, assert_has, await_logged, await_password, checked, login,
    restart_with, set,
};
use crate::best_copy::{ALL, await_leader, prepare};
use crate::cluster::{Cluster, Node, TIMEOUT, wait_until};
use crate::restore::ctl;

fn start_production(variables: &[(&str, &str)]) -> (Cluster, [usize; 3]) {
    let mut cluster = prepare(&ClusterSecret::generate());
    for node in &mut cluster.nodes {
        set(node, variables);
        node.start();
    }
    let leader = await_leader(&cluster, &ALL);
    await_quorum(&cluster.nodes[leader]);
    (cluster, ALL.map(|at| (leader + at) % 3))
}

fn await_quorum(node: &Node) {
    wait_until("both standbys confirm commits", TIMEOUT, || {
        ctl(node, &["list"]).is_ok_and(|it| it.matches("Quorum Standby").count() == 2)
    });
}

/// Restarts a member with these roles, and waits until it has dealt with them. A role that only this start declares shows when that is.
fn roll(node: &mut Node, roles: &str) {
    static STARTS: AtomicU32 = AtomicU32::new(0);
    let mark = format!("mark{}", STARTS.fetch_add(1, SeqCst));
    restart_with(
        node,
        &[
            (ROLES, &format!("{{{roles}}}")),
            (DATABASES, &format!("{mark}: {{}}")),
        ],
    );
    let file = node.data().join("pg_replslot/howdah.declared");
    wait_until("the member has applied its list", 2 * TIMEOUT, || {
        fs::read_to_string(&file).is_ok_and(|it| it.contains(&format!("\"{mark}\":[]")))
    });
}

fn count(cluster: &Cluster, line: &str) -> usize {
    cluster
        .nodes
        .iter()
        .map(|it| it.log().matches(line).count())
        .sum()
}

#[test]
fn a_rollout_survives_a_failover_and_a_late_member_and_is_rolled_back() {
    let old = "shop: {password: hush-1, member_of: [pg_monitor]}, leaves: {password: hush}";
    let new = "shop: {password: hush-2, member_of: [pg_read_all_data]}, reports: {password: hush}";
    let (mut cluster, [leader, one, other]) = start_production(&[(ROLES, old)]);
    let groups = |node: &Node, password| {
        let query = "SELECT string_agg(roleid::regrole::text, ',') FROM pg_auth_members WHERE member = 'shop'::regrole";
        login(node.port, ("shop", password), "postgres", query).unwrap()
    };
    roll(&mut cluster.nodes[one], new);
    assert_eq!(groups(&cluster.nodes[leader], "hush-2"), "pg_read_all_data");
    await_quorum(&cluster.nodes[leader]);

    cluster.nodes[leader].kill();
    let second = await_leader(&cluster, &[one, other]);
    cluster.nodes[leader].start();
    await_quorum(&cluster.nodes[second]);
    roll(&mut cluster.nodes[leader], old);
    assert_has(
        &checked(&cluster.nodes[second]),
        &["\"shop\" does not have its declared password"],
    );
    // A member with an empty disk does not know that its list is late.
    assert!(cluster.nodes[leader].stop().success());
    fs::remove_dir_all(cluster.nodes[leader].data()).unwrap();
    cluster.nodes[leader].start();
    cluster.nodes[leader].await_log("password for the role \"shop\" is not applied");
    assert_eq!(groups(&cluster.nodes[second], "hush-2"), "pg_read_all_data");
    for at in [leader, other] {
        await_quorum(&cluster.nodes[one]);
        roll(&mut cluster.nodes[at], new);
    }
    assert_eq!(count(&cluster, "applied password to the role \"shop\""), 1);
    assert_eq!(
        count(&cluster, "the role \"leaves\" is no longer declared"),
        3
    );
    assert!(admits(&cluster.nodes[one], "leaves", "hush"));

    await_quorum(&cluster.nodes[one]);
    roll(&mut cluster.nodes[other], old);
    let node = &cluster.nodes[await_leader(&cluster, &ALL)];
    assert_eq!(groups(node, "hush-1"), "pg_monitor");
    assert!(admits(node, "reports", "hush") && !admits(node, "shop", "hush-2"));
    for node in &cluster.nodes {
        assert_has(&node.log(), &[]);
    }
}

#[test]
fn a_password_changes_by_a_reload_under_a_writer_but_not_in_a_pause() {
    let dir = crate::backups::repository();
    let file = dir.path().join("password");
    fs::write(&file, "hush-1\n").unwrap();
    let roles = format!("shop: {{password_file: {}}}", file.display());
    let (mut cluster, [leader, one, _]) =
        start_production(&[(ROLES, &roles), (DATABASES, "shop: {owner: shop}")]);
    let (router, pooler) = (free_port(), free_port());
    let addresses = [router, pooler].map(|port| format!("127.0.0.1:{port}"));
    restart_with(
        &mut cluster.nodes[one],
        &[
            ("PATRONI_ROUTER_LISTEN", &addresses[0]),
            ("PATRONI_POOLER_LISTEN", &addresses[1]),
            (
                "PATH",
                &format!("{}:/usr/bin:/bin", crate::pooler::program()),
            ),
        ],
    );
    await_quorum(&cluster.nodes[leader]);
    let node = &cluster.nodes[leader];
    let through =
        |port, password, statement: &str| login(port, ("shop", password), "shop", statement);
    wait_until("the pooler admits the role", TIMEOUT, || {
        through(
            pooler,
            "hush-1",
            "CREATE TABLE IF NOT EXISTS t (stops bool)",
        )
        .is_ok()
    });

    let reload = |password| {
        fs::write(&file, password).unwrap();
        ctl(node, &["reload", "demo", "--force"]).unwrap();
    };
    let has_ended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let writing = "DO $$ BEGIN WHILE NOT EXISTS (SELECT FROM t WHERE stops) AND clock_timestamp() < statement_timestamp() + '2min' LOOP \
                INSERT INTO t VALUES (false); COMMIT; PERFORM pg_sleep(0.01); END LOOP; END $$";
            let written = through(router, "hush-1", writing);
            has_ended.store(true, SeqCst);
            written
        });
        wait_until("the writer writes", TIMEOUT, || {
            through(router, "hush-1", "SELECT count(*) > 0 FROM t").as_deref() == Ok("t")
        });
        reload("hush-2");
        for port in [router, pooler] {
            wait_until("the new password works", TIMEOUT, || {
                through(port, "hush-2", "SELECT").is_ok()
            });
            assert!(through(port, "hush-1", "SELECT").is_err());
        }
        assert!(!has_ended.load(SeqCst));
        through(pooler, "hush-2", "INSERT INTO t VALUES (true)").unwrap();
        writer.join().unwrap().unwrap();
    });
    // A second change would bring another salt.
    wait_until("every member has the change", TIMEOUT, || {
        !checked(node).contains("declared")
    });
    assert_eq!(count(&cluster, "applied password"), 1);

    ctl(node, &["pause", "--wait"]).unwrap();
    reload("hush-3");
    for node in &cluster.nodes {
        node.await_log("wait, because the cluster is paused");
    }
    assert!(
        ctl(node, &["apply", "--force"])
            .unwrap_err()
            .contains("paused")
    );
    assert!(admits(node, "shop", "hush-2"));
    ctl(node, &["resume"]).unwrap();
    await_password(node, "shop", "hush-3");
}

#[test]
fn changes_apply_where_the_leader_admits_no_other_members_superuser() {
    let rules = "local all all trust\nhost replication all all scram-sha-256\nhost all shop all scram-sha-256";
    let mut cluster = Cluster::prepare(2);
    for node in &mut cluster.nodes {
        let variables = [
            (ROLES, "shop: {password: hush-1}"),
            ("PATRONI_POSTGRESQL_PG_HBA", rules),
            ("PATRONI_POSTGRESQL_USE_UNIX_SOCKET", "on"),
        ];
        set(node, &variables);
        node.start();
    }
    cluster.await_healthy();
    let leader = cluster.await_primary();
    let standby = 1 - leader;
    let memory = |node: &Node| {
        let file = fs::read_to_string(node.data().join("pg_replslot/howdah.declared")).ok()?;
        let memory = serde_json::from_str::<serde_json::Value>(&file).ok()?["memory"].take();
        memory["roles"]["shop"]["attributes"]["password"]
            .as_str()
            .map(str::to_owned)
    };
    for (at, password) in [(leader, "hush-2"), (standby, "hush-3")] {
        cluster.await_healthy();
        if cluster.await_primary() == at {
            cluster.switchover(1 - at);
            cluster.await_healthy();
        }
        let roles = format!("shop: {{password: {password}}}");
        restart_with(&mut cluster.nodes[at], &[(ROLES, &roles)]);
        cluster.await_healthy();
        assert!(!admits(&cluster.nodes[1 - at], "shop", password));
        cluster.switchover(at);
        await_password(&cluster.nodes[at], "shop", password);
        restart_with(&mut cluster.nodes[1 - at], &[(ROLES, &roles)]);
        wait_until(
            "the standby knows that its change is applied",
            TIMEOUT,
            || memory(&cluster.nodes[0]).is_some_and(|it| Some(it) == memory(&cluster.nodes[1])),
        );
    }
}

#[test]
fn nothing_is_dropped_by_omission_and_a_kill_is_made_good() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    node.query("CREATE ROLE shop NOLOGIN CREATEDB IN ROLE pg_checkpoint");
    let databases = String::from_iter(
        (10..30).map(|n| format!("d{n}: {{owner: shop, extensions: [pg_trgm, cube]}}\n")),
    );
    let roles = "shop: {connection_limit: 4, member_of: [pg_checkpoint, pg_monitor]}";
    restart_with(node, &[(ROLES, roles), (DATABASES, &databases)]);
    node.await_log("created the database \"d11\"");
    node.kill();
    node.start();
    node.await_log("\"cube\" in the database \"d29\"");
    assert_eq!(
        ctl(node, &["apply"]).unwrap(),
        "There is nothing to apply\n"
    );

    restart_with(
        node,
        &[(ROLES, "shop: {}"), (DATABASES, "d10: {owner: postgres}")],
    );
    let told = [
        "changes its owner",
        "connection_limit has left the entry",
        "stays a member of \"pg_checkpoint\"",
        "revoked the membership of the role \"shop\" in \"pg_monitor\"",
    ];
    await_logged(node, &told);
    let role = "SELECT rolcanlogin, rolcreatedb, rolconnlimit, pg_has_role(oid, 'pg_checkpoint', 'member'), pg_has_role(oid, 'pg_monitor', 'member'), \
        (SELECT count(*) FROM pg_database WHERE datdba = r.oid) FROM pg_roles r WHERE rolname = 'shop'";
    assert_eq!(node.query(role), "f|t|4|t|f|20");
    node.sql_in("d10", "SELECT cube(1)").unwrap();
    restart_with(node, &[(ROLES, "shop: {login: true, password: hush}")]);
    await_password(node, "shop", "hush");
    assert_eq!(
        node.log()
            .matches("the database \"d29\" is no longer declared")
            .count(),
        1
    );
}

#[test]
fn neither_an_ordinary_role_nor_a_frozen_member_holds_up_a_change() {
    let dir = crate::backups::repository();
    let file = dir.path().join("password");
    fs::write(&file, "hush-1").unwrap();
    let roles = format!(
        "{{shop: {{password: hush-1}}, filed: {{password_file: {}}}}}",
        file.display()
    );
    let (mut cluster, [leader, one, _]) = start_production(&[(ROLES, &roles)]);
    let port = cluster.nodes[leader].port;
    let holders = |password| {
        let query = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND granted";
        login(port, ("shop", password), "postgres", query).unwrap()
    };
    let hold = |key: &str| {
        let holding = format!("SELECT pg_advisory_lock({key}), pg_sleep(600)");
        std::thread::spawn(move || login(port, ("shop", "hush-1"), "postgres", &holding))
    };
    let (blocker, bystander) = (hold("x'686f77646168'::bigint"), hold("x'77646168'::bigint"));
    wait_until("both hold their locks", TIMEOUT, || {
        holders("hush-1") == "2"
    });
    roll(&mut cluster.nodes[one], "shop: {password: hush-2}");
    assert!(blocker.join().unwrap().is_err() && !bystander.is_finished());

    let many = String::from_iter((0..200).map(|n| format!("d{n}: {{}}\n")));
    restart_with(&mut cluster.nodes[one], &[(DATABASES, &many)]);
    cluster.nodes[one].await_log("created the database \"d1\"");
    cluster.nodes[one].signal_all(Signal::STOP);
    assert_eq!(holders("hush-2"), "2");
    fs::write(&file, "hush-2").unwrap();
    cluster.nodes[leader].signal(Signal::HUP);
    wait_until("the leader has had its turn", 2 * TIMEOUT, || {
        admits(&cluster.nodes[leader], "filed", "hush-2")
    });
}

#[test]
fn a_change_that_a_failover_has_lost_is_applied_again() {
    let dir = crate::backups::repository();
    let file = dir.path().join("password");
    fs::write(&file, "hush-1").unwrap();
    let mut cluster = Cluster::start_with(
        3,
        &[(
            ROLES,
            &format!("shop: {{password_file: {}}}", file.display()),
        )],
    );
    let leader = cluster.await_primary();
    let memory = |node: &Node| {
        fs::read_to_string(node.data().join("pg_replslot/howdah.declared")).unwrap_or_default()
    };
    let is_settled = |node: &Node| {
        memory(node).contains(r#""stamps":{"shop""#) && memory(node).contains(r#""unconfirmed":{}"#)
    };
    wait_until("all have seen the first password", TIMEOUT, || {
        cluster.nodes.iter().all(is_settled)
    });
    let before = Vec::from_iter(cluster.nodes.iter().map(memory));
    for pid in cluster.nodes[leader]
        .query("SELECT pid FROM pg_stat_replication")
        .lines()
    {
        rustix::process::kill_process(
            rustix::process::Pid::from_raw(pid.parse().unwrap()).unwrap(),
            Signal::STOP,
        )
        .unwrap();
    }
    fs::write(&file, "hush-2\n\n").unwrap();
    for (node, before) in cluster.nodes.iter().zip(before) {
        node.signal(Signal::HUP);
        wait_until("the member has seen the change", TIMEOUT, || {
            memory(node) != before && is_settled(node)
        });
    }
    cluster.nodes[leader].kill();
    let next = &cluster.nodes[cluster.await_other(leader, TIMEOUT)];
    await_password(next, "shop", "hush-2");
    assert!(!admits(next, "shop", "hush-1"));
}

#[test]
fn members_without_a_memory_apply_their_value_once_all_are_present_with_it() {
    let (mut cluster, [leader, one, other]) =
        start_production(&[(ROLES, "shop: {password: hush-1, member_of: [pg_monitor]}")]);
    for at in [one, other, leader] {
        assert!(admits(&cluster.nodes[leader], "shop", "hush-1"));
        let node = &mut cluster.nodes[at];
        assert!(node.stop().success());
        let _ = fs::remove_file(node.data().join("pg_replslot/howdah.declared"));
        set(node, &[(ROLES, "shop: {password: hush-2}")]);
        node.start();
        if at != leader {
            node.await_log("is applied once every member is present");
            await_quorum(&cluster.nodes[leader]);
        }
    }
    let node = &cluster.nodes[one];
    await_password(node, "shop", "hush-2");
    wait_until("the membership is revoked", TIMEOUT, || {
        login(
            node.port,
            ("shop", "hush-2"),
            "postgres",
            "SELECT pg_has_role('pg_monitor', 'MEMBER')",
        )
        .is_ok_and(|it| it == "f")
    });
}

#[test]
fn neither_a_loaded_dump_nor_a_name_in_latin1_nor_the_roles_own_transaction_stops_a_change() {
    let dir = crate::backups::repository();
    let file = dir.path().join("password");
    fs::write(&file, "hush-1").unwrap();
    let roles = format!("shop: {{password_file: {}}}", file.display());
    let (old, new) = (
        Cluster::start_with(1, &[(ROLES, &roles)]),
        Cluster::start_with(1, &[(ROLES, &roles)]),
    );
    let node = &new.nodes[0];
    let record = "SELECT format('ALTER ROLE howdah_record PASSWORD %L; COMMENT ON ROLE howdah_record IS %L', rolpassword, \
        shobj_description(oid, 'pg_authid')) FROM pg_authid WHERE rolname = 'howdah_record'";
    node.query(&old.nodes[0].query(record));
    node.query("CREATE DATABASE latin TEMPLATE template0 ENCODING LATIN1 LOCALE 'C'");
    node.sql_in("latin", r#"CREATE ROLE U&"j\00F6rg""#).unwrap();
    let port = node.port;
    let hold = |first: &str| {
        let holding = format!("BEGIN; {first}; SELECT pg_sleep(600)");
        std::thread::spawn(move || login(port, ("shop", "hush-1"), "postgres", &holding))
    };
    let (blocker, bystander) = (
        hold("ALTER ROLE shop PASSWORD 'mine'"),
        hold("SELECT txid_current()"),
    );
    wait_until("both are open", TIMEOUT, || {
        node.query("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'") == "2"
    });
    fs::write(&file, "hush-2").unwrap();
    node.signal(Signal::HUP);
    await_password(node, "shop", "hush-2");
    assert!(blocker.join().unwrap().is_err() && !bystander.is_finished());
}
