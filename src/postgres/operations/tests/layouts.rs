//! The ways in which users lay a cluster out on volumes, and a cluster of a few files whose completeness is easy to judge.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::directory::{disk, with_suffix};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    /// A directory in a volume.
    Plain,
    /// The data directory is the only volume. What is beside it is lost in a restart.
    MountPoint,
    /// The data fills its volume to the last byte.
    Full,
    /// The data directory is a link to a directory on another volume.
    Linked,
    /// The data directory is a link to the root of a volume.
    LinkedToRoot,
    /// `pg_wal` is a relative link.
    SeparateWal,
    /// `pg_wal` is an absolute link to a place inside the data directory.
    InnerWal,
    /// A tablespace shares its location with another cluster, on a volume that has room for two copies but not for three.
    Tablespace,
    /// The WAL is in a directory of its own, and a tablespace is at the root of a volume.
    Volumes,
}

impl Layout {
    pub(super) const ALL: [Layout; 9] = [
        Layout::Plain,
        Layout::MountPoint,
        Layout::Full,
        Layout::Linked,
        Layout::LinkedToRoot,
        Layout::SeparateWal,
        Layout::InnerWal,
        Layout::Tablespace,
        Layout::Volumes,
    ];
}

/// Which data a file belongs to. Each file says so in its first bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Data {
    /// What an earlier operation has set aside.
    Stale,
    Old,
    New,
}

pub(super) const CONTROL: &str = "global/pg_control";
pub(super) const SEGMENT: &str = "pg_wal/000000010000000000000001";
pub(super) const TABLE: &str = "base/table";
pub(super) const TABLESPACE: &str = "pg_tblspc/16384";
/// The catalog version is what the spaces in the control file read as.
pub(super) const OUTSIDE_TABLE: &str = "pg_tblspc/16384/PG_15_538976288/table";
/// A file that is the member's own, and no part of the data.
pub(super) const KEY: &str = "server.key";
/// The member's record of its peers. No program copies it.
pub(super) const MEMBERSHIP: &str = "pg_replslot/howdah.membership";

impl Data {
    pub(super) fn write(self, dir: &Path, name: &str) -> io::Result<()> {
        let path = dir.join(name);
        fs::create_dir_all(disk::parent(&path))?;
        let padding = match name {
            OUTSIDE_TABLE => 4 * rustix::param::page_size() - 16,
            _ => 16,
        };
        fs::write(path, format!("{self:?}{}", " ".repeat(padding)))
    }

    pub(super) fn of(file: &Path) -> Option<Data> {
        let bytes = fs::read(file).ok()?;
        let all = [Data::Stale, Data::Old, Data::New];
        all.into_iter()
            .find(|it| bytes.starts_with(format!("{it:?}").as_bytes()))
    }
}

/// The volumes and places of one member.
#[derive(Debug, Clone)]
pub(super) struct Machine {
    pub(super) layout: Layout,
    pub(super) root: PathBuf,
    /// The second volume, which is mounted inside the first.
    pub(super) volume: PathBuf,
    pub(super) data_dir: PathBuf,
    /// Where the data directory is behind its link.
    pub(super) real_dir: PathBuf,
    pub(super) wal: Option<PathBuf>,
    pub(super) tablespace: Option<PathBuf>,
}

fn mount(path: &Path, pages: usize) {
    fs::create_dir(path).unwrap();
    let options = format!("nr_blocks={pages},mode=700");
    let arguments = ["-n", "-t", "tmpfs", "-o", &options, "tmpfs"];
    let status = Command::new("mount").args(arguments).arg(path).status();
    assert!(status.unwrap().success(), "cannot mount {}", path.display());
}

impl Machine {
    pub(super) fn mount(parent: &Path, layout: Layout) -> Machine {
        let root = parent.join(format!("{layout:?}"));
        let (volume, data_dir) = (root.join("volume"), root.join("data"));
        mount(&root, if layout == Layout::Full { 16 } else { 64 });
        mount(&volume, if layout == Layout::Tablespace { 11 } else { 64 });
        let (data_dir, real_dir) = match layout {
            Layout::MountPoint => (volume.clone(), volume.clone()),
            Layout::Linked => (data_dir, volume.join("pg")),
            Layout::LinkedToRoot => (data_dir, volume.clone()),
            _ => (data_dir.clone(), data_dir),
        };
        let wal = matches!(layout, Layout::SeparateWal | Layout::Volumes).then(|| root.join("wal"));
        let tablespace = match layout {
            Layout::Tablespace => Some(volume.join("space")),
            Layout::Volumes => Some(volume.clone()),
            _ => None,
        };
        Machine {
            layout,
            root,
            volume,
            data_dir,
            real_dir,
            wal,
            tablespace,
        }
    }

    /// Empties a directory without the product's help.
    pub(super) fn wipe(&self, directory: &Path) {
        for path in disk::entries(directory).unwrap() {
            if path != self.volume && !path.ends_with("lost+found") {
                fs::remove_file(&path)
                    .or_else(|_| fs::remove_dir_all(&path))
                    .unwrap();
            }
        }
    }

    /// Leaves the volumes as they are before a member's first start.
    pub(super) fn reset(&self) {
        self.wipe(&self.root);
        self.wipe(&self.volume);
        let _absent = rustix::fs::removexattr(&self.volume, "user.howdah.filling");
        if self.layout != Layout::MountPoint {
            fs::create_dir_all(self.volume.join("lost+found")).unwrap();
        }
        if self.real_dir != self.data_dir {
            fs::create_dir_all(&self.real_dir).unwrap();
            symlink(&self.real_dir, &self.data_dir).unwrap();
        }
        if let Some(path) = self.other_cluster() {
            fs::create_dir_all(path).unwrap();
        }
    }

    pub(super) fn other_cluster(&self) -> Option<PathBuf> {
        Some(self.tablespace.as_ref()?.join("PG_14_1"))
    }

    /// Does to the volumes what a restart of the container does.
    pub(super) fn restart(&self) {
        if self.layout == Layout::MountPoint {
            self.wipe(&self.root);
        }
    }

    /// The place of the data that is kept under this suffix.
    pub(super) fn kept(&self, suffix: &str) -> PathBuf {
        with_suffix(&self.real_dir, suffix)
    }

    /// Creates a cluster, each of whose places has this suffix.
    pub(super) fn create(&self, data: Data, suffix: &str) {
        let dir = self.kept(suffix);
        // Released versions set a linked directory aside by renaming the link.
        if self.layout == Layout::Plain && data == Data::Stale {
            fs::create_dir(self.volume.join("stale")).unwrap();
            symlink(self.volume.join("stale"), &dir).unwrap();
        }
        fs::create_dir_all(&dir).unwrap();
        let link = |target: &Path, name: &str| {
            fs::create_dir_all(dir.join(target)).unwrap();
            fs::create_dir_all(disk::parent(&dir.join(name))).unwrap();
            symlink(target, dir.join(name)).unwrap();
        };
        match (self.layout, &self.wal) {
            (Layout::SeparateWal, _) => link(format!("../wal{suffix}").as_ref(), "pg_wal"),
            (Layout::InnerWal, _) => link(&dir.join("inner"), "pg_wal"),
            (_, Some(wal)) => link(&with_suffix(wal, suffix), "pg_wal"),
            (_, None) => {}
        }
        if let Some(place) = &self.tablespace {
            link(&with_suffix(place, suffix), TABLESPACE);
        }
        // These are neither the first nor the last entries, so a deletion in either order passes through a directory that looks like a cluster.
        data.write(&dir, TABLE).unwrap();
        fs::write(dir.join("PG_VERSION"), "15\n").unwrap();
        for name in self
            .files()
            .chain([KEY, MEMBERSHIP, "postgresql.auto.conf"])
        {
            data.write(&dir, name).unwrap();
        }
        if self.layout == Layout::Full && data == Data::Old {
            let bloat = vec![0; 16 * rustix::param::page_size()];
            fs::write(dir.join("base/bloat"), bloat).unwrap_err();
        }
    }

    /// The files of a cluster. The control file comes first, so that a partial copy looks like a cluster for as long as possible.
    pub(super) fn files(&self) -> impl Iterator<Item = &'static str> + use<> {
        let outside = self.tablespace.as_ref().map(|_| OUTSIDE_TABLE);
        [CONTROL, TABLE, SEGMENT].into_iter().chain(outside)
    }

    /// The data of which `dir` is a complete copy.
    pub(super) fn complete(&self, dir: &Path) -> Option<Data> {
        let mut found = self.files().map(|name| Data::of(&dir.join(name)));
        let first = found.next()?;
        first.filter(|_| found.all(|it| it == first) && dir.join("PG_VERSION").exists())
    }
}
