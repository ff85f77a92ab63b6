//! The lock that lets only one container at a time write to the data directory.
//!
//! PostgreSQL's own lock file names a PID, which means nothing in another container or on another host. A second server on the same volume would
//! treat that file as stale. This lock is a kernel lock (`flock`) instead. Every child of this process inherits it, above all the postmaster and its
//! children. It therefore lasts as long as any of them runs, even if the agent dies.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use howdah_core::mutex::lock;
use rustix::fs::{FlockOperation, OFlags, flock};
use rustix::io::Errno;

use crate::Settings;
use crate::directory::{outside, with_suffix};
use crate::process::pidfile::{self, Found};
use crate::process::{self, DirectoryId, Process};

/// The suffix of the lock file beside the data directory.
pub(super) const SUFFIX: &str = ".lock";

/// The lock on this node's data directory; the loop and its jobs share it.
///
/// It covers several paths, because no single one is enough. A file beside the directory survives when the directory is replaced, and network file
/// systems lock files across hosts. But if the directory is a mount point, that file is on another volume. So the directory itself is locked too, and
/// so are the WAL and tablespaces outside it.
#[derive(Debug, Clone, Default)]
pub struct DirectoryLock(Arc<Mutex<Vec<LockTarget>>>);

#[derive(Debug)]
struct LockTarget {
    /// The directory that this lock protects, for messages.
    name: PathBuf,
    identity: DirectoryId,
    /// A close-on-exec descriptor of the lock. Only an agent has one, which distinguishes it from the programs that it started.
    own: File,
    /// A descriptor of the lock that every program started by this process inherits.
    _inherited: OwnedFd,
    is_held: bool,
}

impl DirectoryLock {
    /// Takes the lock, or makes sure that it is still held after the directory was replaced. Processes left running by an earlier agent may keep
    /// holding it. Only tools that are still filling the directory are killed.
    ///
    /// # Errors
    /// [`ErrorKind::WouldBlock`] if another container or agent holds the lock. The message says what to do.
    pub async fn take(&self, settings: &Settings) -> io::Result<()> {
        while !self.lock(&settings.data_dir) {
            let places: Vec<DirectoryId> =
                self.places().iter().map(|place| place.identity).collect();
            let taken = self
                .places()
                .iter()
                .find(|place| !place.is_held)
                .map(|place| place.name.clone());
            let dir = taken.as_ref().unwrap_or(&settings.data_dir).display();
            let text = match Holder::find(settings, &places) {
                Holder::Remains => return Ok(()),
                Holder::Tool(tool) => {
                    let pid = tool.pid();
                    tracing::warn!(
                        pid,
                        "terminating processes that a killed agent left running in {dir}"
                    );
                    process::kill_tree(&tool).await;
                    continue;
                }
                Holder::Agent(agent) => format!(
                    "another agent (pid {}) works on {dir}; each member needs a data directory of its own",
                    agent.pid()
                ),
                Holder::Unseen => format!(
                    "{dir} is locked by another container or host that uses the same volume; each member needs a volume of its own"
                ),
            };
            // Release the partial locks, so that two waiting agents do not block each other.
            self.places().clear();
            return Err(io::Error::new(ErrorKind::WouldBlock, text));
        }
        Ok(())
    }

    /// Takes over the locks that an earlier agent's leftover processes held, once they have exited. It never waits, in particular not for a thread
    /// that holds the mutex while the disk hangs.
    pub fn complete(&self) {
        let Ok(mut places) = self.0.try_lock() else {
            return;
        };
        for place in places.iter_mut() {
            place.is_held = place.is_held || try_lock(&place.own);
        }
    }

    fn places(&self) -> MutexGuard<'_, Vec<LockTarget>> {
        lock(&self.0)
    }

    /// Locks all the paths that exist. Returns `false` if another process holds one of them.
    fn lock(&self, data_dir: &Path) -> bool {
        let mut places = self.places();
        let mut before = std::mem::take(&mut *places);
        let mut keep = |path: &Path, name: &Path, open: fn(&Path) -> io::Result<File>| {
            let identity = DirectoryId::of(path);
            let is_same = |place: &LockTarget| Some(place.identity) == identity;
            match before.iter().position(is_same) {
                Some(known) => places.push(before.swap_remove(known)),
                // A failure is ignored: if nothing can be written beside the directory, the directory cannot be replaced either.
                None => places.extend(open(path).and_then(|own| LockTarget::new(name, own))),
            }
        };
        keep(&with_suffix(data_dir, SUFFIX), data_dir, |path| {
            // Network file systems lock only what is open for writing.
            let mut options = OpenOptions::new();
            options.write(true).create(true).mode(0o600).open(path)
        });
        keep(data_dir, data_dir, open_directory);
        for part in outside::parts(data_dir).unwrap_or_default() {
            for own in part.own {
                keep(&own, &own, open_directory);
            }
        }
        for place in places.iter_mut() {
            place.is_held = place.is_held || try_lock(&place.own);
        }
        places.iter().all(|place| place.is_held)
    }
}

impl LockTarget {
    fn new(name: &Path, own: File) -> io::Result<LockTarget> {
        Ok(LockTarget {
            name: name.to_owned(),
            identity: DirectoryId::of_open(&own)?,
            _inherited: rustix::io::dup(&own)?,
            own,
            is_held: false,
        })
    }
}

fn open_directory(path: &Path) -> io::Result<File> {
    let flags = OFlags::DIRECTORY.bits().cast_signed();
    OpenOptions::new().read(true).custom_flags(flags).open(path)
}

/// Whether a running member has locked this WAL or tablespace directory.
pub fn is_locked(directory: &Path) -> bool {
    open_directory(directory).is_ok_and(|directory| !try_lock(&directory))
}

/// Tries to take the lock. Also returns `true` if the file system does not support locks, since nothing can be kept out then.
fn try_lock(file: &File) -> bool {
    match flock(file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => true,
        Err(Errno::WOULDBLOCK) => false,
        Err(error) => {
            tracing::warn!(
                "the data directory cannot be locked, so nothing keeps another container from using it as well: {error}"
            );
            true
        }
    }
}

/// The process that holds the lock.
enum Holder {
    /// No process that is visible from here.
    Unseen,
    /// Another agent that is visible from here.
    Agent(Process),
    /// A program that a dead agent started to fill or change the directory.
    Tool(Process),
    /// A server started by an earlier agent, or its leftover processes. They are visible here, so PIDs show who owns the directory.
    Remains,
}

impl Holder {
    fn find(settings: &Settings, places: &[DirectoryId]) -> Holder {
        let server = matches!(pidfile::find(settings), Found::Postmaster(_));
        let mut holder = match server || !process::survivors(settings).is_empty() {
            true => Holder::Remains,
            false => Holder::Unseen,
        };
        for process in process::all() {
            match LockOrigin::of(process.pid(), places) {
                None => {}
                Some(LockOrigin::Own) => return Holder::Agent(process),
                Some(LockOrigin::Inherited) if !server && works_in(settings, &process) => {
                    holder = Holder::Tool(process);
                }
                Some(LockOrigin::Inherited) if matches!(holder, Holder::Unseen) => {
                    holder = Holder::Remains;
                }
                Some(LockOrigin::Inherited) => {}
            }
        }
        holder
    }
}

/// How a process got the lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LockOrigin {
    /// The process took the lock itself.
    Own,
    /// The process inherited the lock from its parent.
    Inherited,
}

impl LockOrigin {
    /// Returns `None` if the process holds none of these locks, or belongs to another user.
    fn of(pid: i32, places: &[DirectoryId]) -> Option<LockOrigin> {
        let mut found = None;
        for entry in fs::read_dir(format!("/proc/{pid}/fdinfo")).ok()?.flatten() {
            let Ok(text) = fs::read_to_string(entry.path()) else {
                continue;
            };
            let is_locked = |line: &str| line.starts_with("lock:") && line.contains("FLOCK");
            if !text.lines().any(is_locked) {
                continue;
            }
            let number = entry.file_name();
            let open = Path::new("/proc")
                .join(pid.to_string())
                .join("fd")
                .join(number);
            if !DirectoryId::of(&open).is_some_and(|identity| places.contains(&identity)) {
                continue;
            }
            let flags = text.lines().find_map(|line| line.strip_prefix("flags:"));
            let flags = flags.and_then(|flags| u32::from_str_radix(flags.trim(), 8).ok());
            if flags.is_some_and(|flags| flags & OFlags::CLOEXEC.bits() != 0) {
                return Some(LockOrigin::Own);
            }
            found = Some(LockOrigin::Inherited);
        }
        found
    }
}

/// Whether a program was started to work in the data directory, judging by whether its command line names the directory.
fn works_in(settings: &Settings, process: &Process) -> bool {
    let data_dir = settings.data_dir.display().to_string();
    process
        .command_line()
        .is_some_and(|line| line.contains(&data_dir))
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command};

    use super::*;
    use crate::files::write::tests::settings_in;

    /// Runs the test again in a process of its own, and returns `true` in that process. Otherwise other tests' children would inherit the lock.
    fn is_alone(test: &str) -> bool {
        const ALONE: &str = "--exact";
        if std::env::args().any(|argument| argument == ALONE) {
            return true;
        }
        let mut command = Command::new(std::env::current_exe().unwrap());
        let name = format!("postgres::directory::lock::tests::{test}");
        let output = command.args([ALONE, &name]).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.success() && printed.contains("1 passed"),
            "{printed}"
        );
        false
    }

    /// Starts a program as an agent would, with these arguments.
    fn start(words: &[&str]) -> Child {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "sleep 600; true", "sh"]).args(words);
        command.spawn().unwrap()
    }

    fn end(mut child: Child) {
        let process = Process::open(child.id().cast_signed()).unwrap().unwrap();
        process::kill_tree_now(&process, std::time::Duration::from_secs(5));
        child.wait().unwrap();
    }

    #[tokio::test]
    async fn one_at_a_time_has_a_data_directory_also_when_it_is_replaced() {
        if !is_alone("one_at_a_time_has_a_data_directory_also_when_it_is_replaced") {
            return;
        }
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        let (one, other) = (DirectoryLock::default(), DirectoryLock::default());
        one.take(&settings).await.unwrap();
        let refused = async || other.take(&settings).await.unwrap_err();
        // Both locks are in this process, which the search for the holder skips. So the holder appears to be in another container.
        assert_eq!(refused().await.kind(), ErrorKind::WouldBlock);
        fs::remove_dir_all(&settings.data_dir).unwrap();
        assert!(refused().await.to_string().contains("a volume of its own"));
        fs::create_dir(&settings.data_dir).unwrap();
        one.take(&settings).await.unwrap();
        // This simulates a container that mounts only the directory itself, and so does not see the lock file.
        fs::remove_file(with_suffix(&settings.data_dir, SUFFIX)).unwrap();
        refused().await;
        drop(one);
        other.take(&settings).await.unwrap();
    }

    #[tokio::test]
    async fn what_an_agent_has_started_keeps_the_lock_and_does_not_keep_the_next_agent_out() {
        if !is_alone(
            "what_an_agent_has_started_keeps_the_lock_and_does_not_keep_the_next_agent_out",
        ) {
            return;
        }
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        let (one, next, third) = <(DirectoryLock, DirectoryLock, DirectoryLock)>::default();
        one.take(&settings).await.unwrap();
        let remains = start(&[]);
        drop(one);
        next.take(&settings).await.unwrap();
        assert!(!next.places().iter().any(|place| place.is_held));
        end(remains);
        next.complete();
        assert!(next.places().iter().all(|place| place.is_held));
        third.take(&settings).await.unwrap_err();
    }

    #[tokio::test]
    async fn a_tool_that_a_dead_agent_has_left_in_the_directory_is_ended() {
        if !is_alone("a_tool_that_a_dead_agent_has_left_in_the_directory_is_ended") {
            return;
        }
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        let (one, next) = <(DirectoryLock, DirectoryLock)>::default();
        one.take(&settings).await.unwrap();
        let mut tool = start(&[&format!("--pgdata={}", settings.data_dir.display())]);
        drop(one);
        next.take(&settings).await.unwrap();
        assert!(!tool.wait().unwrap().success());
        assert!(next.places().iter().all(|place| place.is_held));
    }
}
