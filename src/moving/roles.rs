//! Copies what `pg_dumpall --roles-only` would. Its script cannot run unchanged on a server that has a superuser, and cannot be edited safely, because
//! ordinary roles write parts of it. So the source builds each statement from its catalogs, and quotes every name and value.

use howdah_core::types::PgVersion;
use howdah_postgres::creation::bootstrap::suppress_logging;
use howdah_postgres::sql::{Session, quote_literal};

use super::check::SourceInventory;

/// The names of roles have no encoding of their own, so they are read in the database that `pg_dumpall` prefers, if the login may enter it.
const PREFERRED_DATABASE: &str = "postgres";

const COMMENTS: &str = "SELECT format('COMMENT ON ROLE %I IS %L', rolname, description) FROM pg_shdescription JOIN pg_roles r ON r.oid = objoid
    WHERE classoid = 'pg_authid'::regclass AND rolname !~ '^pg_'";

const LABELS: &str = "SELECT format('SECURITY LABEL FOR %I ON ROLE %I IS %L', provider, rolname, label) FROM pg_shseclabel JOIN pg_roles r ON r.oid = objoid
    WHERE classoid = 'pg_authid'::regclass AND rolname !~ '^pg_'";

/// PostgreSQL quotes the elements of a few lists itself, so those are passed one by one. A role's settings for one database are in that database's dump.
const SETTINGS: &str = r#"SELECT format('ALTER ROLE %I SET %I TO %s', rolname, name, coalesce(
        (SELECT string_agg(quote_literal(coalesce(replace(part[1], '""', '"'), part[2])), ', ') FROM regexp_matches(value, '"((?:[^"]|"")*)"|([^", ][^, ]*)', 'g') part
            WHERE name IN ('local_preload_libraries', 'search_path', 'session_preload_libraries', 'temp_tablespaces')),
        quote_literal(value)))
    FROM (SELECT rolname, split_part(it, '=', 1), substr(it, strpos(it, '=') + 1)
        FROM (SELECT rolname, unnest(rolconfig) AS it FROM pg_roles WHERE rolname !~ '^pg_') stored) settings (rolname, name, value)"#;

/// In a list of privileges, each grantor comes before those to whom it has granted.
const PARAMETER_PRIVILEGES: &str = "SELECT format('SET LOCAL ROLE %I; GRANT %s ON PARAMETER %I TO %I %s',
        CASE grantor WHEN 10 THEN 'none' ELSE pg_get_userbyid(grantor) END, privilege_type, parname,
        CASE grantee WHEN 0 THEN 'public' ELSE pg_get_userbyid(grantee) END, CASE WHEN is_grantable THEN 'WITH GRANT OPTION' END)
    FROM pg_parameter_acl, aclexplode(paracl) WITH ORDINALITY WHERE grantee <> 10 ORDER BY parname, ordinality";

/// Copies all roles into the server of `session`. Its `superuser` keeps its attributes and its password.
///
/// # Errors
/// The source cannot be read, or the server rejects a statement.
pub(crate) async fn copy(
    inventory: &SourceInventory,
    session: &Session,
    superuser: &str,
) -> anyhow::Result<()> {
    let (tools, version) = (&inventory.tools, inventory.tools.version);
    let database = match tools.column(PREFERRED_DATABASE, "SELECT 1").await {
        Ok(_) => PREFERRED_DATABASE,
        Err(_) => &tools.first,
    };
    let creations = creations_sql(version, inventory.is_superuser, superuser);
    let memberships = memberships_sql(version, session.version().await?);
    let mut queries = vec![&creations, COMMENTS, LABELS, SETTINGS, &memberships];
    queries.extend(version.at_least(15).then_some(PARAMETER_PRIVILEGES));
    // One query sees one state of the roles.
    let lists = queries.iter().map(|query| format!("ARRAY({query})"));
    let all = format!(
        "SET LOCAL datestyle = iso; SELECT unnest({})",
        lists.collect::<Vec<_>>().join(" || ")
    );
    session.execute(&suppress_logging()).await?;
    for statement in tools.records(database, &all).await? {
        session.execute(&statement).await?;
    }
    Ok(())
}

fn creations_sql(version: PgVersion, sees_passwords: bool, except: &str) -> String {
    const FIRST_WITH_ROW_SECURITY: PgVersion = PgVersion(90_500);

    let (catalog, password) = match sees_passwords {
        true => ("pg_authid", "rolpassword"),
        false => ("pg_roles", "NULL"),
    };
    let bypasses = match version >= FIRST_WITH_ROW_SECURITY {
        true => "rolbypassrls",
        false => "false",
    };
    format!(
        "SELECT concat_ws(' ', 'CREATE ROLE', quote_ident(rolname), CASE WHEN rolsuper THEN 'SUPERUSER' END, CASE WHEN NOT rolinherit THEN 'NOINHERIT' END,
            CASE WHEN rolcreaterole THEN 'CREATEROLE' END, CASE WHEN rolcreatedb THEN 'CREATEDB' END, CASE WHEN rolcanlogin THEN 'LOGIN' END,
            CASE WHEN rolreplication THEN 'REPLICATION' END, CASE WHEN {bypasses} THEN 'BYPASSRLS' END, 'CONNECTION LIMIT', rolconnlimit,
            'PASSWORD ' || quote_literal({password}::text), 'VALID UNTIL ' || quote_literal(rolvaliduntil))
        FROM {catalog} WHERE rolname !~ '^pg_' AND rolname <> {} ORDER BY rolname",
        quote_literal(except)
    )
}

/// From PostgreSQL 16 on, a grantor must have received the option ADMIN before, unless it is the first superuser, whose OID is 10. So the new server's
/// first superuser stands in for the source's, and for all grantors of an older source.
fn memberships_sql(source: PgVersion, here: PgVersion) -> String {
    let options = match source.at_least(16) {
        true => {
            "format('WITH ADMIN %s, INHERIT %s, SET %s', admin_option::text, inherit_option::text, set_option::text)"
        }
        false => "CASE WHEN admin_option THEN 'WITH ADMIN OPTION' END",
    };
    let keeps_grantors = source.at_least(16) == here.at_least(16);
    format!(
        "WITH RECURSIVE admins (roleid, member, chain) AS (
            SELECT roleid, member, ARRAY[member] FROM pg_auth_members WHERE admin_option AND grantor = 10
            UNION ALL SELECT m.roleid, m.member, chain || m.member FROM pg_auth_members m JOIN admins a ON (a.roleid, a.member) = (m.roleid, m.grantor)
                WHERE admin_option AND m.member <> ALL (chain))
        SELECT format('GRANT %I TO %I %s %s', r.rolname, u.rolname, {options}, 'GRANTED BY ' || quote_ident(g.rolname))
        FROM pg_auth_members m JOIN pg_roles r ON r.oid = m.roleid JOIN pg_roles u ON u.oid = m.member
            LEFT JOIN pg_roles g ON g.oid = grantor AND grantor <> 10 AND {keeps_grantors}
            LEFT JOIN (SELECT roleid, member, min(array_length(chain, 1)) AS depth FROM admins GROUP BY 1, 2) a ON (a.roleid, a.member) = (m.roleid, g.oid)
        WHERE r.rolname !~ '^pg_' OR u.rolname !~ '^pg_' ORDER BY depth NULLS FIRST"
    )
}
