//! Reduces the resident memory of an idle node. Starting, cloning and failing over run through several megabytes of code that is not needed
//! again for days. The kernel keeps such pages mapped until memory is short.

use std::fs;

/// Releases the code pages of this executable and its libraries, and the tables in them that the loader has read. Code that runs next is faulted
/// back in from the file or the page cache, sixteen pages at a time, at about a microsecond each. So call this when nothing is urgent.
///
/// The code and the tables are private file mappings that are never written to (the program is position-independent and has no relocations
/// there), so nothing is lost. Without `/proc` this does nothing.
///
/// Init must not call this, because the code that fences PostgreSQL has to run even when memory is short and the disk hangs.
pub fn release_code_pages() {
    let Ok(maps) = fs::read_to_string("/proc/self/maps") else {
        return;
    };
    for (start, end) in maps.lines().filter_map(unwritten) {
        advise::release_pages(start, end - start);
    }
}

/// Returns the address range of a line of `/proc/self/maps` (proc_pid_maps(5)), if it maps a file's code or the file's beginning. Other
/// read-only mappings are skipped, because the loader may have written to them.
fn unwritten(line: &str) -> Option<(usize, usize)> {
    let mut fields = line.split_ascii_whitespace();
    let (start, end) = fields.next()?.split_once('-')?;
    let (rights, offset) = (fields.next()?, fields.next()?);
    let path = fields.nth(2)?;
    let is_beginning = rights == "r--p" && offset.bytes().all(|digit| digit == b'0');
    if !(rights == "r-xp" || is_beginning) || !path.starts_with('/') {
        return None;
    }
    let address = |text| usize::from_str_radix(text, 16).ok();
    address(start)
        .zip(address(end))
        .filter(|(start, end)| start < end)
}

#[allow(
    unsafe_code,
    reason = "madvise is unsafe for what MADV_DONTNEED does to memory that was written to; code is not"
)]
mod advise {
    use rustix::mm::{Advice, madvise};

    /// Releases the pages. The kernel may refuse, as for locked memory, and then they harmlessly stay resident.
    pub(super) fn release_pages(start: usize, length: usize) {
        // SAFETY: `start` and `length` come from a line of /proc/self/maps of a private file mapping that [`super::unwritten`]
        // has accepted. Pages of one that were never written to have the file's content before and after; no library is ever unloaded here.
        let _ = unsafe {
            madvise(
                std::ptr::with_exposed_provenance_mut(start),
                length,
                Advice::LinuxDontNeed,
            )
        };
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;

    #[test]
    fn only_what_the_loader_has_not_written_to_counts() {
        for text in [
            "55acc9b7e000-55acca1ef000 r-xp 00202000 08:01 42 /usr/local/bin/howdah",
            "55acc9b7e000-55acca1ef000 r--p 00000000 08:01 42 /usr/local/bin/howdah",
        ] {
            let addresses = unwritten(text);
            assert_eq!(addresses, Some((0x55ac_c9b7_e000, 0x55ac_ca1e_f000)));
        }
        for other in [
            "55acca1ef000-55acca23d000 r--p 00871000 08:01 42 /usr/local/bin/howdah",
            "55acca23d000-55acca244000 rw-p 008be000 08:01 42 /usr/local/bin/howdah",
            "7ffeafbd1000-7ffeafbd3000 r-xp 00000000 00:00 0 [vdso]",
            "7ff739955000-7ff739b55000 r-xp 00000000 00:00 0",
            "",
        ] {
            assert_eq!(unwritten(other), None, "{other}");
        }
    }

    #[test]
    fn the_program_goes_on_and_is_smaller() {
        let resident = || -> u64 {
            let status = fs::read_to_string("/proc/self/status").unwrap();
            let line = status.lines().find(|line| line.starts_with("RssFile:"));
            let line = line.unwrap();
            line.split_whitespace().nth(1).unwrap().parse().unwrap()
        };
        // A process that has just started has mapped little more than it needs to go on, so all of the code is read first.
        let memory = fs::File::open("/proc/self/mem").unwrap();
        let maps = fs::read_to_string("/proc/self/maps").unwrap();
        for (start, end) in maps.lines().filter_map(unwritten) {
            memory
                .read_exact_at(&mut vec![0; end - start], start as u64)
                .unwrap();
        }
        let before = resident();
        release_code_pages();
        let after = resident();
        assert!(after < before, "{before} kB before, {after} kB after");
        assert_eq!(serde_json::to_string(&[1, 2]).unwrap(), "[1,2]");
    }
}
