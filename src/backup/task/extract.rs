//! Takes tables or one database from an earlier state of the cluster, while the cluster goes on. The leader recovers a scratch server to that
//! moment, dumps what was asked for, and loads the dump under a new name or leaves it as a file.
//!
//! This runs beside the backup task, so nobody has to wait for a backup to end.

mod reshape;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail};
use howdah_config::Backup;
use howdah_core::stanza::Trust;
use howdah_core::types::PgVersion;
use howdah_member::task::update_report;
use howdah_postgres::Settings;
use howdah_postgres::directory::{self, Removal};
use howdah_postgres::loader::{self, Dump, LINKS_SQL, Loader};
use howdah_postgres::process::binaries;
use howdah_postgres::sql::{Session, Target, quote_identifier};
use howdah_support::{causes, clock};
use howdah_view::backups::extraction::{Destination, Extraction, Progress, Request};
use howdah_view::backups::report::Report;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_blocking;

use super::removals;
use super::role::{self, is_responsible, responsibility_ended};
use crate::context::Context;
use crate::options::{Address, WorkDirectory};
use crate::repository::scan::ClusterFacts;
use crate::restore::recovery::{self, Recovery};
use crate::restore::source;

/// The name of the new database or schema until it is complete.
const UNFINISHED: &str = "howdah_unfinished_extraction";

/// Serves one request at a time, until the agent ends.
pub(super) async fn serve(
    requests: &mut mpsc::Receiver<Request>,
    backup_config: watch::Receiver<Option<Arc<Backup>>>,
    context: Context,
    report: watch::Sender<Arc<Report>>,
) {
    // Clean up after an agent that was killed during an extraction, or after a panic.
    end(
        &report,
        Err("the task has failed; see the leader's log".to_owned()),
    );
    clear(&context.settings()).await;
    while let Some(request) = requests.recv().await {
        let settings = context.settings();
        let backup = backup_config
            .borrow()
            .clone()
            .filter(|_| is_responsible(&*context.view.get(), clock::now()));
        let Some(backup) = backup else {
            refuse(
                request,
                "only the leader can do this, and only while its PostgreSQL accepts writes",
            );
            continue;
        };
        let view = context.view.get();
        if role::trust(&*view) == Some(Trust::Nothing) {
            refuse(
                request,
                "the backups belong to another cluster: see patronictl backup list",
            );
            continue;
        }
        let cluster_facts = role::cluster_facts(&*view);
        let working = async {
            match request {
                Request::Extract(extraction, reply) => {
                    extract(
                        &backup,
                        &settings,
                        &cluster_facts,
                        &extraction,
                        reply,
                        &report,
                    )
                    .await;
                }
                Request::Removals(period, mut reply) => {
                    let address = Address::of(&backup, &settings.data_dir);
                    let found = tokio::select! {
                        found = removals::search(&address, &settings, &cluster_facts, period) => found,
                        () = reply.closed() => return,
                    };
                    let _gone = reply
                        .send(found.map_err(|error| causes::line(&error)))
                        .is_err();
                }
            }
        };
        let refusing = async {
            while let Some(request) = requests.recv().await {
                refuse(
                    request,
                    "the leader is reading its backups for another request: try again when that has finished",
                );
            }
        };
        tokio::select! {
            biased;
            () = working => {}
            () = refusing => {}
            () = responsibility_ended(context.view.clone()) => end(&report, Err("this member is no longer the leader".to_owned())),
        }
        clear(&settings).await;
    }
}

fn refuse(request: Request, reason: &str) {
    let _gone = match request {
        Request::Extract(_, reply) => reply.send(Err(reason.to_owned())).is_err(),
        Request::Removals(_, reply) => reply.send(Err(reason.to_owned())).is_err(),
    };
}

/// Records the end of the running extraction, if there is one.
fn end(report: &watch::Sender<Arc<Report>>, end: Result<Vec<String>, String>) {
    update_report(report, |report| {
        if let Some(running) = report.extraction.as_mut().filter(|it| it.end.is_none()) {
            match &end {
                Ok(lines) => tracing::info!("extracted: {}", lines.join(". ")),
                Err(reason) => tracing::error!("nothing is extracted: {reason}"),
            }
            running.end = Some(end);
        }
    });
}

fn place(settings: &Settings) -> PathBuf {
    WorkDirectory::of(&settings.data_dir).dir().join("extract")
}

async fn clear(settings: &Settings) {
    let place = place(settings);
    if let Ok(Err(error)) =
        spawn_blocking(move || directory::remove(&place, Removal::Scratch)).await
    {
        tracing::warn!("{error}");
    }
}

async fn extract(
    backup: &Backup,
    settings: &Settings,
    cluster_facts: &ClusterFacts,
    extraction: &Extraction,
    reply: oneshot::Sender<Result<(), String>>,
    report: &watch::Sender<Arc<Report>>,
) {
    let task = match Task::examine(backup, settings, cluster_facts, extraction).await {
        Ok(task) => task,
        Err(error) => return drop(reply.send(Err(causes::line(&error)))),
    };
    update_report(report, |report| {
        report.extraction = Some(Progress {
            since: clock::wall(),
            end: None,
        })
    });
    let done = match reply.send(Ok(())) {
        Ok(()) => task.run().await,
        Err(_) => Err(anyhow!("the request ended before its check finished")),
    };
    clear(settings).await;
    end(report, done.map_err(|error| causes::line(&error)));
}

/// An extraction that has passed the checks.
struct Task<'a> {
    settings: &'a Settings,
    extraction: &'a Extraction,
    address: Address,
    found: source::Found,
    version: PgVersion,
    /// Settings for the scratch server, as `name=value`.
    options: Vec<String>,
    /// The name of the new schema, database or file.
    name: String,
}

async fn connect(settings: &Settings, database: &str) -> anyhow::Result<Session> {
    let target = Target::local(settings)
        .database(database)
        .statement_limit(None);
    target
        .connect()
        .await
        .with_context(|| format!("connect to the database {database}"))
}

impl<'a> Task<'a> {
    /// Checks all that can be known before anything is copied.
    async fn examine(
        backup: &Backup,
        settings: &'a Settings,
        cluster_facts: &ClusterFacts,
        extraction: &'a Extraction,
    ) -> anyhow::Result<Task<'a>> {
        let session = connect(settings, &settings.database).await?;
        let version = session.version().await?;
        if !version.at_least(12) {
            bail!(
                "nothing can be extracted from PostgreSQL {}, only from 12 and later: restore into a new cluster",
                version.major()
            );
        }
        let name = match &extraction.destination {
            Destination::Cluster(Some(name)) => name.clone(),
            Destination::Cluster(None) | Destination::Dump => super::local(clock::wall())
                .format("restored_%Y%m%d_%H%M%S")
                .to_string(),
        };
        if extraction.destination != Destination::Dump {
            let (database, what, query) = match extraction.tables.is_empty() {
                true => (
                    &settings.database,
                    "database",
                    "SELECT FROM pg_catalog.pg_database WHERE datname = $1::text",
                ),
                false => (
                    &extraction.database,
                    "schema",
                    "SELECT FROM pg_catalog.pg_namespace WHERE nspname = $1::text",
                ),
            };
            if !connect(settings, database)
                .await?
                .query(query, &[&name])
                .await?
                .is_empty()
            {
                bail!(
                    "a {what} {name} already exists and will not be overwritten: choose another name with --as"
                );
            }
        }
        // An earlier moment can be reached even while the archive is behind.
        if let Err(error) = recovery::archive_everything(&session, settings).await {
            tracing::warn!("{error:#}");
        }
        let address = Address::of(backup, &settings.data_dir);
        let found = source::find(&extraction.moment.of(backup), &address, cluster_facts).await?;
        recovery::check_room(
            WorkDirectory::of(&settings.data_dir).dir(),
            found.backup.size,
        )
        .await?;
        let mut options = recovery::shared_settings(&session).await?;
        options.extend(["archive_mode=off", "fsync=off"].map(str::to_owned));
        Ok(Task {
            settings,
            extraction,
            address,
            found,
            version,
            options,
            name,
        })
    }

    /// Returns the lines for the user.
    async fn run(&self) -> anyhow::Result<Vec<String>> {
        let work_dir = place(self.settings);
        let (data_dir, dump) = (work_dir.join("data"), work_dir.join("dump"));
        let recovery = Recovery {
            address: &self.address,
            settings: self.settings,
            found: &self.found,
            data_dir: &data_dir,
            work_dir: &work_dir,
            options: self.options.clone(),
        };
        let ((dump, notes), warnings) = recovery
            .run(|| Ok(()), async |scratch| self.dump(scratch, &dump).await)
            .await?;
        // Loading takes space on the same volume.
        spawn_blocking(move || directory::remove(&data_dir, Removal::Scratch)).await??;
        let Extraction {
            database,
            tables,
            destination,
            moment,
        } = self.extraction;
        let (name, target) = (&self.name, &moment.target);
        let done = match destination {
            Destination::Dump => format!(
                "The dump of {target} is in {} on the leader, until you remove it",
                self.hand_out(&dump.directory)?.display()
            ),
            Destination::Cluster(_) if tables.is_empty() => {
                self.load(&dump).await?;
                format!("The database {name} has {database} as it was at {target}")
            }
            Destination::Cluster(_) => {
                self.load(&dump).await?;
                format!("The schema {name} in {database} has the tables as they were at {target}")
            }
        };
        let warnings = warnings
            .into_iter()
            .map(|warning| format!("Warning: {warning}"));
        Ok(warnings.chain(notes).chain([done]).collect())
    }

    /// Dumps what was asked for from the scratch server. Also returns notes on how the copy differs from its original.
    async fn dump(
        &self,
        scratch: &Settings,
        path: &Path,
    ) -> anyhow::Result<(Dump, Option<String>)> {
        let Extraction {
            database,
            tables,
            destination,
            ..
        } = self.extraction;
        crate::restore::scratch::roll_back_prepared(scratch).await?;
        let session = connect(scratch, database).await.context("at that moment")?;
        // The owner's event triggers are meant for the original.
        session
            .execute("SET session_replication_role = replica")
            .await?;
        let chosen = reshape::find(&session, tables).await?;
        let links = session.query(LINKS_SQL, &[]).await?;
        let mut dump = Dump {
            directory: path.to_owned(),
            links: (links.iter().map(|row| (row.get(0), row.get(1)))).collect(),
            destination: loader::Destination::NewDatabase { replaces: false },
        };
        let encoding = session.query_one("SHOW server_encoding", &[]).await?;
        let mut options = vec![
            "--format=directory".to_owned(),
            format!("--encoding={}", encoding.get::<_, &str>(0)),
        ];
        options.extend(
            loader::quick_compression(&session)
                .await?
                .map(str::to_owned),
        );
        let (mut source, mut note) = (database.as_str(), None);
        if *destination == Destination::Dump {
            options = vec!["--format=custom".to_owned()];
            options.extend(chosen.iter().map(|table| format!("--table={}", table.name)));
        } else if tables.is_empty() {
            drop(session);
            let rename = format!(
                "ALTER DATABASE {} RENAME TO {UNFINISHED}",
                quote_identifier(database)
            );
            let other = match database.as_str() {
                "template1" => "postgres",
                _ => "template1",
            };
            connect(scratch, other).await?.execute(&rename).await?;
            source = UNFINISHED;
            options.push("--no-subscriptions".to_owned());
        } else {
            reshape::detach(&session, scratch, database, &chosen).await?;
            let surroundings = reshape::surroundings(&session, &chosen).await?;
            note = reshape::set_apart(&session, &chosen, UNFINISHED).await?;
            let used_schemas = reshape::used_schemas(&session, &chosen).await?;
            dump.destination = loader::Destination::ExistingDatabase {
                used_schemas,
                surroundings,
            };
            options.extend([
                format!("--schema={UNFINISHED}"),
                "--no-publications".to_owned(),
            ]);
        }
        let mut command = scratch.client("dbname", "pg_dump", source, self.version);
        command
            .arg("--no-tablespaces")
            .args(options)
            .arg("--file")
            .arg(path);
        binaries::run_checked(command).await?;
        Ok((dump, note))
    }

    /// Moves the dump to where it stays.
    fn hand_out(&self, dump: &Path) -> anyhow::Result<PathBuf> {
        let directory = WorkDirectory::of(&self.settings.data_dir)
            .dir()
            .join("dumps");
        crate::pgbackrest::create_directory(&directory)?;
        let path = directory.join(format!("{}.dump", self.name));
        fs::File::open(dump)?.sync_all()?;
        howdah_support::durable::rename(dump, &path)
            .with_context(|| format!("create {}", path.display()))?;
        Ok(path)
    }

    /// Loads the dump, and gives the database or schema its name once it is complete.
    async fn load(&self, dump: &Dump) -> anyhow::Result<()> {
        let (kind, option, around, database) = match dump.destination {
            loader::Destination::NewDatabase { .. } => {
                ("DATABASE", "", &self.settings.database, UNFINISHED)
            }
            loader::Destination::ExistingDatabase { .. } => {
                let database = &self.extraction.database;
                ("SCHEMA", "CASCADE", database, database.as_str())
            }
        };
        let execute = async |statement: &str| {
            let session = connect(self.settings, around).await?;
            // The functions of event triggers may belong to ordinary roles.
            session
                .execute("SET session_replication_role = replica")
                .await?;
            anyhow::Ok(session.execute(statement).await?)
        };
        let remove = format!("DROP {kind} IF EXISTS {UNFINISHED} {option}");
        execute(&remove).await?;
        let loader = Loader {
            settings: self.settings,
            version: self.version,
            database,
            dump,
            jobs: 1,
        };
        let name = quote_identifier(&self.name);
        let loaded = match loader.load().await {
            Ok(()) => execute(&format!("ALTER {kind} {UNFINISHED} RENAME TO {name}")).await,
            failed => failed,
        };
        if loaded.is_err()
            && let Err(error) = execute(&remove).await
        {
            tracing::warn!("the next extraction will remove {UNFINISHED}: {error:#}");
        }
        loaded.context("cannot load the copy into the cluster; use --dump to write it to a file")
    }
}
