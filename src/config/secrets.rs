//! Generates the passwords that are not configured, once, and keeps them in a file beside the data directory. A node is then secure without any
//! configuration.
//!
//! Only a node without other members does this (`Config::may_have_other_members`). Members of a larger cluster must be given the same passwords,
//! which `Config::load` enforces. Passwords in the file are never changed, only added, and never logged.

use std::fmt;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use howdah_core::secret::Secret;
use rand::RngExt as _;
use rand::distr::Alphanumeric;
use serde_json::{Map, Value};

use super::superusers::Superusers;
use super::{Config, Environment, parent_of};

/// Name of the file beside the data directory.
pub const FILE_NAME: &str = "howdah-secrets.json";

/// The subdirectory of the data directory that holds a copy of the file, because the data directory may be a volume of its own. Base backups leave
/// out this subdirectory's contents, and the server ignores plain files in it.
pub const COPY_DIR: &str = "pg_replslot";

/// The key that marks the data as created in throwaway mode.
const THROWAWAY_KEY: &str = "throwaway";

/// The key of this member's name, which is recorded if the member is named after its container.
const MEMBER_NAME_KEY: &str = "name";

/// The key of the superuser's password.
const SUPERUSER_PASSWORD_KEY: &str = "superuser";

/// The key of the superuser's name. The keys of passwords are just the kind of user, such as `superuser`.
const SUPERUSER_NAME_KEY: &str = "superuser_name";

/// Why the file of generated secrets cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SecretsError {
    /// The file cannot be read or written.
    #[error(
        "cannot {doing} the generated passwords in {path}: {source}; give the volume to the member's user, which is 999 in the image (chown -R 999), or start the container as root (user: \"0\")"
    )]
    Io {
        /// "read" or "write".
        doing: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// Another user may have written the file.
    #[error(
        "{path} is not used: {why}. If its content is yours, run chown {me} and chmod 600 on it; otherwise remove it"
    )]
    Foreign {
        path: PathBuf,
        /// Which other users could have written the file.
        why: String,
        /// The user ID that should own the file.
        me: u32,
    },
    /// The file does not have the format that Howdah writes.
    #[error(
        "{0} does not hold passwords as this program writes them; restore it, or give the passwords by environment"
    )]
    Malformed(PathBuf),
    /// Throwaway mode is set for data that was not created in it, and that the user may want to keep.
    #[error(
        "the data in {0} was created as durable, and PATRONI_THROWAWAY would not flush writes to it; unset the variable, or give the member another data directory"
    )]
    NotThrowaway(PathBuf),
}

/// Where the missing passwords came from. The caller logs this once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// Nothing was missing.
    Given,
    /// Read from the file of an earlier start.
    Kept(PathBuf),
    /// The passwords were generated at this start and saved in this file.
    Made(PathBuf),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Given => f.write_str("all passwords are configured"),
            Origin::Kept(path) => write!(
                f,
                "passwords that are not configured are taken from {}",
                path.display()
            ),
            Origin::Made(path) => write!(
                f,
                "passwords that are not configured were generated; they are in {}",
                path.display()
            ),
        }
    }
}

/// Fills in the passwords that are missing and may be generated: of superuser, replication and application.
///
/// Variables that apply only to new clusters do not determine the superuser of existing data. `superusers` lists the superusers of the data
/// directory, if they are known. The superuser's name is also recorded in the file, for when they are not.
///
/// # Errors
/// Fails if the file cannot be read, written or parsed, or if another user may have written it. Also fails if throwaway mode is set for data that was
/// not created in it.
pub fn complete(
    config: &mut Config,
    superusers: Option<&Superusers>,
) -> Result<Origin, SecretsError> {
    let generate = config.postgresql.generate_passwords;
    let keeps_superuser = config.bootstrap.official && config.bootstrap.superuser.is_some();
    if !generate && !keeps_superuser && !config.is_named_by_container && !config.is_throwaway {
        name_superuser(config, None, superusers);
        return Ok(Origin::Given);
    }
    let [path, copy] = places(&config.postgresql.data_dir);
    let found = read(&path)?;
    let mut kept = match &found {
        Some(kept) => kept.clone(),
        None => read(&copy)?.unwrap_or_default(),
    };
    if config.is_named_by_container {
        let name = Value::String(config.name.to_string());
        kept.entry(MEMBER_NAME_KEY).or_insert(name);
    }
    let has_data = config.postgresql.data_dir.join("PG_VERSION").exists();
    if config.is_throwaway {
        if has_data && !kept.contains_key(THROWAWAY_KEY) {
            return Err(SecretsError::NotThrowaway(
                config.postgresql.data_dir.clone(),
            ));
        }
        kept.insert(THROWAWAY_KEY.to_owned(), Value::Bool(true));
    }
    let kept_name = kept.get(SUPERUSER_NAME_KEY).and_then(Value::as_str);
    let had_name = kept_name.is_some();
    let name = name_superuser(config, kept_name.filter(|_| has_data), superusers);
    if let Some(name) = name.filter(|_| keeps_superuser || had_name) {
        kept.insert(SUPERUSER_NAME_KEY.to_owned(), Value::String(name));
    }
    if has_data && config.bootstrap.is_password_for_new {
        let kept = kept.get(SUPERUSER_PASSWORD_KEY).and_then(Value::as_str);
        take_password_of_data(config, kept, superusers);
    }
    let mut has_made = false;
    if generate {
        let users = &mut config.postgresql.authentication;
        let application = config.bootstrap.application.as_mut();
        let mut passwords = vec![
            (SUPERUSER_PASSWORD_KEY, &mut users.superuser.password),
            ("replication", &mut users.replication.password),
        ];
        passwords.extend(application.map(|user| ("application", &mut user.password)));
        for (user, given) in passwords {
            if given.is_some() {
                continue;
            }
            let kept = kept.entry(user).or_insert_with(|| {
                has_made = true;
                Value::String(password())
            });
            match kept.as_str() {
                Some(text) => *given = Some(Secret::new(text)),
                None => return Err(SecretsError::Malformed(path)),
            }
        }
    }
    if found.as_ref() != Some(&kept) {
        write(&path, &kept).map_err(|source| SecretsError::Io {
            doing: "write",
            path: path.clone(),
            source,
        })?;
    }
    Ok(match has_made {
        _ if !generate => Origin::Given,
        true => Origin::Made(path),
        false => Origin::Kept(path),
    })
}

/// Sets and returns the superuser's name, unless one of Howdah's settings gives it. If the data's superusers are known, the name is one of them.
/// `kept` is the name that was recorded for the data. If `bootstrap.superuser` is only a default, it counts as long as such a superuser exists.
fn name_superuser(
    config: &mut Config,
    kept: Option<&str>,
    superusers: Option<&Superusers>,
) -> Option<String> {
    let of_new = config.bootstrap.superuser.as_deref()?;
    let default = (!config.bootstrap.official).then_some(of_new);
    let name = match superusers {
        Some(there) => there.choose(kept.into_iter().chain(default)),
        None => kept.unwrap_or(of_new),
    };
    let name = name.to_owned();
    config.postgresql.authentication.superuser.username = Some(name.clone());
    Some(name)
}

/// Chooses the superuser's password for existing data. A password meant for new clusters is used only if it matches the data, or if there is no
/// other. `kept` is the password that was generated for the data.
fn take_password_of_data(config: &mut Config, kept: Option<&str>, superusers: Option<&Superusers>) {
    let superuser = &mut config.postgresql.authentication.superuser;
    let fits = || {
        let name = superuser.username.as_deref()?;
        superusers?.is_password(name, superuser.password.as_ref()?.expose())
    };
    if let Some(kept) = kept
        && fits() != Some(true)
    {
        superuser.password = Some(Secret::new(kept));
    }
}

/// The file, and its copy in the data directory.
fn places(data_dir: &Path) -> [PathBuf; 2] {
    [
        parent_of(data_dir).join(FILE_NAME),
        data_dir.join(COPY_DIR).join(FILE_NAME),
    ]
}

/// Refuses a file of another user, whose passwords would give that user access to the server. Returns who else may write to the file, if anybody.
///
/// Root reads on behalf of the directory's owner, because it continues as that user. A group-writable file is accepted if this process is in the
/// group, because `fsGroup` makes every file on a Kubernetes volume group-writable.
fn check_author(path: &Path, file: &Metadata) -> Result<Option<String>, SecretsError> {
    let me = rustix::process::geteuid().as_raw();
    let directory = path.parent().and_then(|place| fs::metadata(place).ok());
    let on_behalf = directory.filter(|_| me == 0).map(|found| found.uid());
    let is_own = [me, 0].contains(&file.uid()) || Some(file.uid()) == on_behalf;
    let is_member = || {
        let own = rustix::process::getegid().as_raw();
        let others = rustix::process::getgroups().unwrap_or_default();
        own == file.gid() || others.iter().any(|group| group.as_raw() == file.gid())
    };
    match file.mode() {
        _ if !is_own => Err(SecretsError::Foreign {
            path: path.to_owned(),
            why: format!("it belongs to user {}", file.uid()),
            me,
        }),
        mode if mode & 0o002 != 0 => Ok(Some("everybody".to_owned())),
        mode if mode & 0o020 != 0 && !is_member() => Ok(Some(format!("group {}", file.gid()))),
        _ => Ok(None),
    }
}

/// Reads the file of generated secrets. Returns `None` if it does not exist.
fn read(path: &Path) -> Result<Option<Map<String, Value>>, SecretsError> {
    // Check the owner first, so that another user's unreadable file is reported as such.
    if let Ok(found) = fs::metadata(path)
        && let Some(others) = check_author(path, &found)?
    {
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).map_err(|error| {
            SecretsError::Foreign {
                path: path.to_owned(),
                why: format!("{others} may write to it, and its mode cannot be changed ({error})"),
                me: rustix::process::geteuid().as_raw(),
            }
        })?;
        tracing::warn!(
            "{others} could write to {}, so its mode is set to 600; change the passwords in it if others have access to this volume",
            path.display()
        );
    }
    match fs::read_to_string(path) {
        Ok(text) => match serde_json::from_str(&text) {
            Ok(Value::Object(map)) => Ok(Some(map)),
            _ => Err(SecretsError::Malformed(path.to_owned())),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(SecretsError::Io {
            doing: "read",
            path: path.to_owned(),
            source,
        }),
    }
}

/// The replication user's password, if this member generated it.
pub fn kept_replication(data_dir: &Path) -> Option<Secret> {
    let kept = places(data_dir)
        .iter()
        .find_map(|path| read(path).ok().flatten())?;
    Some(Secret::new(kept.get("replication")?.as_str()?))
}

/// The name that was recorded for this member when it was first named after its container.
pub(super) fn first_name(data_dir: &Path, environment: &dyn Environment) -> Option<String> {
    let is_foreign = |path: &Path| {
        let found = fs::metadata(path);
        found.is_ok_and(|found| check_author(path, &found).is_err())
    };
    let text = places(data_dir)
        .iter()
        .filter(|path| !is_foreign(path))
        .find_map(|path| environment.read(path).ok())?;
    let kept: Map<String, Value> = serde_json::from_str(&text).ok()?;
    Some(kept.get(MEMBER_NAME_KEY)?.as_str()?.to_owned())
}

/// Copies the file, if it exists, into the data directory. If only the data directory is a volume, the original is lost with the container.
///
/// # Errors
/// Fails if the file cannot be read or the copy cannot be written.
pub fn keep_with_data(data_dir: &Path) -> io::Result<()> {
    let [path, copy] = places(data_dir);
    let text = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        text => text?,
    };
    match fs::read(&copy) {
        Ok(there) if there == text => Ok(()),
        _ => place(&copy, &text),
    }
}

/// 32 letters and digits from the system's random source.
pub fn password() -> String {
    rand::rng()
        .sample_iter(Alphanumeric)
        .take(32)
        .map(char::from)
        .collect()
}

fn write(path: &Path, passwords: &Map<String, Value>) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    place(
        path,
        Value::Object(passwords.clone()).to_string().as_bytes(),
    )
}

/// Writes a temporary file and renames it, so that a crash leaves no partial file. Assumes that no other process uses the data directory.
pub fn place(path: &Path, text: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension(format!("json.{}", std::process::id()));
    howdah_support::durable::replace(path, &temporary, 0o600, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FakeEnvironment;

    fn config(data_dir: &Path, more: &[(&str, &str)]) -> Config {
        let mut variables = vec![
            ("PATRONI_SCOPE", "s"),
            ("PATRONI_POSTGRESQL_DATA_DIR", data_dir.to_str().unwrap()),
        ];
        variables.extend(more);
        Config::load(None, &FakeEnvironment::new(&variables))
            .unwrap()
            .config
    }

    fn passwords(config: &Config) -> (String, String) {
        let users = &config.postgresql.authentication;
        let text = |secret: &Option<Secret>| secret.as_ref().unwrap().expose().to_owned();
        (
            text(&users.superuser.password),
            text(&users.replication.password),
        )
    }

    #[test]
    fn made_once_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("volume/data");
        let mut first = config(&data_dir, &[]);
        let file = dir.path().join("volume").join(FILE_NAME);
        assert_eq!(
            complete(&mut first, None).unwrap(),
            Origin::Made(file.clone())
        );
        let (superuser, replication) = passwords(&first);
        assert!(superuser.len() == 32 && replication.len() == 32 && superuser != replication);
        assert_eq!(
            fs::metadata(&file).unwrap().permissions().mode() & 0o777,
            0o600
        );

        let mut second = config(&data_dir, &[("PATRONI_SUPERUSER_PASSWORD", "mine")]);
        assert_eq!(
            complete(&mut second, None).unwrap(),
            Origin::Kept(file.clone())
        );
        assert_eq!(passwords(&second), ("mine".to_owned(), replication));

        fs::write(&file, "[]").unwrap();
        assert!(matches!(
            complete(&mut config(&data_dir, &[]), None),
            Err(SecretsError::Malformed(_))
        ));
    }

    /// The official image looks at its variables for a new cluster only.
    #[test]
    fn the_superuser_is_the_one_that_the_data_was_made_with() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data");
        let name_with = |user: &str| {
            let mut config = config(&data_dir, &[("POSTGRES_USER", user)]);
            complete(&mut config, None).unwrap();
            let superuser = config.postgresql.authentication.superuser;
            superuser.username.unwrap()
        };
        assert_eq!(name_with("first"), "first");
        // The first start created no data.
        assert_eq!(name_with("second"), "second");
        fs::create_dir(&data_dir).unwrap();
        fs::write(data_dir.join("PG_VERSION"), "17").unwrap();
        assert_eq!(name_with("third"), "second");
    }

    /// The file names a superuser that does not exist, because `POSTGRES_USER` was trusted for data made by a program that ignored that variable.
    #[test]
    fn existing_data_say_who_their_superuser_is() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data");
        fs::create_dir(&data_dir).unwrap();
        fs::write(data_dir.join("PG_VERSION"), "17").unwrap();
        let file = dir.path().join(FILE_NAME);
        let password = "generated for postgres";
        let damaged = format!(r#"{{"superuser":"{password}","superuser_name":"app"}}"#);
        let there = |names: &[&str]| {
            let stored = postgres_protocol::password::scram_sha_256(b"given");
            let all = names
                .iter()
                .map(|name| (name.to_string(), Some(Secret::new(&stored))));
            Superusers::new(all.collect())
        };
        let found = |variables: &[(&str, &str)], names: &[&str]| {
            fs::write(&file, &damaged).unwrap();
            let mut config = config(&data_dir, variables);
            complete(&mut config, there(names).as_ref()).unwrap();
            let kept = read(&file).unwrap().unwrap();
            let superuser = config.postgresql.authentication.superuser;
            let name = superuser.username.unwrap();
            assert!(kept[SUPERUSER_NAME_KEY] == name.as_str() || names.is_empty());
            (name, superuser.password.unwrap().expose().to_owned())
        };
        let pair = |name: &str, password: &str| (name.to_owned(), password.to_owned());
        let variables = [("POSTGRES_USER", "app"), ("POSTGRES_PASSWORD", "secret")];
        for variables in [&variables[..], &variables[..1], &variables[1..], &[]] {
            assert_eq!(found(variables, &["postgres"]), pair("postgres", password));
        }
        // The user has changed the password and gives the new one.
        let changed = [("POSTGRES_PASSWORD", "given")];
        assert_eq!(found(&changed, &["postgres"]), pair("postgres", "given"));
        // A recorded name is used if that superuser exists, and a configured name is always used.
        assert_eq!(found(&[], &["me", "app"]).0, "app");
        assert_eq!(found(&[], &["me", "postgres"]).0, "postgres");
        let chosen = [("PATRONI_SUPERUSER_USERNAME", "other")];
        let mut config = config(&data_dir, &chosen);
        complete(&mut config, there(&["postgres"]).as_ref()).unwrap();
        let superuser = config.postgresql.authentication.superuser;
        assert_eq!(superuser.username.as_deref(), Some("other"));
    }

    #[test]
    fn what_others_may_have_written_is_not_believed() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data");
        let file = dir.path().join(FILE_NAME);
        complete(&mut config(&data_dir, &[]), None).unwrap();
        let refusal = || {
            let refused = complete(&mut config(&data_dir, &[]), None);
            refused.err().map(|error| error.to_string())
        };
        let open = |mode: u32| fs::set_permissions(&file, fs::Permissions::from_mode(mode));
        assert_eq!(refusal(), None);
        open(0o660).unwrap();
        assert_eq!(refusal(), None, "the group is this process's own");
        open(0o777).unwrap();
        assert_eq!(refusal(), None);
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
        let found = fs::metadata(&file).unwrap();
        check_author(&file, &found).unwrap();
        // Only root can create a file that belongs to another user.
        if rustix::process::geteuid().is_root() {
            std::os::unix::fs::chown(&file, Some(12345), None).unwrap();
            let why = refusal().unwrap();
            assert!(why.contains("it belongs to user 12345"), "{why}");
            // Root continues as the directory's owner, so that user's file is accepted.
            std::os::unix::fs::chown(dir.path(), Some(12345), None).unwrap();
            assert_eq!(refusal(), None);
        }
    }

    #[test]
    fn what_is_asked_for_later_is_added() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data");
        let mut first = config(&data_dir, &[]);
        complete(&mut first, None).unwrap();
        let mut second = config(&data_dir, &[("PATRONI_APPLICATION_USERNAME", "shop")]);
        assert!(matches!(
            complete(&mut second, None).unwrap(),
            Origin::Made(_)
        ));
        assert_eq!(passwords(&second), passwords(&first));
        let application = second.bootstrap.application.unwrap();
        assert_eq!(application.password.unwrap().expose().len(), 32);
    }

    /// With `docker run -v x:/var/lib/postgresql/data`, the files beside the data directory are lost with the container.
    #[test]
    fn the_data_alone_is_enough_to_find_its_passwords_and_its_members_name() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data");
        let of_container = |host: &str| {
            let variables = [
                ("PATRONI_SCOPE", "s"),
                ("PATRONI_POSTGRESQL_DATA_DIR", data_dir.to_str().unwrap()),
                ("HOWDAH_CONTAINER", "yes"),
            ];
            let mut environment = FakeEnvironment::new(&variables);
            environment.host = Some(host.to_owned());
            let kept = places(&data_dir).map(|path| (path.clone(), fs::read_to_string(path)));
            let kept = kept
                .into_iter()
                .filter_map(|(path, text)| Some((path, text.ok()?)));
            environment.files.extend(kept);
            let mut config = Config::load(None, &environment).unwrap().config;
            complete(&mut config, None).unwrap();
            config
        };
        let first = of_container("0123456789ab");
        assert_eq!(first.name.as_str(), "0123456789ab");
        fs::create_dir_all(data_dir.join(COPY_DIR)).unwrap();
        keep_with_data(&data_dir).unwrap();
        fs::remove_file(dir.path().join(FILE_NAME)).unwrap();
        let second = of_container("ba9876543210");
        assert_eq!(second.name, first.name);
        assert_eq!(passwords(&second), passwords(&first));
        // A host name that the user chose takes precedence.
        assert_eq!(of_container("pg1").name.as_str(), "pg1");
    }

    #[test]
    fn data_that_was_made_to_be_kept_is_not_thrown_away() {
        let dir = tempfile::tempdir().unwrap();
        let fill = |data_dir: &Path| {
            fs::create_dir(data_dir).unwrap();
            fs::write(data_dir.join("PG_VERSION"), "17").unwrap();
        };
        let throwaway = [("PATRONI_THROWAWAY", "on")];
        let (kept, other) = (dir.path().join("1/data"), dir.path().join("2/data"));
        complete(&mut config(&kept, &[]), None).unwrap();
        fill(&kept);
        let refused = complete(&mut config(&kept, &throwaway), None);
        assert!(matches!(refused, Err(SecretsError::NotThrowaway(_))));
        complete(&mut config(&other, &throwaway), None).unwrap();
        fill(&other);
        complete(&mut config(&other, &throwaway), None).unwrap();
    }

    #[test]
    fn nothing_is_written_when_all_is_given() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data");
        let mut config = config(
            &data_dir,
            &[
                ("PATRONI_SUPERUSER_PASSWORD", "a"),
                ("PATRONI_REPLICATION_PASSWORD", "b"),
            ],
        );
        assert_eq!(complete(&mut config, None).unwrap(), Origin::Given);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
