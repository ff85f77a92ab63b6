//! Fills a new cluster with the databases and roles of a running server of this or an older major version. Each database is copied with `pg_dump` in
//! its directory format.
//!
//! The source is checked first ([`crate::check`]), because much would otherwise fail after hours of copying, or be left behind in silence.

mod configuration;
mod initial_copy;
mod namesakes;
pub mod trial;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::num::NonZero;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use bytesize::ByteSize;
use howdah_config::import::Import;
use howdah_core::moving::Route;
use howdah_core::types::PgVersion;
use howdah_member::move_report::Report;
use howdah_member::task::ViewReceiver;
use howdah_postgres::Settings;
use howdah_postgres::creation::provision;
use howdah_postgres::files::params::Parameters;
use howdah_postgres::loader::{Destination, Dump, LINKS_SQL, Loader, quick_compression};
use howdah_postgres::process::binaries;
use howdah_postgres::sql::quote_identifier;
use howdah_support::clock;
use serde_json::{Map, Value};
use tokio::sync::watch;

use crate::check::{Database, Here, SourceInventory};
use crate::slots::{self, Temporary};
use crate::subscription::{Pair, PasswordFile};
use crate::tools::Tools;
use crate::{Source, publication, roles, texts};

pub use configuration::Findings;

/// The database that every new cluster has.
const DEFAULT_DATABASE: &str = "postgres";
/// The superuser's name if none is configured.
const DEFAULT_SUPERUSER: &str = "postgres";

/// The settings that limit the number of subscriptions, each with its default and with how much of that others may need.
const SUBSCRIBER_LIMITS: [(&str, usize, usize); 4] = [
    ("max_logical_replication_workers", 4, 0),
    ("max_worker_processes", 8, 4),
    ("max_replication_slots", 10, 0),
    ("max_active_replication_origins", 10, 0),
];

/// The cluster that a member is about to create.
pub struct NewCluster<'a> {
    pub settings: &'a Settings,
    /// The version of the binaries.
    pub version: PgVersion,
    pub is_production: bool,
    /// The `application_name`s under which the members would stream from the source.
    pub names_at_source: Vec<String>,
    /// The settings of PostgreSQL that are configured.
    pub parameters: &'a Parameters,
    /// The initial dynamic configuration. `None` if the store has one.
    pub initial: Option<&'a Map<String, Value>>,
    pub view: ViewReceiver,
    /// What `move status` shows.
    pub report: Option<watch::Sender<Arc<Report>>>,
}

impl NewCluster<'_> {
    /// Copies the source's roles and databases into the new server. `inside` describes how to reach the new server.
    ///
    /// # Errors
    /// Fails if the check of the source finds an obstacle, or if the copy fails.
    pub async fn import(&self, import: &Import, inside: &Settings) -> anyhow::Result<Findings> {
        let (begun, record) = (clock::now(), self.new_move());
        ensure!(
            import.follow == record.as_ref().map(|it| it.route)
                && import.follow != Some(Route::Physical),
            "a move needs a new cluster, and the store has the configuration of an earlier one; remove it with `patronictl remove`"
        );
        let name = record.as_ref().map(|it| it.name.as_str());
        let checked = Box::pin(self.check(import, inside, name)).await;
        let inventory = checked.with_context(|| format!("import from {}", import.from))?;
        let databases = inventory.databases(import.follow);
        let bytes: u64 = databases.iter().map(|database| database.bytes).sum();
        let later = if record.is_some() {
            "follows"
        } else {
            "is not copied"
        };
        tracing::info!(
            "importing {} databases with {} from {}; what is written there from now on {later}",
            databases.len(),
            ByteSize(bytes),
            import.from
        );
        let mut findings = Findings {
            parameters: Box::pin(usable(inside, &inventory.parameters(import.follow))).await?,
            record,
        };
        match &mut findings.record {
            None => drop(Box::pin(self.copy_all(import, &inventory, inside, None)).await?),
            Some(record) => {
                let (source, name) = (Source::new(&import.from)?, &record.name);
                let copy = async {
                    let temporaries =
                        Box::pin(self.copy_all(import, &inventory, inside, Some((&source, name))))
                            .await?;
                    let file = PasswordFile::absent(self.settings);
                    file.write(&source)?;
                    for (number, (database, slot)) in databases.iter().zip(temporaries).enumerate()
                    {
                        let pair = Pair::open(&source, inside, &database.name).await?;
                        let start = slot.start.as_ref().context("the slot has no snapshot")?;
                        let subscribed = pair.subscribe(&source, name, start, &file).await;
                        subscribed.with_context(|| {
                            format!("subscribe to the database {}", database.name)
                        })?;
                        slot.keep_as(&slots::anchor(name, number)).await?;
                    }
                    Ok(())
                };
                self.guarding(&source, import, name, copy).await?;
                record.databases = databases.iter().map(|it| it.name.clone()).collect();
                for (setting, default, for_others) in SUBSCRIBER_LIMITS {
                    let present = findings
                        .parameters
                        .get(setting)
                        .and_then(|it| it.parse().ok());
                    let needed = databases.len() + for_others;
                    let exists =
                        setting != "max_active_replication_origins" || self.version.at_least(18);
                    if exists && needed > present.unwrap_or(default) {
                        findings
                            .parameters
                            .insert(setting.to_owned(), needed.to_string());
                    }
                }
            }
        }
        tracing::info!("imported in {} s", clock::now().since(begun).as_secs());
        Ok(findings)
    }

    async fn check(
        &self,
        import: &Import,
        inside: &Settings,
        name: Option<&str>,
    ) -> anyhow::Result<SourceInventory> {
        let session = provision::session(inside, &inside.database).await?;
        let extensions = texts(
            &session,
            "SELECT name FROM pg_catalog.pg_available_extensions",
        )
        .await?;
        let here = Here {
            settings: inside,
            version: self.version,
            extensions: Some(extensions.into_iter().collect()),
            is_production: self.is_production,
            name,
            names_at_source: &self.names_at_source,
        };
        let tools = Tools::connect(&import.from, inside).await?;
        let inventory =
            SourceInventory::take(tools, &import.databases, &here, &[import.follow]).await?;
        inventory.approve(import.follow)?;
        Ok(inventory)
    }

    /// Copies the roles and the databases. With the source and the name of a move, each database is published, and copied as of a slot's beginning.
    /// Returns those slots.
    async fn copy_all(
        &self,
        import: &Import,
        inventory: &SourceInventory,
        inside: &Settings,
        moving: Option<(&Source, &str)>,
    ) -> anyhow::Result<Vec<Temporary>> {
        let mut copy = Importer {
            inventory,
            inside,
            version: self.version,
            jobs: import.jobs.map_or_else(processors, usize::from),
            options: &[],
        };
        // Keep the dumps on the volume that needs room for the data anyway. After a failure they are removed with the data directory.
        let dumps = inside.data_dir.join("import");
        let created = DirBuilder::new().mode(0o700).create(&dumps);
        created.with_context(|| format!("create {}", dumps.display()))?;
        let superuser = inside.superuser.username.as_deref();
        let superuser = superuser.unwrap_or(DEFAULT_SUPERUSER);
        let interim = match copy.has_ordinary_role(superuser).await? {
            true => Some(Box::pin(namesakes::move_superuser_aside(inside, superuser)).await?),
            false => None,
        };
        copy.inside = interim.as_ref().unwrap_or(inside);
        Box::pin(copy.roles()).await.context("import the roles")?;
        let (databases, mut temporaries) = (inventory.databases(import.follow), Vec::new());
        for (number, database) in databases.iter().enumerate() {
            let activity = format!(
                "importing the database {} ({} of {})",
                database.name,
                number + 1,
                databases.len()
            );
            tracing::info!("{activity}");
            let dump = dumps.join(number.to_string());
            let copied = async {
                if let Some((source, name)) = moving {
                    let size = |all: &[Database]| ByteSize(all.iter().map(|it| it.bytes).sum());
                    let progress = format!(
                        "{activity}, with {} of {} done",
                        size(&databases[..number]),
                        size(&databases)
                    );
                    self.report_move(|report| {
                        report.activity = Some(format!(
                            "{progress}: waiting for the source's locks and open transactions"
                        ))
                    });
                    publication::create(&source.session(&database.name).await?, name).await?;
                    temporaries.push(
                        Temporary::logical(source, &database.name, format!("{name}_{number}_copy"))
                            .await?,
                    );
                    self.report_move(|report| report.activity = Some(progress));
                }
                let snapshot = temporaries.last().and_then(|slot| slot.start.as_ref());
                copy.database(
                    database,
                    &dump,
                    snapshot.map(|(_, snapshot)| snapshot.as_str()),
                )
                .await
            };
            copied
                .await
                .with_context(|| format!("import the database {}", database.name))?;
            remove_dumps(&dump)?;
        }
        remove_dumps(&dumps)?;
        Box::pin(copy.make_writable()).await?;
        copy.analyze().await?;
        if let Some(interim) = &interim {
            Box::pin(namesakes::restore_superuser(interim, superuser)).await?;
        }
        Box::pin(namesakes::set_service_roles_apart(inside)).await?;
        Ok(temporaries)
    }
}

/// Leaves out the settings that the new server has anyway, and those that it rejects, such as a time zone that it lacks.
async fn usable(
    inside: &Settings,
    parameters: &BTreeMap<String, String>,
) -> anyhow::Result<BTreeMap<String, String>> {
    const DIFFERENT: &str = "SELECT CASE WHEN context = 'user' THEN pg_catalog.set_config(name, $2, true) END FROM pg_catalog.pg_settings
        WHERE pg_catalog.lower(name) = $1 AND (setting <> $2 OR context <> 'user' OR source IN ('client', 'session'))";

    let session = provision::session(inside, &inside.database).await?;
    let mut usable = BTreeMap::new();
    for (name, value) in parameters {
        match session.query(DIFFERENT, &[name, value]).await {
            Ok(rows) => usable.extend(rows.first().map(|_| (name.clone(), value.clone()))),
            Err(error) => {
                tracing::warn!("the source's {name} = {value} is not taken over: {error}")
            }
        }
    }
    Ok(usable)
}

fn remove_dumps(directory: &Path) -> anyhow::Result<()> {
    fs::remove_dir_all(directory).with_context(|| format!("remove {}", directory.display()))
}

fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, NonZero::get)
}

/// An import from the source server into the new one.
struct Importer<'a> {
    inventory: &'a SourceInventory,
    inside: &'a Settings,
    /// The version of the new server and its tools.
    version: PgVersion,
    jobs: usize,
    /// Further options of `pg_dump`.
    options: &'a [&'a str],
}

impl Importer<'_> {
    async fn has_ordinary_role(&self, name: &str) -> anyhow::Result<bool> {
        let (tools, query) = (
            &self.inventory.tools,
            "SELECT rolname FROM pg_catalog.pg_roles WHERE NOT rolsuper",
        );
        Ok(tools
            .column(&tools.first, query)
            .await?
            .iter()
            .any(|role| role == name))
    }

    /// Undoes the setting with which databases are usually kept from changing during an import.
    async fn make_writable(&self) -> anyhow::Result<()> {
        const READ_ONLY: &str = "SELECT datname FROM pg_catalog.pg_db_role_setting JOIN pg_catalog.pg_database d ON d.oid = setdatabase, pg_catalog.unnest(setconfig) it
            WHERE setrole = 0 AND it ~* '^default_transaction_read_only=(on|t|y|1)'";

        let session = provision::session(self.inside, DEFAULT_DATABASE).await?;
        for name in texts(&session, READ_ONLY).await? {
            let reset = format!(
                "ALTER DATABASE {} RESET default_transaction_read_only",
                quote_identifier(&name)
            );
            session.execute(&reset).await?;
            tracing::warn!(
                "the database {name} is read-only by default at the source, and takes writes here; to undo that, set its default_transaction_read_only again"
            );
        }
        Ok(())
    }

    /// Copies all roles except the new server's own superuser, with their passwords and memberships.
    async fn roles(&self) -> anyhow::Result<()> {
        let session = provision::session(self.inside, DEFAULT_DATABASE).await?;
        let superuser = self.inside.superuser.username.as_deref();
        roles::copy(
            self.inventory,
            &session,
            superuser.unwrap_or(DEFAULT_SUPERUSER),
        )
        .await
    }

    /// Copies one database. Tablespaces are not copied, so everything ends up in the data directory.
    async fn database(
        &self,
        database: &Database,
        dump: &Path,
        snapshot: Option<&str>,
    ) -> anyhow::Result<()> {
        let name = &database.name;
        let compression =
            quick_compression(&provision::session(self.inside, DEFAULT_DATABASE).await?).await?;
        let save = |jobs: usize| {
            let mut save = self.inventory.tools.command("pg_dump", name);
            save.args(self.options)
                .args(compression)
                .args(snapshot.map(|it| format!("--snapshot={it}")));
            // The database's owner may have set a client encoding that lacks some of its characters.
            save.arg(format!("--encoding={}", database.encoding))
                .args([
                    "--format=directory",
                    "--no-tablespaces",
                    &format!("--jobs={jobs}"),
                    "--file",
                ])
                .arg(dump);
            Box::pin(binaries::run_checked(save))
        };
        // Ask before and after the dump, because a table in the dump may have been created or dropped in between.
        let mut links = self.links(name).await?;
        match save(self.jobs).await {
            // A parallel dump gives up if a client asks for an exclusive lock, as TRUNCATE does.
            Err(error) if error.to_string().contains("could not obtain lock") => {
                tracing::warn!(
                    "a client of the source has asked for an exclusive lock, so the database {name} is dumped again over one connection"
                );
                remove_dumps(dump)?;
                save(1).await?
            }
            saved => saved?,
        };
        links.extend(self.links(name).await?);
        let dump = Dump {
            directory: dump.to_owned(),
            links,
            destination: Destination::NewDatabase {
                replaces: *name == DEFAULT_DATABASE,
            },
        };
        let settings = Settings {
            database: DEFAULT_DATABASE.to_owned(),
            ..self.inside.clone()
        };
        let loader = Loader {
            settings: &settings,
            version: self.version,
            database: name,
            dump: &dump,
            jobs: self.jobs,
        };
        Box::pin(loader.load()).await
    }

    async fn links(&self, database: &str) -> anyhow::Result<BTreeSet<(u32, u32)>> {
        let found = self.inventory.tools.rows(database, LINKS_SQL).await?;
        let pair = |row: &Vec<String>| row.first()?.parse().ok().zip(row.get(1)?.parse().ok());
        Ok(found.iter().filter_map(pair).collect())
    }

    /// Analyses all databases, because the first queries would be slow without statistics.
    async fn analyze(&self) -> anyhow::Result<()> {
        let (inside, version) = (self.inside, self.version);
        let mut analyze = inside.client("maintenance-db", "vacuumdb", DEFAULT_DATABASE, version);
        analyze.args(["--all", "--analyze-only", "--quiet"]);
        analyze.arg(format!("--jobs={}", self.jobs));
        binaries::run_checked(analyze).await?;
        Ok(())
    }
}
