//! What the installed pgBackRest can do: the options that only some releases have, and the backups that it can read.

use std::fs;
use std::io::{self, BufRead, BufReader};
use std::num::NonZero;
use std::process::Stdio;
use std::sync::LazyLock;

use howdah_core::cluster::Cluster;
use howdah_postgres::process::binaries::{self, ChildKind};
use howdah_view::backups::inventory::BackupInfo;
use howdah_view::backups::release::Release;

use super::{ProgramError, READ_COMMAND_TIMEOUT, get, not_run, run, selection};
use crate::options::{Address, PROGRAM};

/// More processes would take the disk from the server, which a low priority does not prevent.
const MAX_PROCESSES: usize = 4;

/// The option that gives the size of the blocks for files from a certain size on.
const BLOCK_SIZES: &str = "repo1-block-size-map";

/// The release that was installed when it was first asked for, which blocks.
static AT_START: LazyLock<Option<Release>> = LazyLock::new(|| {
    let (printed, output) = io::pipe().ok()?;
    let command = binaries::command(PROGRAM, ChildKind::Tool);
    command
        .into_std()
        .arg("version")
        .stdout(output)
        .status()
        .ok()?;
    Release::parse(&io::read_to_string(printed).ok()?)
});

/// Whether this member can restore backups that store only the changed blocks of a file. It blocks unless a configuration has been written.
#[must_use]
pub fn restores_blocks() -> bool {
    *AT_START >= Some(Release::WITH_BLOCKS)
}

/// Whether all members can restore such backups.
pub(crate) fn all_restore_blocks(cluster: Option<&Cluster>) -> bool {
    cluster.is_some_and(|it| it.members.values().all(|member| member.restores_blocks))
}

/// The lines for the section `global` that depend on the release or the machine. An option that the user's own files set is left out, because
/// pgBackRest refuses to read one twice. It blocks.
pub(super) fn options() -> io::Result<String> {
    // pgBackRest would warn about an unknown option at every command.
    static CHECKS_PAGES: LazyLock<bool> = LazyLock::new(|| {
        let mut help = binaries::command(PROGRAM, ChildKind::Tool).into_std();
        help.args(["--no-config", "help", "restore", "checksum-page-error"]);
        let status = help.stdout(Stdio::null()).stderr(Stdio::null()).status();
        status.is_ok_and(|it| it.success())
    });

    let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
    let processes = processors.min(MAX_PROCESSES).to_string();
    let all = [
        (true, "process-max", &*processes),
        // Each file has a cost beyond its size.
        (
            *AT_START >= Some(Release::WITH_BUNDLES),
            "repo1-bundle",
            "y",
        ),
        (restores_blocks(), "repo1-block", "y"),
        // A restore makes a request for each file that has blocks. Up to 2 MiB, files are bundled, and thousands would come with one request.
        (restores_blocks(), BLOCK_SIZES, "2MiB=16KiB"),
        (restores_blocks(), BLOCK_SIZES, "96MiB=32KiB"),
        (restores_blocks(), BLOCK_SIZES, "448MiB=64KiB"),
        // From 2.60 on, one damaged page in a backup would stop `restore` and `expire`.
        (*CHECKS_PAGES, "checksum-page-error", "n"),
    ];
    let files = selection::included_files()?.into_iter();
    let included = String::from_iter(files.flat_map(fs::read_to_string).map(|it| it + "\n"));
    let is_set =
        |name| (included.lines()).any(|it| it.split('=').next().map(str::trim) == Some(name));
    let wanted = all.iter().filter(|it| it.0 && !is_set(it.1));
    Ok(String::from_iter(
        wanted.map(|(_, name, value)| format!("{name}={value}\n")),
    ))
}

/// The release that is installed now, or `None` if it names none.
pub(crate) async fn installed() -> Result<Option<Release>, ProgramError> {
    let mut command = binaries::command("nice", ChildKind::Tool);
    command.args([PROGRAM, "version"]).kill_on_drop(true);
    Ok(Release::parse(
        &run(command, Some(READ_COMMAND_TIMEOUT)).await?,
    ))
}

/// Fails if the installed pgBackRest is too old to restore this backup, or to build on it.
///
/// # Errors
/// Also fails if the backup's manifest is needed to tell, and cannot be read.
pub async fn check_can_read(address: &Address, made: &BackupInfo) -> Result<(), ProgramError> {
    let Some(maker) = made.made_by.filter(|_| !restores_blocks()) else {
        return Ok(());
    };
    let Some(installed) = installed().await?.filter(|it| *it < maker) else {
        return Ok(());
    };
    let manifest = format!("backup/{}/{}/backup.manifest", address.stanza(), made.label);
    let reading = get(address, made.repository, &manifest, |it| {
        needed_for(BufReader::new(it))
    });
    // A release reads what it has written itself.
    match reading.await?.map_err(not_run)?.map(|it| it.min(maker)) {
        Some(needed) if needed > installed => Err(ProgramError::Failed(format!(
            "the backup {} needs pgBackRest {needed} or later, and this member has {installed}: install a newer one, or use the image that made the backup",
            made.label
        ))),
        Some(_) | None => Ok(()),
    }
}

/// The release that the files of a manifest need. Its header would not tell, because the files of earlier backups keep their form.
fn needed_for(manifest: impl BufRead) -> io::Result<Option<Release>> {
    let mut needed = None;
    for line in manifest.split(b'\n') {
        let line = line?;
        let line = String::from_utf8_lossy(&line);
        if line.contains(r#""bi":"#) {
            return Ok(Some(Release::WITH_BLOCKS));
        }
        needed = needed.or(line.contains(r#""bni":"#).then_some(Release::WITH_BUNDLES));
    }
    Ok(needed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_needs_the_release_for_the_newest_form_of_its_files() {
        let plain = r#"pg_data/PG_VERSION={"checksum":"ab","size":3}"#;
        let bundled = r#"pg_data/base/1/112={"bni":1,"bno":80,"size":8192}"#;
        let in_blocks = r#"pg_data/base/1/1255={"bi":2,"bim":90,"bni":1,"size":835584}"#;
        let needed = |lines: &[&str]| needed_for(lines.join("\n").as_bytes()).unwrap();
        assert_eq!(needed(&[plain]), None);
        assert_eq!(needed(&[bundled, plain]), Some(Release::WITH_BUNDLES));
        assert_eq!(needed(&[bundled, in_blocks]), Some(Release::WITH_BLOCKS));
    }
}
