//! Lets a test stand between this thread and the disk, the programs and a clone's source. It is compiled for tests only.

use std::cell::Cell;
use std::io;
use std::path::Path;
use std::process::{Command, ExitStatus};

use futures_util::future::BoxFuture;

/// A running program. It ends with its status, its standard output and its standard error.
pub(super) type Program = BoxFuture<'static, (ExitStatus, String, String)>;

#[derive(Clone, Copy)]
pub(super) struct Hooks {
    /// Gets the action and the path of each call of `directory::disk`. An error takes the place of the call.
    pub(super) before_call: fn(&'static str, &Path) -> io::Result<()>,
    pub(super) run: fn(&Command) -> Program,
    pub(super) ask_source: fn(&str) -> Vec<Vec<Option<String>>>,
}

thread_local! {
    pub(super) static HOOKS: Cell<Option<Hooks>> = const { Cell::new(None) };
}

pub(super) fn before_call(action: &'static str, path: &Path) -> io::Result<()> {
    (HOOKS.get()).map_or(Ok(()), |hooks| (hooks.before_call)(action, path))
}
