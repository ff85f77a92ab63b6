//! The record that a program is filling the data directory for us. It lets the next agent remove what a killed one has left.
//!
//! initdb and pg_basebackup refuse a directory with any file in it, and a user's script may delete the directory. So the record is written twice
//! outside of it: as a file beside the directory, and as an extended attribute of the directory, for when that is the only volume.
//!
//! An operator who replaces the content does not see the record. It therefore names one entry that the program has made, and applies only while
//! that very entry is there.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use super::{FillMethod, disk, is_content, is_empty, mark_incomplete, with_suffix};
use crate::files::write::FileError;

const ATTRIBUTE: &str = "user.howdah.filling";
/// How soon the program's first entry is noticed, or the loss of the entry that the record names.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

fn file_beside(data_dir: &Path) -> PathBuf {
    with_suffix(data_dir, ".filling")
}

/// Describes a directory entry so that no later one of the same name matches.
fn describe(data_dir: &Path, name: &str) -> Option<String> {
    let found = fs::symlink_metadata(data_dir.join(name)).ok()?;
    let born = found.created().ok();
    let born = born.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let born = born.unwrap_or_default().as_nanos();
    Some(format!("{}-{born} {name}", found.ino()))
}

fn is_there(data_dir: &Path, entry: &str) -> bool {
    let name = entry.split_once(' ').map_or("", |(_, name)| name);
    describe(data_dir, name).as_deref() == Some(entry)
}

/// One entry of the directory. A subdirectory is preferred, because programs replace files as they go.
fn any_entry(data_dir: &Path) -> Option<String> {
    let entries = fs::read_dir(data_dir).ok()?.flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let names = names.filter(|name| is_content(name));
    describe(
        data_dir,
        &names.max_by_key(|name| data_dir.join(name).is_dir())?,
    )
}

/// Writes both copies. One is enough.
fn write(data_dir: &Path, method: FillMethod, entry: Option<&str>) -> Result<(), FileError> {
    let text = format!("{}\n{}", method.word(), entry.unwrap_or_default());
    let on_directory = disk::set_attribute(data_dir, ATTRIBUTE, Some(&text));
    let path = file_beside(data_dir);
    disk::create_all(disk::parent(&path))
        .and_then(|()| disk::replace(&path, &with_suffix(&path, ".new"), &text))
        .or(on_directory)
}

fn attribute(data_dir: &Path) -> Option<Vec<u8>> {
    let mut buffer = [0; 512];
    let length = rustix::fs::getxattr(data_dir, ATTRIBUTE, &mut buffer[..]).ok()?;
    Some(buffer[..length].to_vec())
}

/// What was filling the directory when its agent was killed, if the content is still that program's.
pub(super) fn read(data_dir: &Path) -> Option<FillMethod> {
    let copies = [attribute(data_dir), fs::read(file_beside(data_dir)).ok()];
    copies.into_iter().flatten().find_map(|bytes| {
        let text = String::from_utf8(bytes).ok()?;
        let (method, entry) = text.split_once('\n')?;
        let applies = match entry {
            // The program had made nothing a moment before, so it cannot have made a whole cluster.
            "" => !data_dir.join("global/pg_control").exists(),
            entry => is_there(data_dir, entry),
        };
        applies.then(|| FillMethod::of_word(method))
    })
}

/// Removes the record, if there is one.
pub(super) fn clear(data_dir: &Path) -> Result<(), FileError> {
    if attribute(data_dir).is_some() {
        disk::set_attribute(data_dir, ATTRIBUTE, None)?;
    }
    disk::remove_file(&file_beside(data_dir))
}

/// Runs a program that fills the directory. Partial content would be taken for foreign files, or even for a complete cluster. So whatever the
/// directory holds counts as unfinished from here until [`super::mark_complete`], however the program ends.
pub async fn fill<T>(data_dir: &Path, method: FillMethod, program: impl Future<Output = T>) -> T {
    let mut record = RunningProgram {
        data_dir,
        method,
        entry: any_entry(data_dir),
    };
    if let Err(error) = write(data_dir, method, record.entry.as_deref()) {
        record.entry = None;
        tracing::warn!(
            "cannot record that {} is being filled: {error}; if this member is killed meanwhile, empty that directory by hand",
            data_dir.display()
        );
    }
    // This is declared after the record, so that a cancelled job kills the program first.
    let mut program = std::pin::pin!(program);
    loop {
        match tokio::time::timeout(POLL_INTERVAL, &mut program).await {
            Ok(ended) => return ended,
            Err(_) => record.refresh(),
        }
    }
}

/// The record of a running program. When it is dropped, the marker file inside the directory takes its place.
struct RunningProgram<'a> {
    data_dir: &'a Path,
    method: FillMethod,
    entry: Option<String>,
}

impl RunningProgram<'_> {
    fn refresh(&mut self) {
        if !self.entry.iter().any(|it| is_there(self.data_dir, it)) {
            let found = any_entry(self.data_dir);
            if found != self.entry && write(self.data_dir, self.method, found.as_deref()).is_ok() {
                self.entry = found;
            }
        }
    }
}

impl Drop for RunningProgram<'_> {
    fn drop(&mut self) {
        // Do not mark an empty directory, because the marker alone would make initdb refuse it.
        if !matches!(is_empty(self.data_dir), Ok(true))
            && let Err(error) = mark_incomplete(self.data_dir, self.method)
        {
            self.refresh();
            tracing::error!(%error, "the unfinished data directory cannot be marked; remove it by hand");
        } else if let Err(error) = clear(self.data_dir) {
            tracing::error!("{error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(data_dir: &Path) {
        fs::create_dir_all(data_dir.join("global")).unwrap();
        fs::write(data_dir.join("global/pg_control"), "").unwrap();
    }

    /// Leaves what an agent does that is killed while a program fills the directory.
    fn killed_while_filling(data_dir: &Path) {
        fs::create_dir(data_dir).unwrap();
        fill(data_dir);
        write(data_dir, FillMethod::Clone, any_entry(data_dir).as_deref()).unwrap();
    }

    #[tokio::test]
    async fn a_running_program_is_recorded_until_it_ends() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        let program = async {
            assert_eq!(read(&data), Some(FillMethod::Bootstrap));
            fill(&data);
            let deadline = howdah_support::clock::now() + Duration::from_secs(20);
            while read(&data).is_none() {
                assert!(
                    howdah_support::clock::now() < deadline,
                    "the content is not noticed"
                );
                tokio::task::yield_now().await;
            }
        };
        super::fill(&data, FillMethod::Bootstrap, program).await;
        assert_eq!(read(&data), None);
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
    }

    #[test]
    fn data_that_an_operator_has_put_there_is_not_ours() {
        let root = tempfile::tempdir().unwrap();
        let (data, other) = (root.path().join("data"), root.path().join("other"));
        killed_while_filling(&data);
        assert_eq!(read(&data), Some(FillMethod::Clone));
        fill(&other);
        fs::remove_dir_all(data.join("global")).unwrap();
        fs::rename(other.join("global"), data.join("global")).unwrap();
        assert_eq!(read(&data), None);
        write(&data, FillMethod::Clone, None).unwrap();
        assert_eq!(read(&data), None);
    }
}
