//! The local PostgreSQL: its processes, its files, and the few statements the agent runs in it (spec/postgres-management.md).
//!
//! [`process`] runs and watches programs, [`files`] writes the server's settings, [`directory`] manages the data directory, and [`wal`] handles the
//! archive and slots. The other modules build on these: they connect to, start and stop the server, and create, clone and rewind a cluster. They wait
//! for events (pidfd, inotify, changes of the control file), never for a tool that polls.
//!
//! This module makes no decisions, reads no settings from the environment, and does not talk to the store. It needs almost no locks, because
//! its functions are called by the agent's single job and by its observation.

pub mod access;
mod client;
pub mod comparison;
pub mod control;
pub mod creation;
pub mod declared;
pub mod directory;
pub mod files;
pub mod inspection;
pub mod loader;
pub mod operations;
pub mod process;
pub mod promote;
#[cfg(test)]
mod properties;
pub mod protocol;
pub mod rewind;
pub mod server;
pub mod sql;
#[cfg(test)]
mod test_hooks;
pub mod upgrade;
pub mod upkeep;
pub mod wal;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use howdah_core::secret::Secret;

/// Another cluster's server, and how to log in to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceLogin {
    pub upstream: files::conninfo::Upstream,
    pub credentials: Credentials,
}

/// The configuration that is needed to run this node's PostgreSQL and to write its files.
///
/// Paths are absolute. Everything here is local to the node; GUCs and recovery settings come separately.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// `postgresql.data_dir`.
    pub data_dir: PathBuf,
    /// `postgresql.config_dir`; the data directory unless configured.
    pub config_dir: PathBuf,
    /// `postgresql.config_base_name`: the stem of `postgresql.conf`.
    pub config_base_name: String,
    /// `postgresql.bin_dir`, or `None` to look the tools up in `PATH`.
    pub bin_dir: Option<PathBuf>,
    /// `postgresql.bin_name`: maps a tool's standard name to its name on this host.
    pub bin_name: BTreeMap<String, String>,
    /// `postgresql.listen`: addresses, in order.
    pub listen_addresses: Vec<String>,
    /// `postgresql.listen`: port.
    pub port: u16,
    /// `parameters.unix_socket_directories` as a list, or `None` if it is not set and the server's compiled-in default applies.
    pub unix_socket_directories: Option<Vec<String>>,
    /// `postgresql.use_unix_socket`: superuser connections go through the socket.
    pub use_unix_socket: bool,
    /// `postgresql.use_unix_socket_repl`: local replication connections go through the socket.
    pub use_unix_socket_repl: bool,
    /// `postgresql.database`: the database that the agent connects to.
    pub database: String,
    /// The credentials for administrative connections. Without a user name, the operating system's user is used.
    pub superuser: Credentials,
    pub replication: Credentials,
    /// `authentication.rewind`. The superuser is used instead if this is `None`, and before PostgreSQL 11.
    pub rewind: Option<Credentials>,
    /// The source of a physical move, which has a login and TLS settings of its own.
    pub source: Option<Box<SourceLogin>>,
    /// `postgresql.pgpass`.
    pub pgpass: PathBuf,
    /// The password file that all members of this user share, for scripts. It is kept only if `postgresql.pgpass` is not set.
    pub shared_pgpass: Option<PathBuf>,
    /// `postgresql.krbsrvname`.
    pub krbsrvname: Option<String>,
    /// `postgresql.pg_ctl_timeout`: how long a start may take.
    pub pg_ctl_timeout: Duration,
    /// How long a local connection or a statement may take, if the usual limits do not suit this server.
    pub answer_timeout: Option<Duration>,
}

impl Settings {
    /// `<config_dir>/<config_base_name>.conf`.
    #[must_use]
    pub fn config_file(&self) -> PathBuf {
        self.config_dir
            .join(format!("{}.conf", self.config_base_name))
    }

    /// The credentials for connections that rewind a node or read another node's files (spec §10.2: from 11 on).
    #[must_use]
    pub fn rewind_credentials(&self, version: howdah_core::types::PgVersion) -> &Credentials {
        match &self.rewind {
            Some(rewind) if version.at_least(11) => rewind,
            _ => &self.superuser,
        }
    }

    /// The users that the agent creates and logs in as.
    pub fn users(&self) -> impl Iterator<Item = &Credentials> {
        [&self.superuser, &self.replication]
            .into_iter()
            .chain(&self.rewind)
    }

    /// The source of a physical move, if it has this address.
    #[must_use]
    pub fn source_at(&self, server: &files::conninfo::Upstream) -> Option<&SourceLogin> {
        self.source.as_deref().filter(|it| it.upstream == *server)
    }

    /// The settings for connections to another server.
    #[must_use]
    pub fn towards(&self, server: &files::conninfo::Upstream) -> Cow<'_, Settings> {
        self.source_at(server)
            .map_or(Cow::Borrowed(self), |source| {
                Cow::Owned(Settings {
                    replication: source.credentials.clone(),
                    rewind: Some(source.credentials.clone()),
                    ..self.clone()
                })
            })
    }

    /// The host of local TCP connections, as configured.
    #[must_use]
    pub(crate) fn local_tcp_host(&self) -> &str {
        local_tcp_host(&self.listen_addresses)
    }

    /// Where superuser connections go.
    #[must_use]
    pub fn local_host(&self) -> LocalHost {
        self.pick_local_host(self.use_unix_socket)
    }

    /// Where local replication connections go.
    #[must_use]
    pub fn local_replication_host(&self) -> LocalHost {
        self.pick_local_host(self.use_unix_socket_repl)
    }

    fn pick_local_host(&self, unix: bool) -> LocalHost {
        let tcp = || LocalHost::Tcp(self.local_tcp_host().to_owned());
        if !unix {
            return tcp();
        }
        match &self.unix_socket_directories {
            None => LocalHost::DefaultSocket,
            Some(directories) => directories
                .iter()
                .find(|d| d.starts_with('/'))
                .map_or_else(tcp, |d| LocalHost::Socket(PathBuf::from(d))),
        }
    }
}

impl Settings {
    /// Settings whose data directory and password file do not exist, for the tests of all crates.
    #[doc(hidden)]
    #[must_use]
    pub fn for_tests() -> Settings {
        Settings {
            data_dir: "/nonexistent/data".into(),
            config_dir: "/nonexistent/data".into(),
            config_base_name: "postgresql".to_owned(),
            bin_dir: Some("/usr/lib/postgresql/15/bin".into()),
            bin_name: BTreeMap::new(),
            listen_addresses: vec!["127.0.0.1".to_owned()],
            port: 5432,
            unix_socket_directories: None,
            use_unix_socket: false,
            use_unix_socket_repl: false,
            database: "postgres".to_owned(),
            superuser: Credentials::default(),
            replication: Credentials::default(),
            rewind: None,
            source: None,
            pgpass: "/nonexistent/pgpass".into(),
            shared_pgpass: None,
            krbsrvname: None,
            pg_ctl_timeout: Duration::from_secs(60),
            answer_timeout: None,
        }
    }
}

/// The TCP host for a server that listens on these addresses: `localhost` if one of them covers it, otherwise the first address
/// (spec/configuration.md §3.3, "Connection addresses").
fn local_tcp_host(addresses: &[String]) -> &str {
    const LOCAL_ADDRESSES: [&str; 4] = ["*", "localhost", "0.0.0.0", "127.0.0.1"];
    if addresses
        .iter()
        .any(|a| LOCAL_ADDRESSES.contains(&a.as_str()))
    {
        return "localhost";
    }
    addresses.first().map_or("localhost", String::as_str)
}

/// How to reach the local server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalHost {
    /// TCP to this host name or address.
    Tcp(String),
    /// The socket in this directory.
    Socket(PathBuf),
    /// The socket in the directory the server was built with (`host` omitted in connection strings).
    DefaultSocket,
}

/// One entry of `postgresql.authentication` (spec/configuration.md §3.3). A field is `None` if it is not configured.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    pub username: Option<String>,
    pub password: Option<Secret>,
    pub sslmode: Option<String>,
    pub sslcert: Option<String>,
    pub sslkey: Option<String>,
    pub sslpassword: Option<Secret>,
    pub sslrootcert: Option<String>,
    pub sslcrl: Option<String>,
    pub sslcrldir: Option<String>,
    pub gssencmode: Option<String>,
    pub channel_binding: Option<String>,
    pub sslnegotiation: Option<String>,
}
