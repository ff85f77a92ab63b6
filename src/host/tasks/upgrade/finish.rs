//! The steps of an upgrade that run after clients are served again.

use std::num::NonZero;
use std::sync::Arc;
use std::time::Duration;

use howdah_core::types::PgVersion;
use howdah_postgres::Settings;
use howdah_postgres::process::binaries;
use howdah_postgres::sql::{Session, SqlError, Target, quote_identifier};
use howdah_postgres::upgrade::standby;
use howdah_support::{causes, clock};
use howdah_view::node::NodeView;

use crate::host::tasks::Context;

const DATABASES_QUERY: &str =
    "SELECT datname::text FROM pg_catalog.pg_database WHERE datallowconn ORDER BY 1";
/// Lists the extensions for which the new binaries have a newer version.
const OUTDATED_EXTENSIONS_QUERY: &str = "SELECT name::text FROM pg_catalog.pg_available_extensions
    WHERE installed_version <> default_version ORDER BY 1";

/// Finds the schema of an extension that has no tables, and so no data to lose.
const DATALESS_EXTENSION_QUERY: &str = "SELECT extnamespace::pg_catalog.regnamespace::text FROM pg_catalog.pg_extension AS e WHERE extname = $1::text
    AND NOT EXISTS (SELECT FROM pg_catalog.pg_depend AS d JOIN pg_catalog.pg_class AS c ON c.oid = d.objid AND c.relkind IN ('r', 'p', 'S')
        WHERE d.classid = 'pg_catalog.pg_class'::pg_catalog.regclass AND d.refobjid = e.oid AND d.deptype = 'e')";

/// How long the leader keeps what its standbys need for an upgrade in place.
const STANDBYS_TIMEOUT: Duration = Duration::from_secs(3600);

pub(super) async fn finish(context: Context) {
    let settings = context.settings();
    if let Err(error) = analyze(&settings).await {
        tracing::error!("after the upgrade: statistics: {}", causes::line(&error));
    }
    tracing::info!("the upgrade is complete");
    tokio::task::spawn_local(async move {
        let have_followed = |view: &Arc<NodeView>| {
            let members = view
                .current_cluster(clock::now())
                .map(|it| it.members.len());
            let streaming = view
                .postgres
                .iter()
                .flat_map(|it| &it.replication)
                .filter_map(|it| it.application_name.as_deref());
            let is_member = |name: &&str| {
                view.current_cluster(clock::now())
                    .is_some_and(|it| it.members.keys().any(|it| it.application_name() == *name))
            };
            members == Some(streaming.filter(is_member).count() + 1)
        };
        let mut view = context.view;
        let _late = tokio::time::timeout(STANDBYS_TIMEOUT, view.wait_for(have_followed))
            .await
            .is_err();
        let _removed = tokio::task::spawn_blocking(move || standby::remove(&settings.data_dir))
            .await
            .is_ok();
    });
}

/// Updates the extensions of all databases. Returns a note for each that could not simply be updated.
pub(super) async fn update_extensions(settings: &Settings) -> Vec<String> {
    let mut notes = Vec::new();
    let updating = async {
        let target = Target::local(settings).statement_limit(None);
        let databases = target.connect().await?.query(DATABASES_QUERY, &[]).await?;
        for database in &databases {
            let database: String = database.get(0);
            let session = target.clone().database(&database).connect().await?;
            // Clients are back, and wait behind a statement that waits for a lock.
            session.execute("SET lock_timeout = '10s'").await?;
            for extension in &session.query(OUTDATED_EXTENSIONS_QUERY, &[]).await? {
                let extension: String = extension.get(0);
                match update(&session, &extension).await? {
                    None => tracing::info!("{extension} in {database} is updated"),
                    Some(note) => notes.push(format!("{extension} in {database} {note}")),
                }
            }
        }
        Ok::<_, SqlError>(())
    };
    if let Err(error) = updating.await {
        notes.push(format!("not all extensions are updated: {error}"));
    }
    for note in &notes {
        tracing::warn!("after the upgrade: {note}");
    }
    notes
}

async fn update(session: &Session, extension: &str) -> Result<Option<String>, SqlError> {
    /// PostgreSQL's code for an extension without an update path.
    const NO_PATH: &str = "22023";

    let name = quote_identifier(extension);
    let Err(error) = session
        .execute(&format!("ALTER EXTENSION {name} UPDATE"))
        .await
    else {
        return Ok(None);
    };
    // Extensions such as pg_repack and pgaudit are meant to be installed anew. The drop fails if anything depends on them.
    if error.code() == Some(NO_PATH)
        && let Some(row) = session
            .query(DATALESS_EXTENSION_QUERY, &[&extension])
            .await?
            .first()
        && let anew = format!(
            "DROP EXTENSION {name}; CREATE EXTENSION {name} SCHEMA {}",
            row.get::<_, &str>(0)
        )
        && session.execute(&anew).await.is_ok()
    {
        return Ok(Some(
            "had no update path and no data, and was reinstalled: repeat your grants on its objects"
                .to_owned(),
        ));
    }
    Ok(Some(format!("is not updated: {error}")))
}

/// Collects planner statistics, without which queries are slow. From PostgreSQL 18 on, an upgrade keeps most of them.
async fn analyze(settings: &Settings) -> anyhow::Result<()> {
    let session = Target::local(settings).connect().await?;
    let version: PgVersion = session.version().await?;
    drop(session);
    let mut analyze = settings.client("maintenance-db", "vacuumdb", "postgres", version);
    analyze.args(["--all", "--analyze-in-stages", "--quiet"]);
    if version.at_least(18) {
        analyze.arg("--missing-stats-only");
    }
    let jobs = std::thread::available_parallelism().map_or(1, NonZero::get);
    analyze.arg(format!("--jobs={jobs}"));
    binaries::run_checked(analyze).await?;
    Ok(())
}
