//! The lists in a cluster whose data has come from a backup or another server.

use howdah::config::cluster_secret::ClusterSecret;

use super::{DATABASES, ROLES, admits, assert_has, await_password, checked, restart_with, set};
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
        (ROLES, "shop: {password: hush-1}"),
        ("PATRONI_APPLICATION_USERNAME", "app"),
        ("PATRONI_APPLICATION_PASSWORD", "hush-1"),
    ];
    let mut cluster = Cluster::start_with(2, &variables);
    let leader = cluster.await_primary();
    cluster.nodes[leader].await_backups(&["full"]);
    cluster.nodes[leader].query("SELECT pg_create_restore_point('then')");
    cluster.nodes[leader].query("ALTER ROLE app PASSWORD 'hush-2'");
    let later = [
        (ROLES, "{shop: {password: hush-2}, later: {password: hush}}"),
        (DATABASES, "later: {}"),
    ];
    restart_with(&mut cluster.nodes[1 - leader], &later);
    cluster.nodes[1 - leader].await_log("created the database");

    let said = restore_in_place(&cluster.nodes[leader], &["--to-name", "then"]).unwrap();
    assert_has(&said, &["\"later\" did not exist at the restored moment"]);
    let node = &cluster.nodes[leader];
    assert!(admits(node, "app", "hush-2") && admits(node, "shop", "hush-2"));
    cluster.nodes[1 - leader].await_log("\"later\" is missing");
    assert!(admits(node, "later", "hush") && !has_database(node, "later"));
    restart_with(
        &mut cluster.nodes[1 - leader],
        &[(ROLES, "shop: {password: hush-3}")],
    );
    await_password(&cluster.nodes[leader], "shop", "hush-3");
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
        ctl(node, &["move", "cutover", "--force"]).is_ok()
    });
    await_password(node, "shop", "hush");
    for node in &cluster.nodes {
        node.await_log("\"absent\" is missing");
    }
    assert_has(&checked(node), &["\"absent\" does not exist"]);
}
