//! The section `postgresql`: the local server and its users.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use howdah_core::secret::Secret;
use sha2::{Digest as _, Sha256};

use super::connect_address;
use crate::reader::Reader;
use crate::{HostPort, Listen, env, parent_of, variables};

/// One user of PostgreSQL (§3.3).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Credentials {
    /// The user name, or `None` for libpq's default.
    pub username: Option<String>,
    pub password: Option<Secret>,
    /// Other connection options by libpq's name: `sslmode`, `sslcert`, …. The code that writes them leaves out those that a version does not support.
    pub options: BTreeMap<String, String>,
    pub sslpassword: Option<Secret>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Authentication {
    pub superuser: Credentials,
    pub replication: Credentials,
    /// The user for pg_rewind, or `None` to use the superuser.
    pub rewind: Option<Credentials>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Callbacks {
    pub on_start: Option<String>,
    pub on_stop: Option<String>,
    pub on_restart: Option<String>,
    pub on_reload: Option<String>,
    pub on_role_change: Option<String>,
}

/// What is local to this node's PostgreSQL. Settings that dynamic configuration can change too are in
/// [`super::super::Config::local`] and come out of `effective`.
#[derive(Debug, Clone, PartialEq)]
pub struct LocalPostgres {
    /// Where PostgreSQL listens.
    pub listen: Listen,
    /// The address at which others reach PostgreSQL.
    pub connect_address: HostPort,
    /// The address of a proxy in front of PostgreSQL.
    pub proxy_address: Option<HostPort>,
    pub data_dir: PathBuf,
    /// Directory of the configuration files.
    pub config_dir: PathBuf,
    /// Where this host has the binaries, for when no configuration sets `bin_dir`. `None` means `PATH`.
    pub host_bin_dir: Option<PathBuf>,
    /// The directory of the binaries for data of another major version than `bin_dir` serves. It is not configured: the agent finds it.
    pub programs: Option<PathBuf>,
    pub pgpass: PathBuf,
    /// Patroni's default password file, unless `postgresql.pgpass` is set.
    pub shared_pgpass: Option<PathBuf>,
    pub authentication: Authentication,
    /// Whether `secrets` should generate the passwords that are missing.
    pub generate_passwords: bool,
}

impl LocalPostgres {
    /// The directory that holds the data directory; the embedded store and generated passwords live there too.
    #[must_use]
    pub(crate) fn parent_dir(&self) -> PathBuf {
        parent_of(&self.data_dir)
    }
}

/// Makes a path absolute, so that a later change of the working directory does not affect it. A trailing slash is dropped, because it would hide
/// that the path is a link.
fn absolute(path: PathBuf) -> PathBuf {
    let path = std::path::absolute(&path).unwrap_or(path);
    path.components().collect()
}

pub(super) fn credentials(reader: &mut Reader<'_>, key: &str) -> Credentials {
    let mut options = BTreeMap::new();
    for (option, _) in variables::CONNECTION_OPTIONS {
        if option != "sslpassword"
            && let Some(text) = reader.text(&format!("{key}.{option}"))
        {
            options.insert(option.to_owned(), text);
        }
    }
    Credentials {
        username: reader.text(&format!("{key}.username")),
        password: reader.secret(&format!("{key}.password")),
        sslpassword: reader.secret(&format!("{key}.sslpassword")),
        options,
    }
}

/// Reads the users, in the current form or the legacy one (§2.4): `postgresql.{superuser,replication,pg_rewind}`.
pub(super) fn authentication(reader: &mut Reader<'_>) -> Authentication {
    let old = !reader.is_given("postgresql.authentication")
        && ["superuser", "replication", "pg_rewind"]
            .iter()
            .any(|user| reader.is_given(&format!("postgresql.{user}")));
    if old {
        let superuser = if reader.is_given("postgresql.superuser") {
            "postgresql.superuser"
        } else {
            "postgresql.pg_rewind"
        };
        return Authentication {
            superuser: credentials(reader, superuser),
            replication: credentials(reader, "postgresql.replication"),
            rewind: None,
        };
    }
    let key = "postgresql.authentication";
    let superuser = if !reader.is_given(&format!("{key}.superuser"))
        && reader.is_given("postgresql.pg_rewind")
    {
        "postgresql.pg_rewind".to_owned()
    } else {
        format!("{key}.superuser")
    };
    let rewind = reader
        .is_given(&format!("{key}.rewind"))
        .then(|| credentials(reader, &format!("{key}.rewind")));
    Authentication {
        superuser: credentials(reader, &superuser),
        replication: credentials(reader, &format!("{key}.replication")),
        rewind,
    }
}

/// The default path of the password file. Each data directory has its own, because members of several clusters may share a user's home, and each
/// replaces the whole file.
fn own_password_file(home: Option<&str>, data_dir: &Path) -> PathBuf {
    let digest: [u8; 32] = Sha256::digest(data_dir.as_os_str().as_encoded_bytes()).into();
    let place = home.map_or_else(|| parent_of(data_dir), PathBuf::from);
    place.join(format!("pgpass-{}", hex::encode(&digest[..4])))
}

pub(super) fn postgres(
    reader: &mut Reader<'_>,
    host: &super::super::Host,
) -> Option<LocalPostgres> {
    let own = host.listen.clone();
    let own = own.filter(|_| !reader.is_given("postgresql.listen"));
    let listen = own.or_else(|| {
        let text = reader.text("postgresql.listen")?;
        reader.accept("postgresql.listen", text.parse())
    });
    let connect = listen.as_ref().and_then(|listen| {
        let first = listen.addresses.first().cloned().unwrap_or_default();
        connect_address(
            reader,
            "postgresql.connect_address",
            &first,
            listen.port,
            host,
        )
    });
    let proxy_address = reader.address("postgresql.proxy_address");
    let data_dir = reader.path("postgresql.data_dir");
    let default = host.pgdata.as_deref().unwrap_or(env::DATA_DIR);
    let data_dir = absolute(data_dir.unwrap_or_else(|| default.into()));
    for key in super::super::dynamic::PARAMETER_KEYS {
        let key = format!("postgresql.{key}");
        if reader
            .get(&key)
            .is_some_and(|parameters| !parameters.is_object())
        {
            reader.fault(&key, format!("{key} is not a dictionary"));
        }
    }
    // These are only checked here. They get their types once the dynamic configuration is known.
    reader.text("postgresql.config_base_name");
    reader.path("postgresql.bin_dir");
    reader.text_map("postgresql.bin_name");
    reader.text("postgresql.database");
    let extensions = reader.texts("postgresql.extensions").unwrap_or_default();
    for complaint in super::super::extensions::read(&extensions.into()).1 {
        reader.fault("postgresql.extensions", complaint);
    }
    for option in ["use_unix_socket", "use_unix_socket_repl", "use_pg_rewind"] {
        reader.boolean(&format!("postgresql.{option}"));
    }
    Some(LocalPostgres {
        listen: listen?,
        connect_address: connect?,
        proxy_address,
        config_dir: reader
            .path("postgresql.config_dir")
            .map_or_else(|| data_dir.clone(), absolute),
        host_bin_dir: host.bin_dir.clone(),
        programs: None,
        shared_pgpass: (!reader.is_given("postgresql.pgpass"))
            .then(|| own_password_file(host.home.as_deref(), &data_dir).with_file_name("pgpass")),
        pgpass: reader
            .path("postgresql.pgpass")
            .unwrap_or_else(|| own_password_file(host.home.as_deref(), &data_dir)),
        authentication: authentication(reader),
        generate_passwords: false,
        data_dir,
    })
}
