//! Reads the files of a stanza's archive, and reads and writes the record beside them.

use std::fs::File;
use std::io::{self, BufReader, Seek as _};
use std::path::Path;

use anyhow::Context as _;
use howdah_core::stanza::succession::LastCommit;
use howdah_core::stanza::{StanzaRecord, wire};
use howdah_core::types::history::{HistoryEntry, parse_history};
use howdah_core::types::{Segment, Timeline, WallTime};
use howdah_postgres::process::binaries::{self, ChildKind};
use howdah_postgres::wal::commits;
use howdah_postgres::wal::content::{Lineage, LocalWal};
use howdah_support::clock;
use howdah_view::backups::inventory::{InfoError, Part, Repository};
use howdah_view::backups::timelines::{self, Incarnation, NewestSegment, Tree};

use super::gaps::Segments;
use super::history_cache::Histories;
use crate::options::Address;
use crate::pgbackrest::{self, OwnFile, ProgramError};

/// The record lies within the stanza, so that it is copied and deleted with it.
fn record_file(address: &Address, repository: u32) -> OwnFile<'_> {
    OwnFile {
        address,
        repository,
        name: "howdah-owner.json",
    }
}

/// Reads a repository's record. A damaged one counts as absent, so that the owner replaces it.
pub(crate) async fn read_record(
    address: &Address,
    repository: &Repository,
) -> Result<Option<StanzaRecord>, ProgramError> {
    // Just after an upgrade of the stanza, only the previous version's archive has the record.
    for archive in repository.archives() {
        if let Some(text) = record_file(address, repository.number).get(archive).await? {
            return Ok(wire::parse_record(&text));
        }
    }
    Ok(None)
}

pub(crate) async fn write_record(
    address: &Address,
    repository: u32,
    record: &StanzaRecord,
) -> Result<(), ProgramError> {
    record_file(address, repository)
        .put(&wire::record_text(record))
        .await
}

/// The archive of one major version in one repository. Every method fails if the archive cannot be listed or read.
pub(crate) struct WalArchive<'a> {
    address: &'a Address,
    repository: u32,
    pub id: &'a str,
}

impl<'a> WalArchive<'a> {
    pub(crate) fn new(address: &'a Address, repository: u32, id: &'a str) -> Self {
        WalArchive {
            address,
            repository,
            id,
        }
    }

    /// What tells this archive from the others in a cache.
    pub(crate) fn key(&self) -> (u32, &'a str) {
        (self.repository, self.id)
    }

    /// Lists the segments of all folders.
    pub(crate) async fn segments(&self, tree: &Tree) -> Result<Segments, ProgramError> {
        let folders = u32::try_from(tree.folders().count()).unwrap_or(u32::MAX);
        let (path, read) = (self.path(None), |it| {
            timelines::whole_segments(BufReader::new(it))
        });
        let listed = pgbackrest::list_tree(self.address, self.repository, (&path, folders), read);
        Ok(listed.await?.map_err(unreadable)?.into_iter().collect())
    }

    /// Like [`WalArchive::segments`], but lists only the folders that were not complete `earlier`. Returns `None` if that would save little.
    pub(crate) async fn update(
        &self,
        earlier: &Segments,
        tree: &Tree,
        segment_bytes: u32,
    ) -> Result<Option<Segments>, ProgramError> {
        let (mut segments, open) = complete_folders(earlier, tree.folders(), segment_bytes);
        if open.len() * 4 > tree.folders().count() {
            return Ok(None);
        }
        for folder in open {
            let listed = self.list(Some(folder)).await?;
            segments.extend(timelines::whole_segments(listed.as_bytes()).map_err(unreadable)?);
        }
        Ok(Some(segments))
    }

    /// Reads the incarnation of the cluster's history that ends with this timeline.
    pub(crate) async fn history(&self, timeline: Timeline) -> Result<Incarnation, ProgramError> {
        let tree = self.tree().await?;
        let ancestors = self
            .ancestors(timeline, &tree, &mut Histories::default())
            .await?;
        Ok(tree.incarnation(timeline, ancestors, None))
    }

    pub(crate) async fn tree(&self) -> Result<Tree, ProgramError> {
        Ok(Tree::read(&self.list(None).await?).map_err(unreadable)?)
    }

    /// The entries of a timeline's history file. There are none if that is missing, or a placeholder.
    pub(crate) async fn ancestors(
        &self,
        timeline: Timeline,
        tree: &Tree,
        known: &mut Histories,
    ) -> Result<Vec<HistoryEntry>, ProgramError> {
        let file = (self.repository, self.id, timeline);
        let came = tree.history_archived_at(timeline);
        Ok(
            match (tree.history(timeline), known.get(file, came, clock::now())) {
                (Some(_), Some(ancestors)) => ancestors,
                (Some(name), None) => {
                    let text = pgbackrest::get(
                        self.address,
                        self.repository,
                        &self.path(Some(&name)),
                        io::read_to_string,
                    )
                    .await?;
                    let ancestors =
                        parse_history(&text.map_err(unreadable)?).map_err(unreadable)?;
                    known.put(file, came, clock::now(), &ancestors);
                    ancestors
                }
                (None, _) => Vec::new(),
            },
        )
    }

    /// The newest WAL of an incarnation, or `None` if the archive has none.
    pub(crate) async fn newest(
        &self,
        of: &Incarnation,
    ) -> Result<Option<NewestSegment>, ProgramError> {
        let Some(folder) = &of.newest else {
            return Ok(None);
        };
        Ok(NewestSegment::read(&self.list(Some(folder)).await?).map_err(unreadable)?)
    }

    /// The last whole segment of a timeline.
    pub(crate) async fn last_segment(
        &self,
        timeline: Timeline,
        tree: &Tree,
    ) -> Result<Option<Segment>, ProgramError> {
        let Some(folder) = tree.last_folder(timeline) else {
            return Ok(None);
        };
        let all = timelines::whole_segments(self.list(Some(folder)).await?.as_bytes())
            .map_err(unreadable)?;
        Ok(all.iter().filter_map(|(name, _)| name.parse().ok()).max())
    }

    /// The times of the commits in a segment.
    pub(crate) async fn commits(
        &self,
        segment: Segment,
        part: &Part,
    ) -> anyhow::Result<Vec<WallTime>> {
        let directory = tempfile::Builder::new()
            .prefix("wal-")
            .tempdir_in(self.address.directory())?;
        self.download(segment, directory.path()).await?;
        let wal = LocalWal::fetched(
            directory.path().to_owned(),
            part.segment_size(),
            Lineage::new(&[], segment.timeline),
        );
        let (major, start) = (part.major.zip(segment.start(wal.segment_bytes())))
            .context("its format is not known")?;
        let all =
            tokio::task::spawn_blocking(move || commits::Reader::new(major).segment(&wal, start))
                .await?;
        Ok(all
            .context("it is damaged")?
            .iter()
            .map(|it| WallTime(it.at.0 / 1000))
            .collect())
    }

    pub(crate) async fn last_commit(&self, segment: Segment, part: &Part) -> LastCommit {
        match self.commits(segment, part).await {
            Ok(all) => all.last().copied().map_or(LastCommit::None, LastCommit::At),
            Err(error) => {
                tracing::warn!(
                    "cannot tell when the archived segment {segment} was written: {error:#}"
                );
                LastCommit::Unreadable
            }
        }
    }

    /// Fetches a segment into `directory`. `archive-get` would need a data directory, which a new cluster does not have yet.
    async fn download(&self, segment: Segment, directory: &Path) -> anyhow::Result<()> {
        let name = segment.to_string();
        let listed = self.list(Some(&name[..16])).await?;
        let file = timelines::file_of(&listed, &name)?.context("it has expired")?;
        let mut unpacker = binaries::command(
            match file.rsplit('.').next() {
                Some("zst") => "zstdcat",
                Some("gz") => "zcat",
                Some("lz4") => "lz4cat",
                Some("bz2") => "bzcat",
                Some(_) | None => "cat",
            },
            ChildKind::Tool,
        );
        let mut packed = tempfile::tempfile_in(directory)?;
        let keep = move |mut from| {
            io::copy(&mut from, &mut packed)
                .and_then(|_| packed.rewind())
                .map(|()| packed)
        };
        let path = self.path(Some(&format!("{}/{file}", &name[..16])));
        unpacker.stdin(pgbackrest::get(self.address, self.repository, &path, keep).await??);
        let output =
            binaries::run_into(unpacker, File::create(directory.join(name))?.into()).await?;
        anyhow::ensure!(output.status.success(), "{}", output.complaint());
        Ok(())
    }

    async fn list(&self, folder: Option<&str>) -> Result<String, ProgramError> {
        pgbackrest::list(self.address, self.repository, &self.path(folder), &[]).await
    }

    /// The path in the repository of an entry of the archive, or of the archive itself.
    fn path(&self, entry: Option<&str>) -> String {
        let entry = entry.map(|name| format!("/{name}")).unwrap_or_default();
        format!("archive/{}/{}{entry}", self.address.stanza(), self.id)
    }
}

fn unreadable(error: impl std::fmt::Display) -> InfoError {
    InfoError::Unreadable(error.to_string())
}

/// The segments of those `folders` that had all of theirs `earlier`, and the other folders.
fn complete_folders<'a>(
    earlier: &Segments,
    folders: impl Iterator<Item = &'a str>,
    segment_bytes: u32,
) -> (Segments, Vec<&'a str>) {
    let (mut segments, mut open) = (Segments::new(), Vec::new());
    for folder in folders {
        let inside = earlier
            .range(folder.to_owned()..)
            .take_while(|it| it.0.starts_with(folder));
        match inside.clone().count() as u64 == (1 << 32) / u64::from(segment_bytes) {
            true => segments.extend(inside.map(|(name, at)| (name.clone(), *at))),
            false => open.push(folder),
        }
    }
    (segments, open)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_folders_that_were_complete_are_not_listed_again() {
        let folders = [1, 2, 3, 4].map(|it| format!("00000001{it:08X}"));
        let names = folders[..3]
            .iter()
            .flat_map(|folder| (0..4).map(move |it| format!("{folder}{it:08X}")));
        let mut earlier = Segments::from_iter(names.map(|it| (it, WallTime(0))));
        earlier.remove("000000010000000300000002");
        // The first has expired, the third had a gap and the fourth is new.
        let (segments, open) =
            complete_folders(&earlier, folders[1..].iter().map(String::as_str), 1 << 30);
        assert_eq!(open, folders[2..]);
        assert!(segments.len() == 4 && segments.keys().all(|it| it.starts_with(&folders[1])));
    }
}
