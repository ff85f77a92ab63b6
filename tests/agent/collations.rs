//! Collations that have changed since the indexes were built, as after a change of image.
//! The tests simulate this by editing the collation versions that PostgreSQL has recorded.

use crate::cluster::{Cluster, Node, TIMEOUT, wait_until};
use crate::etcd::Etcd;
use crate::restore::ctl;

/// Creates an index with an explicit ICU collation, and a database whose default collation is from ICU.
fn populate(node: &Node) {
    node.query("CREATE TABLE names (name text)");
    node.query("CREATE INDEX by_name ON names (name COLLATE \"en-x-icu\")");
    node.query("CREATE INDEX by_byte ON names (name COLLATE \"C\")");
    node.query("CREATE DATABASE shop TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'en'");
    let tables = "CREATE TABLE \"Goods\" (name text PRIMARY KEY, price int UNIQUE);
        CREATE TABLE shelves (name text, EXCLUDE (name WITH =));
        CREATE TABLE years (name text) PARTITION BY RANGE (name)";
    node.sql_in("shop", tables).unwrap();
}

const FILES: &str = "SELECT string_agg(pg_relation_filenode(oid)::text, ' ' ORDER BY relname)
    FROM pg_class WHERE relname IN ('by_name', 'Goods_pkey', 'shelves_name_excl')";

#[test]
fn indexes_that_sort_otherwise_are_named_at_the_start_and_rebuilt_once_the_cluster_is_whole() {
    let etcd = Etcd::start();
    let (mut cluster, _wires) = Cluster::start_over(&etcd, 2, &[]);
    let leader = cluster.await_primary();
    let node = &cluster.nodes[leader];
    populate(node);
    assert_eq!(
        ctl(node, &["reindex"]).unwrap(),
        "There is nothing to rebuild\n"
    );
    node.query("UPDATE pg_collation SET collversion = '1.0' WHERE collname = 'en-x-icu'");
    node.query("UPDATE pg_database SET datcollversion = '1.0' WHERE datname = 'shop'");
    let files = |node: &Node| [node.query(FILES), node.sql_in("shop", FILES).unwrap()];
    let before = files(node);

    for at in [cluster.others(leader)[0], leader] {
        assert!(cluster.nodes[at].stop().success());
    }
    cluster.nodes[leader].start();
    let node = &cluster.nodes[cluster.await_primary()];
    node.await_log("the indexes public.by_name in postgres");
    assert!(ctl(node, &["check"]).unwrap_err().contains("collation ("));
    assert!(!node.log().contains("rebuilding"), "a member is away");
    let away = cluster.others(leader)[0];
    cluster.nodes[away].start();
    cluster.await_healthy();
    let leader = cluster.await_primary();
    let node = &cluster.nodes[leader];
    let standby = &cluster.nodes[cluster.others(leader)[0]];
    let stale = "the indexes public.\"Goods_pkey\", public.shelves_name_excl and the partitions of public.years in shop";
    for node in [node, standby] {
        node.await_log("the indexes public.by_name in postgres");
        node.await_log(stale);
    }
    node.await_log("not all indexes are rebuilt: Rows may be in the wrong partition");
    let rebuilt = files(node);
    assert!(
        before[0] != rebuilt[0] && before[1] != rebuilt[1],
        "{rebuilt:?}"
    );
    for node in [node, standby] {
        let said = ctl(node, &["explain"]).unwrap();
        assert!(
            said.contains(&format!("Collations: {}: ", node.name)),
            "{said}"
        );
    }
    assert!(!node.log().contains("by_byte"));

    let said = ctl(standby, &["reindex"]).unwrap();
    assert!(
        said.contains("Rebuilding public.\"Goods_pkey\", public.shelves_name_excl in shop\n")
            && said.contains("wrong partition of public.years in shop")
            && said.ends_with("The indexes are rebuilt\n"),
        "{said}"
    );
    let after = files(node);
    assert!(
        rebuilt[0] == after[0] && rebuilt[1] != after[1],
        "{after:?}"
    );
    let left = "SELECT count(*) FROM pg_database WHERE datcollversion = '1.0'";
    assert_eq!(node.query(left), "0");
    assert_eq!(
        ctl(node, &["reindex"]).unwrap(),
        "There is nothing to rebuild\n"
    );
    let complains = format!("Collations: {}", node.name);
    let said = ctl(node, &["explain"]).unwrap();
    assert!(!said.contains(&complains), "{said}");
}

/// PostgreSQL refuses to create a database from a template whose recorded collation version is out of date.
#[test]
fn databases_can_be_made_after_a_change_of_the_image() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    node.query("CREATE DATABASE model TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'en'");
    node.query("UPDATE pg_database SET datcollversion = '1.0' WHERE datname = 'model'");
    let copy = "CREATE DATABASE shop TEMPLATE model";
    node.sql(copy).unwrap_err();
    assert!(node.stop().success());
    node.start();
    wait_until("a database can be made", TIMEOUT, || node.sql(copy).is_ok());
    assert!(!node.log().contains("the collation version of this system"));
}

/// The table has rows that are duplicates under the current collation, so its unique index cannot be rebuilt.
#[test]
fn an_index_that_cannot_be_rebuilt_is_named_and_stays() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    node.query("CREATE TABLE names (name text COLLATE \"en-x-icu\")");
    node.query("CREATE UNIQUE INDEX by_name ON names (name)");
    node.query("UPDATE pg_index SET indisready = false WHERE indexrelid = 'by_name'::regclass");
    node.query("INSERT INTO names VALUES ('a'), ('a')");
    node.query("UPDATE pg_index SET indisready = true WHERE indexrelid = 'by_name'::regclass");
    node.query("UPDATE pg_collation SET collversion = '1.0' WHERE collname = 'en-x-icu'");
    let refused = ctl(node, &["reindex"]).unwrap_err();
    assert!(
        refused.contains("public.by_name in postgres cannot be rebuilt")
            && !refused.contains("(a)"),
        "{refused}"
    );
    assert_eq!(
        node.query("SELECT count(*) FROM pg_index WHERE NOT indisvalid"),
        "0"
    );
    assert!(ctl(node, &["reindex"]).is_err());
}
