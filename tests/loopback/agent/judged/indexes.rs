//! After a change of collation and `patronictl reindex`, every index agrees with its table.

use std::fmt::Write as _;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use testkit::members::Member as _;

use crate::cluster::{Cluster, Node};
use crate::restore::ctl;

/// Types whose values have text, each with a value for the word `w`.
const WITH_TEXT: &[(&str, &str)] = &[
    ("text", "w"),
    ("varchar", "w"),
    ("bpchar", "w"),
    ("name", "w"),
    ("citext", "w || n"),
    ("jsonb", "jsonb_build_object('mail', w)"),
    ("jsonb", "to_jsonb(w)"),
];

/// The other types, each with a value for the number `n`.
const WITHOUT_TEXT: &[(&str, &str)] = &[
    ("bit(8)", "n"),
    ("bool", "n % 2"),
    ("box", "point(n, n)"),
    ("bytea", "convert_to(w, 'UTF8')"),
    ("\"char\"", "left(w, 1)"),
    ("cid", "n::text"),
    ("circle", "circle(point(n, n), 1)"),
    ("date", "date '2027-01-01' + n"),
    ("float4", "n"),
    ("float8", "n"),
    ("inet", "'10.0.0.' || n"),
    ("int2", "n"),
    ("int4", "n"),
    ("int4range", "int4range(n, n + 2)"),
    ("int8", "n"),
    ("interval", "n * interval '1 s'"),
    ("macaddr", "left(md5(w), 12)"),
    ("macaddr8", "left(md5(w), 16)"),
    ("money", "n"),
    ("mood", "(enum_range(NULL::mood))[n % 2 + 1]"),
    ("numeric", "n"),
    ("oid", "n"),
    ("oidvector", "n::text"),
    ("pg_lsn", "'0/' || n"),
    ("point", "point(n, n)"),
    ("polygon", "box(point(n, n))"),
    ("tid", "'(1,' || n || ')'"),
    ("time", "time '00:00' + n * interval '1 s'"),
    ("timestamp", "date '2027-01-01' + n"),
    ("timestamptz", "date '2027-01-01' + n"),
    ("timetz", "timetz '00:00' + n * interval '1 s'"),
    ("tsquery", "w"),
    ("tsvector", "w"),
    ("uuid", "md5(w)"),
    ("varbit", "n::bit(8)"),
    ("xid", "n::text"),
    ("xid8", "n::text"),
];

/// Conditions and keys that compare text, whatever the column `k` is. `{}` stands for a collation.
const PREDICATES: &[&str] = &[
    "w{} >= 'c'",
    "is_late(w)",
    "to_jsonb_word(w) > '\"c\"'",
    "(w{}, n) > ('c', 0)",
    "ARRAY[w{}] > '{c}'",
];
const KEYS: &[&str] = &[
    "(w{} < 'c')",
    "is_late(w)",
    "greatest(w{}, 'c') COLLATE \"C\"",
    "(CASE WHEN w{} BETWEEN 'a' AND 'c' THEN n END)",
    "(ROW(w, n)::pair)",
];

const SCHEMA: &str = r#"CREATE EXTENSION amcheck; CREATE EXTENSION citext; CREATE EXTENSION btree_gin; CREATE EXTENSION btree_gist;
    CREATE COLLATION own (locale = 'C');
    CREATE TYPE mood AS ENUM ('sad', 'glad'); CREATE TYPE pair AS (w text, n int);
    CREATE FUNCTION is_late(text) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RETURN ($1 >= 'c') <> ($1 COLLATE public.own >= 'D'); END $$;
    CREATE FUNCTION to_jsonb_word(text) RETURNS jsonb IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RETURN to_jsonb($1); END $$;
    CREATE TABLE words AS SELECT n, CASE n % 2 WHEN 0 THEN upper(left(md5(n::text), 6)) ELSE left(md5(n::text), 6) END AS w FROM generate_series(1, 60) n;
    CREATE TABLE tried (name text, has_text bool);
    -- The server says which nestings and kinds of index exist.
    CREATE PROCEDURE try(name text, has_text bool, statements text) LANGUAGE plpgsql AS $$ BEGIN
        EXECUTE statements; INSERT INTO tried VALUES (name, has_text);
        EXCEPTION WHEN undefined_object OR undefined_function OR wrong_object_type OR feature_not_supported THEN END $$;
    -- Tries every operator of each index, with and without the index.
    CREATE FUNCTION faults() RETURNS SETOF text LANGUAGE plpgsql AS $$ DECLARE i record; o regoper; counts text[]; is_on text; answer text; BEGIN
        FOR i IN SELECT indexrelid AS oid, indrelid::regclass AS tab, pg_get_indexdef(indexrelid, 1, false) AS key, c.*,
                coalesce(pg_get_expr(indpred, indrelid), 'true') AS predicate, nullif(indcollation[0], 0)::regcollation AS coll
            FROM pg_index JOIN tried ON indrelid = name::regclass, LATERAL (SELECT opcfamily, opcintype, opcmethod FROM pg_opclass WHERE oid = indclass[0]) c
        LOOP
            BEGIN
                IF i.opcmethod = 403 THEN PERFORM bt_index_parent_check(i.oid, true); END IF;
                FOR o IN SELECT amopopr FROM pg_amop WHERE amopfamily = i.opcfamily AND amoppurpose = 's' AND (amoplefttype, amoprighttype) = (i.opcintype, i.opcintype) LOOP
                    counts = '{}';
                    FOREACH is_on IN ARRAY '{on, off}'::text[] LOOP
                        PERFORM set_config('enable_seqscan', (NOT is_on::bool)::text, true), set_config('enable_indexscan', is_on, true), set_config('enable_bitmapscan', is_on, true);
                        EXECUTE format('SELECT array_agg((SELECT count(*) FROM %1$s WHERE (%2$s) %5$s OPERATOR(%3$s) probe AND %4$s))::text
                            FROM (SELECT %2$s AS probe FROM %1$s WHERE n %% 9 = 0 ORDER BY n OFFSET 0) probes',
                            i.tab, i.key, (SELECT oprnamespace::regnamespace || '.' || oprname FROM pg_operator WHERE oid = o), i.predicate, 'COLLATE ' || i.coll) INTO answer;
                        counts = counts || answer;
                    END LOOP;
                    ASSERT counts[1] = counts[2], 'a scan differs';
                END LOOP;
            -- A domain over an enum has an index and no operators.
            EXCEPTION WHEN undefined_function OR ambiguous_function THEN WHEN index_corrupted OR data_corrupted OR assert_failure THEN RETURN NEXT pg_get_indexdef(i.oid) || ': ' || SQLERRM;
            END;
        END LOOP; END $$;"#;

/// The files of the indexes that compare no text.
const SPARED: &str = "SELECT array_agg(pg_relation_filenode(indexrelid) ORDER BY name) FROM pg_index JOIN tried ON indrelid = name::regclass WHERE NOT has_text";

/// Statements that make one table with one index.
fn table(
    random: &mut StdRng,
    name: &str,
    (base, value): (&str, &str),
    mut has_text: bool,
    method: &str,
) -> String {
    let collate = |random: &mut StdRng| {
        *["", "", " COLLATE own", " COLLATE \"C\""]
            .choose(random)
            .unwrap()
    };
    let (mut script, mut kind, mut value) =
        (String::new(), base.to_owned(), format!("({value})::{base}"));
    let mut has_collation = has_text && base != "jsonb";
    for depth in 0..*[0, 0, 1, 1, 2, 3].choose(random).unwrap() {
        let (new, collation) = (
            format!("{name}_{depth}"),
            if has_collation { collate(random) } else { "" },
        );
        let form = random.random_range(0..5);
        has_collation &= form < 2;
        let definition;
        (definition, value) = match form {
            0 => (
                format!("DOMAIN {new} AS {kind}[]{collation}"),
                format!("ARRAY[{value}]::{new}"),
            ),
            1 => (
                format!("DOMAIN {new} AS {kind}{collation}"),
                format!("({value})::{new}"),
            ),
            2 => (
                format!("TYPE {new} AS (a {kind}{collation}, b int)"),
                format!("ROW({value}, 1)::{new}"),
            ),
            _ => {
                let (option, range) = (
                    collation.replace(" COLLATE", ", collation ="),
                    format!("{new}({value}, NULL)"),
                );
                let definition = format!(
                    "TYPE {new} AS RANGE (subtype = {kind}, multirange_type_name = {new}_many{option})"
                );
                (
                    definition,
                    if form == 3 {
                        range
                    } else {
                        format!("{new}_many({range})")
                    },
                )
            }
        };
        write!(script, "CREATE {definition}; ").unwrap();
        kind = if form == 4 {
            format!("{new}_many")
        } else {
            new
        };
    }
    let (mut key, mut predicate) = (
        format!("k{}", if has_collation { collate(random) } else { "" }),
        "true".to_owned(),
    );
    match random.random_range(0..10) {
        0 => key = KEYS.choose(random).unwrap().replace("{}", collate(random)),
        1 => {
            predicate = PREDICATES
                .choose(random)
                .unwrap()
                .replace("{}", collate(random))
        }
        2 => predicate = "n % 3 > 0".to_owned(),
        _ => {}
    }
    has_text |= key.contains('w') || predicate.contains('w');
    let index = match method {
        "exclusion" => format!(
            "ALTER TABLE {name} ADD EXCLUDE USING gist ({key} WITH =, n WITH =) WHERE ({predicate})"
        ),
        _ => format!("CREATE INDEX ON {name} USING {method} ({key}) WHERE {predicate}"),
    };
    format!(
        "CALL try('{name}', {has_text}, $all$ {script} CREATE TABLE {name} AS SELECT n, w, {value} AS k FROM words; {index} $all$);\n"
    )
}

fn populate(node: &Node, database: &str, random: &mut StdRng) {
    node.query(&format!(
        "CREATE DATABASE {database} TEMPLATE template0 LOCALE 'C' ENCODING UTF8"
    ));
    node.sql_in(database, SCHEMA).unwrap();
    let others = ["hash", "gin", "gist", "spgist", "brin", "exclusion"];
    let mut cases = Vec::new();
    for kind in WITH_TEXT {
        cases.extend(
            ["btree"; 12]
                .iter()
                .chain(&others)
                .chain(&others)
                .map(|method| (*kind, true, *method)),
        );
    }
    for kind in WITHOUT_TEXT {
        cases.extend(
            ["btree", "btree", "gist", others.choose(random).unwrap()]
                .map(|method| (*kind, false, method)),
        );
    }
    let tables = cases
        .into_iter()
        .enumerate()
        .map(|(at, (kind, has_text, method))| {
            table(random, &format!("t{at}"), kind, has_text, method)
        });
    for some in Vec::from_iter(tables).chunks(50) {
        node.sql_in(database, &some.concat()).unwrap();
    }
}

#[test]
fn every_index_agrees_with_its_table_after_the_order_has_changed() {
    let (cluster, mut random) = (Cluster::start(1), super::generator());
    let node = &cluster.nodes[0];
    let known = Vec::from_iter(
        WITH_TEXT
            .iter()
            .chain(WITHOUT_TEXT)
            .map(|it| it.0.trim_matches('"').trim_end_matches("(8)")),
    );
    let indexable = "SELECT DISTINCT typname FROM pg_opclass JOIN pg_type t ON t.oid = opcintype WHERE typtype = 'b' AND typname <> 'aclitem'";
    assert_eq!(
        node.query(indexable).lines().find(|it| !known.contains(it)),
        None
    );

    let changes = [
        "UPDATE pg_database SET datlocprovider = 'i', daticulocale = 'en', datcollversion = '1.0' WHERE datname = current_database()",
        "UPDATE pg_collation SET collprovider = 'i', collcollate = NULL, collctype = NULL, colliculocale = 'en', collversion = '1.0' WHERE collname = 'own'",
    ];
    for (database, change) in ["by_default", "by_own"].into_iter().zip(changes) {
        populate(node, database, &mut random);
        let ask = |statement: &str| {
            node.session()
                .run_with("-c jit=off", database, statement)
                .unwrap()
        };
        let spared = ask(SPARED);
        ask(change);
        assert_ne!(
            ask("SELECT faults() LIMIT 1"),
            "",
            "the change must do harm"
        );
        ctl(node, &["reindex"]).unwrap();
        assert_eq!(ask("SELECT faults()"), "");
        assert_eq!(ask(SPARED), spared);
        println!("{database}: {} indexes", ask("SELECT count(*) FROM tried"));
    }
}
