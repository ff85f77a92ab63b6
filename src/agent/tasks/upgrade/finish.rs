//! The steps of an upgrade that run after clients are served again.

use std::num::NonZero;

use crate::causes;
use crate::postgres::Settings;
use crate::postgres::bootstrap::quote_identifier;
use crate::postgres::process::binaries;
use crate::postgres::sql::Target;
use crate::types::PgVersion;

use super::UpgradeWorker;

const DATABASES_QUERY: &str =
    "SELECT datname::text FROM pg_catalog.pg_database WHERE datallowconn ORDER BY 1";
/// Lists the extensions for which the new binaries have a newer version.
const OUTDATED_EXTENSIONS_QUERY: &str = "SELECT name::text FROM pg_catalog.pg_available_extensions
    WHERE installed_version <> default_version ORDER BY 1";

impl UpgradeWorker {
    pub(super) async fn finish(&self) {
        let settings = self.context.settings();
        self.tidy().await;
        for (what, done) in [
            ("extensions", update_extensions(&settings).await),
            ("statistics", analyze(&settings).await),
        ] {
            if let Err(error) = done {
                tracing::error!("after the upgrade: {what}: {}", causes::line(&error));
            }
        }
        tracing::info!("the upgrade is complete");
    }
}

async fn update_extensions(settings: &Settings) -> anyhow::Result<()> {
    let target = Target::local(settings)
        .named("Patroni")
        .statement_limit(None);
    let databases = target.connect().await?.query(DATABASES_QUERY, &[]).await?;
    for database in &databases {
        let database: String = database.get(0);
        let session = target.clone().database(&database).connect().await?;
        for extension in &session.query(OUTDATED_EXTENSIONS_QUERY, &[]).await? {
            let extension: String = extension.get(0);
            let update = format!("ALTER EXTENSION {} UPDATE", quote_identifier(&extension));
            // An extension without an update path does not stop the others from being updated.
            match session.execute(&update).await {
                Ok(()) => tracing::info!("{extension} in {database} is updated"),
                Err(error) => tracing::error!("{update} in {database}: {error}"),
            }
        }
    }
    Ok(())
}

/// Collects planner statistics, without which queries are slow. From PostgreSQL 18 on, an upgrade keeps most of them.
async fn analyze(settings: &Settings) -> anyhow::Result<()> {
    let session = Target::local(settings).named("Patroni").connect().await?;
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
