//! Raises the sequences of a copy whose source is lost, past all values that the source is likely to have handed out.

use anyhow::Context as _;
use howdah_postgres::sql::Session;

use super::late::Owners;
use super::relations::{self, Relation};
use super::texts;

/// How many values a sequence skips, unless that is more than a hundredth of what it has left.
const MARGIN: u32 = 1_000_000;

/// For each column that the sequence `$1` fills, selects its table's owner and a query for its furthest value. A value at the very end of the
/// range is taken for a sentinel, which would use the sequence up.
const USES_SQL: &str = "SELECT pg_get_userbyid(relowner)::text, format('SELECT round(%s(%I)::numeric) FROM %s WHERE %2$I BETWEEN %4$s AND %5$s',
        CASE WHEN seqincrement > 0 THEN 'max' ELSE 'min' END, attname, c.oid::regclass, seqmin + div(last - seqmin, 100), seqmax - div(seqmax - last, 100))
    FROM pg_sequence, LATERAL (SELECT coalesce(pg_sequence_last_value($1::oid), seqstart)::numeric) state (last),
        pg_attribute JOIN pg_class c ON c.oid = attrelid JOIN pg_type t ON t.oid = atttypid
    WHERE seqrelid = $1 AND NOT seqcycle AND relkind IN ('r', 'p') AND ARRAY[t.oid, typbasetype] && '{int2,int4,int8,numeric}'::regtype[]::oid[]
    AND (attrelid, attnum) IN (
        SELECT refobjid, refobjsubid FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = $1 AND refclassid = classid
        UNION SELECT adrelid, adnum FROM pg_attrdef d JOIN pg_depend ON (classid, objid) = (d.tableoid, d.oid) WHERE refclassid = 'pg_class'::regclass AND refobjid = $1)";

/// With `owners`, the tables are read too, because a subscription brings rows without their sequences. Returns the sequences that had
/// neither such a table nor room for the whole margin.
///
/// # Errors
/// A statement fails. The call can be repeated.
pub(crate) async fn raise(
    local: &Session,
    mut owners: Option<&mut Owners>,
) -> anyhow::Result<Vec<String>> {
    let mut doubtful = Vec::new();
    for Relation { oid, name, .. } in relations::list(local)
        .await?
        .iter()
        .filter(|it| it.is_sequence)
    {
        let (mut used, mut is_read) = (Vec::new(), false);
        if let Some(owners) = &mut owners {
            for row in local.query(USES_SQL, &[oid]).await? {
                is_read = true;
                // A partitioned table may force row security. Its partitions do not at this point, and are read by themselves.
                let query = format!("SET LOCAL row_security = on; {}", row.get::<_, &str>(1));
                used.extend(texts(owners.session(row.get(0)).await?, &query).await?);
            }
        }
        // Whole steps keep a sequence apart from others that take turns with it. Its name may have passed to a view meanwhile, so only
        // the OID is used. `nextval` tells a value that is unused.
        let raise = format!(
            "WITH state AS (SELECT coalesce(pg_sequence_last_value($1::oid), nextval($1::oid)) AS last_value)
            SELECT room / 100 < {MARGIN}, setval(seqrelid, (last_value + seqincrement * least(room, behind + least({MARGIN}, div(room - behind, 100))))::bigint)
            FROM pg_sequence, state, div(CASE WHEN seqincrement > 0 THEN seqmax ELSE seqmin END::numeric - last_value, seqincrement) room,
                LATERAL (SELECT greatest(0, max(ceil((it::numeric - last_value) / seqincrement))) FROM unnest($2::text[]) it) steps (behind)
            WHERE seqrelid = $1"
        );
        let raised = local
            .query_one(&raise, &[oid, &used])
            .await
            .with_context(|| format!("raise the sequence {name}"))?;
        if raised.get(0) && !is_read {
            doubtful.push(name.clone());
        }
    }
    Ok(doubtful)
}
