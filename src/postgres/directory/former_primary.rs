//! The marker file of a former primary that was started to serve reads. It runs as a standby without an upstream server, so PostgreSQL and a newly
//! started agent cannot distinguish it from other standbys. Its history must still be compared before it follows another server.
//!
//! The marker names the member, because a copy of the directory has never been a primary.
//!
//! A second file records which member opened the timeline of this data. Two members may each have opened a timeline with the same number, and the
//! cluster's history names only one of them. The file keeps the name used at that time, so renaming a member does not make its timeline look like a
//! different one.
//!
//! A third file says that the primary acknowledges commits without a standby. The cluster's mode may have changed by the time that it returns.

use std::fs;
use std::io::Write as _;
use std::path::Path;

use howdah_core::types::{MemberName, Timeline};

use crate::Settings;
use crate::directory::{disk, is_standby};
use crate::files::render;
use crate::files::write::{FileError, sync_directory};

const MARKER_FILE: &str = ".howdah-former-primary";
const OPENER_FILE: &str = ".howdah-opener";
const ASYNCHRONOUS_FILE: &str = ".howdah-asynchronous";

/// Durably records the timeline on which this member was a primary.
pub fn write(data_dir: &Path, me: &MemberName, timeline: Timeline) -> Result<(), FileError> {
    put(&data_dir.join(MARKER_FILE), me, timeline)?;
    sync_directory(data_dir).map_err(FileError::wrap("write", data_dir))
}

/// Records that this member opened this timeline.
pub fn write_opener(data_dir: &Path, me: &MemberName, timeline: Timeline) -> Result<(), FileError> {
    put(&data_dir.join(OPENER_FILE), me, timeline)
}

/// Durably records the timeline on which this primary's commits wait for no standby, or with `None` that they do wait.
pub fn write_asynchronous(
    data_dir: &Path,
    me: &MemberName,
    timeline: Option<Timeline>,
) -> Result<(), FileError> {
    let mark = data_dir.join(ASYNCHRONOUS_FILE);
    match timeline {
        Some(timeline) => put(&mark, me, timeline).and_then(|()| disk::sync(data_dir)),
        None => disk::remove_file(&mark),
    }
}

/// The timeline of this data's last primary, if its commits waited for no standby. A clone has the value of its source.
#[must_use]
pub fn read_asynchronous(data_dir: &Path) -> Option<Timeline> {
    get(&data_dir.join(ASYNCHRONOUS_FILE)).map(|(timeline, _)| timeline)
}

fn put(mark: &Path, me: &MemberName, timeline: Timeline) -> Result<(), FileError> {
    fs::File::create(mark)
        .and_then(|mut file| {
            write!(file, "{timeline} {me}")?;
            file.sync_all()
        })
        .map_err(FileError::wrap("write", mark))
}

fn get(mark: &Path) -> Option<(Timeline, MemberName)> {
    let text = fs::read_to_string(mark).ok()?;
    let (timeline, name) = text.split_once(' ')?;
    Some((
        Timeline(timeline.parse().ok()?),
        MemberName::new(name).ok()?,
    ))
}

/// The last timeline that was opened in this data directory's history, and the member that opened it.
#[must_use]
pub fn read_opener(data_dir: &Path) -> Option<(Timeline, MemberName)> {
    get(&data_dir.join(OPENER_FILE))
}

/// The timeline on which this member was a primary before its server was started for reads.
#[must_use]
pub fn read(data_dir: &Path, me: &MemberName) -> Option<Timeline> {
    let (timeline, name) = get(&data_dir.join(MARKER_FILE))?;
    (name == *me).then_some(timeline)
}

/// Removes the marker, once the server's history is known to match that of the server it follows.
///
/// # Errors
/// Fails if the marker cannot be removed durably.
pub fn remove(data_dir: &Path) -> Result<(), FileError> {
    let mark = data_dir.join(MARKER_FILE);
    if !mark.exists() {
        return Ok(());
    }
    fs::remove_file(&mark)
        .and_then(|()| sync_directory(data_dir))
        .map_err(FileError::wrap("remove", &mark))
}

/// Whether the configuration files were written by the agent, for a standby without `primary_conninfo`.
#[must_use]
pub fn follows_nobody(settings: &Settings) -> bool {
    let conf = fs::read_to_string(settings.config_file()).unwrap_or_default();
    let old = fs::read_to_string(settings.data_dir.join("recovery.conf")).unwrap_or_default();
    let is_named = |text: &str| {
        let mut lines = text.lines();
        lines.any(|line| line.trim_start().starts_with("primary_conninfo"))
    };
    is_standby(&settings.data_dir)
        && conf.starts_with(render::HEADER)
        && !is_named(&conf)
        && !is_named(&old)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mark_is_the_members_own() {
        let data = tempfile::tempdir().unwrap();
        let [me, copy] = ["a", "b"].map(|name| MemberName::new(name).unwrap());
        remove(data.path()).unwrap();
        write(data.path(), &me, Timeline(7)).unwrap();
        assert_eq!(read(data.path(), &me), Some(Timeline(7)));
        assert_eq!(read(data.path(), &copy), None);
        remove(data.path()).unwrap();
        assert_eq!(read(data.path(), &me), None);
        assert_eq!(read_opener(data.path()), None);
        write_opener(data.path(), &me, Timeline(8)).unwrap();
        assert_eq!(read_opener(data.path()), Some((Timeline(8), me)));
    }

    #[test]
    fn a_standby_of_nobody_is_known_by_its_files() {
        let data = tempfile::tempdir().unwrap();
        let settings = Settings {
            data_dir: data.path().to_owned(),
            config_dir: data.path().to_owned(),
            ..Settings::for_tests()
        };
        let write = |name, text: &str| fs::write(data.path().join(name), text).unwrap();
        write("postgresql.conf", render::HEADER);
        assert!(!follows_nobody(&settings), "it is a primary");
        write("standby.signal", "");
        assert!(follows_nobody(&settings));
        let named = format!("{}primary_conninfo = 'host=a'\n", render::HEADER);
        write("postgresql.conf", &named);
        assert!(!follows_nobody(&settings));
        write("postgresql.conf", "port = 1\n");
        assert!(!follows_nobody(&settings), "the file is not ours");
    }
}
