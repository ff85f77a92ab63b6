//! Puts one file in place: atomically, with the right mode and owner, and only if its content changes (spec/configuration.md §6.4).

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use crate::Settings;
use crate::files::params::Parameters;

/// A file that could not be read or written.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {}: {source}", path.display())]
pub struct FileError {
    /// What was tried ("write", "rename", …).
    pub action: &'static str,
    pub path: PathBuf,
    pub source: io::Error,
}

impl FileError {
    pub(crate) fn wrap(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FileError {
        let path = path.to_owned();
        move |source| FileError {
            action,
            path,
            source,
        }
    }
}

/// Names of the managed files of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManagedFiles {
    pub data_dir: PathBuf,
    pub postgresql_conf: PathBuf,
    pub base_conf: PathBuf,
    pub hba: PathBuf,
    pub ident: PathBuf,
}

impl ManagedFiles {
    /// Where the files of this node are.
    #[must_use]
    pub fn of(settings: &Settings) -> Self {
        let base = &settings.config_base_name;
        ManagedFiles {
            data_dir: settings.data_dir.clone(),
            postgresql_conf: settings.config_file(),
            base_conf: settings.config_dir.join(format!("{base}.base.conf")),
            hba: settings.config_dir.join("pg_hba.conf"),
            ident: settings.config_dir.join("pg_ident.conf"),
        }
    }

    /// The files that are copied to `<data_dir>/<name>.backup`, without those that the configuration places elsewhere.
    pub(super) fn backed_up(&self, parameters: &Parameters, custom_conf: bool) -> Vec<&Path> {
        let mut files = vec![self.postgresql_conf.as_path()];
        if !custom_conf {
            files.push(&self.base_conf);
        }
        if parameters.get("hba_file").is_none() {
            files.push(&self.hba);
        }
        if parameters.get("ident_file").is_none() {
            files.push(&self.ident);
        }
        files
    }

    pub(super) fn backup_of(&self, file: &Path) -> PathBuf {
        let mut name = file.file_name().unwrap_or_default().to_owned();
        name.push(".backup");
        self.data_dir.join(name)
    }
}

/// Writes postgresql.conf if its content differs, as [`place`] does. Returns `None` if another process has changed it since it was read as `before`.
pub(super) fn place_over(
    settings: &Settings,
    before: &[u8],
    text: &str,
) -> Result<Option<bool>, FileError> {
    let path = settings.config_file();
    let mode = path
        .starts_with(&settings.data_dir)
        .then(|| file_mode(&settings.data_dir));
    let owner = owner_to_give(&settings.data_dir);
    match replace_read(&path, text.as_bytes(), mode, owner, Some(before)) {
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(None),
        written => written.map(Some).map_err(FileError::wrap("write", &path)),
    }
}

/// Fails if the user's own postgresql.conf is mounted in the place of the generated one, where none of Howdah's settings would take effect.
///
/// # Errors
/// Names the file and the remedy.
pub fn refuse_mounted_configuration(settings: &Settings) -> Result<(), FileError> {
    let remedy = "Mount it elsewhere, and pass -c config_file=FILE or set postgresql.custom_conf";
    refuse_users_mount(&settings.config_file(), b"", remedy)
}

const MOUNTED_RULES: &str = "Put its lines into postgresql.pg_hba or postgresql.pg_ident, or mount it elsewhere and name it in hba_file or ident_file";

/// Fails if writing `content` would go through a mount into a file of the user's. One that is empty or has our header is ours.
fn refuse_users_mount(path: &Path, content: &[u8], remedy: &str) -> Result<(), FileError> {
    let found = fs::read(path).unwrap_or_default();
    let is_ours =
        found.is_empty() || found == content || found.starts_with(super::render::HEADER.as_bytes());
    if is_ours || !howdah_support::mounts::is_mount_point(path) {
        return Ok(());
    }
    let why = format!("a file of yours is mounted there, which Howdah would overwrite. {remedy}");
    Err(FileError::wrap("write", path)(io::Error::other(why)))
}

/// 0640 if the data directory is readable by its group, else 0600.
#[must_use]
pub fn file_mode(data_dir: &Path) -> u32 {
    match fs::metadata(data_dir) {
        Ok(metadata) if metadata.mode() & 0o050 == 0o050 => 0o640,
        _ => 0o600,
    }
}

/// The owner to give new files, if this process is root. It is the directory's owner, because the server never runs as root and must read them.
pub(super) fn owner_to_give(directory: &Path) -> Option<(u32, u32)> {
    if !rustix::process::geteuid().is_root() {
        return None;
    }
    fs::metadata(directory)
        .ok()
        .map(|metadata| (metadata.uid(), metadata.gid()))
}

pub(super) fn place(settings: &Settings, path: &Path, content: &str) -> Result<bool, FileError> {
    place_bytes(settings, path, content.as_bytes())
}

/// Writes one managed file if its content differs. Returns whether it was written.
pub fn place_bytes(settings: &Settings, path: &Path, content: &[u8]) -> Result<bool, FileError> {
    let files = ManagedFiles::of(settings);
    if path == files.hba || path == files.ident {
        refuse_users_mount(path, content, MOUNTED_RULES)?;
    }
    let inside = path.starts_with(&settings.data_dir);
    let mode = inside.then(|| file_mode(&settings.data_dir));
    replace(path, content, mode, owner_to_give(&settings.data_dir))
        .map_err(FileError::wrap("write", path))
}

/// Replaces a file if its content differs, and returns whether it did. If `mode` is `None`, the mode is 0666 minus the umask.
pub(super) fn replace(
    path: &Path,
    content: &[u8],
    mode: Option<u32>,
    owner: Option<(u32, u32)>,
) -> io::Result<bool> {
    replace_read(path, content, mode, owner, None)
}

/// Replaces a file that other processes also write. `before` is the content that the caller read. Fails with `Interrupted` if the file differs from
/// that just before the rename.
fn replace_read(
    path: &Path,
    content: &[u8],
    mode: Option<u32>,
    owner: Option<(u32, u32)>,
    before: Option<&[u8]>,
) -> io::Result<bool> {
    let is_as_read = || before.is_none_or(|before| fs::read(path).unwrap_or_default() == before);
    if fs::read(path).is_ok_and(|existing| existing == content) {
        if let Some(mode) = mode
            && fs::metadata(path)?.mode() & 0o7777 != mode
        {
            fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
        }
        return Ok(false);
    }
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".howdah-new");
    let temporary = PathBuf::from(temporary);
    let fill = |file: &mut File| -> io::Result<()> {
        if let Some(mode) = mode {
            file.set_permissions(fs::Permissions::from_mode(mode))?;
        }
        if let Some((uid, gid)) = owner {
            std::os::unix::fs::fchown(&*file, Some(uid), Some(gid))?;
        }
        file.write_all(content)?;
        file.sync_all()
    };
    let open = |path: &Path| {
        OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(mode.unwrap_or(0o666))
            .open(path)
    };
    let atomic = open(&temporary)
        .and_then(|mut file| fill(&mut file))
        .and_then(|()| match is_as_read() {
            true => howdah_support::durable::rename(&temporary, path),
            false => Err(io::ErrorKind::Interrupted.into()),
        });
    if let Err(error) = atomic {
        let _ = fs::remove_file(&temporary);
        // A file mounted on its own cannot be replaced, only overwritten.
        if !matches!(
            error.kind(),
            io::ErrorKind::ResourceBusy | io::ErrorKind::CrossesDevices
        ) {
            return Err(error);
        }
        fill(&mut open(path)?)?;
    }
    Ok(true)
}

/// Makes a rename or removal in this directory survive a power failure.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

pub(super) fn remove_if_exists(path: &Path) -> Result<bool, FileError> {
    match fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(FileError::wrap("remove", path)(error)),
    }
}
