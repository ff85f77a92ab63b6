//! Writes a server's configuration files (spec/configuration.md §6). The module `atomic_write` puts each file on disk.
//!
//! `params` and `render` decide what goes into the files. This module never reloads or starts the server. It only reports what the server needs to
//! pick up the change.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use howdah_config::inherited::Inherited;
use howdah_core::secret::Secret;
use howdah_core::types::{PgVersion, Timeline};

use crate::Settings;
use crate::files::atomic_write::{owner_to_give, place, place_over, remove_if_exists, replace};
use crate::files::changes::RequiredAction;
use crate::files::params::{Parameters, RecoverySettings, Signal};
use crate::files::{newer_history, render, user_edits};

pub use crate::files::atomic_write::{FileError, ManagedFiles, file_mode};
pub use crate::files::atomic_write::{place_bytes, refuse_mounted_configuration, sync_directory};

/// What to do about recovery files.
#[derive(Debug, Clone, PartialEq)]
pub enum Recovery {
    /// Leave recovery settings, signal files and recovery.conf as they are. Used for a running server, or a bootstrap that brought its own.
    Untouched,
    /// Remove the recovery settings and files, so that the server next starts as a primary.
    Removed,
    /// Write these settings and the signal file.
    Set(RecoverySettings),
    /// Write these settings and no signal file, for a running server that has left recovery (12 and later).
    Promoted(RecoverySettings),
}

/// Everything that goes into the managed files.
#[derive(Debug, Clone, PartialEq)]
pub struct DesiredFiles {
    /// Data directory's major; decides where recovery settings go.
    pub major: PgVersion,
    pub parameters: Parameters,
    /// `postgresql.custom_conf`: included instead of the original file.
    pub custom_conf: Option<String>,
    /// The lines of pg_hba.conf, or `None` if the agent does not manage it.
    pub hba: Option<Vec<String>>,
    /// The lines of pg_ident.conf, or `None` if the agent does not manage it.
    pub ident: Option<Vec<String>>,
    /// The lines of pg_hosts.conf, or `None` if the agent does not manage it.
    pub hosts: Option<Vec<String>>,
    pub recovery: Recovery,
    /// The content of the password file that `primary_conninfo` names, or `None` to leave the file unchanged.
    pub passwords: Option<Secret>,
    /// The commands that are disabled in postgresql.auto.conf.
    pub inherited: Inherited,
    /// A custom bootstrap asked to keep its recovery settings in postgresql.auto.conf.
    pub keep_auto_conf: bool,
    /// Text of pg_hba.conf while a custom bootstrap runs; overrides `hba` and the `hba_file` setting.
    pub bootstrap_hba: Option<String>,
}

/// Which files were changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Written {
    pub postgresql_conf: bool,
    pub auto_conf: bool,
    pub hba: bool,
    pub ident: bool,
    pub hosts: bool,
    pub passwords: bool,
    /// A signal file or recovery.conf was created, removed or changed.
    pub recovery: bool,
}

impl Written {
    /// What the running server needs to pick up the files. The module `changes` decides whether a changed setting also needs a restart.
    #[must_use]
    pub fn need(self) -> RequiredAction {
        if self.recovery {
            RequiredAction::Restart
        } else if self.postgresql_conf
            || self.auto_conf
            || self.hba
            || self.ident
            || self.hosts
            || self.passwords
        {
            RequiredAction::Reload
        } else {
            RequiredAction::Nothing
        }
    }
}

/// Writes the managed files. Unchanged files keep their modification time.
///
/// # Errors
/// Fails at the first file that cannot be written. The files before it are in place.
pub fn write(settings: &Settings, wanted: &DesiredFiles) -> Result<Written, FileError> {
    let mut stands = take_over(settings, wanted.custom_conf.as_deref())?;
    let files = ManagedFiles::of(settings);
    let mut written = Written::default();
    // A generated file must not become the base file, because it would include itself.
    let is_original = || {
        fs::read(&files.postgresql_conf)
            .is_ok_and(|text| !text.starts_with(render::HEADER.as_bytes()))
    };
    if wanted.custom_conf.is_none() && !files.base_conf.exists() && is_original() {
        howdah_support::durable::rename(&files.postgresql_conf, &files.base_conf)
            .map_err(FileError::wrap("rename", &files.postgresql_conf))?;
        stands.clear();
    }
    let mut parameters = wanted.parameters.clone();
    if wanted.bootstrap_hba.is_some() {
        parameters.remove("hba_file");
    }
    for name in ["hba_file", "ident_file"] {
        if let Some(path) = parameters.remove(name) {
            parameters.set(name, settings.config_dir.join(path).display().to_string());
        }
    }
    let include = match wanted.custom_conf.as_deref() {
        Some(path) if !path.is_empty() => path.to_owned(),
        _ => {
            ensure_include(&files)?;
            format!("{}.base.conf", settings.config_base_name)
        }
    };
    let recovery = match &wanted.recovery {
        Recovery::Set(recovery) if wanted.major.at_least(12) => Some(&recovery.parameters),
        Recovery::Promoted(recovery) => Some(&recovery.parameters),
        _ => None,
    };
    let kept = match &wanted.recovery {
        Recovery::Untouched => recovery_section(&files.postgresql_conf),
        _ => String::new(),
    };
    let hba_path = files.hba.display().to_string();
    let mut text = render::postgresql_conf(
        &include,
        &parameters,
        &hba_path,
        &files.ident.display().to_string(),
        recovery,
    );
    text.push_str(&kept);
    let text = user_edits::sealed(&text, &include);
    written.postgresql_conf = loop {
        match place_over(settings, &stands, &text)? {
            Some(changed) => break changed,
            None => stands = take_over(settings, wanted.custom_conf.as_deref())?,
        }
    };
    if wanted.major.at_least(12) && !wanted.keep_auto_conf {
        written.auto_conf = clean_auto_conf(settings)?;
    }
    written.auto_conf |= change_auto_conf(settings, |text| {
        Some(wanted.inherited.applied_to(text)).filter(|it| it != text)
    })?;
    let ours = |parameter: Option<&str>, path: &Path| {
        parameter.is_none_or(|value| Path::new(value) == path)
    };
    if let Some(text) = &wanted.bootstrap_hba {
        written.hba = place(settings, &files.hba, text)?;
    } else if let Some(lines) = &wanted.hba
        && ours(parameters.get("hba_file"), &files.hba)
    {
        written.hba = place(settings, &files.hba, &render::access_file(lines))?;
    }
    if let Some(lines) = &wanted.ident
        && ours(parameters.get("ident_file"), &files.ident)
    {
        written.ident = place(settings, &files.ident, &render::access_file(lines))?;
    }
    let hosts = settings.config_dir.join("pg_hosts.conf");
    if let Some(lines) = &wanted.hosts
        && wanted.major.at_least(19)
        && ours(parameters.get("hosts_file"), &hosts)
    {
        written.hosts = place(settings, &hosts, &render::access_file(lines))?;
    }
    if let Some(passwords) = &wanted.passwords {
        written.passwords = write_member_passwords(settings, passwords.expose())?;
    }
    // The signal file comes last, because a server must not start as a standby without the settings that name its upstream.
    written.recovery = place_recovery(settings, wanted)?;
    Ok(written)
}

/// Moves users' edits from the generated postgresql.conf into the file that it includes, before it is rewritten. If a user has replaced the whole
/// file, the replacement becomes the included file. Returns the resulting content of postgresql.conf.
pub fn take_over(settings: &Settings, custom_conf: Option<&str>) -> Result<Vec<u8>, FileError> {
    refuse_mounted_configuration(settings)?;
    loop {
        let found = fs::read(ManagedFiles::of(settings).postgresql_conf).unwrap_or_default();
        let Some(text) = user_edits::without(settings, custom_conf, &found)? else {
            return Ok(found);
        };
        if place_over(settings, &found, &text)?.is_some() {
            return Ok(text.into_bytes());
        }
    }
}

/// The recovery section of a generated postgresql.conf, verbatim. A standby keeps it as long as its upstream does not change.
fn recovery_section(postgresql_conf: &Path) -> String {
    let text = fs::read_to_string(postgresql_conf).unwrap_or_default();
    let text = user_edits::generated(&text);
    let start = text
        .find(render::RECOVERY_HEADING)
        .filter(|_| text.starts_with(render::HEADER));
    start.map(|at| text[at..].to_owned()).unwrap_or_default()
}

/// The settings in the generated postgresql.conf, with which the server last ran. There are none if the file is missing or is not a generated one.
pub async fn last_written(settings: &Settings) -> Parameters {
    let text = tokio::fs::read_to_string(settings.config_file()).await;
    let text = text.ok().filter(|it| it.starts_with(render::HEADER));
    let lines = user_edits::generated(text.as_deref().unwrap_or_default()).lines();
    lines
        .filter_map(howdah_config::server_files::setting)
        .collect()
}

/// Writes the password file, readable only by its owner. Returns whether the content changed.
pub fn write_passwords(path: &Path, content: &str) -> Result<bool, FileError> {
    let owner = path.parent().and_then(owner_to_give);
    replace(path, content.as_bytes(), Some(0o600), owner).map_err(FileError::wrap("write", path))
}

/// Writes this member's password file, and keeps its lines in the shared one too. Returns whether the member's own has changed.
pub(crate) fn write_member_passwords(
    settings: &Settings,
    content: &str,
) -> Result<bool, FileError> {
    if let Some(shared) = &settings.shared_pgpass {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        let merged = merged_passwords(&read(shared), &read(&settings.pgpass), content);
        if let Err(error) = write_passwords(shared, &merged) {
            tracing::warn!(
                "scripts that read the shared password file may find old passwords: {error}"
            );
        }
    }
    write_passwords(&settings.pgpass, content)
}

/// Puts the `new` lines in the place of the `old` ones, and of any others for the same server and user. Other members' lines stay.
fn merged_passwords(shared: &str, old: &str, new: &str) -> String {
    let is_replaced = |line: &str| {
        let mut is_escaped = false;
        let mut colons = line.char_indices().filter(|(_, c)| {
            let is_colon = *c == ':' && !is_escaped;
            is_escaped = *c == '\\' && !is_escaped;
            is_colon
        });
        let key = colons.nth(3).map(|(at, _)| &line[..=at]);
        old.lines().any(|it| it == line)
            || key.is_some_and(|key| new.lines().any(|it| it.starts_with(key)))
    };
    let others = shared.lines().filter(|line| !is_replaced(line));
    new.lines()
        .chain(others)
        .flat_map(|line| [line, "\n"])
        .collect()
}

/// Creates an empty included file if it is missing, because the server would not start otherwise. A base backup of a node with another layout lacks
/// it.
fn ensure_include(files: &ManagedFiles) -> Result<(), FileError> {
    if files.base_conf.exists() {
        return Ok(());
    }
    let mode = file_mode(&files.data_dir);
    replace(
        &files.base_conf,
        b"",
        Some(mode),
        owner_to_give(&files.data_dir),
    )
    .map(|_| ())
    .map_err(FileError::wrap("write", &files.base_conf))
}

pub fn clean_auto_conf(settings: &Settings) -> Result<bool, FileError> {
    change_auto_conf(settings, render::auto_conf_without_recovery)
}

fn change_auto_conf(
    settings: &Settings,
    change: impl FnOnce(&str) -> Option<String>,
) -> Result<bool, FileError> {
    let path = settings.data_dir.join("postgresql.auto.conf");
    let text = match fs::read(&path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(FileError::wrap("read", &path)(error)),
    };
    match change(&text) {
        Some(cleaned) => place(settings, &path, &cleaned),
        None => Ok(false),
    }
}

fn place_recovery(settings: &Settings, wanted: &DesiredFiles) -> Result<bool, FileError> {
    let [standby, recovery, old] = ["standby.signal", "recovery.signal", "recovery.conf"]
        .map(|name| settings.data_dir.join(name));
    match &wanted.recovery {
        Recovery::Untouched | Recovery::Promoted(_) => Ok(false),
        Recovery::Removed => {
            let mut removed = false;
            for path in [&standby, &recovery, &old] {
                removed |= remove_if_exists(path)?;
            }
            Ok(removed)
        }
        Recovery::Set(settings_wanted) if wanted.major.at_least(12) => {
            let (wanted_file, other) = match settings_wanted.signal {
                Signal::Standby => (&standby, &recovery),
                Signal::Recovery => (&recovery, &standby),
            };
            // 12+ refuses to start if there is a recovery.conf.
            let mut changed = remove_if_exists(&old)?;
            changed |= place(settings, wanted_file, "")?;
            changed |= remove_if_exists(other)?;
            Ok(changed)
        }
        Recovery::Set(settings_wanted) => place(
            settings,
            &old,
            &render::settings(&settings_wanted.parameters),
        ),
    }
}

/// Copies the configuration files to `<data_dir>/<name>.backup`, where a clone finds them. This is done before the recovery of a custom bootstrap and
/// after every other start.
///
/// # Errors
/// Fails at the first file that cannot be copied.
pub fn back_up(
    settings: &Settings,
    parameters: &Parameters,
    custom_conf: bool,
) -> Result<(), FileError> {
    let files = ManagedFiles::of(settings);
    for file in files.backed_up(parameters, custom_conf) {
        copy_if_exists(settings, file, &files.backup_of(file))?;
    }
    Ok(())
}

/// Brings missing configuration files back from their `.backup` (after a clone or a custom bootstrap) and makes sure that
/// pg_ident.conf exists.
///
/// # Errors
/// Fails at the first file that cannot be written.
pub fn restore(
    settings: &Settings,
    parameters: &Parameters,
    custom_conf: bool,
) -> Result<(), FileError> {
    make_config_dir(settings)?;
    let files = ManagedFiles::of(settings);
    for file in files.backed_up(parameters, custom_conf) {
        if !file.exists() {
            copy_if_exists(settings, &files.backup_of(file), file)?;
        }
    }
    if parameters.get("ident_file").is_none() && !files.ident.exists() {
        place(settings, &files.ident, "")?;
    }
    Ok(())
}

/// Creates the configuration directory, accessible only to its owner.
fn make_config_dir(settings: &Settings) -> Result<(), FileError> {
    let path = &settings.config_dir;
    let made = fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path);
    made.map_err(FileError::wrap("create", path))
}

/// Copies a new data directory's configuration files to `config_dir`, if that is a different directory and lacks them.
///
/// # Errors
/// Fails if the directory cannot be created or a file cannot be copied.
pub fn copy_to_config_dir(settings: &Settings) -> Result<(), FileError> {
    if settings.config_dir == settings.data_dir {
        return Ok(());
    }
    make_config_dir(settings)?;
    let files = ManagedFiles::of(settings);
    let base_is_there = files.base_conf.exists();
    for (name, file) in [
        ("postgresql.conf", &files.postgresql_conf),
        ("pg_hba.conf", &files.hba),
        ("pg_ident.conf", &files.ident),
    ] {
        let is_there = file.exists() || (base_is_there && *file == files.postgresql_conf);
        if !is_there {
            copy_if_exists(settings, &settings.data_dir.join(name), file)?;
        }
    }
    Ok(())
}

/// The fallback pg_hba.conf. It accepts MD5 and SCRAM passwords from any host, and trusts the local socket.
const FALLBACK_HBA: &str =
    "local all all trust\nhost replication all all md5\nhost all all all md5\n";

/// Writes the fallback pg_hba.conf if none is configured and the file is missing, and then returns its path. Other images keep the file outside the
/// data directory.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn supply_hba(
    settings: &Settings,
    wanted: &DesiredFiles,
) -> Result<Option<PathBuf>, FileError> {
    let hba = ManagedFiles::of(settings).hba;
    let is_elsewhere = wanted.hba.is_some() || wanted.parameters.get("hba_file").is_some();
    if is_elsewhere || wanted.bootstrap_hba.is_some() || hba.exists() {
        return Ok(None);
    }
    place(settings, &hba, FALLBACK_HBA)?;
    Ok(Some(hba))
}

/// Replaces pg_hba.conf with these rules, which are the user's to edit from then on.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn replace_hba(settings: &Settings, lines: &[String]) -> Result<(), FileError> {
    let text = lines.join("\n") + "\n";
    place(settings, &ManagedFiles::of(settings).hba, &text).map(drop)
}

/// Restores the pg_hba.conf that a custom bootstrap replaced for its recovery ([`DesiredFiles::bootstrap_hba`]), from the copy that [`back_up`] made.
///
/// # Errors
/// Fails if the copy cannot be read or the file cannot be written.
pub fn restore_hba(settings: &Settings) -> Result<(), FileError> {
    let files = ManagedFiles::of(settings);
    copy_if_exists(settings, &files.backup_of(&files.hba), &files.hba)
}

/// Copies a configuration file, with the mode and owner that its new place needs. Does nothing if `from` does not exist.
fn copy_if_exists(settings: &Settings, from: &Path, to: &Path) -> Result<(), FileError> {
    match fs::read(from) {
        Ok(content) => place_bytes(settings, to, &content).map(|_| ()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(FileError::wrap("read", from)(error)),
    }
}

/// Removes the trigger file that would promote a standby as soon as it runs. A copied data directory may contain one (§9.1 of
/// postgres-management.md). `recovery_conf` is `postgresql.recovery_conf`, or the bootstrap section's.
///
/// # Errors
/// Fails if the file exists and cannot be removed.
pub fn remove_trigger_file(
    settings: &Settings,
    recovery_conf: &Parameters,
) -> Result<bool, FileError> {
    let configured = recovery_conf
        .get("promote_trigger_file")
        .or(recovery_conf.get("trigger_file"));
    let name = configured
        .filter(|name| !name.is_empty())
        .unwrap_or("promote");
    remove_if_exists(&settings.data_dir.join(name))
}

/// Sets the newest timeline whose history file may be restored from an archive ([`newer_history`]). `None` removes the limit.
pub fn limit_histories(settings: &Settings, newest: Option<Timeline>) -> Result<(), FileError> {
    let path = settings.data_dir.join(newer_history::LIMIT_FILE);
    match newest {
        Some(newest) => {
            place_bytes(settings, &path, newer_history::file_name(newest).as_bytes())?;
        }
        None => drop(remove_if_exists(&path)?),
    }
    remove_if_exists(&settings.data_dir.join(newer_history::MASK_FILE)).map(drop)
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use std::collections::BTreeMap;
    use std::os::unix::fs::{MetadataExt, PermissionsExt};
    use std::time::Duration;

    /// Settings of a node whose data directory is `<root>/data`.
    pub fn settings_in(root: &Path) -> Settings {
        let data_dir = root.join("data");
        fs::create_dir_all(&data_dir).unwrap();
        fs::set_permissions(&data_dir, fs::Permissions::from_mode(0o700)).unwrap();
        Settings {
            config_dir: data_dir.clone(),
            data_dir,
            config_base_name: "postgresql".into(),
            bin_dir: None,
            bin_name: BTreeMap::new(),
            listen_addresses: vec!["127.0.0.1".into()],
            port: 5432,
            unix_socket_directories: None,
            use_unix_socket: false,
            use_unix_socket_repl: false,
            database: "postgres".into(),
            superuser: crate::Credentials::default(),
            replication: crate::Credentials::default(),
            rewind: None,
            pgpass: root.join("pgpass"),
            shared_pgpass: None,
            source: None,
            krbsrvname: None,
            pg_ctl_timeout: Duration::from_secs(60),
            answer_timeout: None,
        }
    }

    fn wanted(major: u32, recovery: Recovery) -> DesiredFiles {
        DesiredFiles {
            inherited: Inherited::default(),
            major: PgVersion(major),
            parameters: [("work_mem", "4MB")].into_iter().collect(),
            custom_conf: None,
            hba: Some(vec!["local all all trust".into()]),
            ident: None,
            hosts: None,
            recovery,
            passwords: None,
            keep_auto_conf: false,
            bootstrap_hba: None,
        }
    }

    fn standby() -> Recovery {
        Recovery::Set(RecoverySettings {
            parameters: [("primary_conninfo", "host=a")].into_iter().collect(),
            signal: Signal::Standby,
            problems: Vec::new(),
        })
    }

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o777
    }

    #[test]
    fn pg_hosts_is_written_for_a_server_that_reads_it() {
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        fs::write(settings.data_dir.join("postgresql.conf"), "").unwrap();
        for (major, is_written) in [(180_000, false), (190_000, true)] {
            let mut wanted = wanted(major, Recovery::Removed);
            wanted.hosts = Some(vec!["* a.crt a.key".into()]);
            write(&settings, &wanted).unwrap();
            let text = fs::read_to_string(settings.config_dir.join("pg_hosts.conf"));
            assert_eq!(
                text.is_ok_and(|it| it.ends_with("* a.crt a.key\n")),
                is_written
            );
        }
    }

    #[test]
    fn the_shared_password_file_keeps_the_lines_of_others() {
        let shared = "old:1:*:rep:x\nother:1:*:rep:y\n\\:\\:1:1:*:rep:stale\n";
        let merged = merged_passwords(shared, "old:1:*:rep:x\n", "\\:\\:1:1:*:rep:z\n");
        assert_eq!(merged, "\\:\\:1:1:*:rep:z\nother:1:*:rep:y\n");
    }

    #[test]
    fn the_original_file_is_kept_and_the_second_write_changes_nothing() {
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        let data = &settings.data_dir;
        fs::write(data.join("postgresql.conf"), "original\n").unwrap();
        fs::write(
            data.join("postgresql.auto.conf"),
            "recovery_target = 'immediate'\nport = 1\n",
        )
        .unwrap();
        let wanted = wanted(150_000, standby());
        let first = write(&settings, &wanted).unwrap();
        assert!(
            first.postgresql_conf && first.auto_conf && first.hba && first.recovery && !first.ident
        );
        assert_eq!(first.need(), RequiredAction::Restart);
        assert_eq!(
            fs::read_to_string(data.join("postgresql.base.conf")).unwrap(),
            "original\n"
        );
        assert_eq!(
            fs::read_to_string(data.join("postgresql.auto.conf")).unwrap(),
            "port = 1\n"
        );
        assert!(
            fs::read_to_string(data.join("postgresql.conf"))
                .unwrap()
                .contains("primary_conninfo = 'host=a'")
        );
        assert!(data.join("standby.signal").exists());
        assert_eq!(mode(&data.join("postgresql.conf")), 0o600);
        assert_eq!(
            write(&settings, &wanted).unwrap().need(),
            RequiredAction::Nothing
        );
        assert_eq!(
            fs::read_to_string(data.join("postgresql.base.conf")).unwrap(),
            "original\n"
        );
        let leftovers: Vec<_> = fs::read_dir(data)
            .unwrap()
            .filter(|e| {
                e.as_ref()
                    .unwrap()
                    .file_name()
                    .to_string_lossy()
                    .contains("howdah")
            })
            .collect();
        assert!(leftovers.is_empty());
    }

    #[test]
    fn following_another_node_is_a_reload() {
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        write(&settings, &wanted(150_000, standby())).unwrap();
        let mut other = wanted(150_000, standby());
        if let Recovery::Set(recovery) = &mut other.recovery {
            recovery.parameters.set("primary_conninfo", "host=b");
        }
        assert_eq!(
            write(&settings, &other).unwrap().need(),
            RequiredAction::Reload
        );
        let primary = wanted(150_000, Recovery::Removed);
        assert_eq!(
            write(&settings, &primary).unwrap().need(),
            RequiredAction::Restart
        );
        assert!(!settings.data_dir.join("standby.signal").exists());
    }

    #[test]
    fn a_standby_that_is_reconfigured_keeps_following() {
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        write(&settings, &wanted(150_000, standby())).unwrap();
        let untouched = wanted(150_000, Recovery::Untouched);
        assert_eq!(
            write(&settings, &untouched).unwrap().need(),
            RequiredAction::Nothing
        );
        let mut changed = untouched;
        changed.parameters.set("work_mem", "8MB");
        assert_eq!(
            write(&settings, &changed).unwrap().need(),
            RequiredAction::Reload
        );
        let text = fs::read_to_string(settings.config_file()).unwrap();
        assert!(
            text.contains("work_mem = '8MB'")
                && text.contains("# recovery.conf\nprimary_conninfo = 'host=a'\n# End"),
            "{text}"
        );
    }

    #[test]
    fn below_12_recovery_settings_have_their_own_file() {
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        write(&settings, &wanted(110_000, standby())).unwrap();
        let data = &settings.data_dir;
        assert_eq!(
            fs::read_to_string(data.join("recovery.conf")).unwrap(),
            "primary_conninfo = 'host=a'\n"
        );
        assert!(!data.join("standby.signal").exists());
        assert!(
            !fs::read_to_string(data.join("postgresql.conf"))
                .unwrap()
                .contains("primary_conninfo")
        );
    }

    #[test]
    fn a_recovery_to_a_target_has_its_own_signal() {
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        write(&settings, &wanted(150_000, standby())).unwrap();
        let mut target = wanted(150_000, standby());
        if let Recovery::Set(recovery) = &mut target.recovery {
            recovery.signal = Signal::Recovery;
        }
        assert_eq!(
            write(&settings, &target).unwrap().need(),
            RequiredAction::Restart
        );
        assert!(settings.data_dir.join("recovery.signal").exists());
        assert!(!settings.data_dir.join("standby.signal").exists());
    }

    #[test]
    fn group_access_is_passed_on_and_passwords_never() {
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        fs::set_permissions(&settings.data_dir, fs::Permissions::from_mode(0o750)).unwrap();
        let mut wanted = wanted(150_000, Recovery::Untouched);
        wanted.passwords = Some("h:1:*:u:p\n".into());
        write(&settings, &wanted).unwrap();
        assert_eq!(mode(&settings.data_dir.join("postgresql.conf")), 0o640);
        assert_eq!(mode(&settings.pgpass), 0o600);
    }

    #[test]
    fn a_foreign_hba_file_is_not_written_and_relative_paths_are_resolved() {
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        let mut wanted = wanted(150_000, Recovery::Untouched);
        wanted.parameters.set("hba_file", "mine.conf");
        assert!(!write(&settings, &wanted).unwrap().hba);
        let text = fs::read_to_string(settings.config_file()).unwrap();
        assert!(
            text.contains(&format!(
                "hba_file = '{}'",
                settings.config_dir.join("mine.conf").display()
            )),
            "{text}"
        );
        wanted.parameters.set("hba_file", "pg_hba.conf");
        assert!(write(&settings, &wanted).unwrap().hba);
    }

    #[test]
    fn what_people_write_into_the_generated_file_counts_like_the_lines_of_initdb() {
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        let wanted = wanted(150_000, standby());
        let read = |name: &str| fs::read_to_string(settings.data_dir.join(name)).unwrap();
        fs::write(settings.config_file(), "shared_buffers = 1GB\n").unwrap();
        write(&settings, &wanted).unwrap();
        back_up(&settings, &wanted.parameters, false).unwrap();
        let generated = read("postgresql.conf");
        let edited = generated.replace("work_mem = '4MB'", "work_mem = 9MB");
        fs::write(settings.config_file(), edited + "jit = off\n").unwrap();
        write(&settings, &wanted).unwrap();
        assert_eq!(read("postgresql.conf"), generated);
        let base = "shared_buffers = 1GB\nwork_mem = 9MB\njit = off\n";
        assert_eq!(read("postgresql.base.conf"), base);

        // The whole file is replaced, as by `cp` in a script. The standby keeps its upstream.
        fs::write(settings.config_file(), "jit = on\n").unwrap();
        let mut untouched = wanted.clone();
        untouched.recovery = Recovery::Untouched;
        write(&settings, &untouched).unwrap();
        assert_eq!(read("postgresql.conf"), generated);
        assert_eq!(read("postgresql.base.conf"), "jit = on\n");
    }

    #[test]
    fn a_trigger_file_does_not_survive_a_copy() {
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        fs::write(settings.data_dir.join("promote"), "").unwrap();
        fs::write(root.path().join("trigger"), "").unwrap();
        let none = Parameters::new();
        assert!(remove_trigger_file(&settings, &none).unwrap());
        assert!(!remove_trigger_file(&settings, &none).unwrap());
        let configured: Parameters = [(
            "trigger_file",
            root.path().join("trigger").display().to_string(),
        )]
        .into_iter()
        .collect();
        assert!(remove_trigger_file(&settings, &configured).unwrap());
    }

    #[test]
    fn backups_bring_missing_files_back() {
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        let data = &settings.data_dir;
        write(&settings, &wanted(150_000, Recovery::Untouched)).unwrap();
        back_up(&settings, &Parameters::new(), false).unwrap();
        fs::remove_file(data.join("pg_hba.conf")).unwrap();
        fs::write(data.join("postgresql.base.conf"), "other").unwrap();
        restore(&settings, &Parameters::new(), false).unwrap();
        assert!(
            fs::read_to_string(data.join("pg_hba.conf"))
                .unwrap()
                .contains("local all all trust")
        );
        assert_eq!(
            fs::read_to_string(data.join("postgresql.base.conf")).unwrap(),
            "other"
        );
        assert_eq!(fs::read_to_string(data.join("pg_ident.conf")).unwrap(), "");
    }
}
