//! The lists in a cluster whose data has come from a backup or another server.

use howdah_config::cluster_secret::ClusterSecret;
use testkit::members::{Member as _, Members as _};

use super::{
    DATABASES, ROLES, admits, assert_has, await_password, checked, login, restart_with, set,
};
use crate::backups::{at, repository};
use crate::best_copy::prepare;
use crate::cluster::{Cluster, Node, TIMEOUT, wait_until};
use crate::copies::copy_of;
use crate::imports::import_of;
use crate::restore::{ctl, restore_in_place};

fn has_database(node: &Node, name: &str) -> bool {
    node.query(&format!(
        "SELECT count(*) FROM pg_database WHERE datname = '{name}'"
    )) == "1"
}

#[test]
fn a_restore_in_place_brings_back_no_retired_password_and_no_empty_database() {
    let dir = repository();
    let variables = [
        at(dir.path()),
        (
            ROLES,
            "shop: {password: hush-1, createdb: true, member_of: [pg_write_all_data]}",
        ),
        ("PATRONI_APPLICATION_USERNAME", "app"),
        ("PATRONI_APPLICATION_PASSWORD", "hush-1"),
    ];
    let mut cluster = Cluster::start_with(2, &variables);
    let leader = cluster.await_primary();
    cluster.nodes[leader].await_backups(&["full"]);
    cluster.nodes[leader].query("SELECT pg_create_restore_point('then')");
    cluster.nodes[leader].query("ALTER ROLE app PASSWORD 'hush-2'");
    let later = [
        (
            ROLES,
            "{shop: {password: hush-2, createdb: false}, later: {password: hush, member_of: [shop]}}",
        ),
        (DATABASES, "later: {}"),
    ];
    restart_with(&mut cluster.nodes[1 - leader], &later);
    cluster.nodes[1 - leader].await_log("created the database");
    cluster.nodes[leader].query("ALTER ROLE later PASSWORD 'hush-by-hand'");

    let said = restore_in_place(&cluster.nodes[leader], &["--to-name", "then"]).unwrap();
    assert_has(&said, &["\"later\" did not exist at the restored moment"]);
    let node = &cluster.nodes[leader];
    assert!(admits(node, "app", "hush-2") && admits(node, "shop", "hush-2"));
    cluster.nodes[1 - leader].await_log("\"later\" is missing");
    assert!(admits(node, "later", "hush-by-hand") && !has_database(node, "later"));
    let rights = "SELECT rolcreatedb, pg_has_role(oid, 'pg_write_all_data', 'member'), pg_has_role('later', oid, 'member') FROM pg_roles WHERE rolname = 'shop'";
    assert_eq!(node.query(rights), "f|f|t");
    restart_with(
        &mut cluster.nodes[1 - leader],
        &[(ROLES, "shop: {password: hush-3}")],
    );
    await_password(&cluster.nodes[leader], "shop", "hush-3");
}

#[test]
fn a_restore_in_place_keeps_a_password_of_its_last_moment_or_says_that_it_may_not() {
    let dir = repository();
    let cluster = Cluster::start_with(1, &[at(dir.path()), (ROLES, "shop: {password: hush-0}")]);
    let node = &cluster.nodes[0];
    node.await_backups(&["full"]);
    let restore = |name| restore_in_place(node, &["--to-name", name]).unwrap();
    let mark = |name| node.query(&format!("SELECT pg_create_restore_point('{name}')"));
    let remove_old_data = || std::fs::remove_dir_all(node.data().with_extension("before-restore"));

    mark("first");
    let (said, refused) = std::thread::scope(|scope| {
        let restoring = scope.spawn(|| restore("first"));
        let change = |n| node.sql_in("postgres", &format!("ALTER ROLE shop PASSWORD 'hush-{n}'"));
        let refused = (1..).find(|n| restoring.is_finished() || change(*n).is_err());
        (restoring.join().unwrap(), refused.unwrap())
    });
    assert!(!said.contains("shop"), "{said}");
    // The stop may have ended the last session between its commit and its answer.
    let has = |n| admits(node, "shop", &format!("hush-{n}"));
    assert!(refused > 1 && (has(refused - 1) || has(refused)));

    remove_old_data().unwrap();
    mark("second");
    node.query("ALTER ROLE shop PASSWORD 'hush-kept'");
    std::thread::scope(|scope| {
        let open = "BEGIN; ALTER ROLE shop PASSWORD 'hush-open'; SELECT pg_sleep(300)";
        scope.spawn(|| login(node.port, ("shop", "hush-kept"), "postgres", open).unwrap_err());
        wait_until("the transaction is open", TIMEOUT, || {
            node.query("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'") == "1"
        });
        assert_has(&restore("second"), &["in the last seconds"]);
    });
    assert!(admits(node, "shop", "hush-kept"));

    remove_old_data().unwrap();
    mark("third");
    node.query("COMMENT ON ROLE howdah_record IS 'unreadable'");
    assert_has(&restore("third"), &["[\"shop\"]", "cannot be read"]);
}

#[test]
fn a_restored_or_imported_cluster_creates_no_database_unasked() {
    let dir = repository();
    let source = Cluster::start_with(
        1,
        &[
            at(dir.path()),
            (ROLES, "shop: {password: hush-1}"),
            (DATABASES, "shop: {owner: shop}"),
        ],
    );
    source.nodes[0].await_backups(&["full"]);
    let lists = [
        (ROLES, "shop: {password: hush-2}"),
        (
            DATABASES,
            "{shop: {owner: shop, extensions: [cube]}, absent: {}}",
        ),
    ];
    for mut cluster in [
        copy_of(dir.path(), "copy", &lists),
        import_of(&source.nodes[0], &lists),
    ] {
        cluster.await_primary();
        let node = &mut cluster.nodes[0];
        assert!(admits(node, "shop", "hush-2"));
        node.await_log("\"absent\" is missing");
        node.sql_in("shop", "SELECT cube(1)").unwrap();
        assert_has(&checked(node), &["\"absent\" does not exist"]);
        restart_with(node, &[(DATABASES, "{absent: {}, asked: {}}")]);
        node.await_log("created the database \"asked\"");
        assert!(!has_database(node, "absent"));
    }
}

#[test]
fn a_move_gets_its_roles_after_the_cutover_and_no_database() {
    let source = Cluster::start(1);
    source.nodes[0].query("CREATE DATABASE stock");
    let address = format!(
        "postgresql://postgres:super@127.0.0.1:{}",
        source.nodes[0].port
    );
    let variables = [
        ("PATRONI_IMPORT_FROM", address.as_str()),
        ("PATRONI_IMPORT_FOLLOW", "physical"),
        (ROLES, "shop: {password: hush}"),
        (DATABASES, "absent: {}"),
    ];
    let mut cluster = prepare(&ClusterSecret::generate());
    for node in &mut cluster.nodes {
        set(node, &variables);
        node.start();
    }
    for node in &cluster.nodes {
        node.await_log("wait, because a move has not reached its cutover");
    }
    let node = &cluster.nodes[0];
    let refused = ctl(node, &["apply", "--force"]).unwrap_err();
    assert!(
        refused.contains("cutover") && !node.log().contains("created the role \"shop\""),
        "{refused}"
    );
    wait_until("the cutover succeeds", 2 * TIMEOUT, || {
        let cutover = ctl(node, &["move", "cutover", "--force"]);
        cutover.inspect_err(|why| println!("{why}")).is_ok()
    });
    await_password(node, "shop", "hush");
    for node in &cluster.nodes {
        node.await_log("\"absent\" is missing");
    }
    assert_has(&checked(node), &["\"absent\" does not exist"]);
}

#[test]
fn a_promoted_standby_cluster_applies_its_own_changes_and_reverts_none_of_its_source() {
    let old = (ROLES, "{shop: {password: hush-1}, own: {password: hush-1}}");
    let mut source = Cluster::start_with(1, &[old]);
    let mut standby = Cluster::prepare(1);
    let (node, port) = (&mut standby.nodes[0], source.nodes[0].port.to_string());
    set(
        node,
        &[
            old,
            ("PATRONI_STANDBY_CLUSTER_HOST", "127.0.0.1"),
            ("PATRONI_STANDBY_CLUSTER_PORT", &port),
        ],
    );
    node.start();
    let file = node.data().join("pg_replslot/howdah.declared");
    wait_until("the standby has read the record", TIMEOUT, || {
        std::fs::read_to_string(&file).is_ok_and(|it| it.contains("\"password\""))
    });
    restart_with(
        node,
        &[(ROLES, "{shop: {password: hush-1}, own: {password: hush-2}}")],
    );
    restart_with(
        &mut source.nodes[0],
        &[(ROLES, "{shop: {password: hush-2}, own: {password: hush-1}}")],
    );
    await_password(node, "shop", "hush-2");
    assert!(admits(node, "own", "hush-1"));
    standby.configure_at(0, r#"{"standby_cluster": null}"#);
    await_password(&standby.nodes[0], "own", "hush-2");
    assert!(admits(&standby.nodes[0], "shop", "hush-2"));
}
