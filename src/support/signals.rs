//! Tells which signals another process has yet to handle, and which it has handlers for (proc_pid_status(5)).

use procfs::FromRead as _;
use procfs::process::Status;
use rustix::process::Signal;

/// Whether this process has been killed but has not ended yet, because it is waiting for a hanging disk.
///
/// SIGKILL cannot be caught, blocked or ignored (signal(7)). A process that waits uninterruptibly in a system call does not act on it. But the
/// kernel checks for signals before a process returns to its own code: `exit_to_user_mode_loop` calls `arch_do_signal_or_restart`, and
/// `get_signal` ends the process there. So no instruction of the program runs after that call, whenever the disk answers. The process cannot
/// create a child either, because `copy_process` fails while a fatal signal is pending.
///
/// A server whose processes all have SIGKILL pending therefore sends nothing more to any client. Its last write may still reach the disk, so
/// nothing may start on its files before it has ended.
#[must_use]
pub fn is_killed(pid: i32) -> bool {
    any_is_pending(pid, &[Signal::KILL])
}

/// Whether one of `signals` is pending for the process or its main thread. Returns `false` if there is no such process.
#[must_use]
pub fn any_is_pending(pid: i32, signals: &[Signal]) -> bool {
    status(pid).is_some_and(|it| (it.sigpnd | it.shdpnd) & mask(signals) != 0)
}

/// Whether the process has a handler for each of `signals`.
#[must_use]
pub fn are_caught(pid: i32, signals: &[Signal]) -> bool {
    status(pid).is_some_and(|it| it.sigcgt & mask(signals) == mask(signals))
}

fn status(pid: i32) -> Option<Status> {
    Status::from_file(format!("/proc/{pid}/status")).ok()
}

/// Signal n has bit n - 1.
fn mask(signals: &[Signal]) -> u64 {
    signals.iter().map(|it| 1 << (it.as_raw() - 1)).sum()
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::process::{Command, Stdio};

    use rustix::process::{Pid, WaitOptions, kill_process, waitpid};

    use super::*;

    #[test]
    fn a_stopped_process_shows_its_pending_and_caught_signals() {
        let mut child = Command::new("sh")
            .args(["-c", "trap : TERM USR1; echo; read line"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let pid = Pid::from_child(&child);
        let raw = pid.as_raw_nonzero().get();
        kill_process(pid, Signal::STOP).unwrap();
        waitpid(Some(pid), WaitOptions::UNTRACED).unwrap();
        assert!(are_caught(raw, &[Signal::TERM, Signal::USR1]));
        assert!(!are_caught(raw, &[Signal::USR1, Signal::USR2]));
        assert!(!any_is_pending(raw, &[Signal::TERM, Signal::QUIT]));
        kill_process(pid, Signal::TERM).unwrap();
        assert!(any_is_pending(raw, &[Signal::TERM, Signal::QUIT]));
        assert!(!is_killed(raw));
        // The signal stays pending for the process until its parent collects it.
        child.kill().unwrap();
        assert!(is_killed(raw));
        child.wait().unwrap();
        assert!(!is_killed(raw));
    }
}
