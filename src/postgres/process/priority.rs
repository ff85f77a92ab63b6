//! The order in which a member's processes get the processor: the agent and the router, then PostgreSQL, then backups.
//!
//! Among a hundred busy sessions, an agent of the same priority would send its heartbeats late, and a healthy leader would be replaced.

use std::sync::atomic::{AtomicI32, Ordering};

use rustix::process::{Pid, getpriority_process, setpriority_process};

/// The agent gets as much time as 28 sessions that are this much nicer.
const BELOW_AGENT: i32 = 15;
/// `nice` goes no further than 19.
const BELOW_SERVER: i32 = 10;

/// How much nicer PostgreSQL is than this process.
static SERVER: AtomicI32 = AtomicI32::new(0);

/// Whether this process is in a service to which the kernel gives processor time as a whole.
#[must_use]
pub fn has_own_share() -> bool {
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let own = groups
        .lines()
        .find_map(|it| it.strip_prefix("0::"))
        .filter(|it| it.ends_with(".service"));
    own.is_some_and(|it| std::path::Path::new(&format!("/sys/fs/cgroup{it}/cpu.weight")).exists())
}

/// Makes the servers that this process starts give way to it. They also give way to every other program in their control group.
pub fn put_agent_first() {
    SERVER.store(BELOW_AGENT, Ordering::Relaxed);
}

/// Sets the priority of a postmaster that has no children yet.
pub(super) fn apply(postmaster: i32) {
    let set = |own| {
        setpriority_process(
            Pid::from_raw(postmaster),
            own + SERVER.load(Ordering::Relaxed),
        )
    };
    if let Err(error) = getpriority_process(None).and_then(set) {
        tracing::debug!("cannot set the priority of PostgreSQL: {error}");
    }
}

/// The argument of `nice -n` for work that gives way to PostgreSQL.
#[must_use]
pub fn background() -> String {
    (SERVER.load(Ordering::Relaxed) + BELOW_SERVER).to_string()
}
