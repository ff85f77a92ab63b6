//! Measures how much local WAL a recovery has to replay, and how far it has come. The server answers no query meanwhile, so this uses files and
//! processes, and counts whole segments.

use std::fs;
use std::ops::Range;

use howdah_core::types::{Lsn, PgVersion};

use super::content::LocalWal;
use super::records;
use crate::control::ControlData;
use crate::process::pidfile::{self, Found};
use crate::{Settings, promote};

/// The WAL from the last checkpoint to the last local segment.
#[derive(Debug, Clone)]
pub struct Recovery {
    wal: LocalWal,
    stretch: Range<Lsn>,
}

impl Recovery {
    #[must_use]
    pub fn ahead(settings: &Settings, version: PgVersion, control: &ControlData) -> Recovery {
        let newest = super::history::newest_timeline(settings, version);
        let wal = LocalWal::of(
            settings,
            version,
            control,
            control
                .latest_timeline()
                .max(newest.unwrap_or(control.timeline)),
        );
        Recovery {
            stretch: control.redo..last_segment(&wal, control.redo).max(control.redo),
            wal,
        }
    }

    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.stretch.end.ahead_of(self.stretch.start)
    }

    /// The bytes that are replayed, judging by the segment that the recovering process has open.
    #[must_use]
    pub fn replayed(&self, settings: &Settings) -> Option<u64> {
        let pid = match pidfile::find(settings) {
            Found::SingleUser(pid) => pid,
            Found::Postmaster(postmaster) => promote::titled(&postmaster, "startup").first()?.pid(),
            Found::None | Found::Stale { .. } => return None,
        };
        let open = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
        let segments = open.filter_map(|fd| {
            self.wal
                .locate(fs::read_link(fd.path()).ok()?.file_name()?.to_str()?)
        });
        let (_, at) = segments.max()?;
        Some(at.ahead_of(self.stretch.start).min(self.bytes()))
    }
}

/// Where the last written segment begins, from that of `from` on. It is found by bisection, so the time hardly depends on the amount of WAL.
pub fn last_segment(wal: &LocalWal, from: Lsn) -> Lsn {
    let size = wal.segment_bytes();
    let segment = |after: u64| Lsn((from.0 / size).saturating_add(after).saturating_mul(size));
    segment(last_of(|after| records::is_begun(wal, segment(after))))
}

/// The last number of the unbroken run after zero for which `holds` is true.
fn last_of(holds: impl Fn(u64) -> bool) -> u64 {
    let (mut inside, mut beyond) = (0, 1);
    while holds(beyond) {
        (inside, beyond) = (beyond, beyond * 2);
    }
    while beyond - inside > 1 {
        let middle = inside.midpoint(beyond);
        *(if holds(middle) {
            &mut inside
        } else {
            &mut beyond
        }) = middle;
    }
    inside
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_end_of_a_run_is_found() {
        for last in 0..70 {
            assert_eq!(super::last_of(|number| number <= last), last);
        }
    }
}
