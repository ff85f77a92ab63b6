//! Shifts the wall clock of one running process, to test a real server whose clock is ahead or behind.
//!
//! Go programs read the time directly from the vDSO, so a preloaded library cannot intercept it, and time namespaces do not cover the wall clock.
//! This module therefore patches the process's vDSO to add an offset to `CLOCK_REALTIME`. `CLOCK_MONOTONIC` is unaffected, just as when a machine's
//! clock is set.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use anyhow::{Context, ensure};
use howdah_member::dcs::Write;
use howdah_stores::Store;
use howdah_support::clock;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::harness::{Case, Needs, acquired, done, eventually, latest, refused};

type Outcome = anyhow::Result<()>;

/// How far clocks are set ahead and back.
pub(crate) const DAY: i64 = 86_400;

/// Whether this module's machine code can run on the target architecture.
pub(crate) const CAN_BE_SET: bool = cfg!(target_arch = "x86_64");

/// Marks these cases as needing a settable clock, so that they are reported as not run on other architectures.
pub(crate) fn cases(cases: Vec<Case>) -> Vec<Case> {
    let needs = Needs::Clock;
    let needy = cases.into_iter().map(|case| Case { needs, ..case });
    needy.collect()
}

/// Machine code for a `clock_gettime` that makes the real system call and adds `ahead` seconds to the wall-clock time.
fn code(ahead: i64) -> Vec<u8> {
    let mut code = vec![
        0xb8, 0xe4, 0, 0, 0, // mov eax, SYS_clock_gettime
        0x0f, 0x05, // syscall
        0x85, 0xff, // test edi, edi: CLOCK_REALTIME is 0
        0x74, 0x05, // je add
        0x83, 0xff, 0x05, // cmp edi, CLOCK_REALTIME_COARSE
        0x75, 0x0d, // jne end
        0x48, 0xb9, // add: mov rcx, ahead
    ];
    code.extend(ahead.to_le_bytes());
    code.extend([
        0x48, 0x01, 0x0e, // add [rsi], rcx
        0xc3, // end: ret
    ]);
    code
}

/// Sets the clock of a process `ahead` seconds ahead of the real time. 0 restores it.
pub(crate) async fn set(process: u32, ahead: i64) -> Outcome {
    let id = Pid::from_raw(i32::try_from(process)?).context("no process")?;
    let changed = change(process, id, ahead).await;
    kill_process(id, Signal::CONT)?;
    changed.context("the clock of a process cannot be set")
}

async fn change(process: u32, id: Pid, ahead: i64) -> Outcome {
    let maps = std::fs::read_to_string(format!("/proc/{process}/maps"))?;
    let line = maps.lines().find(|line| line.ends_with("[vdso]"));
    let (range, _) = line
        .and_then(|line| line.split_once(' '))
        .context("no vDSO")?;
    let (from, to) = range.split_once('-').context("no range")?;
    let (from, to) = (u64::from_str_radix(from, 16)?, u64::from_str_radix(to, 16)?);
    let memory = File::options()
        .read(true)
        .write(true)
        .open(format!("/proc/{process}/mem"))?;
    let mut image = vec![0; usize::try_from(to - from)?];
    memory.read_exact_at(&mut image, from)?;
    let entry = function(&image, b"__vdso_clock_gettime").context("no clock_gettime")?;
    let code = code(ahead);
    // The end of the vDSO's last page is empty, unless an earlier call has put the code there.
    let place = image.len() - 64;
    ensure!(
        image[place..].iter().all(|byte| *byte == 0) || image[place..].starts_with(&code[..18]),
        "no room"
    );
    let mut jump = vec![0xe9];
    jump.extend(i32::try_from(place - entry - 5)?.to_le_bytes());
    // No thread may be executing the bytes that are about to change.
    loop {
        kill_process(id, Signal::STOP)?;
        if stands_still(process, from + u64::try_from(entry)?)? {
            break;
        }
        kill_process(id, Signal::CONT)?;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    memory.write_all_at(&code, from + u64::try_from(place)?)?;
    memory.write_all_at(&jump, from + u64::try_from(entry)?)?;
    Ok(())
}

/// Whether all threads have stopped, and none is inside the jump that will be written at `entry` (past its first byte).
fn stands_still(process: u32, entry: u64) -> anyhow::Result<bool> {
    for task in std::fs::read_dir(format!("/proc/{process}/task"))? {
        let task = task?.path();
        let stat = std::fs::read_to_string(task.join("stat"))?;
        let stopped = stat
            .rsplit(") ")
            .next()
            .is_some_and(|it| it.starts_with('T'));
        // The last field is the thread's program counter.
        let at = std::fs::read_to_string(task.join("syscall"))?;
        let at = at.split_whitespace().last().unwrap_or_default();
        let at = u64::from_str_radix(at.trim_start_matches("0x"), 16).unwrap_or_default();
        if !stopped || (entry + 1..entry + 5).contains(&at) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The offset of a function in an ELF image, from the dynamic symbol table.
fn function(image: &[u8], wanted: &[u8]) -> Option<usize> {
    let number = |at: usize, length: usize| -> Option<usize> {
        let mut bytes = [0; 8];
        bytes[..length].copy_from_slice(image.get(at..at + length)?);
        usize::try_from(u64::from_le_bytes(bytes)).ok()
    };
    let sections = number(40, 8)?;
    let section = |index: usize| sections + index * 64;
    let symbols = (0..number(60, 2)?)
        .map(section)
        .find(|at| number(at + 4, 4) == Some(11))?;
    let names = number(section(number(symbols + 40, 4)?) + 24, 8)?;
    let (from, length) = (number(symbols + 24, 8)?, number(symbols + 32, 8)?);
    (from..from + length).step_by(24).find_map(|symbol| {
        let name = image.get(names + number(symbol, 4)?..)?;
        let is_wanted = name.starts_with(wanted) && name.get(wanted.len()) == Some(&0);
        is_wanted.then(|| number(symbol + 8, 8)).flatten()
    })
}

/// How many seconds the Unix time `said` is ahead of this process's clock.
pub(crate) fn ahead(said: i64) -> i64 {
    said - clock::wall().0 / 1000
}

/// How many seconds a server's clock is ahead, according to its `Date` header.
pub(crate) fn ahead_by(date: &str) -> anyhow::Result<i64> {
    Ok(ahead(
        chrono::DateTime::parse_from_rfc2822(date)?.timestamp(),
    ))
}

/// Like `ahead_by`, but fetches the header from a plain HTTP server.
pub(crate) async fn ahead_at(address: &str) -> anyhow::Result<i64> {
    let asking = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        let date = answer.lines().find_map(|line| line.strip_prefix("Date: "));
        ahead_by(date.with_context(|| format!("no date: {answer}"))?)
    };
    tokio::time::timeout(Duration::from_secs(5), asking).await?
}

/// Checks how a lease behaves when a server's clock is set ahead or back by a day.
pub(crate) struct ClockCheck<'a, S> {
    pub(crate) leader: &'a Store,
    pub(crate) other: &'a Store,
    pub(crate) ttl: Duration,
    /// Shifts the server's clock and returns the offset that the server reports.
    pub(crate) set: S,
}

impl<S: AsyncFn(i64) -> anyhow::Result<i64>> ClockCheck<'_, S> {
    async fn set(&self, ahead: i64) -> Outcome {
        let said = (self.set)(ahead).await?;
        ensure!((said - ahead).abs() < 60, "set by {ahead} s, says {said}");
        Ok(())
    }

    /// Checks that a lease stays valid and renewable when the clock is shifted, and again when it is restored.
    pub(crate) async fn outlives(&self, ahead: i64) -> Outcome {
        // A real member always reads the store before it takes part in an election.
        ensure!(latest(self.other).await?.is_unlocked());
        let lease = acquired(self.leader).await?;
        for clock in [ahead, 0] {
            self.set(clock).await?;
            for turn in 0..4 {
                tokio::time::sleep(self.ttl / 3).await;
                let acquired = self.other.acquire().await;
                let renewed = self.leader.renew(&lease).await;
                // On a busy machine a call may time out, which neither grants nor ends a lease.
                ensure!(
                    !matches!(acquired, Write::Done(_)) && !matches!(renewed, Write::Refused(_)),
                    "{clock} s, turn {turn}: {acquired:?}, {renewed:?}"
                );
            }
        }
        done(self.leader.release(lease).await)
    }

    /// Checks that a lease that is not renewed expires on time although the clock is shifted.
    pub(crate) async fn ends(&self, ahead: i64) -> Outcome {
        // Measure from before the request. The server counts from when it receives it, and the answer may be delayed.
        let asked = Instant::now();
        let lease = acquired(self.leader).await?;
        // The other member must see the lease first, or it cannot know how long the lease has lasted.
        ensure!(!latest(self.other).await?.is_unlocked());
        self.set(ahead).await?;
        let other = eventually("the end of the lease", async || {
            match self.other.acquire().await {
                Write::Done(lease) => Some(lease),
                Write::Refused(_) | Write::Unknown(_) => None,
            }
        })
        .await
        .with_context(|| format!("{ahead} s"))?;
        let lasted = asked.elapsed();
        // The upper bound is loose because some stores check for expiry only periodically, and Consul doubles the TTL.
        ensure!(
            lasted > self.ttl - Duration::from_millis(100) && lasted < self.ttl * 3,
            "{ahead} s: it has lasted {lasted:?}"
        );
        refused(self.leader.renew(&lease).await)?;
        done(self.other.release(other).await)?;
        self.set(0).await
    }

    /// Runs both checks with the clock set ahead and set back.
    pub(crate) async fn all(&self) -> Outcome {
        for ahead in [DAY, -DAY] {
            self.outlives(ahead).await?;
            self.ends(ahead).await?;
        }
        Ok(())
    }
}
