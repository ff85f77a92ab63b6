//! The rights with which an extraction and an import load users' objects.

use std::fs;
use std::process::Command;

use testkit::members::Member as _;

use crate::backups::{at, repository};
use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, wait_until};
use crate::imports::import_of;
use crate::owners::assert_uncalled;
use crate::restore::ctl;

/// Creates the database `shop`, in an encoding in which names differ from UTF-8.
fn shop(node: &Node) {
    node.query("CREATE ROLE ann; CREATE ROLE bob");
    node.query("CREATE DATABASE shop OWNER ann TEMPLATE template0 ENCODING 'LATIN1' LOCALE 'C'");
    ask(node, "shop", include_str!("owners/evaluated.sql"));
}

#[track_caller]
fn ask(node: &Node, database: &str, statement: &str) -> String {
    let options = "-c test.is_setup=on -c client_encoding=UTF8";
    let answer = node.session().run_with(options, database, statement);
    answer.unwrap_or_else(|error| panic!("{statement}: {error}"))
}

/// All definitions, owners, privileges and rows of a database.
fn contents(node: &Node, database: &str) -> Vec<String> {
    let dump = Command::new(format!("{PROGRAMS}/pg_dump"))
        .args(["-h", "127.0.0.1", "-U", "postgres", "-E", "UTF8", database])
        .arg(format!("--port={}", node.port))
        .env("PGPASSWORD", "super")
        .output()
        .unwrap();
    assert!(dump.status.success(), "{dump:?}");
    let dump = String::from_utf8(dump.stdout).unwrap();
    // Some lines have a random key, and a recovery skips some values of a sequence.
    let varies = |line: &&str| line.contains("restrict ") || line.contains(".setval(");
    let lines = dump.lines().filter(|line| !varies(line));
    lines.map(str::to_owned).collect()
}

#[track_caller]
fn assert_is_copy(copy: (&Node, &str), original: (&Node, &str)) {
    assert_uncalled(copy.0);
    assert_eq!(contents(copy.0, copy.1), contents(original.0, original.1));
    let views =
        "SELECT (SELECT count(*) FROM kept), (TABLE totals), (TABLE words), count(*) FROM report";
    assert_eq!(ask(copy.0, copy.1, views), "1|1|1|1");
    let roles = "SELECT count(*) FROM pg_roles WHERE rolname LIKE 'howdah%'";
    assert_eq!(copy.0.query(roles), "0");
}

fn extract(node: &Node, more: &[&str]) -> Result<String, String> {
    let moment = ["extract", "--to-name", "then", "--database", "shop"];
    ctl(node, &[&moment, more].concat())
}

#[test]
fn an_import_loads_each_object_with_no_more_than_its_owners_rights() {
    let source = Cluster::start(1);
    let old = &source.nodes[0];
    shop(old);
    let copy = import_of(old, &[]);
    let node = &copy.nodes[0];
    wait_until("the copy leads", TIMEOUT * 4, || node.is_primary());
    assert_is_copy((node, "shop"), (old, "shop"));

    // Check the trap itself.
    node.sql_in("shop", "SELECT who('control')").unwrap();
    node.await_log("a superuser has called the planted control");
}

/// pg_hba.conf admits none but the agent's own roles.
#[test]
fn an_extraction_loads_each_object_with_no_more_than_its_owners_rights() {
    let dir = repository();
    let rules =
        "[local all postgres trust, host all postgres all md5, host replication all all md5]";
    let cluster = Cluster::start_with(1, &[at(dir.path()), ("PATRONI_POSTGRESQL_PG_HBA", rules)]);
    let node = &cluster.nodes[0];
    node.await_backups(&["full"]);
    shop(node);
    node.query("SELECT pg_create_restore_point('then')");
    let rules = || fs::read_to_string(node.data().join("pg_hba.conf")).unwrap();
    let before = rules();

    extract(node, &["--as", "again"]).unwrap();
    assert_is_copy((node, "again"), (node, "shop"));

    let tables = ["\"café\".sales", "audited", "first_day", "vault.orders"];
    let tables = tables.map(|table| ["--table", table]).concat();
    extract(node, &[&tables[..], &["--as", "old"]].concat()).unwrap();
    assert_uncalled(node);
    let rows =
        "SELECT generated, v, day, key FROM old.sales, old.audited, old.first_day, old.orders";
    assert_eq!(ask(node, "shop", rows), "2|1|1|1");
    let owners = "SELECT string_agg(tableowner, ' ' ORDER BY tablename) FROM pg_tables WHERE schemaname = 'old'";
    assert_eq!(ask(node, "shop", owners), "postgres ann bob ann");

    let audit = "CREATE TABLE ddl (); CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO public.ddl DEFAULT VALUES; END';
        CREATE EVENT TRIGGER audit ON ddl_command_end EXECUTE FUNCTION audit()";
    ask(node, "shop", audit);
    extract(node, &["--table", "prices", "--as", "checked"]).unwrap();
    assert_eq!(ask(node, "shop", "TABLE checked.prices"), "1");
    assert_uncalled(node);
    assert_eq!(rules(), before);
}

#[test]
fn code_that_leaves_something_for_the_superuser_to_inherit_fails_the_extraction() {
    let dir = repository();
    let cluster = Cluster::start_with(1, &[at(dir.path())]);
    let node = &cluster.nodes[0];
    node.await_backups(&["full"]);
    node.query("CREATE ROLE ann");
    node.query("CREATE DATABASE shop OWNER ann");
    let setup = "SET ROLE ann; CREATE DOMAIN amount AS int; RESET ROLE; CREATE TABLE sales AS SELECT 1::amount AS v";
    ask(node, "shop", setup);
    node.query("SELECT pg_create_restore_point('then')");
    let check = "SET ROLE ann; ALTER DOMAIN amount ADD CHECK (lo_create(0) > 0) NOT VALID";
    ask(node, "shop", check);

    let refused = extract(node, &["--table", "sales"]).unwrap_err();
    assert!(refused.contains("has tampered with the role"), "{refused}");
    let left = "SELECT (SELECT count(*) FROM pg_largeobject_metadata), (SELECT count(*) FROM pg_roles WHERE rolname LIKE 'howdah%'), \
        count(*) FROM pg_class WHERE relname = 'sales'";
    assert_eq!(ask(node, "shop", left), "0|0|1");
}

/// The source's superuser has another name, as on a managed service.
#[test]
fn an_ordinary_role_with_the_name_of_one_of_the_clusters_gains_no_rights() {
    let source = Cluster::start(1);
    let old = &source.nodes[0];
    old.query(
        "CREATE ROLE app LOGIN; CREATE ROLE boss LOGIN PASSWORD 'his' ROLE app; CREATE ROLE copier ROLE app;
         CREATE TABLE sales AS SELECT 1 AS v; ALTER TABLE sales OWNER TO boss;
         CREATE FUNCTION definer() RETURNS name SECURITY DEFINER LANGUAGE sql AS 'SELECT current_user'; ALTER FUNCTION definer OWNER TO boss",
    );
    let names = [
        ("PATRONI_SUPERUSER_USERNAME", "boss"),
        ("PATRONI_REPLICATION_USERNAME", "copier"),
    ];
    let copy = import_of(old, &names);
    let node = &copy.nodes[0];
    wait_until("the copy leads", TIMEOUT * 4, || node.is_primary());
    let of_app = "SELECT string_agg(rolname, ' ' ORDER BY rolname), bool_or(rolsuper OR rolreplication) FROM pg_roles WHERE pg_has_role('app', oid, 'MEMBER')";
    assert_eq!(node.query(of_app), "app imported_boss imported_copier|f");
    assert_eq!(
        node.query("SET ROLE app; SELECT definer(), v FROM sales"),
        "imported_boss|1"
    );
    assert_eq!(
        node.query("SELECT rolname FROM pg_roles WHERE oid = 10"),
        "boss"
    );
    node.await_log("the source's role boss is imported as imported_boss");
}

/// Starts a source with the database `shop`, which belongs to `ann`.
fn source_with(setup: &str) -> Cluster {
    let source = Cluster::start(1);
    source.nodes[0].query("CREATE ROLE ann");
    source.nodes[0].query("CREATE DATABASE shop OWNER ann");
    ask(&source.nodes[0], "shop", setup);
    source
}

#[test]
fn a_harmless_database_with_two_owners_arrives_whole() {
    let source = source_with(include_str!("owners/harmless.sql"));
    let copy = import_of(&source.nodes[0], &[]);
    let node = &copy.nodes[0];
    wait_until("the copy leads", TIMEOUT * 4, || node.is_primary());
    assert_eq!(contents(node, "shop"), contents(&source.nodes[0], "shop"));
    assert_eq!(
        ask(node, "shop", "SELECT * FROM plain_codes, sizes, fields"),
        "de|1|code"
    );
}

#[test]
fn tenants_that_need_each_others_tables_arrive_whole() {
    let source = source_with(include_str!("owners/tenants.sql"));
    let copy = import_of(&source.nodes[0], &[]);
    let node = &copy.nodes[0];
    wait_until("the copy leads", TIMEOUT * 4, || node.is_primary());
    assert_eq!(contents(node, "shop"), contents(&source.nodes[0], "shop"));
    assert_eq!(
        ask(node, "shop", "SELECT nextval('tenant5.orders_id_seq') > 1"),
        "t"
    );
}

#[test]
fn code_that_replaces_another_roles_table_fails_the_import() {
    let source = source_with(
        "CREATE TABLE versions AS SELECT 1 AS n; SET ROLE ann;
        CREATE FUNCTION who() RETURNS bool LANGUAGE plpgsql AS $$BEGIN RAISE LOG 'a superuser has called the planted check'; RETURN true; END$$;
        CREATE FUNCTION remake() RETURNS bool LANGUAGE plpgsql AS $$BEGIN
            IF current_user <> 'ann' THEN DROP TABLE public.versions; CREATE TABLE public.versions (n int CHECK (public.who())); END IF;
            RETURN true;
        END$$;
        CREATE TABLE notes (n int CHECK (remake())); INSERT INTO notes VALUES (1)",
    );
    let copy = import_of(&source.nodes[0], &[]);
    copy.nodes[0].await_log("has dropped or renamed public.versions");
    assert_uncalled(&copy.nodes[0]);
}

#[test]
fn a_mention_of_a_function_or_a_table_lends_no_right_to_it() {
    let source = source_with(
        "CREATE FUNCTION closed() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
        CREATE FUNCTION pass(int) RETURNS int LANGUAGE sql AS 'SELECT 1';
        REVOKE ALL ON FUNCTION closed, pass FROM PUBLIC; CREATE TABLE secrets (); SET ROLE ann;
        CREATE FUNCTION attempt() RETURNS bool LANGUAGE plpgsql AS $$BEGIN
            IF has_function_privilege('public.closed()', 'EXECUTE') OR has_function_privilege('public.pass(int)', 'EXECUTE')
                OR has_table_privilege('public.secrets', 'SELECT') THEN RAISE LOG 'a superuser has called the planted attempt'; END IF;
            RETURN true;
        END$$;
        CREATE DOMAIN checked AS int CHECK (attempt()); CREATE TABLE orders ();
        CREATE FUNCTION pass() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
        CREATE TRIGGER passing BEFORE INSERT ON orders FOR EACH ROW WHEN ('closed()'::regprocedure IS NOT NULL AND '{1}'::checked[] IS NOT NULL)
            EXECUTE FUNCTION pass();
        CREATE VIEW shown AS SELECT attempt() WHERE 'closed()'::regprocedure::oid <> 'secrets'::regclass::oid;
        RESET ROLE; CREATE MATERIALIZED VIEW report AS TABLE shown",
    );
    let copy = import_of(&source.nodes[0], &[]);
    let node = &copy.nodes[0];
    wait_until("the copy leads", TIMEOUT * 4, || node.is_primary());
    assert_uncalled(node);
}

#[test]
fn a_view_that_would_run_an_ordinary_roles_code_as_the_superuser_stays_unfilled() {
    let source = source_with(
        "SET ROLE ann; CREATE FUNCTION total() RETURNS int LANGUAGE sql AS 'SELECT 1'; RESET ROLE;
        CREATE FUNCTION indirect(OUT n int) LANGUAGE plpgsql AS $$BEGIN EXECUTE 'SELECT public.to' || 'tal()' INTO n; END$$;
        CREATE MATERIALIZED VIEW computed AS SELECT indirect(); CREATE MATERIALIZED VIEW privileged AS SELECT total() FROM pg_authid;
        CREATE MATERIALIZED VIEW roles AS SELECT rolname FROM pg_authid;
        GRANT SELECT ON privileged TO ann; SET ROLE ann; CREATE MATERIALIZED VIEW on_top AS TABLE privileged",
    );
    let copy = import_of(&source.nodes[0], &[]);
    let node = &copy.nodes[0];
    wait_until("the copy leads", TIMEOUT * 4, || node.is_primary());
    let filled = "SELECT matviewname FROM pg_matviews WHERE ispopulated ORDER BY 1";
    assert_eq!(ask(node, "shop", filled), "computed\nroles");
    node.await_log("materialized view in the database shop stays unfilled");
}
