//! Detects processes that have been killed but have not ended yet, because they are waiting for a hanging disk.
//!
//! SIGKILL cannot be caught, blocked or ignored (signal(7)). A process that waits uninterruptibly in a system call does not act on it. But the
//! kernel checks for signals before a process returns to its own code: `exit_to_user_mode_loop` calls `arch_do_signal_or_restart`, and
//! `get_signal` ends the process there. So no instruction of the program runs after that call, whenever the disk answers. The process cannot
//! create a child either, because `copy_process` fails while a fatal signal is pending.
//!
//! A server whose processes all have SIGKILL pending therefore sends nothing more to any client. Its last write may still reach the disk, so
//! nothing may start on its files before it has ended.

use std::fs;

/// SIGKILL among the pending signals, as `/proc` shows them: bit n - 1 for signal n.
const SIGKILL_MASK: u64 = 1 << 8;

/// Whether this process has SIGKILL pending (proc_pid_status(5)). Also returns `false` if there is no such process.
#[must_use]
pub fn is_pending(pid: i32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/status"))
        .is_ok_and(|status| has_pending_sigkill(&status))
}

fn has_pending_sigkill(status: &str) -> bool {
    let signals = |line: &str| {
        // `SigPnd` has the thread's pending signals, and `ShdPnd` those of the whole process.
        let (name, signals) = line.split_once(':')?;
        let pending = matches!(name, "SigPnd" | "ShdPnd");
        pending.then(|| u64::from_str_radix(signals.trim(), 16).ok())?
    };
    let mut pending = status.lines().filter_map(signals);
    pending.any(|signals| signals & SIGKILL_MASK != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pending_sigkill_counts() {
        let status = |thread: &str, all: &str| {
            format!(
                "Name:\tpostgres\nState:\tD (disk sleep)\nSigQ:\t1/9\nSigPnd:\t{thread}\nShdPnd:\t{all}\nSigBlk:\t0000000000000100\n"
            )
        };
        let none = "0000000000000000";
        assert!(
            !has_pending_sigkill(&status(none, none)),
            "it is blocked, not pending"
        );
        assert!(has_pending_sigkill(&status(none, "0000000000000100")));
        assert!(has_pending_sigkill(&status("0000000000000100", none)));
        assert!(
            !has_pending_sigkill(&status("0000000000004000", none)),
            "SIGTERM"
        );
        assert!(!is_pending(i32::MAX));
    }
}
