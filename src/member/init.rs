//! What the agent tells init. Nothing here blocks. If a message cannot be sent, the earlier one still applies.

use std::io;
use std::path::Path;

use howdah_core::types::Moment;

/// Without init, every call succeeds and does nothing.
pub trait Init {
    /// Whether init guards this process.
    fn is_active(&self) -> bool;

    /// Arms the guard or moves its deadline. PostgreSQL may stay writable until `deadline`, and not longer.
    ///
    /// `deadline` is the end of the lease minus [`howdah_core::lease::Margins::fence`]. The stop begins
    /// [`howdah_core::lease::QUIT_LEAD`] earlier, so that it is complete by then.
    fn set_deadline(&self, deadline: Moment) -> Result<(), GuardError>;

    /// Disarms the guard, because this member is no longer a primary (PostgreSQL is stopped or read-only).
    fn release(&self) -> Result<(), GuardError>;

    /// Asks init to freeze PostgreSQL at this moment, unless a later one follows. A later moment or `None` also thaws it.
    fn freeze_at(&self, at: Option<Moment>) -> Result<(), GuardError>;

    /// Tells init which watchdog device is armed. If the agent dies and PostgreSQL is gone, init disarms it.
    fn watchdog(&self, armed: Option<&Path>) -> Result<(), GuardError>;
}

/// A message could not be sent to init, because init is gone or is not reading.
#[derive(Debug, thiserror::Error)]
#[error("cannot reach the guarding init process: {0}")]
pub struct GuardError(#[from] pub io::Error);
