//! Pushes WAL to the working repositories while another one fails. PostgreSQL keeps retrying the first file that any repository refuses, and offers
//! none of the later ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use howdah_postgres::wal::spool::Spool;
use howdah_postgres::{Settings, wal};
use howdah_support::clock;
use howdah_support::threads::spawn_blocking_with;

use crate::options::Address;
use crate::pgbackrest;

/// The interval between two checks for new WAL.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A file that has waited this long is assumed to be stuck.
const STUCK_THRESHOLD: Duration = Duration::from_secs(4);

/// Pushes every stuck WAL file to the repositories that accept it, until the future is dropped.
pub(super) async fn push(address: &Address, settings: &Settings) -> ! {
    // pgBackRest's background process offers the later files itself, and takes no lock on them.
    if pgbackrest::given("archive-async").is_some_and(|it| it == "y") {
        std::future::pending::<!>().await;
    }
    let mut seen = BTreeMap::new();
    let mut offered = BTreeSet::new();
    loop {
        let waiting = spawn_blocking_with(&Spool::of(&settings.data_dir), Spool::queue).await;
        for name in waiting.unwrap_or_default() {
            let now = clock::now();
            let since = *seen.entry(name.clone()).or_insert(now);
            if now.since(since) < STUCK_THRESHOLD || !offered.insert(name.clone()) {
                continue;
            }
            // PostgreSQL retries the file for the repository that refuses it, and the reason is reported elsewhere.
            if let Err(error) =
                pgbackrest::push(address, &wal::directory_of(&settings.data_dir).join(&name)).await
            {
                tracing::debug!("{name} is not in every repository: {error}");
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
