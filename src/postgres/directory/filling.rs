//! The record that a program is filling the data directory for us. It lets the next agent remove what a killed one has left.
//!
//! initdb and pg_basebackup refuse a directory with any file in it, and a user's script may delete the directory. So the record is written twice
//! outside of it: as a file beside the directory, and as an extended attribute of the directory, for when that is the only volume.
//!
//! An operator who replaces the content does not see the record. It therefore names one entry that the program has made, and applies only while
//! that very entry is there.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::XattrFlags;

use super::{FillMethod, is_content, with_suffix};
use crate::postgres::files::write::sync_directory;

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
fn write(data_dir: &Path, method: FillMethod, entry: Option<&str>) -> io::Result<()> {
    let text = format!("{}\n{}", method.word(), entry.unwrap_or_default());
    let on_directory =
        rustix::fs::setxattr(data_dir, ATTRIBUTE, text.as_bytes(), XattrFlags::empty())
            .map_err(io::Error::from)
            .and_then(|()| sync_directory(data_dir));
    let beside = || {
        let (path, new) = (file_beside(data_dir), with_suffix(data_dir, ".filling.new"));
        let parent = path.parent().unwrap_or(data_dir);
        fs::create_dir_all(parent)?;
        let mut file = File::create(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, &path)?;
        sync_directory(parent)
    };
    beside().or(on_directory)
}

/// What was filling the directory when its agent was killed, if the content is still that program's.
pub(super) fn read(data_dir: &Path) -> Option<FillMethod> {
    let mut buffer = [0; 512];
    let on_directory = rustix::fs::getxattr(data_dir, ATTRIBUTE, &mut buffer[..]).ok();
    let on_directory = on_directory.map(|length| buffer[..length].to_vec());
    let copies = [on_directory, fs::read(file_beside(data_dir)).ok()];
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
pub(super) fn clear(data_dir: &Path) -> io::Result<()> {
    if rustix::fs::removexattr(data_dir, ATTRIBUTE).is_ok() {
        sync_directory(data_dir)?;
    }
    let path = file_beside(data_dir);
    if path.exists() {
        fs::remove_file(&path)?;
        path.parent().map_or(Ok(()), sync_directory)?;
    }
    Ok(())
}

/// Keeps the record up to date while the program runs, and removes it when it is dropped.
#[derive(Debug)]
pub(super) struct Record {
    data_dir: PathBuf,
    keeper: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Record {
    /// Durably writes the record. Call it before the program starts.
    pub(super) fn begin(data_dir: &Path, method: FillMethod) -> io::Result<Record> {
        let mut entry = any_entry(data_dir);
        write(data_dir, method, entry.as_deref())?;
        let (running, ended) = mpsc::channel();
        let path = data_dir.to_owned();
        let keeper = std::thread::Builder::new().spawn(move || {
            while ended.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if entry.as_ref().is_some_and(|entry| is_there(&path, entry)) {
                    continue;
                }
                let found = any_entry(&path);
                if found != entry && write(&path, method, found.as_deref()).is_ok() {
                    entry = found;
                }
            }
        })?;
        Ok(Record {
            data_dir: data_dir.to_owned(),
            keeper: Some((running, keeper)),
        })
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        if let Some((running, keeper)) = self.keeper.take() {
            drop(running);
            let _ = keeper.join();
        }
        if let Err(error) = clear(&self.data_dir) {
            tracing::error!(
                "cannot remove {}: {error}",
                file_beside(&self.data_dir).display()
            );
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

    #[test]
    fn a_running_program_is_recorded_until_it_ends() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        let record = Record::begin(&data, FillMethod::Bootstrap).unwrap();
        assert_eq!(read(&data), Some(FillMethod::Bootstrap));
        fill(&data);
        let deadline = crate::clock::now() + Duration::from_secs(20);
        while read(&data).is_none() {
            assert!(crate::clock::now() < deadline, "the content is not noticed");
            std::thread::yield_now();
        }
        drop(record);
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
