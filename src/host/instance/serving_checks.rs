//! Checks beside the loop whether this node could serve as leader: its free space, its data directory and its own API. `ha::health::serving` decides what
//! follows.
//!
//! A hanging file system must not block the loop, so a task runs the checks and the loop reads only the last result.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use howdah_config::dynamic::Dynamic;
use howdah_core::types::Moment;
use howdah_member::task::{self, Task, ViewReceiver};
use howdah_support::clock;
use rustix::fs::{Access, StatVfsMountFlags};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::host::blocking_worker::BlockingWorker;

/// The time between checks while something is wrong.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The longest time between checks while nothing is wrong. Each check wakes three threads, which is much of what an idle node does.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long the check of the file systems may take.
const FILE_SYSTEM_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an API that has answered is not checked again. The new connection to it is most of a check's cost.
const API_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// How long this node's own API may take to answer.
const API_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The API counts as silent after this many unanswered requests in a row.
const API_FAILURE_THRESHOLD: u32 = 3;

/// With fewer free inodes, PostgreSQL is about to fail on its next WAL segment or table.
pub(super) const MIN_FREE_INODES: u64 = 16;

/// The settings of the checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::host) struct CheckSettings {
    on: bool,
    free_space: u64,
    data_dir: PathBuf,
    /// The time between checks while nothing is wrong.
    period: Duration,
}

impl CheckSettings {
    pub(in crate::host) fn of(dynamic: &Dynamic, data_dir: &Path) -> CheckSettings {
        CheckSettings {
            on: dynamic.candidate_checks,
            free_space: dynamic.candidate_free_space,
            data_dir: data_dir.to_owned(),
            period: dynamic
                .loop_wait
                .clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL),
        }
    }
}

/// The handle of the checking task: its settings and its last result.
pub(in crate::host) struct HealthChecker {
    checks: watch::Sender<CheckSettings>,
    serving_problem: watch::Receiver<Option<String>>,
}

impl HealthChecker {
    /// Starts the checks. Needs a `LocalSet`. `api` holds the address on which this node's API currently listens.
    pub(in crate::host) fn start(
        view: ViewReceiver,
        api: watch::Receiver<SocketAddr>,
        checks: CheckSettings,
    ) -> HealthChecker {
        let (checks, wanted) = watch::channel(checks);
        let (found, serving_problem) = watch::channel(None);
        let checking = async move || run_checks(api.clone(), wanted.clone(), found.clone()).await;
        task::start_worker(view, Task::SERVING_CHECKS, checking);
        HealthChecker {
            checks,
            serving_problem,
        }
    }

    pub(in crate::host) fn set_settings(&self, checks: CheckSettings) {
        self.checks.send_if_modified(|now| {
            let changed = *now != checks;
            *now = checks;
            changed
        });
    }

    /// Describes what keeps this node from serving as leader, if anything does.
    pub(in crate::host) fn serving_problem(&self) -> Option<String> {
        self.serving_problem.borrow().clone()
    }
}

/// A listener on all addresses is reached through IPv4's loopback address. It takes both protocols, and a host may have no IPv6 address at all.
fn reachable(api: SocketAddr) -> SocketAddr {
    match api.ip().is_unspecified() {
        true => SocketAddr::new(Ipv4Addr::LOCALHOST.into(), api.port()),
        false => api,
    }
}

/// What is known of this node's own API.
#[derive(Default)]
struct ApiHealth {
    /// Unanswered requests in a row.
    misses: u32,
    answered: Option<(SocketAddr, Moment)>,
}

impl ApiHealth {
    /// Returns what is wrong with the API, if anything. Skips the request if the API has recently answered at the same address.
    async fn look(&mut self, listens: SocketAddr, now: Moment) -> Option<String> {
        let recently = |(at, when)| at == listens && now.since(when) < API_CHECK_INTERVAL;
        if !self.answered.is_some_and(recently) {
            let answered = answers(reachable(listens)).await;
            self.answered = answered.then_some((listens, now));
            self.misses = if answered { 0 } else { self.misses + 1 };
        }
        (self.misses >= API_FAILURE_THRESHOLD)
            .then(|| format!("its REST API on {listens} does not answer"))
    }
}

async fn run_checks(
    api: watch::Receiver<SocketAddr>,
    mut wanted: watch::Receiver<CheckSettings>,
    found: watch::Sender<Option<String>>,
) {
    let (mut own_api, blocking_worker) = (ApiHealth::default(), BlockingWorker::default());
    loop {
        let checks = wanted.borrow_and_update().clone();
        let normal_period = checks.period;
        let serving_problem = if checks.on {
            let address = *api.borrow();
            let api = own_api.look(address, clock::now()).await;
            files(checks, &blocking_worker).await.or(api)
        } else {
            None
        };
        let period = if serving_problem.is_none() && own_api.misses == 0 {
            normal_period
        } else {
            MIN_CHECK_INTERVAL
        };
        found.send_if_modified(|last| {
            let changed = *last != serving_problem;
            if changed {
                match &serving_problem {
                    Some(serving_problem) => {
                        tracing::warn!("this node could not serve as leader: {serving_problem}")
                    }
                    None => tracing::info!("this node could serve as leader again"),
                }
            }
            *last = serving_problem;
            changed
        });
        tokio::select! {
            changed = wanted.changed() => if changed.is_err() { return },
            () = tokio::time::sleep_until(clock::beat(period)) => {}
        }
    }
}

/// Whether the API gives any answer. The request is plain text: a TLS listener answers it with an alert, so no client certificate is needed.
async fn answers(api: SocketAddr) -> bool {
    let exchange = async {
        let mut stream = TcpStream::connect(api).await?;
        stream.write_all(b"HEAD /liveness HTTP/1.0\r\n\r\n").await?;
        stream.read(&mut [0; 64]).await
    };
    matches!(
        tokio::time::timeout(API_CHECK_TIMEOUT, exchange).await,
        Ok(Ok(_))
    )
}

async fn files(checks: CheckSettings, blocking_worker: &BlockingWorker) -> Option<String> {
    let data_dir = checks.data_dir.clone();
    match blocking_worker
        .run(FILE_SYSTEM_CHECK_TIMEOUT, move || storage_problem(&checks))
        .await
    {
        Ok(serving_problem) => serving_problem,
        Err(error) if error.kind() == ErrorKind::TimedOut => Some(format!(
            "the file system of {} does not answer",
            data_dir.display()
        )),
        Err(error) => Some(format!("looking at {} failed: {error}", data_dir.display())),
    }
}

/// The data directory, the WAL directory and the tablespaces, as far as they exist. Blocking.
pub(super) fn directories(data_dir: &Path) -> impl Iterator<Item = PathBuf> {
    let wal = ["pg_wal", "pg_xlog"].map(|name| data_dir.join(name));
    let tablespaces = std::fs::read_dir(data_dir.join("pg_tblspc"))
        .into_iter()
        .flatten()
        .flatten();
    let tablespaces = tablespaces
        .map(|it| it.path())
        .filter(|it| it.is_symlink())
        .filter_map(|it| it.canonicalize().ok());
    let all = std::iter::once(data_dir.to_owned())
        .chain(wal)
        .chain(tablespaces);
    all.filter(|path| !matches!(path.try_exists(), Ok(false)))
}

fn storage_problem(checks: &CheckSettings) -> Option<String> {
    directories(&checks.data_dir).find_map(|path| directory_problem(&path, checks.free_space))
}

fn directory_problem(path: &Path, free_space: u64) -> Option<String> {
    let shown = path.display();
    let access = Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK;
    if let Err(error) = rustix::fs::access(path, access) {
        return Some(format!("{shown} cannot be read and written: {error}"));
    }
    let space = match rustix::fs::statvfs(path) {
        Ok(space) => space,
        Err(error) => {
            return Some(format!(
                "the file system of {shown} cannot be checked: {error}"
            ));
        }
    };
    if space.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return Some(format!("the file system of {shown} is read-only"));
    }
    // A file system that makes its inodes on demand reports none at all.
    if free_space > 0 && space.f_files > 0 && space.f_favail < MIN_FREE_INODES {
        return Some(format!("the file system of {shown} has run out of inodes"));
    }
    let free = space.f_bavail.saturating_mul(space.f_frsize);
    (free < free_space).then(|| {
        format!("{free} bytes are free for {shown}, less than candidate_free_space ({free_space})")
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    fn checks(data_dir: &Path, free_space: u64) -> CheckSettings {
        CheckSettings {
            on: true,
            free_space,
            data_dir: data_dir.to_owned(),
            period: MIN_CHECK_INTERVAL,
        }
    }

    #[test]
    fn too_little_space_is_named_with_its_place() {
        let here = tempfile::tempdir().unwrap();
        assert_eq!(storage_problem(&checks(here.path(), 1)), None);
        let wrong = storage_problem(&checks(here.path(), u64::MAX)).unwrap();
        assert!(wrong.contains("less than candidate_free_space"), "{wrong}");
        assert!(
            wrong.contains(&here.path().display().to_string()),
            "{wrong}"
        );
    }

    #[test]
    fn a_directory_that_is_not_there_yet_is_no_failure() {
        let here = tempfile::tempdir().unwrap();
        let missing = here.path().join("data");
        assert_eq!(storage_problem(&checks(&missing, u64::MAX)), None);
    }

    #[test]
    fn an_api_on_all_addresses_is_reached_without_ipv6() {
        let listener = howdah_support::listen::bind("*:0", 1).unwrap();
        let address = reachable(listener.local_addr().unwrap());
        assert!(address.is_ipv4());
        std::net::TcpStream::connect(address).unwrap();
    }

    #[tokio::test]
    async fn an_api_that_accepts_and_says_nothing_is_silent() {
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        assert!(!answers(silent.local_addr().unwrap()).await);
        let answering = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = answering.local_addr().unwrap();
        let serve = async {
            let (mut stream, _) = answering.accept().await.unwrap();
            stream.write_all(b"HTTP/1.0 503 no\r\n\r\n").await.unwrap();
        };
        assert!(tokio::join!(answers(address), serve).0);
    }

    #[tokio::test]
    async fn an_api_that_has_answered_is_left_alone_for_a_while_and_a_silent_one_is_not() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let asked = Arc::new(AtomicU32::new(0));
        let count = asked.clone();
        let serving = tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                count.fetch_add(1, Ordering::Relaxed);
                let _ = stream.read(&mut [0; 64]).await.unwrap();
                stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n").await.unwrap();
            }
        });
        let begin = clock::now();
        let mut own_api = ApiHealth::default();
        let at = |after| begin + Duration::from_secs(after);
        for (after, times) in [(0, 1), (29, 1), (30, 2), (59, 2), (60, 3)] {
            assert_eq!(own_api.look(address, at(after)).await, None);
            assert_eq!(asked.load(Ordering::Relaxed), times, "after {after} s");
        }
        serving.abort();
        // The port is closed once the task has ended.
        let _ = serving.await;
        for after in [89, 90, 93] {
            assert_eq!(own_api.look(address, at(after)).await, None);
        }
        let wrong = own_api.look(address, at(96)).await.unwrap();
        assert!(wrong.contains("does not answer"), "{wrong}");
    }
}
