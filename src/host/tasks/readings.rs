//! Takes the [readings](howdah_view::readings) for `/metrics`: after each scrape, and seldom while nobody scrapes, so that an idle member stays idle.
//! Each round also logs the server's new [hazards](howdah_view::production::hazards).

mod data_size;
mod kept_session;
mod lock_waits;

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use howdah_api::ApiSettings;
use howdah_config::{Config, DcsSection};
use howdah_core::types::{PgState, WallTime};
use howdah_member::task::Task;
use howdah_postgres::Settings;
use howdah_postgres::inspection::{hazards, usage};
use howdah_support::clock;
use howdah_tls::expiry;
use howdah_tls::pem::Pem;
use howdah_view::node::{NodeView, SynchronousMode};
use howdah_view::overview::GRAPH_PERIOD;
use howdah_view::production::findings::Finding;
use howdah_view::readings::{
    ActivityRequests, ArchiveBacklog, Readings, Sample, Slot, Usage, Volume,
};
use tokio::sync::watch;

use self::data_size::DataSize;
use self::kept_session::KeptSession;
use super::Context;
use crate::host::blocking_worker::BlockingWorker;

/// The shortest pause between two rounds, however often the member is scraped.
const MIN_INTERVAL: Duration = Duration::from_secs(5);
/// The further pause while nobody scrapes.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// Files that take longer to read count as unreadable.
const FILE_TIMEOUT: Duration = Duration::from_secs(5);

pub(in crate::host) fn start(
    config: &Config,
    api: watch::Receiver<Arc<ApiSettings>>,
    context: &Context,
) -> ActivityRequests {
    let store = match &config.dcs {
        DcsSection::Raft(raft) if raft.self_addr.is_some() => Some(raft.data_dir.clone()),
        _ => None,
    };
    let mut reader = Reader {
        store,
        ..Reader::default()
    };
    if config.production.is_some() {
        lock_waits::start(context, reader.session.clone());
    }
    let activity = reader.session.clone().serve_activity(context);
    context.start_worker(Task::READINGS, async move |it| {
        keep_reading(&mut reader, &api, it.clone()).await
    });
    activity
}

async fn keep_reading(
    reader: &mut Reader,
    api: &watch::Receiver<Arc<ApiSettings>>,
    mut context: Context,
) {
    let cache = context.view.borrow().readings.clone();
    let runs = |view: &NodeView| view.state == PgState::Running;
    let mut is_scraped = false;
    loop {
        let is_running = runs(&context.view.borrow());
        let tls = api.borrow().tls.clone();
        let (settings, tls) = (context.settings(), tls.map(|it| (it.certfile, it.cafile)));
        let mut readings = reader.read(&settings, tls, is_running).await;
        let view = context.view.borrow().clone();
        add_missing_slots(&mut readings, &view);
        reader.add_history(&mut readings, &view);
        let has_server = readings.server.is_some();
        if has_server && is_scraped {
            readings.data_size = reader.data_size.read(settings.data_dir.clone());
        }
        cache.replace(readings);
        if has_server {
            reader.log_hazards(&settings, &view).await;
        }
        tokio::time::sleep_until(clock::beat(MIN_INTERVAL)).await;
        tokio::select! {
            () = cache.scraped() => is_scraped = true,
            () = tokio::time::sleep_until(clock::beat(IDLE_INTERVAL)) => is_scraped = false,
            changed = context.view.wait_for(|view| runs(view) != is_running) => if changed.is_err() { return },
        }
    }
}

/// Counts a permanent logical slot that the leader lacks as lost, because its consumer cannot continue either.
fn add_missing_slots(readings: &mut Readings, view: &NodeView) {
    let now = clock::now();
    let cluster = view.current_cluster(now).filter(|_| view.is_leader(now));
    let (Some(usage), Some(cluster)) = (&mut readings.server, cluster) else {
        return;
    };
    for name in howdah_core::slots::lost::names(&cluster.status.slots) {
        if !usage.slots.iter().any(|slot| slot.name == *name) {
            usage.slots.push(Slot {
                name: name.clone(),
                is_active: false,
                is_lost: true,
                retained_bytes: 0,
            });
        }
    }
}

#[derive(Default)]
struct Reader {
    /// The directory of the embedded store, if this member is one of its nodes.
    store: Option<PathBuf>,
    session: KeptSession,
    data_size: DataSize,
    history: VecDeque<Sample>,
    /// The server's last answer. An expired certificate may be the reason why there is no newer one, so its files are still read.
    last_usage: Usage,
    /// Each has a worker of its own, so that a hanging volume does not hide the certificates.
    volumes: BlockingWorker,
    certificates: BlockingWorker,
    /// The problem that was last logged for each source.
    logged: BTreeMap<&'static str, String>,
    /// The hazards that were logged and are still there.
    hazards: Vec<Finding>,
}

impl Reader {
    async fn read(
        &mut self,
        settings: &Settings,
        api: Option<ApiFiles>,
        is_running: bool,
    ) -> Readings {
        let mut readings = Readings::default();
        let mut problems = Vec::new();
        if is_running {
            let query = async |session: &_| usage::query(session, &settings.data_dir).await;
            match self.session.run(settings, query).await {
                Ok(usage) => {
                    self.last_usage = usage.clone();
                    readings.server = Some(usage);
                }
                // The loop reports what is wrong with the server itself.
                Err(error) => tracing::debug!("PostgreSQL is not measured: {error}"),
            }
        }
        let has_failed = is_running && readings.server.is_none();
        readings.sources.push(("postgresql", has_failed));

        let (data_dir, store) = (settings.data_dir.clone(), self.store.clone());
        let archives = readings.server.as_ref().is_some_and(|it| it.archives);
        let measuring = move || read_volumes(&data_dir, store, archives);
        match self.volumes.run(FILE_TIMEOUT, measuring).await {
            Ok(found) => (readings.volumes, readings.backlog, problems) = found,
            Err(error) => problems.push(error.to_string()),
        }
        readings.sources.push(self.note("volumes", &mut problems));

        let files = certificate_files(&self.last_usage, settings, api);
        let reading = move || read_certificates(files);
        match self.certificates.run(FILE_TIMEOUT, reading).await {
            Ok(found) => (readings.certificates, problems) = found,
            Err(error) => problems.push(error.to_string()),
        }
        readings
            .sources
            .push(self.note("certificates", &mut problems));
        readings
    }

    fn add_history(&mut self, readings: &mut Readings, view: &NodeView) {
        let now = clock::now();
        self.history.retain(|it| now.since(it.at) <= GRAPH_PERIOD);
        self.history
            .extend(readings.server.as_ref().map(|it| Sample {
                at: now,
                transactions: it.transactions,
                lag: view.replay_lag(view.current_cluster(now).map(AsRef::as_ref)),
            }));
        readings.history.clone_from(&self.history);
    }

    /// Warns once about each hazard.
    async fn log_hazards(&mut self, settings: &Settings, view: &NodeView) {
        let is_promised =
            view.settings.synchronous_mode != SynchronousMode::Off && view.is_leader(clock::now());
        let query = async |session: &_| hazards::query(session, &view.member_names()).await;
        match self.session.run(settings, query).await {
            Ok(hazards) => {
                let found = howdah_view::production::hazards::findings(&hazards, is_promised);
                for new in found.iter().filter(|it| !self.hazards.contains(it)) {
                    tracing::warn!("{}. {}", new.problem, new.remedy);
                }
                self.hazards = found;
            }
            Err(error) => tracing::debug!("cannot look for hazards: {error}"),
        }
    }

    /// Logs a source's problems unless they are the same as last time, and returns its entry for [`Readings::sources`].
    fn note(&mut self, source: &'static str, problems: &mut Vec<String>) -> (&'static str, bool) {
        let text = std::mem::take(problems).join("; ");
        let has_failed = !text.is_empty();
        if has_failed && self.logged.get(source) != Some(&text) {
            tracing::warn!("/metrics lacks some {source} until they can be read: {text}");
        }
        self.logged.insert(source, text);
        (source, has_failed)
    }
}

/// Returns the volumes, the archive's backlog, and what could not be read.
fn read_volumes(
    data_dir: &Path,
    store: Option<PathBuf>,
    archives: bool,
) -> (Vec<Volume>, Option<ArchiveBacklog>, Vec<String>) {
    let (mut volumes, mut backlog, mut problems) = (Vec::new(), None, Vec::new());
    let store = store.map(|path| ("store".to_owned(), path));
    for (name, path) in usage::directories(data_dir).into_iter().chain(store) {
        match usage::volume(name, &path) {
            Ok(volume) => volumes.push(volume),
            Err(error) => problems.push(format!("{}: {error}", path.display())),
        }
    }
    match archives.then(|| usage::backlog(data_dir)) {
        Some(Ok(found)) => backlog = Some(found),
        Some(Err(error)) => {
            problems.push(format!(
                "the unarchived WAL of {}: {error}",
                data_dir.display()
            ));
        }
        None => {}
    }
    (volumes, backlog, problems)
}

/// What a file of certificates holds.
#[derive(Clone, Copy)]
enum Holds {
    /// It is of no use once any of them has expired.
    Chain,
    /// It is of use until all have expired. An old authority stays in it during a rotation.
    Authorities,
}

/// The REST API's `certfile` and `cafile`.
type ApiFiles = (String, Option<String>);

type CertificateFile = (&'static str, Holds, PathBuf);

fn certificate_files(
    server: &Usage,
    settings: &Settings,
    api: Option<ApiFiles>,
) -> Vec<CertificateFile> {
    use Holds::{Authorities, Chain};
    let (api, api_authorities) = api.unzip();
    let path = |name: Option<String>| name.filter(|it| !it.is_empty()).map(PathBuf::from);
    let (superuser, replication) = (&settings.superuser, &settings.replication);
    let all = [
        ("postgresql", Chain, server.certificate.clone()),
        ("postgresql_ca", Authorities, server.authorities.clone()),
        ("restapi", Chain, path(api)),
        ("restapi_ca", Authorities, path(api_authorities.flatten())),
        ("superuser", Chain, path(superuser.sslcert.clone())),
        ("replication", Chain, path(replication.sslcert.clone())),
    ];
    (all.into_iter())
        .filter_map(|(name, holds, file)| Some((name, holds, file?)))
        .collect()
}

/// Returns when each file is of no more use, and what could not be read.
fn read_certificates(files: Vec<CertificateFile>) -> (Vec<(&'static str, WallTime)>, Vec<String>) {
    let (mut found, mut problems) = (Vec::new(), Vec::new());
    for (name, holds, file) in files {
        match expiry::of_each(&Pem::from(file)) {
            Ok(dates) => {
                let end = match holds {
                    Holds::Chain => dates.into_iter().min(),
                    Holds::Authorities => dates.into_iter().max(),
                };
                found.extend(end.map(|end| (name, end)));
            }
            Err(error) => problems.push(error.to_string()),
        }
    }
    (found, problems)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn until(year: i32) -> String {
        let mut wanted = rcgen::CertificateParams::new(["db1".to_owned()]).unwrap();
        wanted.not_after = rcgen::date_time_ymd(year, 1, 1);
        let key = rcgen::KeyPair::generate().unwrap();
        wanted.self_signed(&key).unwrap().pem()
    }

    #[tokio::test]
    async fn a_chain_ends_first_authorities_end_last_and_a_missing_file_is_a_failure() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), until(2060) + &until(2030)).unwrap();
        let name = file.path().display().to_string();
        let api = (name.clone(), Some(name));
        let mut settings = Settings::for_tests();
        settings.replication.sslcert = Some("/nonexistent/client.crt".to_owned());
        let readings = Reader::default().read(&settings, Some(api), false).await;
        assert_eq!(
            readings.certificates,
            [
                ("restapi", WallTime(1_893_456_000_000)),
                ("restapi_ca", WallTime(2_840_140_800_000))
            ]
        );
        assert_eq!(
            readings.sources,
            [
                ("postgresql", false),
                ("volumes", false),
                ("certificates", true)
            ]
        );
    }

    #[tokio::test]
    async fn a_hanging_volume_is_a_failure_and_hides_nothing_else() {
        let mut reader = Reader::default();
        let (_answer, disk) = std::sync::mpsc::channel::<()>();
        reader
            .volumes
            .begin(move || disk.recv().unwrap_or_default());
        let readings = reader.read(&Settings::for_tests(), None, false).await;
        assert_eq!(readings.volumes, []);
        assert_eq!(
            readings.sources[1..],
            [("volumes", true), ("certificates", false)]
        );
    }
}
