//! Finds the line with which PostgreSQL has given up a start.
//!
//! A server's log must not pass through the agent, which the server may outlive. So a start that has failed before gets a `tee` of its own. That
//! passes the log on for as long as the server runs, and gives the agent a copy for as long as the agent listens.

use std::io::{self, Read as _, Seek as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::process::Stdio;
use std::time::SystemTime;

use tokio::io::AsyncReadExt as _;
use tokio::process::ChildStderr;

use super::binaries::{self, ChildKind};
use super::start::Output;

/// How much of the end of a log is searched.
const TAIL_BYTES: usize = 16 << 10;

/// The empty line shows that `tee` exists. It ends with its input, and by no signal that is meant for the agent.
const SCRIPT: &str =
    "trap '' PIPE HUP INT TERM; command -v tee >/dev/null && echo >&2 && exec tee /proc/self/fd/2";

/// A copy of a server's log.
#[derive(Debug)]
pub struct Tap {
    copy: ChildStderr,
    tail: Vec<u8>,
}

impl Tap {
    /// Starts passing a log on to `output`. Returns the descriptor that the server is to write to.
    ///
    /// # Errors
    /// There is no shell or no `tee`.
    pub async fn open(output: Output) -> io::Result<(Tap, OwnedFd)> {
        let destination = match output {
            Output::StandardError => io::stderr().as_fd().try_clone_to_owned()?,
            Output::StandardOutput => io::stdout().as_fd().try_clone_to_owned()?,
        };
        let (reader, writer) = io::pipe()?;
        let mut command = binaries::command("/bin/sh", ChildKind::Tool);
        command
            .args(["-c", SCRIPT])
            .stdin(reader)
            .stdout(destination)
            .stderr(Stdio::piped())
            .process_group(0);
        let mut copy = command.spawn()?.stderr.ok_or(io::ErrorKind::BrokenPipe)?;
        copy.read_u8().await?;
        Ok((
            Tap {
                copy,
                tail: Vec::new(),
            },
            writer.into(),
        ))
    }

    /// Keeps the end of the log, until every process of the server has exited. The future may be dropped and made again.
    pub async fn follow(&mut self) {
        while let Ok(1..) = self.copy.read_buf(&mut self.tail).await {
            self.tail
                .drain(..self.tail.len().saturating_sub(TAIL_BYTES));
        }
    }
}

/// PostgreSQL's reason for ending a start that began at `began`. It is in the copy, or in the file of the logging collector.
#[must_use]
pub fn reason(tap: Option<&Tap>, data_dir: &Path, began: SystemTime) -> Option<String> {
    let of = |tail: &[u8]| last_fatal(&String::from_utf8_lossy(tail));
    tap.and_then(|tap| of(&tap.tail))
        .or_else(|| of(&collected(data_dir, began)?))
}

fn collected(data_dir: &Path, since: SystemTime) -> Option<Vec<u8>> {
    let current = std::fs::read_to_string(data_dir.join("current_logfiles")).ok()?;
    let (_, name) = current.lines().next()?.split_once(' ')?;
    let mut file = std::fs::File::open(data_dir.join(name)).ok()?;
    let found = file
        .metadata()
        .ok()
        .filter(|it| it.is_file() && it.modified().is_ok_and(|at| at >= since))?;
    file.seek(io::SeekFrom::Start(
        found.len().saturating_sub(TAIL_BYTES as u64),
    ))
    .ok()?;
    let mut tail = Vec::new();
    file.take(TAIL_BYTES as u64).read_to_end(&mut tail).ok()?;
    Some(tail)
}

/// The last FATAL or PANIC that is not about a client or the upstream. One that only sums up is preceded by the line before it.
fn last_fatal(log: &str) -> Option<String> {
    const OF_OTHERS: [&str; 4] = [
        "the database system is",
        "terminating ",
        "the primary server",
        "WAL stream",
    ];
    const SUMMARIES: [&str; 3] = ["contains errors", "could not load", "could not create any"];
    fn from<'a>(line: &'a str, levels: &[&str]) -> Option<&'a str> {
        line.get(levels.iter().filter_map(|level| line.find(level)).min()?..)
    }
    let mut lines = log.lines().rev();
    let is_own = |line: &&str| !OF_OTHERS.iter().any(|it| line.contains(it));
    let fatal = lines.find_map(|line| from(line, &["FATAL", "PANIC"]).filter(is_own))?;
    let before = lines.find_map(|line| from(line, &["LOG:"]));
    Some(
        match before.filter(|_| SUMMARIES.iter().any(|it| fatal.contains(it))) {
            Some(before) => format!("{before}; {fatal}"),
            None => fatal.to_owned(),
        },
    )
}

#[cfg(test)]
mod tests {
    use super::last_fatal;

    #[test]
    fn the_servers_own_reason_is_found_among_refused_clients() {
        let log = "12:00 [7] PANIC:  could not locate a valid checkpoint record\n12:00 [8] FATAL:  the database system is starting up\n";
        assert_eq!(
            last_fatal(log).unwrap(),
            "PANIC:  could not locate a valid checkpoint record"
        );
        let log = "[7] LOG:  invalid line 3\n[7] CONTEXT:  here\n[7] FATAL:  could not load pg_hba.conf\n[7] LOG:  shut down\n";
        assert_eq!(
            last_fatal(log).unwrap(),
            "LOG:  invalid line 3; FATAL:  could not load pg_hba.conf"
        );
        assert_eq!(last_fatal("[7] LOG:  shut down"), None);
    }
}
