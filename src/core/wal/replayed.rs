//! Notices that WAL which a standby has replayed was overwritten with other WAL.
//!
//! A WAL receiver begins at the start of a segment and writes over what is there. If its upstream has another history under the same timeline
//! number, the standby applies that history on top of its own, or stops at "incorrect prev-link". Either way its files no longer show it.
//! Histories are compared before a standby is pointed anywhere, but PostgreSQL also reconnects by itself.

use std::ops::Range;

use super::history::Layout;
use crate::types::{Lsn, Segment};

/// A server's WAL files. Both methods return `None` for a file that is not there.
pub trait Files {
    /// A value that changes with each write to the file, such as its time of modification.
    fn generation(&self, file: Segment) -> Option<(i64, i64)>;

    /// A checksum of what the file holds for this stretch, written yet or not.
    fn checksum(&self, file: Segment, stretch: &Range<Lsn>) -> Option<u32>;
}

/// A checksum of the last WAL that a standby has replayed.
#[derive(Debug, Clone)]
pub struct Replayed {
    file: Segment,
    /// The file's generation when it last matched.
    generation: (i64, i64),
    stretch: Range<Lsn>,
    checksum: u32,
}

/// The standby's data is of two histories.
#[derive(Debug, PartialEq, Eq)]
pub struct Overwritten;

impl Replayed {
    /// Remembers the WAL before `end`. A standby that `may_reconnect` remembers all of the last segment, because an upstream with less WAL
    /// overwrites only the beginning.
    #[must_use]
    pub fn up_to(
        files: &impl Files,
        layout: &Layout,
        end: Lsn,
        may_reconnect: bool,
    ) -> Option<Replayed> {
        // A receiver that begins at the next segment overwrites nothing.
        if layout.floor(end) == end {
            return None;
        }
        // The next timeline's file holds this WAL too, but only once the receiver has filled it that far.
        let layout = layout.clone().up_to(end);
        let stretch = match may_reconnect {
            true => layout.segment_before(end)..end,
            false => layout.window(end),
        };
        let (file, generation) =
            (layout.files(stretch.start)).find_map(|it| Some((it, files.generation(it)?)))?;
        Some(Replayed {
            file,
            generation,
            checksum: files.checksum(file, &stretch)?,
            stretch,
        })
    }

    /// Checks the `last` WAL that was remembered, and returns what to remember of a standby that has replayed up to `end`.
    ///
    /// # Errors
    /// The file holds other WAL than it did.
    pub fn watch(
        mut last: Option<Replayed>,
        files: &impl Files,
        layout: &Layout,
        end: Lsn,
        may_reconnect: bool,
    ) -> Result<Option<Replayed>, Overwritten> {
        // A file that is gone has been recycled.
        if let Some(last) = &mut last
            && let Some(generation) = files
                .generation(last.file)
                .filter(|it| *it != last.generation)
        {
            if files
                .checksum(last.file, &last.stretch)
                .is_some_and(|it| it != last.checksum)
            {
                return Err(Overwritten);
            }
            last.generation = generation;
        }
        // A server that has just started is still replaying what was remembered for it.
        let is_enough = |it: &Replayed| {
            let is_whole = it.stretch.start == layout.segment_before(end);
            it.stretch.end > end || (it.stretch.end == end && (is_whole || !may_reconnect))
        };
        Ok((last.filter(is_enough)).or_else(|| Replayed::up_to(files, layout, end, may_reconnect)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::history::Lineage;
    use super::*;
    use crate::types::Timeline;
    use crate::types::history::parse_history;

    /// The content of the files of timelines 1 and 2.
    impl Files for [u32; 2] {
        fn generation(&self, file: Segment) -> Option<(i64, i64)> {
            Some((self[file.timeline.0 as usize - 1].into(), 0))
        }

        fn checksum(&self, file: Segment, _: &Range<Lsn>) -> Option<u32> {
            Some(self[file.timeline.0 as usize - 1])
        }
    }

    #[test]
    fn a_segment_of_the_next_timeline_that_is_being_filled_overwrites_nothing() {
        let (history, fork) = (parse_history("1\t0/500\tx\n").unwrap(), Lsn(0x500));
        let layout = Layout::new(Lineage::new(&history, Timeline(2)), 1 << 20);
        let last = Replayed::up_to(&[7, 0], &layout, fork, true);
        let last = Replayed::watch(last, &[7, 7], &layout, fork, true).unwrap();
        assert!(Replayed::watch(last, &[8, 7], &layout, fork, true).is_err());
    }
}
