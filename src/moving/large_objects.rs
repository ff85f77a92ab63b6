//! Brings the large objects up to date, which no subscription carries. Only those that differ are copied.

use std::collections::BTreeMap;

use howdah_postgres::sql::{Session, SqlError, quote_identifier};

use super::texts;

/// How many objects are compared at once.
const PAGE: i64 = 1000;
/// How many bytes are copied at once.
const CHUNK: i32 = 1 << 20;

#[derive(Debug, PartialEq, Eq)]
struct LargeObject {
    owner: String,
    /// The grantee, privilege and grant option of each privilege. The grantee `None` is everybody. An object with the default privileges has none.
    grants: Vec<(Option<String>, String, bool)>,
    hash: String,
}

/// Lists the objects whose OIDs are above `after` and at most `last`. `renamed` gives a role its local name.
async fn list(
    session: &Session,
    after: u32,
    last: u32,
    limit: Option<i64>,
    renamed: &BTreeMap<String, String>,
) -> Result<BTreeMap<u32, LargeObject>, SqlError> {
    const QUERY: &str = "SELECT m.oid, pg_get_userbyid(lomowner)::text, encode(sha256(lo_get(m.oid)), 'hex'), grantees, privileges, options
        FROM (SELECT * FROM pg_largeobject_metadata WHERE oid > $1 AND oid <= $2 ORDER BY oid LIMIT $3) m, LATERAL (
            SELECT array_agg(CASE WHEN grantee <> 0 THEN pg_get_userbyid(grantee)::text END), array_agg(privilege_type), array_agg(is_grantable)
            FROM aclexplode(lomacl)) acl (grantees, privileges, options)";

    let local_name = |role: String| renamed.get(&role).cloned().unwrap_or(role);
    let rows = session.query(QUERY, &[&after, &last, &limit]).await?;
    let objects = rows.iter().map(|row| {
        let grantees: Vec<Option<String>> = row.get::<_, Option<_>>(3).unwrap_or_default();
        let privileges: Vec<String> = row.get::<_, Option<_>>(4).unwrap_or_default();
        let options: Vec<bool> = row.get::<_, Option<_>>(5).unwrap_or_default();
        let grants = grantees.into_iter().zip(privileges).zip(options);
        let object = LargeObject {
            owner: local_name(row.get(1)),
            grants: grants
                .map(|((grantee, privilege), option)| (grantee.map(local_name), privilege, option))
                .collect(),
            hash: row.get(2),
        };
        (row.get(0), object)
    });
    Ok(objects.collect())
}

/// The source's roles that the import has renamed, because the cluster has its own of that name.
async fn renamed_roles(
    source: &Session,
    local: &Session,
) -> Result<BTreeMap<String, String>, SqlError> {
    let query = "SELECT rolname FROM pg_roles WHERE rolname ~ '^_*imported_'";
    let (theirs, ours) = tokio::try_join!(texts(source, query), texts(local, query))?;
    let added = ours.into_iter().filter(|it| !theirs.contains(it));
    Ok(added
        .filter_map(|new| Some((new.split_once("imported_")?.1.to_owned(), new)))
        .collect())
}

/// Makes the local large objects equal to the source's.
pub(crate) async fn copy_changed(source: &Session, local: &Session) -> Result<(), SqlError> {
    let renamed = renamed_roles(source, local).await?;
    let mut after = 0;
    while after < u32::MAX {
        let theirs = list(source, after, u32::MAX, Some(PAGE), &renamed).await?;
        let is_full = i64::try_from(theirs.len()) == Ok(PAGE);
        let last = theirs
            .keys()
            .next_back()
            .filter(|_| is_full)
            .copied()
            .unwrap_or(u32::MAX);
        let ours = list(local, after, last, None, &BTreeMap::new()).await?;
        local.execute("BEGIN").await?;
        for (oid, _) in ours.iter().filter(|(oid, it)| theirs.get(oid) != Some(it)) {
            local.query("SELECT lo_unlink($1)", &[oid]).await?;
        }
        for (oid, object) in theirs.iter().filter(|(oid, it)| ours.get(oid) != Some(it)) {
            copy(source, local, *oid, object).await?;
        }
        local.execute("COMMIT").await?;
        after = last;
    }
    Ok(())
}

async fn copy(
    source: &Session,
    local: &Session,
    oid: u32,
    object: &LargeObject,
) -> Result<(), SqlError> {
    let owner = quote_identifier(&object.owner);
    let mut statements =
        format!("SELECT lo_create({oid}); ALTER LARGE OBJECT {oid} OWNER TO {owner};");
    if !object.grants.is_empty() {
        statements.push_str(&format!("REVOKE ALL ON LARGE OBJECT {oid} FROM {owner};"));
    }
    for (grantee, privilege, is_grantable) in &object.grants {
        let grantee = grantee
            .as_deref()
            .map_or("PUBLIC".to_owned(), quote_identifier);
        let privilege = if privilege == "UPDATE" {
            "UPDATE"
        } else {
            "SELECT"
        };
        let option = if *is_grantable {
            "WITH GRANT OPTION"
        } else {
            ""
        };
        statements.push_str(&format!(
            "GRANT {privilege} ON LARGE OBJECT {oid} TO {grantee} {option};"
        ));
    }
    local.execute(&statements).await?;
    let mut offset = 0_i64;
    loop {
        let row = source
            .query_one("SELECT lo_get($1, $2, $3)", &[&oid, &offset, &CHUNK])
            .await?;
        let bytes: &[u8] = row.get(0);
        local
            .query("SELECT lo_put($1, $2, $3)", &[&oid, &offset, &bytes])
            .await?;
        if i32::try_from(bytes.len()) != Ok(CHUNK) {
            return Ok(());
        }
        offset += i64::from(CHUNK);
    }
}
