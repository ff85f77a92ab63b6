-- The indexes and range-partitioned tables of one database, each with the collations that it may depend on. Collation 100 is the database's
-- default, and 0 stands for any. An object is spared only if it provably compares no text: `indcollation` alone is 0 for jsonb, for a range of text,
-- for a row type, and for a comparison in a predicate.
--
-- Users' objects have OIDs from 12000 on. The usual 16384 does not hold for those that were created in single-user mode.
WITH RECURSIVE keys (rel, tab, columns, colls, classes, tree) AS (
    SELECT indexrelid, indrelid, indkey::int2[], indcollation::oid[], indclass::oid[], concat(indexprs, indpred)
    FROM pg_index WHERE indisvalid AND indexrelid >= 12000
    UNION ALL
    SELECT partrelid, partrelid, partattrs::int2[], partcollation::oid[], partclass::oid[], concat(partexprs)
    FROM pg_partitioned_table WHERE partstrat = 'r'
),
-- What these extensions bring compares no text, or only by the index's own collation. Their indexes can take hours to build.
harmless (catalog, object) AS (
    SELECT classid, objid FROM pg_depend WHERE deptype = 'e'
    AND refobjid IN (SELECT oid FROM pg_extension WHERE extname IN ('btree_gin', 'btree_gist', 'postgis', 'vector'))
),
-- The types of the key columns, and all types in expressions and predicates. GIN compares the parts of jsonb as bytes.
roots (rel, typ, is_computed) AS (
    SELECT k.rel, a.atttypid, false
    FROM keys k, unnest(k.columns, k.classes) AS u (number, class), pg_attribute a, pg_opclass c, pg_am m
    WHERE a.attrelid = k.tab AND a.attnum = u.number AND c.oid = u.class AND m.oid = c.opcmethod
    AND NOT (m.amname = 'gin' AND c.opcintype = 'jsonb'::regtype)
    UNION
    SELECT rel, found[1]::oid, true FROM keys, regexp_matches(tree, ':\w*typ(?:e|e?id) (\d+)', 'gi') AS found
),
-- Each type that a domain, an array, a row, a range or a multirange is made of, with the collation and operator class that it has there.
parts (root, typ, coll, class) AS (
    SELECT DISTINCT typ, typ, 0::oid, 0::oid FROM roots
    UNION
    SELECT p.root, part.* FROM parts p JOIN pg_type t ON t.oid = p.typ, LATERAL (
        SELECT t.typbasetype, 0::oid, 0::oid WHERE t.typtype = 'd'
        UNION ALL SELECT t.typelem, 0, 0 WHERE t.typlen = -1 AND t.typelem <> 0
        UNION ALL SELECT atttypid, attcollation, 0 FROM pg_attribute WHERE attrelid = t.typrelid AND attnum > 0 AND NOT attisdropped
        UNION ALL SELECT rngsubtype, rngcollation, rngsubopc FROM pg_range r
            WHERE t.typtype IN ('r', 'm') AND t.oid IN (rngtypid, (to_jsonb(r) ->> 'rngmultitypid')::oid)
    ) AS part
),
-- `is_unknown`: the type may compare text by the default collation, as jsonb does. `is_custom`: a user's code compares its values.
kinds (root, coll, is_text, is_unknown, is_custom) AS (
    SELECT p.root, p.coll, n.name IN ('bpchar', 'name', 'text', 'varchar'),
        t.typtype IN ('b', 'p') AND NOT (t.typlen = -1 AND t.typelem <> 0) AND ('pg_type'::regclass::oid, t.oid) NOT IN (TABLE harmless)
        AND n.name NOT IN ('bpchar', 'name', 'text', 'varchar', 'bit', 'bool', 'box', 'bytea', 'char', 'cid', 'cidr', 'circle', 'date', 'float4',
            'float8', 'inet', 'int2', 'int4', 'int8', 'interval', 'line', 'lseg', 'macaddr', 'macaddr8', 'money', 'numeric', 'oid', 'path', 'pg_lsn',
            'point', 'polygon', 'tid', 'time', 'timestamp', 'timestamptz', 'timetz', 'tsquery', 'tsvector', 'uuid', 'varbit', 'xid', 'xid8'),
        EXISTS (SELECT FROM pg_opclass c WHERE c.oid >= 12000 AND c.opcmethod = 403 AND (c.opcintype = t.oid OR c.oid = p.class)
            AND ('pg_opclass'::regclass::oid, c.oid) NOT IN (TABLE harmless))
    FROM parts p JOIN pg_type t ON t.oid = p.typ, LATERAL (SELECT CASE WHEN t.oid < 10000 THEN t.typname::text ELSE '' END) AS n (name)
),
uses (rel, coll) AS (
    SELECT rel, coll FROM keys, unnest(colls) AS coll WHERE coll <> 0
    UNION SELECT rel, found[1]::oid FROM keys, regexp_matches(tree, '(?:collid|collation|collOid) ([1-9]\d*)', 'gi') AS found
    UNION SELECT r.rel, k.coll FROM roots r JOIN kinds k ON k.root = r.typ WHERE k.coll <> 0
    -- A built-in function may consult the default collation whatever its arguments have, as to_tsvector() does.
    UNION SELECT r.rel, 100 FROM roots r JOIN kinds k ON k.root = r.typ WHERE k.is_unknown OR k.is_text AND r.is_computed
    UNION SELECT r.rel, 0 FROM roots r JOIN kinds k ON k.root = r.typ WHERE k.is_custom
    -- PostgreSQL records no dependency on what is built in.
    UNION SELECT rel, 0 FROM keys JOIN pg_depend d ON d.classid = 'pg_class'::regclass AND d.objid = rel
        WHERE d.refclassid IN ('pg_proc'::regclass, 'pg_operator'::regclass, 'pg_opclass'::regclass)
        AND (d.refclassid, d.refobjid) NOT IN (TABLE harmless)
)
SELECT r.oid, format('%I.%I', n.nspname, r.relname), coalesce(pg_relation_filepath(r.oid), ''), r.relkind = 'p',
    coalesce(i.indisexclusion, false), coalesce(i.indisunique, false), r.relpages::int8 * current_setting('block_size')::int8, u.colls, k.colls
FROM (SELECT rel, array_agg(coll) AS colls FROM uses GROUP BY rel) u JOIN keys k USING (rel)
JOIN pg_class r ON r.oid = rel JOIN pg_namespace n ON n.oid = r.relnamespace LEFT JOIN pg_index i ON i.indexrelid = rel
WHERE r.relkind IN ('i', 'p') AND r.relpersistence <> 't' AND n.nspname NOT IN ('pg_catalog', 'pg_toast', 'information_schema')
ORDER BY 2
