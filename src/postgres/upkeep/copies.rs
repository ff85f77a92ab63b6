//! Disables the outside effects of a cluster that was made from another cluster's backup or disk and runs beside it. The original's subscriptions and
//! scheduled jobs are part of the data, so the copy would run them a second time.

use std::collections::BTreeSet;
use std::path::Path;

use howdah_core::cluster::Effect;
use howdah_core::types::PgVersion;

use crate::Settings;
use crate::process::start::last_start;
use crate::sql::{Session, SqlError, Target};
use crate::upkeep::subscriptions;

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
const ACTIVE_JOBS: &str = "SELECT jobid::int8 FROM cron.job WHERE active";
const ENABLE_JOB: &str = "UPDATE cron.job SET active = true WHERE jobid = $1::int8";
const CRON_IS_LOADED: &str = "SELECT FROM pg_catalog.pg_settings WHERE name = 'cron.database_name'";

/// Unlike an update of the catalogue, this statement starts the worker at once. A subscription without a slot cannot be enabled.
const ENABLING_STATEMENT: &str = "SELECT pg_catalog.format('ALTER SUBSCRIPTION %I ENABLE', s.subname)
    FROM pg_catalog.pg_subscription AS s JOIN pg_catalog.pg_database AS d ON d.oid = s.subdbid
    WHERE d.datname = pg_catalog.current_database() AND s.subname::text = $1 AND s.subslotname IS NOT NULL";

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

/// Whether the last server in this directory was started with [`quiet`].
#[must_use]
pub fn was_started_quiet(data_dir: &Path) -> bool {
    (last_start(data_dir).iter())
        .any(|(name, value)| NO_CRON_JOBS_SETTING.split_once('=') == Some((name, value)))
}

/// Lists what [`disable`] would disable.
pub async fn enabled(settings: &Settings) -> Result<BTreeSet<Effect>, SqlError> {
    let target = Target::local(settings).named("Patroni");
    let session = target.connect().await?;
    let mut effects = BTreeSet::new();
    if subscriptions::exist(session.version().await?) {
        for row in session.query(subscriptions::ENABLED_SQL, &[]).await? {
            let (name, database) = (row.get(0), row.get(1));
            effects.insert(Effect::Subscription { database, name });
        }
    }
    for row in session.query(DATABASES_SQL, &[]).await? {
        let inside = target.clone().database(row.get(0)).connect().await?;
        if has_jobs(&inside).await? {
            for job in inside.query(ACTIVE_JOBS, &[]).await? {
                let (database, id) = (row.get(0), job.get(0));
                effects.insert(Effect::CronJob { database, id });
            }
        }
    }
    Ok(effects)
}

/// Enables an effect again, unless it has been dropped.
pub async fn enable(settings: &Settings, effect: &Effect) -> Result<(), SqlError> {
    let (Effect::Subscription { database, .. } | Effect::CronJob { database, .. }) = effect;
    let target = Target::local(settings).named("Patroni");
    let databases = target.connect().await?.query(DATABASES_SQL, &[]).await?;
    if !databases
        .iter()
        .any(|row| row.get::<_, &str>(0) == database)
    {
        return Ok(());
    }
    let session = target.database(database).connect().await?;
    match effect {
        Effect::Subscription { name, .. } => {
            for row in session.query(ENABLING_STATEMENT, &[name]).await? {
                session.execute(NO_TRIGGERS).await?;
                session.execute(row.get(0)).await?;
                tracing::info!("the subscription {name} in {database} is enabled again");
            }
        }
        Effect::CronJob { id, .. } if has_jobs(&session).await? => {
            // A running pg_cron learns of the change through its trigger.
            if session.query(CRON_IS_LOADED, &[]).await?.is_empty() {
                session.execute(NO_TRIGGERS).await?;
            }
            session.query(ENABLE_JOB, &[id]).await?;
            tracing::info!("the job {id} of pg_cron in {database} is enabled again");
        }
        Effect::CronJob { .. } => {}
    }
    Ok(())
}

async fn has_jobs(session: &Session) -> Result<bool, SqlError> {
    Ok(session.query_one(HAS_JOBS, &[]).await?.get(0))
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
    if !has_jobs(session).await? {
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
