//! The trial write on one volume, and the direct read that tells a frozen file system from a hung device.
//!
//! A freeze for a snapshot stops a write before it reaches the device, which goes on reading. A blocked path or a throttle may show no request in
//! flight either, but then the read waits too, or the write waits in its flush.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use howdah_core::mutex::lock;
use howdah_core::types::Moment;
use howdah_support::clock;
use rustix::fs::{Mode, OFlags};

use crate::host::blocking_worker::BlockingWorker;
use crate::host::instance::disk::write_probe;

/// The size and the alignment of a direct read.
const BLOCK_BYTES: usize = 4096;
/// For how long a read shows that the device works.
const READ_VALIDITY: Duration = Duration::from_millis(600);

#[derive(Default)]
pub(super) struct Trial {
    writer: BlockingWorker,
    reader: BlockingWorker,
    progress: Arc<Mutex<Progress>>,
}

#[derive(Default, Clone, Copy)]
struct Progress {
    is_flushing: bool,
    /// When the last direct read has completed.
    read_at: Option<Moment>,
}

impl Trial {
    /// When the write began that has yet to end.
    pub(super) fn since(&self) -> Option<Moment> {
        self.writer.busy_since()
    }

    /// Begins a write, unless one waits.
    pub(super) fn write(&self, directory: &Path) {
        let (directory, progress) = (directory.to_owned(), self.progress.clone());
        self.writer.begin(move || {
            let file = write_probe(&directory);
            lock(&progress).is_flushing = true;
            // An error also shows that the disk answers.
            let _ = file.as_ref().map(File::sync_all);
            // Closing frees the file, which waits for a freeze too.
            lock(&progress).is_flushing = false;
            drop(file);
            *lock(&progress) = Progress::default();
        });
    }

    /// Whether the write waits for a frozen file system, on a device that has nothing in flight. Begins the next read.
    pub(super) fn is_frozen(&self, directory: &Path) -> bool {
        let Progress {
            is_flushing: false,
            read_at,
        } = *lock(&self.progress)
        else {
            return false;
        };
        let (directory, progress) = (directory.to_owned(), self.progress.clone());
        self.reader.begin(move || {
            // A volume with nothing to read, such as an empty tablespace's, holds up no commit either.
            if stored_file(&directory, 3).is_none_or(|it| read_directly(&it).is_ok()) {
                lock(&progress).read_at = Some(clock::now());
            }
        });
        read_at.is_some_and(|at| clock::now().since(at) < READ_VALIDITY)
    }
}

/// A file below this directory that is too large to lie in its inode.
fn stored_file(directory: &Path, depth: u32) -> Option<PathBuf> {
    fs::read_dir(directory)
        .ok()?
        .flatten()
        .find_map(|entry| match entry.metadata().ok()? {
            it if it.is_file() => (it.len() >= BLOCK_BYTES as u64).then(|| entry.path()),
            it if it.is_dir() => stored_file(&entry.path(), depth.checked_sub(1)?),
            _ => None,
        })
}

fn read_directly(file: &Path) -> io::Result<()> {
    let file = File::from(rustix::fs::open(
        file,
        OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC,
        Mode::empty(),
    )?);
    let mut buffer = [0; 2 * BLOCK_BYTES];
    let start = buffer.as_ptr().align_offset(BLOCK_BYTES);
    file.read_exact_at(&mut buffer[start..start + BLOCK_BYTES], 0)
}
