//! The member's own side of the stanza: the gate's files, its disk, and its WAL.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use howdah_config::Backup;
use howdah_core::stanza::Token;
use howdah_core::stanza::branch::OwnWal;
use howdah_core::types::{Segment, Timeline};
use howdah_core::wal::custody::Place;
use howdah_core::wal::history::Layout;
use howdah_postgres::sql::Target;
use howdah_postgres::wal::content::LocalWal;
use howdah_postgres::wal::spool::Spool;
use howdah_postgres::wal::{archive, archiver, if_present, names};
use howdah_postgres::{Settings, control, directory};
use howdah_support::threads::spawn_blocking_with;
use sha2::{Digest as _, Sha256};

use crate::gate::{self, Action, Directory};
use crate::options::{Address, WorkDirectory};
use crate::pgbackrest::selection::LeftOut;
use crate::pgbackrest::{self, ProgramError};
use crate::repository::unmounted;

/// How long the archive may take to supply one segment.
const FETCH_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a backup directory may take to show its inode.
const LOOK_TIMEOUT: Duration = Duration::from_secs(2);

/// Makes the server that is about to start wait until the gate has a new file.
///
/// # Errors
/// Fails if the file exists and cannot be removed.
pub fn close_gate(data_dir: &Path) -> io::Result<()> {
    if_present(fs::remove_file(
        WorkDirectory::of(data_dir).dir().join(gate::RUNNING),
    ))
    .map(drop)
}

/// Writes or removes one of the gate's files, and returns whether that has changed it.
pub(super) async fn set(settings: &Settings, name: &str, text: Option<String>) -> io::Result<bool> {
    let setting = move |path: &std::path::PathBuf| {
        let is_new = if_present(fs::read_to_string(path))? != text;
        match text {
            Some(text) if is_new => pgbackrest::place(path, &text)?,
            None if is_new => fs::remove_file(path)?,
            Some(_) | None => {}
        }
        Ok(is_new)
    };
    spawn_blocking_with(
        &WorkDirectory::of(&settings.data_dir).dir().join(name),
        setting,
    )
    .await
}

/// Tells the archiver what to do with this timeline and the earlier ones. Without an [`Action`], it waits for one.
pub(super) async fn set_action(
    settings: &Settings,
    action: Option<&Action>,
    timeline: Timeline,
) -> io::Result<()> {
    set_action_for(settings, action, timeline, &[]).await
}

/// The stanza's directories as they are at present.
pub(super) async fn directories(backup: &Backup) -> io::Result<Vec<Directory>> {
    let archive = format!("archive/{}", backup.stanza.as_str());
    let paths: Vec<_> = (unmounted::directories(backup).map(|it| it.join(&archive))).collect();
    let looking = spawn_blocking_with(&paths, |it| Ok(it.iter().map(Directory::at).collect()));
    // A share that hangs takes no WAL either, and must not keep the owner from answering a claim in another repository.
    let looked = tokio::time::timeout(LOOK_TIMEOUT, looking).await;
    looked.unwrap_or(Ok(Vec::new()))
}

/// Like [`set_action`], but a running server archives only while these directories are in their places.
pub(super) async fn set_action_for(
    settings: &Settings,
    action: Option<&Action>,
    timeline: Timeline,
    directories: &[Directory],
) -> io::Result<()> {
    let text = action.map(|it| it.text(timeline));
    let running = action.map(|it| it.text_for(timeline, directories));
    if set(settings, gate::RUNNING, running).await? && action.is_some() {
        wake(settings).await?;
    }
    set(settings, gate::STOPPED, text).await.map(drop)
}

/// Tells the archiver which repositories get no WAL.
pub(super) async fn leave_out(
    address: &Address,
    settings: &Settings,
    left_out: LeftOut,
) -> io::Result<()> {
    let text = spawn_blocking_with(address, move |it| left_out.text(it)).await?;
    match set(settings, gate::SELECTION, text).await? {
        true => wake(settings).await,
        false => Ok(()),
    }
}

/// Has the archiver fail with this reason instead of waiting. This server may be a copy, so it does not archive once it has stopped either. Its
/// successor has custody of that WAL.
pub(super) async fn hold_unless_decided(
    settings: &Settings,
    reason: &str,
    timeline: Timeline,
) -> io::Result<()> {
    let work = WorkDirectory::of(&settings.data_dir);
    if !tokio::fs::try_exists(work.dir().join(gate::RUNNING)).await? {
        set_action(settings, Some(&Action::Hold(reason.to_owned())), timeline).await?;
    }
    Ok(())
}

pub(super) async fn wake(settings: &Settings) -> io::Result<()> {
    let settings = settings.clone();
    Ok(tokio::task::spawn_blocking(move || archiver::wake(&settings)).await?)
}

/// See [`howdah_core::stanza::Holder::disk`]. A copy of the files has another inode, and a copy of the blocks is another device or on another host.
pub(super) async fn disk(settings: &Settings) -> io::Result<Token> {
    spawn_blocking_with(&WorkDirectory::of(&settings.data_dir), |work| {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let found = work.dir().metadata()?;
        let hash = Sha256::digest(format!(
            "{boot} {} {} {:?}",
            found.dev(),
            found.ino(),
            found.created().ok()
        ));
        Ok(Token(
            hash.iter().fold(0, |all, byte| all << 8 | u64::from(*byte)),
        ))
    })
    .await
}

pub(super) async fn wal(settings: &Settings, timeline: Timeline) -> anyhow::Result<LocalWal> {
    let control = control::read(settings).await?;
    let reading = move |settings: &Settings| {
        let version = directory::major_version(&settings.data_dir);
        Ok(version.map(|it| LocalWal::of(settings, it, &control, timeline)))
    };
    spawn_blocking_with(settings, reading)
        .await?
        .context("the data directory has no version")
}

/// How far the primary has written and archived.
pub(super) async fn progress(settings: &Settings, wal: &LocalWal) -> anyhow::Result<OwnWal> {
    let session = Target::local(settings).named("Patroni").connect().await?;
    let query = match session.version().await?.at_least(10) {
        true => "SELECT pg_catalog.pg_current_wal_insert_lsn()::text",
        false => "SELECT pg_catalog.pg_current_xlog_insert_location()::text",
    };
    let written = session
        .query_one(query, &[])
        .await?
        .try_get::<_, String>(0)?
        .parse()?;
    let inventory = spawn_blocking_with(&Spool::at(wal.directory()), Spool::inventory).await?;
    let is_own = |it: &&Segment| it.timeline == wal.lineage().timeline();
    Ok(OwnWal {
        layout: (**wal).clone(),
        written,
        waiting: inventory.waiting().copied().collect(),
        archived: inventory.done.iter().rfind(is_own).copied(),
        conflict: None,
    })
}

/// The segments that pgBackRest has not taken since they were last examined.
pub(super) async fn refused(settings: &Settings) -> io::Result<Vec<Segment>> {
    let all =
        spawn_blocking_with(&WorkDirectory::of(&settings.data_dir), |it| names(it.dir())).await?;
    Ok(all
        .iter()
        .filter_map(|it| it.strip_suffix(gate::REFUSED_SUFFIX)?.parse().ok())
        .collect())
}

/// Finds out whether a segment was refused because the archive has another history under its name. One that differs only outside this history
/// is passed over: every member has a timeline's last segment, each with other leftovers behind its end.
pub(super) async fn conflicts(
    address: &Address,
    settings: &Settings,
    wal: &LocalWal,
    segment: Segment,
) -> anyhow::Result<bool> {
    let (spool, name) = (Spool::at(wal.directory()), segment.to_string());
    tokio::fs::remove_file(
        address
            .directory()
            .join(format!("{name}{}", gate::REFUSED_SUFFIX)),
    )
    .await?;
    let inventory = spawn_blocking_with(&spool, Spool::inventory).await?;
    let own = match inventory.waiting().any(|it| *it == segment) {
        true => spool.directory(Place::Wal).join(&name),
        false if inventory.refused.contains_key(&segment) => {
            spool.directory(Place::Refused).join(&name)
        }
        false => return Ok(false),
    };
    match pgbackrest::push(address, &own).await {
        Err(ProgramError::Failed(reason)) if reason.contains("already exists in the") => {}
        Err(_) => return Ok(false),
        Ok(()) => return Ok(wake(settings).await.map(|()| false)?),
    }
    let used = usize::try_from(wal.bytes_in(segment))?;
    if Layout::locate(wal, segment).is_some() {
        return Ok(true);
    }
    let directory = tempfile::Builder::new()
        .prefix("wal-")
        .tempdir_in(address.directory())?;
    let (theirs, late) = (
        directory.path().join(&name),
        tokio::time::sleep(FETCH_TIMEOUT),
    );
    let command = format!(
        "export PGBACKREST_ARCHIVE_ASYNC=n; {}",
        address.restore_command()
    );
    if !archive::fetch(settings, &command, &name, &theirs, late).await? {
        bail!("the archive refuses {name} and does not supply it");
    }
    if spawn_blocking_with(&theirs, move |theirs| {
        Ok(fs::read(theirs)?.get(..used) != fs::read(own)?.get(..used))
    })
    .await?
    {
        return Ok(true);
    }
    tracing::info!(
        "backups: the archive has {name}, which differs only beyond the end of its timeline"
    );
    spawn_blocking_with(&spool, move |it| it.release(&name)).await?;
    wake(settings).await?;
    Ok(false)
}
