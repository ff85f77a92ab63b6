//! Disables the outside effects of a cluster that was restored from another cluster's backup and runs alongside it. The original's subscriptions and
//! scheduled jobs are part of the data, so the copy would run them a second time.

use crate::postgres::Settings;
use crate::postgres::sql::{Session, SqlError, Target};
use crate::postgres::subscriptions;
use crate::types::PgVersion;

const DATABASES_SQL: &str = "SELECT datname::text FROM pg_catalog.pg_database WHERE datallowconn AND datconnlimit <> -2 ORDER BY 1";

/// Checks that `cron.job` exists and belongs to the extension. A database owner may have created another table of that name.
const HAS_JOBS: &str = "SELECT count(*) > 0 FROM pg_catalog.pg_extension AS e
    JOIN pg_catalog.pg_depend AS d ON d.refclassid = 'pg_catalog.pg_extension'::pg_catalog.regclass AND d.refobjid = e.oid AND d.deptype = 'e'
    JOIN pg_catalog.pg_class AS c ON d.classid = 'pg_catalog.pg_class'::pg_catalog.regclass AND d.objid = c.oid
    JOIN pg_catalog.pg_namespace AS n ON n.oid = c.relnamespace
    WHERE e.extname = 'pg_cron' AND n.nspname = 'cron' AND c.relname = 'job'";

/// Turns triggers off. The trigger on `cron.job` would load the pg_cron library, which fails unless the server was started with it.
const NO_TRIGGERS: &str = "SET session_replication_role = replica";
const DISABLE_JOBS: &str =
    "UPDATE cron.job SET active = false WHERE active RETURNING jobid::text, schedule::text";

/// Points `pg_cron` at a database that does not exist. No setting that all its releases have stops it from running `@reboot` jobs, and the libraries
/// that a server loads are not decided here. The database's name explains the error that `pg_cron` logs.
const NO_CRON_JOBS_SETTING: &str = "cron.database_name=no_jobs_in_a_copy";

/// Command-line options that keep a server from running subscriptions and `pg_cron` jobs, until it is started without them.
#[must_use]
pub fn quiet(version: PgVersion) -> Vec<String> {
    let workers = subscriptions::exist(version).then_some(subscriptions::NO_WORKERS);
    let options = workers.into_iter().chain([NO_CRON_JOBS_SETTING]);
    options.map(|option| format!("--{option}")).collect()
}

/// Disables subscriptions and jobs of `pg_cron`, on a server that runs with [`quiet`].
///
/// # Errors
/// A connection or a statement failed. Some subscriptions or jobs may still be enabled.
pub async fn disable(settings: &Settings) -> Result<(), SqlError> {
    let target = Target::local(settings).named("Patroni");
    let session = target.connect().await?;
    subscriptions::disable(&session, session.version().await?).await?;
    for row in session.query(DATABASES_SQL, &[]).await? {
        let database: String = row.get(0);
        let inside = target.clone().database(&database).connect().await?;
        disable_jobs(&inside, &database).await?;
    }
    Ok(())
}

async fn disable_jobs(session: &Session, database: &str) -> Result<(), SqlError> {
    if !session.query_one(HAS_JOBS, &[]).await?.get::<_, bool>(0) {
        return Ok(());
    }
    session.execute(NO_TRIGGERS).await?;
    let jobs = session.query(DISABLE_JOBS, &[]).await?;
    let jobs: Vec<String> = jobs
        .iter()
        .map(|row| format!("{} ({})", row.get::<_, String>(0), row.get::<_, String>(1)))
        .collect();
    if !jobs.is_empty() {
        tracing::warn!(
            "these jobs of pg_cron in {database} are disabled, since the cluster from which they come may run them: {}. SELECT cron.alter_job(1, active => \
             true) lets one go on",
            jobs.join(", ")
        );
    }
    Ok(())
}
