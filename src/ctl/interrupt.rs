//! Ctrl-C (spec/ctl.md §2) ends a command with `Aborted!`, wherever it is. A thread of its own sees to that: the only other one may be
//! waiting for an answer to a question.

use std::io::Write as _;
use std::sync::{Mutex, MutexGuard};

use rustix::termios::{LocalModes, OptionalActions, Termios, isatty, tcgetattr, tcsetattr};
use signal_hook::consts::SIGINT;
use signal_hook::iterator::Signals;

use crate::mutex::lock;

/// Who has the terminal.
enum Terminal {
    Ours,
    /// Ours, and it does not show what is typed; it was like this before.
    Hidden(Termios),
    /// A program's that this one waits for. Ctrl-C is meant for it.
    Lent,
}

static TERMINAL: Mutex<Terminal> = Mutex::new(Terminal::Ours);

fn terminal() -> MutexGuard<'static, Terminal> {
    lock(&TERMINAL)
}

/// Watches for Ctrl-C from now on.
///
/// # Errors
/// The signal cannot be caught; it ends the process without a word then.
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
    // Held to the end: nobody hides anything any more.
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

/// Until this is dropped the terminal is in another state than before.
pub(super) struct Changed;

impl Drop for Changed {
    fn drop(&mut self) {
        if let Terminal::Hidden(shown) = std::mem::replace(&mut *terminal(), Terminal::Ours) {
            show(&shown);
        }
    }
}

/// What is typed is not shown; `None`: it comes from no terminal.
pub(super) fn hide() -> Option<Changed> {
    let stdin = std::io::stdin();
    let shown = isatty(&stdin).then(|| tcgetattr(&stdin).ok()).flatten()?;
    let mut hidden = shown.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    *terminal() = Terminal::Hidden(shown);
    let _ = tcsetattr(&stdin, OptionalActions::Now, &hidden);
    Some(Changed)
}

/// For an editor or a pager.
pub(super) fn lend() -> Changed {
    *terminal() = Terminal::Lent;
    Changed
}
