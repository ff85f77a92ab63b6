//! What a member keeps about collations between its starts. Clones and backups leave the directory's contents out. All calls block.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use howdah_support::durable;
use procfs::process::{MMapPath, Process};

use crate::Settings;

/// Why the indexes are checked before clients are admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirstCheck {
    /// The data is from another image, whose order nobody has recorded. Unless a member still has that image, the order counts as different.
    ForeignData,
    /// The C library or PostgreSQL has changed since a lone member's last start. Indexes are rebuilt only if the order has changed too.
    NewSystem,
}

const NEW_SYSTEM: &str = "new system";

/// The file that asks for the first check. It outlasts a start that is interrupted.
#[must_use]
pub fn first_check_file(data_dir: &Path) -> PathBuf {
    data_dir.join("pg_replslot/howdah.collations-unchecked")
}

fn place(path: &Path, text: &str) -> io::Result<()> {
    durable::replace(path, &path.with_extension("new"), 0o600, text.as_bytes())
}

#[must_use]
pub fn first_check(data_dir: &Path) -> Option<FirstCheck> {
    match fs::read_to_string(first_check_file(data_dir))
        .ok()?
        .as_str()
    {
        NEW_SYSTEM => Some(FirstCheck::NewSystem),
        _ => Some(FirstCheck::ForeignData),
    }
}

/// # Errors
/// The file cannot be removed.
pub fn end_first_check(data_dir: &Path) -> io::Result<()> {
    fs::remove_file(first_check_file(data_dir))
}

fn system_file(data_dir: &Path) -> PathBuf {
    data_dir.join("pg_replslot/howdah.collations-system")
}

/// Asks for the first check if that is due.
pub fn note_start(data_dir: &Path, is_foreign_data: bool) -> io::Result<()> {
    let noted = fs::read_to_string(system_file(data_dir)).unwrap_or_default();
    let has_changed = |line: &str| {
        line.split_once('\t')
            .is_none_or(|(file, _)| stamp(Path::new(file)).as_deref() != Some(line))
    };
    match first_check(data_dir) {
        _ if is_foreign_data => place(&first_check_file(data_dir), ""),
        None if noted.lines().any(has_changed) => place(&first_check_file(data_dir), NEW_SYSTEM),
        _ => Ok(()),
    }
}

/// Notes that this system sorts as the indexes do. It is known by the C library, its locales and PostgreSQL's program, which is linked to one release of ICU.
pub fn note_system(settings: &Settings) -> io::Result<()> {
    let maps = Process::myself().and_then(|it| it.maps());
    let library = maps.into_iter().flatten().find_map(|it| match it.pathname {
        MMapPath::Path(path)
            if path.to_string_lossy().contains("/libc.")
                || path.to_string_lossy().contains("/libc-") =>
        {
            Some(path)
        }
        _ => None,
    });
    let program = PathBuf::from(settings.tool("postgres").as_std().get_program());
    let locales = ["/usr/lib/locale", "/usr/lib/locale/locale-archive"].map(PathBuf::from);
    let files = library.iter().chain([&program]).chain(&locales);
    let system = Vec::from_iter(files.filter_map(|it| stamp(it))).join("\n");
    let file = system_file(&settings.data_dir);
    match fs::read_to_string(&file).is_ok_and(|it| it == system) {
        true => Ok(()),
        false => place(&file, &system),
    }
}

/// A file's path, size and time.
fn stamp(file: &Path) -> Option<String> {
    let found = fs::metadata(file).ok()?;
    Some(format!(
        "{}\t{} {}",
        file.display(),
        found.len(),
        found.mtime()
    ))
}

/// Whether the last release has given up on this database. It had rebuilt the other indexes whose `indcollation` names the collation.
pub(super) fn was_left(data_dir: &Path, database: &str, versions: &[String; 2]) -> bool {
    let text = fs::read_to_string(data_dir.join("pg_replslot/howdah.collations-left"));
    let line = format!("{database:?} {versions:?}");
    text.is_ok_and(|text| text.lines().any(|it| it == line))
}
