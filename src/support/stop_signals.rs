//! Keeps a request to stop that arrives before PID 1 has its handlers. The kernel drops such a signal unless it is blocked, and a blocked signal
//! stays pending when the process executes another program.

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

fn all() -> SigSet {
    SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGQUIT])
}

/// Makes those signals wait. The image's entry point has done so already.
pub fn hold() {
    // This fails only for an invalid argument.
    let _ = all().thread_block();
}

/// Ends the wait, for a process that has its handlers.
pub fn deliver() {
    let _ = all().thread_unblock();
}

/// Ends the wait for a process that has no handlers. Returns whether it has been told to stop meanwhile.
#[must_use]
pub fn release() -> bool {
    let pending =
        SignalFd::with_flags(&all(), SfdFlags::SFD_NONBLOCK).and_then(|it| it.read_signal());
    deliver();
    matches!(pending, Ok(Some(_)))
}
