//! Follows the rules that a member's server has loaded from pg_hba.conf, for the router and the pooler beside it.
//!
//! A server does not start with a file that it cannot load, so the file counts until it is changed. After that, and for rules with groups,
//! patterns, host names or other files, the agent asks the server and leaves the answer in the data directory.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use howdah_config::{Config, server_files, value};
use howdah_postgres::Settings;
use howdah_postgres::access::Listing;
use howdah_postgres::sql::{Session, Target};
use howdah_support::clock;
use tokio::sync::watch;

/// The file in the data directory with the server's answer: the [`Files::changed_at`] of the rules that it has loaded, and their [`Listing`].
const ANSWER_FILE: &str = ".howdah-loaded-rules";
const ASK_INTERVAL: Duration = Duration::from_secs(1);

/// What the server's files say.
pub(super) struct Files {
    pub(super) settings: BTreeMap<String, String>,
    /// The text of pg_hba.conf.
    pub(super) rules: String,
    /// When that file was last changed, in microseconds since 1970.
    pub(super) changed_at: i64,
    /// When the server was last started, in the same form.
    pub(super) started_at: i64,
    is_running: bool,
    /// The content of [`ANSWER_FILE`].
    answer: Option<(i64, Listing)>,
}

/// The rules that a server is known to have loaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Loaded {
    pub(super) listing: Listing,
    /// The text of pg_hba.conf that they come from, if it is known.
    text: Option<String>,
    /// The [`Files::started_at`] of that server.
    started_at: i64,
}

impl Files {
    /// Returns `None` until the server has been started on its data, because the files may be incomplete or another member's until then.
    pub(super) fn read(config: &Config) -> Option<Files> {
        let (data_dir, config_dir) = (&config.postgresql.data_dir, &config.postgresql.config_dir);
        let started = data_dir.join("postmaster.opts").metadata().ok()?;
        let base = config.local_postgresql("config_base_name");
        let base = base.map_or_else(|| "postgresql".to_owned(), value::text);
        let files = [
            config_dir.join(format!("{base}.conf")),
            data_dir.join("postgresql.auto.conf"),
        ];
        let statements = files.iter().flat_map(|file| server_files::read(file));
        let settings: BTreeMap<_, _> = statements.map(|it| (it.name, it.value)).collect();
        let file = (settings.get("hba_file"))
            .map_or_else(|| config_dir.join("pg_hba.conf"), |it| data_dir.join(it));
        // Reading a pipe would take its content away from the server.
        file.is_file().then_some(())?;
        let rules = String::from_utf8_lossy(&std::fs::read(&file).ok()?).into_owned();
        let answer = std::fs::read(answer_file(config)).ok();
        Some(Files {
            is_running: data_dir.join("postmaster.pid").exists(),
            answer: answer.and_then(|it| serde_json::from_slice(&it).ok()),
            settings,
            rules,
            changed_at: changed_at(&file.metadata().ok()?),
            started_at: micros(started.mtime(), started.mtime_nsec()),
        })
    }

    /// Like [`Files::read`], on another thread, because the disk may hang.
    pub(super) async fn fetch(config: &Arc<Config>) -> Option<Files> {
        let config = Arc::clone(config);
        tokio::task::spawn_blocking(move || Files::read(&config))
            .await
            .ok()?
    }

    /// Whether the server has said that it has loaded the file as it is now.
    pub(super) fn is_confirmed(&self) -> bool {
        self.answer
            .as_ref()
            .is_some_and(|it| it.0 == self.changed_at)
    }

    /// The rules in force. A running server keeps its `previous` ones until it has loaded a changed file. One that is down will start with the file.
    pub(super) fn loaded(&self, previous: Option<Loaded>) -> Loaded {
        let loaded = |listing: &Listing, text: Option<&String>| Loaded {
            listing: listing.clone(),
            text: text.cloned(),
            started_at: self.started_at,
        };
        match (&self.answer, &previous) {
            (Some((at, answer)), _) if *at == self.changed_at => loaded(answer, Some(&self.rules)),
            (Some((at, answer)), _) if self.is_running && *at > self.started_at => {
                loaded(answer, None)
            }
            (_, Some(it))
                if it.text.as_ref() == Some(&self.rules)
                    || self.is_running && it.started_at == self.started_at =>
            {
                loaded(&it.listing, it.text.as_ref())
            }
            _ => loaded(&Listing::of_text(&self.rules), Some(&self.rules)),
        }
    }
}

fn answer_file(config: &Config) -> PathBuf {
    config.postgresql.data_dir.join(ANSWER_FILE)
}

/// The agent's part, because only it can ask the server. Returns at once if the member has neither a router nor a pooler.
pub async fn publish_loaded_rules(config: Arc<Config>, settings: watch::Receiver<Settings>) {
    let listeners = [
        &config.router.listen,
        &config.router.replica_listen,
        &config.pooler.listen,
    ];
    let (mut asker, mut first_seen) = (None, (0, 0));
    while listeners.iter().any(|it| it.is_some()) {
        tokio::time::sleep_until(clock::beat(ASK_INTERVAL)).await;
        let Some(files) = Files::fetch(&config).await else {
            continue;
        };
        if first_seen.0 != files.started_at {
            first_seen = (files.started_at, files.changed_at);
        }
        // After the clock was set back, a changed file looks older than the server.
        let is_from_start =
            files.changed_at <= files.started_at && files.changed_at == first_seen.1;
        let is_known = is_from_start || files.is_confirmed();
        if is_known && !Listing::of_text(&files.rules).is_indirect() {
            asker = None;
            continue;
        }
        let settings = settings.borrow().clone();
        match Asker::publish(asker.take(), &settings, &files, answer_file(&config)).await {
            Ok(kept) => asker = Some(kept),
            Err(error) => tracing::debug!("cannot ask the server for its pg_hba.conf: {error:#}"),
        }
    }
}

/// A session that stays open while the rules have to be watched.
struct Asker {
    session: Session,
    /// When the server had last been reloaded as its rules were listed. An included file counts only after the next reload.
    listed_at: Option<i64>,
}

impl Asker {
    async fn publish(
        kept: Option<Asker>,
        settings: &Settings,
        files: &Files,
        file: PathBuf,
    ) -> anyhow::Result<Asker> {
        const RELOADED_AT: &str = "SELECT (extract(epoch FROM pg_conf_load_time()) * 1000000)::int8, setting FROM pg_settings WHERE name = 'hba_file'";

        let Asker {
            session,
            mut listed_at,
        } = match kept {
            Some(kept) => kept,
            None => Asker {
                session: Target::local(settings).connect().await?,
                listed_at: None,
            },
        };
        let row = session.query_one(RELOADED_AT, &[]).await?;
        let (reloaded_at, in_use): (i64, &str) = (row.try_get(0)?, row.try_get(1)?);
        // A new `hba_file` counts only after a restart, and the file may have been changed again since it was read.
        let is_loaded = changed_at(&tokio::fs::metadata(in_use).await?) == files.changed_at
            && (reloaded_at > files.changed_at
                || reloaded_at + clock_lead(&file).await? > files.changed_at);
        let mut answer = files
            .answer
            .clone()
            .filter(|it| it.0 == files.changed_at || it.0 > files.started_at);
        if is_loaded
            && (listed_at.replace(reloaded_at) != Some(reloaded_at) || answer.is_none())
            && let Some(listing) = Listing::ask(&session, &files.rules).await?
        {
            answer = Some((files.changed_at, listing));
        }
        if let Some((_, listing)) = &mut answer {
            listing.expand(&session).await?;
        }
        if answer.is_some() && answer != files.answer {
            // A reader ignores half a file, and keeps the rules that it has.
            tokio::fs::write(file, serde_json::to_vec(&answer)?).await?;
        }
        Ok(Asker { session, listed_at })
    }
}

/// By how many microseconds the clock of this file's volume is ahead, as that of a file server can be. A rule would otherwise seem newer than the reload
/// that followed it.
async fn clock_lead(file: &Path) -> anyhow::Result<i64> {
    let probe = file.with_extension("clock");
    tokio::fs::write(&probe, "").await?;
    let stamped = changed_at(&tokio::fs::metadata(&probe).await?);
    let now = (clock::wall().0 + 1) * 1000;
    tokio::fs::remove_file(&probe).await?;
    Ok((stamped - now).max(0))
}

fn micros(seconds: i64, nanos: i64) -> i64 {
    seconds
        .saturating_mul(1_000_000)
        .saturating_add(nanos / 1000)
}

/// A file that is moved into place keeps its time of modification, so this is the time of its last change of status.
fn changed_at(file: &std::fs::Metadata) -> i64 {
    micros(file.ctime(), file.ctime_nsec())
}

/// Whether these settings of a server turn TLS on.
pub(super) fn has_tls(settings: &BTreeMap<String, String>) -> bool {
    settings
        .get("ssl")
        .and_then(|it| value::parse_bool(&it.as_str().into()))
        == Some(true)
}
