//! Ctrl-C ends a command with `Aborted!` at any point (spec/ctl.md §2). A separate thread handles it, because the only other thread may be
//! waiting for input at a prompt.

use std::io::Write as _;
use std::sync::{Mutex, MutexGuard};

use howdah_core::mutex::lock;
use rustix::termios::{LocalModes, OptionalActions, Termios, isatty, tcgetattr, tcsetattr};
use signal_hook::consts::SIGINT;
use signal_hook::iterator::Signals;

/// The state of the terminal.
enum Terminal {
    Ours,
    /// This process has the terminal and has turned echo off. The value is the previous settings.
    Hidden(Termios),
    /// A child process has the terminal, and Ctrl-C is meant for that process.
    Lent,
}

static TERMINAL: Mutex<Terminal> = Mutex::new(Terminal::Ours);

fn terminal() -> MutexGuard<'static, Terminal> {
    lock(&TERMINAL)
}

/// Watches for Ctrl-C from now on.
///
/// # Errors
/// Fails if the signal cannot be caught. Ctrl-C then ends the process without a message.
pub fn watch() -> std::io::Result<()> {
    let mut signals = Signals::new([SIGINT])?;
    let thread = std::thread::Builder::new().name("interrupt".to_owned());
    thread.spawn(move || {
        for _ in signals.forever() {
            abort();
        }
    })?;
    Ok(())
}

#[expect(
    clippy::exit,
    clippy::disallowed_methods,
    reason = "the main thread may be reading from the terminal and cannot be told"
)]
fn abort() {
    // The lock is held until the process exits, so that echo cannot be turned off again.
    let terminal = terminal();
    match &*terminal {
        Terminal::Lent => return,
        Terminal::Hidden(shown) => show(shown),
        Terminal::Ours => {}
    }
    let _ = writeln!(std::io::stderr(), "\nAborted!");
    std::process::exit(1);
}

fn show(shown: &Termios) {
    let _ = tcsetattr(std::io::stdin(), OptionalActions::Now, shown);
}

/// A guard that restores the terminal's previous state when it is dropped.
pub(super) struct TerminalGuard;

impl Drop for TerminalGuard {
    fn drop(&mut self) {
        if let Terminal::Hidden(shown) = std::mem::replace(&mut *terminal(), Terminal::Ours) {
            show(&shown);
        }
    }
}

/// Turns echo off. Returns `None` if standard input is not a terminal.
pub(super) fn hide() -> Option<TerminalGuard> {
    let stdin = std::io::stdin();
    let shown = isatty(&stdin).then(|| tcgetattr(&stdin).ok()).flatten()?;
    let mut hidden = shown.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    *terminal() = Terminal::Hidden(shown);
    let _ = tcsetattr(&stdin, OptionalActions::Now, &hidden);
    Some(TerminalGuard)
}

/// Hands the terminal, and so Ctrl-C, to an editor or a pager.
pub(super) fn lend() -> TerminalGuard {
    *terminal() = Terminal::Lent;
    TerminalGuard
}
