//! Collations that have changed since the indexes were built, as after a change of image.
//! The tests simulate this by editing the collation versions that PostgreSQL has recorded.

use testkit::members::{Member as _, Members as _};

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
        said.contains("wrong partition of public.years in shop")
            && said.ends_with("The indexes are rebuilt\n"),
        "{said}"
    );
    assert_eq!(files(node), rebuilt, "no index is rebuilt twice");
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

const SHOP: &str = "CREATE DATABASE shop TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'en'";

fn file_of(node: &Node, index: &str) -> String {
    node.sql_in("shop", &format!("SELECT pg_relation_filenode('{index}')"))
        .unwrap()
}

fn restart(node: &mut Node) {
    assert!(node.stop().success());
    node.start();
    wait_until("it leads", TIMEOUT, || {
        node.is_primary() && node.sql("SELECT").is_ok()
    });
}

fn await_record(node: &Node) {
    wait_until("the leader has recorded the orders", TIMEOUT, || {
        let record = "SELECT shobj_description(1664, 'pg_tablespace') LIKE '%\"i en %'";
        node.query(record) == "t"
    });
}

#[test]
fn a_rebuild_holds_up_no_client_and_is_stopped_by_no_limit_or_single_index() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    node.query(SHOP);
    node.query("ALTER SYSTEM SET temp_file_limit = '64kB'");
    node.query("ALTER SYSTEM SET maintenance_work_mem = '1MB'");
    let tables = "CREATE TABLE bookings (room text, EXCLUDE (room WITH =));
        CREATE TABLE words (word text); CREATE INDEX large ON words (word);
        INSERT INTO words SELECT md5(n::text) FROM generate_series(1, 50000) n;
        CREATE SCHEMA aside; CREATE TABLE prefixes AS SELECT 'a' AS it; CREATE TABLE aside.suffixes AS SELECT 'z' AS it;
        CREATE FUNCTION prefixed(text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN (TABLE prefixes) || $1; END';
        CREATE FUNCTION suffixed(text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN $1 || (TABLE suffixes); END';
        SET search_path = public, aside; CREATE TABLE few AS SELECT 'b' AS word;
        CREATE INDEX needs_aside ON few (suffixed(word)); CREATE INDEX needs_public ON few (prefixed(word))";
    node.sql_in("shop", tables).unwrap();
    restart(node);
    let node = &cluster.nodes[0];
    let rebuilt = ["large", "needs_public"].map(|it| (it, file_of(node, it)));
    node.query("UPDATE pg_database SET datcollversion = '1.0' WHERE datname = 'shop'");
    let report = node.session();
    let said = std::thread::scope(|scope| {
        let holder = report.hold("shop", "BEGIN; TABLE bookings");
        let rebuild = scope.spawn(|| ctl(node, &["reindex"]));
        while !rebuild.is_finished() {
            report
                .run_with("-c statement_timeout=1500", "shop", "TABLE bookings")
                .unwrap();
        }
        drop(holder);
        rebuild.join().unwrap().unwrap_err()
    });
    assert!(
        said.contains("bookings_room_excl in shop cannot be rebuilt yet")
            && said.contains("run by hand: REINDEX INDEX CONCURRENTLY public.needs_aside"),
        "{said}"
    );
    assert!(
        rebuilt
            .iter()
            .all(|(index, file)| file_of(node, index) != *file),
        "{said}"
    );

    let large = file_of(node, "large");
    node.sql_in(
        "shop",
        "SET search_path = public, aside; REINDEX INDEX needs_aside",
    )
    .unwrap();
    ctl(node, &["reindex"]).unwrap();
    assert_eq!(file_of(node, "large"), large);
    assert_eq!(
        node.query("SELECT count(*) FROM pg_database WHERE datcollversion = '1.0'"),
        "0"
    );
}

/// A release that looked only at `indcollation` has left no record, and has the present versions in the catalogs.
#[test]
fn indexes_that_an_earlier_rebuild_may_have_missed_are_rebuilt_once() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    let tables = "CREATE TABLE t (word text, doc jsonb); CREATE INDEX on_text ON t (word); CREATE INDEX on_jsonb ON t (doc)";
    node.query(SHOP);
    node.sql_in("shop", tables).unwrap();
    let files = |node: &Node| ["on_text", "on_jsonb"].map(|it| file_of(node, it));
    let start_without_record = |node: &mut Node| {
        node.query("COMMENT ON TABLESPACE pg_global IS NULL");
        restart(node);
        await_record(node);
    };
    let before = files(node);
    start_without_record(node);
    assert_eq!(
        ctl(node, &["reindex"]).unwrap(),
        "There is nothing to rebuild\n"
    );

    node.sql_in(
        "shop",
        "UPDATE pg_collation SET collversion = '1.0' WHERE collprovider = 'i'",
    )
    .unwrap();
    start_without_record(node);
    node.await_log("all indexes match");
    let after = files(node);
    assert!(after[0] == before[0] && after[1] != before[1]);
    restart(node);
    assert_eq!(
        ctl(node, &["reindex"]).unwrap(),
        "There is nothing to rebuild\n"
    );
    assert_eq!(files(node), after);
}

#[test]
fn a_rebuild_that_needs_a_lock_is_not_kept_out_by_autovacuum() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    cluster.configure(r#"{"postgresql": {"parameters": {"autovacuum_naptime": "1s"}}}"#);
    node.query(
        "CREATE TABLE shelves (name text COLLATE \"en-x-icu\", EXCLUDE (name WITH =)) WITH (autovacuum_vacuum_cost_delay = 100, autovacuum_vacuum_cost_limit = 1);
        INSERT INTO shelves SELECT md5(n::text) FROM generate_series(1, 30000) AS n",
    );
    wait_until("autovacuum has locked the table", TIMEOUT, || {
        node.query("SELECT count(*) FROM pg_locks WHERE relation = 'shelves'::regclass") == "1"
    });
    let file = || node.query("SELECT pg_relation_filenode('shelves_name_excl')");
    let before = file();
    node.query("UPDATE pg_collation SET collversion = '1.0' WHERE collname = 'en-x-icu'");
    ctl(node, &["reindex"]).unwrap();
    assert_ne!(file(), before);
}
