//! Upgrades a standby in place from the leader's result, as PostgreSQL's manual does it with `rsync --hard-links` ("pg_upgrade", step "Upgrade
//! streaming replication and log-shipping standby servers").
//!
//! Before any server has run on the upgraded directory, the leader describes it in a *bundle*. The bundle has the files that `pg_upgrade` made, and
//! for each file that it linked, the old name. A standby that stopped at the old leader's last checkpoint has the same tables under those names. So
//! it links its own files, and fetches only the bundle, whose size does not depend on the data's.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Component, Path};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use crc32c::crc32c_append;
use howdah_core::ha::observation::ControlState;
use howdah_core::types::{Lsn, PgVersion};
use howdah_support::clock;
use serde::{Deserialize, Serialize};

use crate::control::{self, ControlData};
use crate::sql::Session;
use crate::wal::content::LocalWal;
use crate::wal::{self, commits, records};
use crate::{Settings, directory};

/// The two files of a bundle. Clones, rewinds and backups leave the contents of this directory out.
const MANIFEST_FILE: &str = "pg_stat_tmp/howdah-upgrade.json";
const CONTENTS_FILE: &str = "pg_stat_tmp/howdah-upgrade.data";

/// Files are compressed in pieces of this size.
const PIECE_BYTES: usize = 256 << 10;

/// How many bytes are fetched per query.
const FETCH_BYTES: i64 = 512 << 10;

/// The directories that hold tables.
const TABLE_DIRECTORIES: [&str; 3] = ["base", "global", "pg_tblspc"];

/// What a standby must not have of its leader's.
const LEFT_OUT: [&str; 4] = [
    "postmaster.opts",
    "pg_replslot/",
    "pg_stat_tmp/",
    "pg_wal/archive_status/",
];

/// The state in which a server stopped: its cluster, its last checkpoint, and a checksum of the WAL that ends with that checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    system_id: String,
    checkpoint: u64,
    digest: u32,
}

impl Origin {
    /// # Errors
    /// The server was not shut down, or has WAL after its last checkpoint.
    pub fn of(
        settings: &Settings,
        version: PgVersion,
        control: &ControlData,
    ) -> anyhow::Result<Origin> {
        ensure!(
            matches!(
                control.state,
                ControlState::ShutDown | ControlState::ShutDownInRecovery
            ),
            "PostgreSQL was not shut down cleanly"
        );
        let wal = LocalWal::of(settings, version, control, control.timeline);
        let end = records::end_from(&wal, control.checkpoint)
            .filter(|end| end.last.start == control.checkpoint);
        let digest = end
            .and_then(|end| wal.digest(end.last.end))
            .context("its WAL does not end with a checkpoint")?;
        Ok(Origin {
            system_id: control.system_id.to_string(),
            checkpoint: control.checkpoint.0,
            digest,
        })
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Manifest {
    origin: Origin,
    /// The segment at which the upgraded WAL begins.
    first_segment: String,
    bytes: u64,
    checksum: u32,
    /// By path, so that each directory comes before its contents.
    entries: BTreeMap<String, Entry>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Entry {
    Directory,
    /// A table's file, which has this path in the old directory.
    Linked {
        from: String,
        bytes: u64,
    },
    /// Each piece is an offset in the contents and a length.
    Packed {
        mode: u32,
        pieces: Vec<(u64, usize)>,
    },
}

/// Adds everything below `root.join(path)` to `found`.
fn walk(
    root: &Path,
    path: &Path,
    found: &mut BTreeMap<String, fs::Metadata>,
) -> anyhow::Result<()> {
    for entry in fs::read_dir(root.join(path))? {
        let entry = entry?;
        let (path, metadata) = (path.join(entry.file_name()), entry.metadata()?);
        ensure!(!metadata.is_symlink(), "{} is a link", path.display());
        if metadata.is_dir() {
            walk(root, &path, found)?;
        }
        found.insert(
            path.to_str()
                .with_context(|| format!("the name of {} is not valid UTF-8", path.display()))?
                .to_owned(),
            metadata,
        );
    }
    Ok(())
}

/// The contents of a bundle while they are written.
struct Contents {
    file: File,
    bytes: u64,
    checksum: u32,
}

impl Contents {
    fn add(&mut self, path: &Path) -> io::Result<Vec<(u64, usize)>> {
        let (mut file, mut pieces) = (File::open(path)?, Vec::new());
        loop {
            let mut piece = Vec::with_capacity(PIECE_BYTES);
            if (&mut file)
                .take(PIECE_BYTES as u64)
                .read_to_end(&mut piece)?
                == 0
            {
                return Ok(pieces);
            }
            let piece = lz4_flex::block::compress(&piece);
            self.file.write_all(&piece)?;
            pieces.push((self.bytes, piece.len()));
            self.bytes += piece.len() as u64;
            self.checksum = crc32c_append(self.checksum, &piece);
        }
    }
}

/// Writes the bundle into the directory `new`, which `pg_upgrade` has just linked to `old`. `origin` is the old server's state before that.
///
/// # Errors
/// The standbys would not get the same data from a bundle, or a file operation fails. [`remove`] removes what is left.
pub async fn pack(
    old: &Settings,
    version: PgVersion,
    before: &ControlData,
    origin: Origin,
    new: &Settings,
) -> anyhow::Result<()> {
    // `pg_upgrade` runs the old server once more, and an extension's worker may have used that time.
    let old_wal = LocalWal::of(old, version, before, before.timeline);
    let end = records::end_from(&old_wal, before.checkpoint)
        .context("the old WAL cannot be read")?
        .last
        .end;
    ensure!(
        commits::any_in(&old_wal, version, Lsn(origin.checkpoint)..end, |_| true) == Some(false),
        "the old server has committed during pg_upgrade"
    );

    let (mut old_files, mut new_files) = (BTreeMap::new(), BTreeMap::new());
    for name in TABLE_DIRECTORIES {
        walk(&old.data_dir, Path::new(name), &mut old_files)?;
    }
    walk(&new.data_dir, Path::new(""), &mut new_files)?;
    let old_names: BTreeMap<u64, &String> = old_files
        .iter()
        .map(|(path, metadata)| (metadata.ino(), path))
        .collect();
    let first_segment = control::read(new).await?.redo_wal_file;
    let create = |name: &str| {
        File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(new.data_dir.join(name))
    };
    let mut contents = Contents {
        file: create(CONTENTS_FILE)?,
        bytes: 0,
        checksum: 0,
    };
    let mut entries = BTreeMap::new();
    for (path, metadata) in new_files {
        let is_other_wal = path
            .strip_prefix("pg_wal/")
            .is_some_and(|name| metadata.is_file() && name != first_segment);
        let entry = match old_names.get(&metadata.ino()) {
            _ if is_other_wal || LEFT_OUT.iter().any(|start| path.starts_with(start)) => continue,
            _ if metadata.is_dir() => Entry::Directory,
            Some(from) => Entry::Linked {
                from: (*from).clone(),
                bytes: metadata.len(),
            },
            None => Entry::Packed {
                mode: metadata.mode(),
                pieces: contents.add(&new.data_dir.join(&path))?,
            },
        };
        entries.insert(path, entry);
    }
    let manifest = Manifest {
        origin,
        first_segment,
        bytes: contents.bytes,
        checksum: contents.checksum,
        entries,
    };
    Ok(create(MANIFEST_FILE)?.write_all(&serde_json::to_vec(&manifest)?)?)
}

/// Removes the bundle, if there is one.
pub fn remove(data_dir: &Path) {
    for name in [MANIFEST_FILE, CONTENTS_FILE] {
        // The file usually does not exist.
        let _ = fs::remove_file(data_dir.join(name));
    }
}

/// Passes a file of the leader's data directory to `take`, at no more than `rate` bytes a second.
async fn fetch(
    leader: &Session,
    path: &str,
    rate: Option<u64>,
    mut take: impl FnMut(&[u8]) -> io::Result<()>,
) -> anyhow::Result<()> {
    const READ: &str = "SELECT pg_catalog.pg_read_binary_file($1::text, $2, $3, true)";

    let (began, mut offset) = (clock::now(), 0_i64);
    loop {
        let row = leader
            .query_one(READ, &[&path, &offset, &FETCH_BYTES])
            .await?;
        let piece: &[u8] = row
            .try_get::<_, Option<_>>(0)?
            .context("the leader has no bundle for its standbys")?;
        take(piece)?;
        offset += i64::try_from(piece.len())?;
        if let Some(rate) = rate {
            let due = began + Duration::from_secs_f64(offset as f64 / rate.max(1) as f64);
            tokio::time::sleep(clock::now().until(due)).await;
        }
        if i64::try_from(piece.len())? < FETCH_BYTES {
            return Ok(());
        }
    }
}

impl Manifest {
    /// # Errors
    /// The leader has no bundle, or cannot be asked.
    pub async fn fetch(leader: &Session) -> anyhow::Result<Manifest> {
        let mut text = Vec::new();
        fetch(leader, MANIFEST_FILE, None, |piece| text.write_all(piece)).await?;
        let manifest: Manifest = serde_json::from_slice(&text)?;
        let sources = manifest.entries.values().filter_map(|entry| match entry {
            Entry::Linked { from, .. } => Some(from),
            Entry::Directory | Entry::Packed { .. } => None,
        });
        let is_inside = |path: &String| {
            Path::new(path)
                .components()
                .all(|part| matches!(part, Component::Normal(_)))
        };
        ensure!(
            manifest.entries.keys().chain(sources).all(is_inside),
            "the bundle names a file outside the data directory"
        );
        Ok(manifest)
    }

    /// Whether the leader still has the WAL that a standby needs after this bundle.
    pub async fn is_continued_by(&self, leader: &Session) -> anyhow::Result<bool> {
        let query =
            "SELECT (pg_catalog.pg_stat_file('pg_wal/' || $1::text, true)).size IS NOT NULL";
        Ok(leader
            .query_one(query, &[&self.first_segment])
            .await?
            .get(0))
    }

    /// Fills the empty directory `new` from the bundle and from the stopped standby `old`, which is not changed.
    ///
    /// # Errors
    /// The standby's data is not what the leader has upgraded, or the leader or a file cannot be read.
    pub async fn unpack(
        &self,
        leader: &Session,
        rate: Option<u64>,
        old: &Settings,
        new: &Path,
    ) -> anyhow::Result<()> {
        let version =
            directory::major_version(&old.data_dir).context("the data directory has no version")?;
        let origin = Origin::of(old, version, &control::read(old).await?)?;
        if origin != self.origin {
            bail!(
                "this standby has stopped at {}, and the leader at {}",
                Lsn(origin.checkpoint),
                Lsn(self.origin.checkpoint)
            );
        }
        let (mut contents, mut checksum) = (tempfile::tempfile_in(new)?, 0);
        let take = |piece: &[u8]| {
            checksum = crc32c_append(checksum, piece);
            contents.write_all(piece)
        };
        fetch(leader, CONTENTS_FILE, rate, take).await?;
        ensure!(
            (contents.metadata()?.len(), checksum) == (self.bytes, self.checksum),
            "the leader's bundle is damaged"
        );

        let permissions = fs::metadata(&old.data_dir)?.permissions();
        fs::set_permissions(new, permissions.clone())?;
        for (name, entry) in &self.entries {
            let path = new.join(name);
            let made = match entry {
                Entry::Directory => fs::create_dir(&path)
                    .and_then(|()| fs::set_permissions(&path, permissions.clone()))
                    .map_err(Into::into),
                Entry::Linked { from, bytes } => {
                    self.link(name, &old.data_dir.join(from), *bytes, &path)
                }
                Entry::Packed { mode, pieces } => {
                    write(&contents, pieces, *mode, &path).map_err(Into::into)
                }
            };
            made.with_context(|| format!("make {name}"))?;
        }
        ensure!(
            wal::directory_of(new).join(&self.first_segment).exists(),
            "the bundle has no WAL"
        );
        let new = Settings {
            data_dir: new.to_owned(),
            ..old.clone()
        };
        Ok(directory::syncing::sync_all(&new).await?)
    }

    fn link(&self, name: &str, from: &Path, bytes: u64, to: &Path) -> anyhow::Result<()> {
        let table = name
            .split(['_', '.'])
            .next()
            .filter(|_| name.starts_with("base/"))
            .unwrap_or(name);
        let is_unlogged =
            self.entries.contains_key(&format!("{table}_init")) && !name.ends_with("_init");
        // A standby may lack the maps of a table, and a leader's file may end with pages that were never written.
        let is_map = name.contains("_fsm") || name.contains("_vm");
        match fs::metadata(from) {
            _ if is_unlogged => Ok(()),
            Ok(found) if found.len() <= bytes || is_map => Ok(fs::hard_link(from, to)?),
            Ok(_) => bail!("{} is larger than the leader's", from.display()),
            Err(_) if is_map || (bytes == 0 && name.contains('.')) => Ok(()),
            Err(error) => Err(error).with_context(|| format!("read {}", from.display())),
        }
    }
}

fn write(contents: &File, pieces: &[(u64, usize)], mode: u32, path: &Path) -> io::Result<()> {
    let mut file = File::create_new(path)?;
    file.set_permissions(fs::Permissions::from_mode(mode & 0o777))?;
    for (offset, length) in pieces {
        let mut piece = vec![0; *length];
        contents.read_exact_at(&mut piece, *offset)?;
        file.write_all(
            &lz4_flex::block::decompress(&piece, PIECE_BYTES).map_err(io::Error::other)?,
        )?;
    }
    Ok(())
}
