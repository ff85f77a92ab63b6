//! Makes the disk of one running process hang, like a stalled cloud volume: every flush blocks, and everything else continues. This differs from
//! SIGSTOP, after which a process answers nothing at all.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStderr, Command};

/// Delays every flush by 3,000 s, which is longer than any test.
const DELAY: &str = "inject=fdatasync,fsync:delay_enter=3000000000";

/// How long `strace` may take to attach to all threads.
const ATTACHING: Duration = Duration::from_secs(20);

/// A disk that hangs until this is dropped. The blocked flushes then continue.
pub struct HungDisk {
    _tracer: Child,
    /// Kept open because `strace` reports each new thread here, and would exit if the pipe were closed.
    _said: Lines<BufReader<ChildStderr>>,
}

impl HungDisk {
    /// Attaches to the process. Every flush that starts after this returns will block.
    pub async fn of(process: u32) -> anyhow::Result<Self> {
        let mut tracer = Command::new("strace")
            .args(["-f", "-o", "/dev/null", "-e", "trace=fdatasync,fsync"])
            .args(["-e", DELAY, "-p", &process.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("cannot start strace; is it installed?")?;
        let mut said = BufReader::new(tracer.stderr.take().context("no output")?).lines();
        let first = tokio::time::timeout(ATTACHING, said.next_line())
            .await
            .with_context(|| format!("strace has not attached itself to {process}"))??;
        let first = first.unwrap_or_default();
        ensure!(first.contains("attached"), "{first}");
        Ok(HungDisk {
            _tracer: tracer,
            _said: said,
        })
    }
}
