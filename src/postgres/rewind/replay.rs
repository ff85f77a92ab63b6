//! Finds out whether a rewound server can get the source's WAL from the fork on. pg_rewind does not check that, and without that WAL the server
//! would be starting for ever. It has expired if the fork is old, as after the undoing of a restore to a kept backup.

use std::time::Duration;

use howdah_core::types::Lsn;

use super::{RewindRequest, own_wal};
use crate::control;
use crate::wal::archive;
use crate::wal::content::LocalWal;

/// How long the archive may take to supply one segment.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// A segment that neither the source nor the archive has. `before` is the server's WAL before the rewind. An archive that supplies nothing may be
/// back later, so that proves nothing.
pub(super) async fn lost_segment(request: &RewindRequest<'_>, before: &LocalWal) -> Option<String> {
    let settings = request.settings;
    let wal = own_wal::history(settings, request.version).await?;
    let fork = before.lineage().divergence_point(wal.lineage()).at?;
    let end = control::read(settings).await.ok()?.min_recovery_end;
    let size = wal.segment_bytes();
    let (first, name) = (fork.0 / size, |number: u64| wal.name(Lsn(number * size)));
    // pg_rewind has copied all segments that the source has.
    let copied = (first..=end.0 / size).find(|it| wal.directory().join(name(*it)).exists())?;
    let Some(command) = request.restore_command.filter(|it| !it.is_empty()) else {
        return (first < copied).then(|| name(first));
    };
    let supplies = async |number| {
        let (place, late) = (
            wal.directory().join("xlogtemp.howdah-probe"),
            tokio::time::sleep(FETCH_TIMEOUT),
        );
        let fetched = archive::fetch(settings, command, &name(number), &place, late).await;
        let _is_absent = std::fs::remove_file(place).is_err();
        fetched.ok()
    };
    // The fork's own segment may have been kept with a backup.
    for number in (first..copied).take(2) {
        if !supplies(number).await?
            && (supplies(copied - 1).await? || supplies(copied).await?)
            && !supplies(number).await?
        {
            return Some(name(number));
        }
    }
    None
}
