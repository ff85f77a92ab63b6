//! Measures the size of the databases beside the other readings, because that may take long.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use howdah_core::mutex::lock;
use howdah_core::types::Moment;
use howdah_postgres::inspection::usage;
use howdah_support::clock;

use crate::host::blocking_worker::BlockingWorker;

/// The pause after a measurement, in multiples of the time that it took. So its share of a processor is the same for any number of files.
const PAUSE_FACTOR: u32 = 3000;
const MAX_PAUSE: std::time::Duration = std::time::Duration::from_secs(3600);

#[derive(Default)]
pub(super) struct DataSize {
    worker: BlockingWorker,
    /// The bytes, and when they are to be measured again.
    last: Arc<Mutex<Option<(u64, Moment)>>>,
}

impl DataSize {
    /// Returns the last size at once, and begins a new measurement if one is due.
    pub(super) fn read(&self, data_dir: PathBuf) -> Option<u64> {
        let known = *lock(&self.last);
        if known.is_none_or(|(_, due)| due <= clock::now()) {
            let last = Arc::clone(&self.last);
            self.worker.begin(move || {
                let began = clock::now();
                let bytes = usage::data_size(&data_dir).ok();
                let pause = clock::now().since(began) * PAUSE_FACTOR;
                *lock(&last) = bytes.map(|it| (it, clock::now() + pause.min(MAX_PAUSE)));
            });
        }
        known.map(|(bytes, _)| bytes)
    }
}
