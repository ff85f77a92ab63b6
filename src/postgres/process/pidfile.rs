//! Reads `postmaster.pid`, and checks whether the process that it names is our postmaster (spec §3.1).
//!
//! The file survives a crash, and in a container PIDs start from 1 again on the next run, so the PID alone proves nothing. The proof is the working
//! directory: a server changes to its data directory before it writes the file. The agent removes the file only if it is empty. The server replaces
//! any other stale file itself.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use procfs::{CurrentSI as _, KernelStats};

use crate::Settings;
use crate::process::{DirectoryId, Postmaster, Process, executable, is_server, stat_of};

/// How many seconds the recorded start time may differ from the process's own (spec §3.1).
const START_TIME_TOLERANCE: i64 = 3;

/// The lines of `postmaster.pid`; those the server has not written yet are `None`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PidFile {
    /// The PID of the postmaster or single-user server. The file records the latter as a negative number.
    pub pid: i32,
    /// Whether the process is a single-user server.
    pub single_user: bool,
    /// The data directory, as it was given to the server.
    pub data_dir: Option<PathBuf>,
    /// Start time in seconds since 1970.
    pub start_time: Option<i64>,
    pub port: Option<u16>,
    /// The first Unix socket directory, if any.
    pub socket_dir: Option<PathBuf>,
    /// The first listen address, if any.
    pub listen_address: Option<String>,
    /// The server's status, recorded from PostgreSQL 10 on.
    pub status: Option<Status>,
}

/// The last line of `postmaster.pid`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// Not accepting connections yet.
    Starting,
    /// In recovery with `hot_standby` off: up, and will not accept connections before it is promoted.
    Standby,
    /// Accepts connections.
    Ready,
    /// Asked to stop.
    Stopping,
}

impl PidFile {
    /// Reads the file. Returns `None` if it is missing or has no PID yet.
    #[must_use]
    pub fn read(data_dir: &Path) -> Option<PidFile> {
        PidFile::parse(&fs::read_to_string(data_dir.join("postmaster.pid")).ok()?)
    }

    fn parse(text: &str) -> Option<PidFile> {
        let mut lines = text.lines().map(str::trim_end);
        let pid: i32 = lines.next()?.trim().parse().ok()?;
        let mut line = || lines.next().filter(|line| !line.is_empty());
        let data_dir = line().map(PathBuf::from);
        let start_time = line().and_then(|l| l.parse().ok());
        let port = line().and_then(|l| l.parse().ok());
        let socket_dir = line().map(PathBuf::from);
        let listen_address = line().map(str::to_owned);
        let _shared_memory = line();
        let status = match line() {
            Some("starting") => Some(Status::Starting),
            Some("standby") => Some(Status::Standby),
            Some("ready") => Some(Status::Ready),
            Some("stopping") => Some(Status::Stopping),
            _ => None,
        };
        (pid != 0).then_some(PidFile {
            pid: pid.checked_abs()?,
            single_user: pid < 0,
            data_dir,
            start_time,
            port,
            socket_dir,
            listen_address,
            status,
        })
    }
}

/// Removes the server's lock files that a power cut has left empty, or filled with zeros. The server would assume that another one is starting, and
/// give up (`CreateLockFile` in its `miscinit.c`). The locks of this directory's former sockets go too. The caller must know that no server is using the directory.
///
/// # Errors
/// Fails if such a file cannot be removed.
pub(crate) fn remove_blank_locks(settings: &Settings) -> std::io::Result<()> {
    let defaults = ["/var/run/postgresql".to_owned(), "/tmp".to_owned()];
    let sockets = settings
        .unix_socket_directories
        .as_deref()
        .unwrap_or(&defaults);
    let of_socket =
        |directory: &String| Path::new(directory).join(format!(".s.PGSQL.{}.lock", settings.port));
    for file in sockets
        .iter()
        .map(|it| settings.data_dir.join(of_socket(it)))
    {
        // After a container's restart, the number in its last server's lock may be that of the agent or one of its threads.
        let lock = fs::read_to_string(&file).unwrap_or_default();
        if lock
            .lines()
            .nth(1)
            .is_some_and(|it| Path::new(it) == settings.data_dir)
        {
            let _ = fs::remove_file(&file);
        }
    }
    for name in sockets
        .iter()
        .map(of_socket)
        .chain(["postmaster.pid".into()])
    {
        let file = settings.data_dir.join(name);
        let is_file = fs::symlink_metadata(&file).is_ok_and(|it| it.is_file());
        if is_file && fs::read(&file).is_ok_and(|content| content.iter().all(|byte| *byte == 0)) {
            tracing::warn!(
                "removing the lock file {}, which is empty, as after a power cut",
                file.display()
            );
            fs::remove_file(&file)?;
        }
    }
    Ok(())
}

/// The process that holds the data directory, according to `postmaster.pid`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Found {
    /// There is no lock file, or it has no PID.
    None,
    /// The lock file was left behind.
    Stale {
        /// The pid in it.
        pid: i32,
    },
    /// A single-user server.
    SingleUser(i32),
    /// Our postmaster.
    Postmaster(Postmaster),
}

/// Finds the postmaster of this data directory, even if the agent did not start it.
#[must_use]
pub fn find(settings: &Settings) -> Found {
    let Some(file) = PidFile::read(&settings.data_dir) else {
        return Found::None;
    };
    let stale = Found::Stale { pid: file.pid };
    let process = match Process::open(file.pid) {
        Ok(Some(process)) => process,
        Ok(None) => return stale,
        // Newer kernels return this error for the ID of a thread.
        Err(error) if error.kind() == ErrorKind::NotFound => return stale,
        Err(error) => {
            tracing::warn!(pid = file.pid, %error, "cannot open the process named by postmaster.pid");
            return stale;
        }
    };
    if !is_ours(settings, &file, &process) {
        stale
    } else if file.single_user {
        Found::SingleUser(file.pid)
    } else {
        Found::Postmaster(process.collecting())
    }
}

/// The environment variable that lets a server start although the lock file names an unrelated live process. The server ignores a lock that its
/// "grandparent" holds (spec §3.3). A free PID needs it too: in a restarted container, a thread or the pooler can get it before the server looks.
pub(crate) fn stale_lock_override(found: &Found) -> Option<(&'static str, String)> {
    match found {
        Found::Stale { pid } => Some(("PG_GRANDPARENT_PID", pid.to_string())),
        _ => None,
    }
}

fn is_ours(settings: &Settings, file: &PidFile, process: &Process) -> bool {
    let pid = process.pid();
    let myself = std::process::id();
    let family = [Some(myself), Some(std::os::unix::process::parent_id())];
    if family.contains(&u32::try_from(pid).ok()) {
        return false;
    }
    let same_start = file
        .start_time
        .zip(start_time(pid))
        .is_some_and(|(recorded, actual)| (recorded - actual).abs() < START_TIME_TOLERANCE);
    let server = executable(pid).map(|program| is_server(settings, &program));
    let directory = DirectoryId::of(Path::new(&format!("/proc/{pid}/cwd")));
    match (directory, server) {
        (Some(directory), server) => {
            DirectoryId::of(&settings.data_dir) == Some(directory)
                && (same_start || server == Some(true))
        }
        (None, Some(true)) if !same_start => {
            tracing::warn!(
                pid,
                "postmaster.pid names a PostgreSQL server whose working directory cannot be read; assuming that it is ours"
            );
            true
        }
        (None, _) => same_start,
    }
}

/// When a process started, in seconds since 1970.
fn start_time(pid: i32) -> Option<i64> {
    // The time of the boot moves when the clock is set, so it is read each time.
    let boot = KernelStats::current().ok()?.btime;
    let since_boot = stat_of(pid)?.starttime / procfs::ticks_per_second().max(1);
    i64::try_from(boot + since_boot).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL: &str =
        "4711\n/data/pg\n1763845507\n5433\n/run/postgresql\n*\n  1234567    98304\nready   \n";

    #[test]
    fn a_complete_file() {
        let file = PidFile::parse(FULL).unwrap();
        assert_eq!(
            (file.pid, file.single_user, file.port),
            (4711, false, Some(5433))
        );
        assert_eq!(file.data_dir.as_deref(), Some(Path::new("/data/pg")));
        assert_eq!(
            (file.start_time, file.status),
            (Some(1_763_845_507), Some(Status::Ready))
        );
    }

    #[test]
    fn a_file_in_the_making_or_an_old_one() {
        let file = PidFile::parse("4711\n/data/pg\n1763845507\n5433\n\n\n").unwrap();
        assert_eq!((file.socket_dir, file.status), (None, None));
        assert!(PidFile::parse("").is_none());
        let single = PidFile::parse("-4711\n/data/pg\n").unwrap();
        assert!(single.single_user && single.pid == 4711);
    }

    #[test]
    fn a_thread_is_a_living_stranger() {
        let home = tempfile::tempdir().unwrap();
        let settings = Settings {
            data_dir: home.path().to_owned(),
            ..Settings::for_tests()
        };
        let look = move || {
            let pid = rustix::thread::gettid().as_raw_nonzero().get();
            fs::write(settings.data_dir.join("postmaster.pid"), format!("{pid}\n")).unwrap();
            (pid, find(&settings))
        };
        let (pid, found) = std::thread::spawn(look).join().unwrap();
        assert_eq!(found, Found::Stale { pid });
        assert!(stale_lock_override(&found).is_some());
    }

    #[test]
    fn a_process_elsewhere_is_not_our_postmaster() {
        let home = tempfile::tempdir().unwrap();
        let mut child = std::process::Command::new("/bin/sleep")
            .arg("600")
            .spawn()
            .unwrap();
        let pid = child.id();
        let now = start_time(pid as i32).unwrap();
        let settings = Settings {
            data_dir: home.path().to_owned(),
            ..Settings::for_tests()
        };
        fs::write(
            home.path().join("postmaster.pid"),
            format!("{pid}\n{}\n{now}\n", home.path().display()),
        )
        .unwrap();
        let found = find(&settings);
        let me = std::process::id();
        fs::write(home.path().join("postmaster.pid"), format!("{me}\n")).unwrap();
        let myself = find(&settings);
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(
            found,
            Found::Stale { pid: pid as i32 },
            "same start time, other directory"
        );
        assert_eq!(myself, Found::Stale { pid: me as i32 });
    }
}
