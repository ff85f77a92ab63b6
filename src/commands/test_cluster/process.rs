//! The processes of a member or the router: starting them with their output in the log, and acting on all of them at once.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use howdah_init::ProcessId;
use rustix::process::{self as system, Pid, Resource, Rlimit, Signal};

/// A longer line is split, so that a script cannot fill this process's memory.
const MAX_LINE_BYTES: u64 = 64 << 10;

/// The destination of the members' output. Each line is prefixed with its member's name.
pub(super) enum Log {
    /// This process's own standard output and error. They stay separate, because tools that wait for the image `postgres` distinguish them.
    Streams,
    File(Arc<File>, PathBuf),
}

impl Log {
    pub(super) fn in_file(path: PathBuf) -> anyhow::Result<Log> {
        let file =
            File::create(&path).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(Log::File(Arc::new(file), path))
    }

    /// The last lines of `name` that the user has not seen.
    pub(super) fn unseen(&self, name: &str) -> String {
        let Log::File(_, path) = self else {
            return String::new();
        };
        let bytes = fs::read(path).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let lines: Vec<&str> = text
            .split_inclusive('\n')
            .filter(|it| it.starts_with(name))
            .collect();
        lines[lines.len().saturating_sub(20)..].concat()
    }

    fn follow(
        &self,
        name: &str,
        pipe: impl Read + Send + 'static,
        stream: impl Write + Send + 'static,
    ) -> io::Result<std::thread::JoinHandle<()>> {
        let mut sink: Box<dyn Write + Send> = match self {
            Log::Streams => Box::new(stream),
            Log::File(file, _) => Box::new(file.clone()),
        };
        let mut line = format!("{name:7} | ").into_bytes();
        let (prefix, mut pipe) = (line.len(), BufReader::new(pipe));
        std::thread::Builder::new().spawn(move || {
            while let Ok(1..) = (&mut pipe)
                .take(MAX_LINE_BYTES)
                .read_until(b'\n', &mut line)
            {
                if !line.ends_with(b"\n") {
                    line.push(b'\n');
                }
                // The pipe is drained even when the log cannot be written, or the member would block.
                let _ = sink.write_all(&line);
                line.truncate(prefix);
            }
        })
    }
}

/// How a member or the router is started.
pub(super) struct Program {
    pub(super) name: String,
    pub(super) words: &'static [&'static str],
    pub(super) variables: BTreeMap<String, String>,
}

/// A program that was started and has not been reaped.
pub(super) struct Running {
    pub(super) pid: Pid,
    readers: [std::thread::JoinHandle<()>; 2],
}

impl Running {
    /// Returns the program's root process, or `None` once that has ended.
    pub(super) fn root(&self) -> Option<ProcessId> {
        ProcessId::of(self.pid.as_raw_nonzero().get())
    }

    /// Whether all of the program's output has reached the log.
    pub(super) fn is_logged(&self) -> bool {
        self.readers.iter().all(|reader| reader.is_finished())
    }
}

impl Program {
    pub(super) fn start(&self, log: &Log) -> io::Result<Running> {
        let ((output, stdout), (errors, stderr)) = (io::pipe()?, io::pipe()?);
        let readers = [
            log.follow(&self.name, output, io::stdout())?,
            log.follow(&self.name, errors, io::stderr())?,
        ];
        let child = Command::new(std::env::current_exe()?)
            .arg0("howdah")
            .args(["cluster", "supervised", &std::process::id().to_string()])
            .args(self.words)
            .env_clear()
            .envs(&self.variables)
            // Ctrl-C must reach the supervisor alone, which would otherwise start the member again.
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(stdout)
            .stderr(stderr)
            .spawn()?;
        let pid = Pid::from_child(&child);
        Ok(Running { pid, readers })
    }
}

/// Replaces this process with `howdah WORDS`, which gets SIGTERM when `parent` dies. Returns only if that fails.
pub(super) fn exec_tied_to_parent(parent: i32, words: &[OsString]) -> anyhow::Error {
    let tied = system::set_parent_process_death_signal(Some(Signal::TERM));
    if tied.is_err() || Pid::as_raw(system::getppid()) != parent {
        return anyhow!("the test cluster that started this process is gone");
    }
    match std::env::current_exe() {
        Ok(program) => Command::new(program)
            .arg0("howdah")
            .args(words)
            .exec()
            .into(),
        Err(error) => error.into(),
    }
}

/// A process and its descendants, parents first. A member's init adopts its orphans, so none of them escapes.
pub(super) fn tree(root: ProcessId) -> Vec<ProcessId> {
    let all = ProcessId::all_with_parents();
    let mut found = Vec::from_iter(root.is_alive().then_some(root));
    let mut next = 0;
    while let Some(ProcessId { pid, .. }) = found.get(next).copied() {
        let children = all.iter().filter(|(_, parent)| *parent == pid);
        found.extend(children.map(|(child, _)| *child));
        next += 1;
    }
    found
}

/// Applies `action` to each process of a tree, including those forked meanwhile, and returns the processes.
fn for_each(root: ProcessId, mut action: impl FnMut(ProcessId)) -> Vec<ProcessId> {
    let mut done = Vec::new();
    // A busy server never stops forking. After a few rounds, its new processes have inherited the effect from their parents.
    for _ in 0..8 {
        let mut new = tree(root);
        new.retain(|process| !done.contains(process));
        if new.is_empty() {
            break;
        }
        new.iter().copied().for_each(&mut action);
        done.extend(new);
    }
    done
}

pub(super) fn freeze(root: ProcessId) -> Vec<ProcessId> {
    for_each(root, |process| {
        process.signal(Signal::STOP);
    })
}

pub(super) fn thaw(root: ProcessId) {
    for process in tree(root) {
        process.signal(Signal::CONT);
    }
}

/// Kills a process tree. It freezes the processes first, so that none of them reacts to the death of another.
pub(super) fn kill(root: ProcessId) {
    for process in freeze(root).into_iter().rev() {
        process.signal(Signal::KILL);
    }
}

/// Makes every write to a file fail, or succeed again. It uses the file size limit, which affects one member without filling the shared disk.
pub(super) fn fail_writes(root: ProcessId, fail: bool) -> io::Result<()> {
    let usual = system::getrlimit(Resource::Fsize);
    let limit = Rlimit {
        current: if fail { Some(0) } else { usual.current },
        ..usual
    };
    let mut outcome = Ok(());
    for_each(root, |process| {
        match system::prlimit(Pid::from_raw(process.pid), Resource::Fsize, limit) {
            Ok(_) | Err(rustix::io::Errno::SRCH) => {}
            Err(error) => outcome = Err(error.into()),
        }
    });
    outcome
}
