//! Exchanges the contents of a data directory that is a mount point, and so cannot be renamed. The old contents move into one subdirectory, and the
//! new contents move out of another. This takes one rename per entry, so a journal is written first, and the exchange resumes from it after an
//! interruption.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::{Mutex, MutexGuard};

use crate::directory::{disk, name_of};
use crate::files::write::FileError;

/// The journal's file name. It is not hidden, because a directory with only hidden files counts as empty.
const JOURNAL: &str = "howdah-exchange";
/// The file system's own directory, which is never moved.
const LOST_AND_FOUND: &str = "lost+found";

/// Keeps the job, the observation and the upgrade's task from moving or deleting the same entries at once.
static EXCHANGING: Mutex<()> = Mutex::new(());

/// The next phase: moving the old contents out, or the new contents in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Out,
    In,
}

/// Moves the contents of `data_dir` into its subdirectory `aside`, then moves the contents of its subdirectory `ready` up. Entries whose names start
/// with `aside` or `ready` stay where they are.
///
/// # Errors
/// Fails if a file operation fails. Once the journal is written, [`resume`] can complete the exchange.
pub(super) fn exchange(data_dir: &Path, aside: &str, ready: &str) -> Result<(), FileError> {
    let _alone = settle(data_dir)?;
    write(data_dir, Step::Out, aside, ready)?;
    complete(data_dir)
}

pub fn is_pending(data_dir: &Path) -> bool {
    data_dir.join(JOURNAL).exists()
}

/// Completes an exchange that has begun, and lets no other begin while the guard lives.
pub(super) fn settle(data_dir: &Path) -> Result<MutexGuard<'static, ()>, FileError> {
    let alone = howdah_core::mutex::lock(&EXCHANGING);
    complete(data_dir).map(|()| alone)
}

/// Completes an exchange that has begun, if there is one.
///
/// # Errors
/// Fails if the journal is malformed or a file operation fails. Another call continues the exchange.
pub fn resume(data_dir: &Path) -> Result<(), FileError> {
    match data_dir.join(JOURNAL).try_exists() {
        Ok(false) => Ok(()),
        Ok(true) | Err(_) => settle(data_dir).map(drop),
    }
}

fn complete(data_dir: &Path) -> Result<(), FileError> {
    let journal = data_dir.join(JOURNAL);
    let text = match fs::read_to_string(&journal) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read.map_err(FileError::wrap("read", &journal))?,
    };
    let mut lines = text.lines();
    let (Some(step), Some(aside), Some(ready)) = (lines.next(), lines.next(), lines.next()) else {
        let torn = io::Error::from(io::ErrorKind::InvalidData);
        return Err(FileError::wrap("understand", &journal)(torn));
    };
    let stays = |name: &str| {
        name == JOURNAL
            || name == LOST_AND_FOUND
            || name.starts_with(aside)
            || name.starts_with(ready)
    };
    if step == name(Step::Out) {
        let folder = data_dir.join(aside);
        disk::create_all(&folder)?;
        move_all(data_dir, &folder, stays)?;
        write(data_dir, Step::In, aside, ready)?;
    }
    let folder = data_dir.join(ready);
    if folder.exists() {
        move_all(&folder, data_dir, |_| false)?;
        disk::remove_dir(&folder)?;
    }
    disk::remove_file(&journal)
}

fn name(step: Step) -> &'static str {
    match step {
        Step::Out => "out",
        Step::In => "in",
    }
}

/// Durably records the next step in the journal.
fn write(data_dir: &Path, step: Step, aside: &str, ready: &str) -> Result<(), FileError> {
    let draft = data_dir.join(format!("{ready}.next"));
    let text = format!("{}\n{aside}\n{ready}\n", name(step));
    disk::replace(&data_dir.join(JOURNAL), &draft, &text)
}

fn move_all(from: &Path, to: &Path, stays: impl Fn(&str) -> bool) -> Result<(), FileError> {
    let mut entries = disk::entries(from)?;
    entries.retain(|path| !stays(&name_of(path)));
    disk::move_into(&entries, to)?;
    disk::sync(from)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ASIDE: &str = ".before";
    const READY: &str = ".after";

    /// A directory with old files, and new ones in a folder of it.
    fn directory() -> tempfile::TempDir {
        let data = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("which", "old"),
            ("only-old", ""),
            (".hidden", "old"),
            (".after/which", "new"),
            (".after/base/1", "new"),
            (".after.work/report", ""),
            ("lost+found/x", ""),
        ] {
            let path = data.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        data
    }

    fn check(data: &Path) {
        let read = |name: &str| fs::read_to_string(data.join(name)).unwrap();
        assert_eq!(
            (read("which"), read("base/1")),
            ("new".into(), "new".into())
        );
        assert_eq!(read(".before/which"), "old");
        assert_eq!(read(".before/.hidden"), "old");
        let mut names: Vec<String> = (fs::read_dir(data).unwrap())
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        let expected = [".after.work", ".before", "base", "lost+found", "which"];
        assert_eq!(names, expected);
    }

    #[test]
    fn what_is_there_and_what_is_ready_change_places() {
        let data = directory();
        exchange(data.path(), ASIDE, READY).unwrap();
        check(data.path());
        resume(data.path()).unwrap();
        check(data.path());
    }

    /// Simulates a kill after each possible number of renames.
    #[test]
    fn it_goes_on_wherever_it_has_ended() {
        let moved = |data: &Path, names: &[&str], from: &str, to: &str| {
            for name in names {
                fs::rename(data.join(from).join(name), data.join(to).join(name)).unwrap();
            }
        };
        for count in 0..=3 {
            let data = directory();
            write(data.path(), Step::Out, ASIDE, READY).unwrap();
            if count > 0 {
                fs::create_dir(data.path().join(ASIDE)).unwrap();
                let names = &["which", "only-old", ".hidden"][..count];
                moved(data.path(), names, "", ASIDE);
            }
            resume(data.path()).unwrap();
            check(data.path());
        }
        for count in 0..=2 {
            let data = directory();
            fs::create_dir(data.path().join(ASIDE)).unwrap();
            moved(data.path(), &["which", "only-old", ".hidden"], "", ASIDE);
            write(data.path(), Step::In, ASIDE, READY).unwrap();
            moved(data.path(), &["which", "base"][..count], READY, "");
            resume(data.path()).unwrap();
            check(data.path());
        }
    }
}
