//! Disarms the watchdog device of a dead agent. Init never arms a device or sends keepalives, because it cannot know that the member is healthy.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rustix::fs::OFlags;

/// Opens the device and closes it after writing the magic close character. Never blocks.
///
/// # Errors
/// Fails if the device cannot be opened or written. It then keeps counting.
pub(super) fn disarm(device: &Path) -> io::Result<()> {
    let nonblock = i32::try_from(OFlags::NONBLOCK.bits()).unwrap_or_default();
    let device = OpenOptions::new()
        .write(true)
        .custom_flags(nonblock)
        .open(device);
    device?.write_all(b"V")
}
