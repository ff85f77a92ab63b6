//! The form in which the first release with moves recorded a schema, in `howdah_move.catalog`. It must stay as it is.

/// Catalogs whose rows belong to a schema, each with the column that says which.
const IN_SCHEMAS: [(&str, &str); 7] = [
    ("pg_proc", "pronamespace"),
    ("pg_type", "typnamespace"),
    ("pg_collation", "collnamespace"),
    ("pg_operator", "oprnamespace"),
    ("pg_statistic_ext", "stxnamespace"),
    ("pg_ts_config", "cfgnamespace"),
    ("pg_ts_dict", "dictnamespace"),
];

/// Catalogs whose rows belong to a relation, likewise.
const OF_RELATIONS: [(&str, &str); 4] = [
    ("pg_attrdef", "adrelid"),
    ("pg_policy", "polrelid"),
    ("pg_rewrite", "ev_class"),
    ("pg_publication_rel", "prrelid"),
];

const OF_DATABASE: [&str; 6] = [
    "pg_extension",
    "pg_default_acl",
    "pg_cast",
    "pg_event_trigger",
    "pg_foreign_server",
    "pg_publication",
];

/// A subquery with the class, OID and version of each object.
pub(super) fn objects_sql() -> String {
    let versioned = |catalog: &str, condition: &str| {
        format!(
            " UNION ALL SELECT tableoid, oid, concat_ws(' ', tableoid, oid, xmin) FROM {catalog} WHERE oid >= 16384{condition}"
        )
    };
    let in_schemas = IN_SCHEMAS
        .map(|(catalog, column)| versioned(catalog, &format!(" AND {column} IN (TABLE spaces)")));
    let of_relations = OF_RELATIONS.map(|(catalog, column)| {
        versioned(catalog, &format!(" AND {column} IN (TABLE relations)"))
    });
    let of_database = OF_DATABASE.map(|catalog| versioned(catalog, ""));
    format!(
        "(WITH spaces AS (SELECT oid FROM pg_namespace WHERE nspname !~ '^pg_(toast|temp)'),
        relations AS (SELECT oid FROM pg_class WHERE oid >= 16384 AND relkind NOT IN ('i', 'I') AND relnamespace IN (TABLE spaces))
        SELECT tableoid, oid, concat_ws(' ', oid, relname, relnamespace, relowner, relkind, relpersistence, relacl, reloptions, relreplident,
            relrowsecurity, relforcerowsecurity) FROM pg_class WHERE oid IN (TABLE relations)
        UNION ALL SELECT c.tableoid, c.oid, concat_ws(' ', 'index', relname, indrelid, indkey, indisunique) FROM pg_index JOIN pg_class c ON c.oid = indexrelid
            WHERE indrelid IN (TABLE relations) AND indisvalid AND relname !~ '_cc(new|old)[0-9]*$'
        UNION ALL SELECT 'pg_class'::regclass, attrelid, concat_ws(' ', 'column', attrelid, attnum, xmin) FROM pg_attribute WHERE attrelid IN (TABLE relations) AND attnum > 0
        UNION ALL SELECT 'pg_class'::regclass, inhrelid, concat_ws(' ', 'parent', inhrelid, inhparent) FROM pg_inherits WHERE inhrelid IN (TABLE relations)
        UNION ALL SELECT 'pg_class'::regclass, seqrelid, concat('sequence', s) FROM pg_sequence s WHERE seqrelid IN (TABLE relations)
        UNION ALL SELECT 'pg_type'::regclass, enumtypid, concat_ws(' ', 'label', e.oid, enumlabel) FROM pg_enum e JOIN pg_type t ON t.oid = enumtypid WHERE typnamespace IN (TABLE spaces)
        UNION ALL SELECT tableoid, oid, concat_ws(' ', tableoid, oid, conname, convalidated, condeferrable, condeferred) FROM pg_constraint
            WHERE oid >= 16384 AND connamespace IN (TABLE spaces)
        UNION ALL SELECT tableoid, oid, concat_ws(' ', tableoid, oid, tgname, tgenabled, tgfoid, tgtype) FROM pg_trigger WHERE tgrelid IN (TABLE relations)
        UNION ALL SELECT tableoid, oid, concat_ws(' ', tableoid, oid, xmin) FROM pg_namespace WHERE oid IN (TABLE spaces)
        {}{}{}) objects (class, id, version)",
        in_schemas.concat(),
        of_relations.concat(),
        of_database.concat()
    )
}
