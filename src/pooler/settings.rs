//! PgBouncer's configuration file, and the file with the password of the role that looks up users.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

use crate::config::{HostPort, Pooler, Secret};
use crate::postgres::pooler::{AUTH_QUERY, ROLE};

/// Defaults that the user's parameters override.
const DEFAULT_PARAMETERS: [(&str, &str); 7] = [
    ("pool_mode", "transaction"),
    // Without this, the statements that drivers prepare fail in transaction mode.
    ("max_prepared_statements", "200"),
    // pgjdbc sends this parameter, and the server's own value works for it.
    ("ignore_startup_parameters", "extra_float_digits"),
    // The router holds a connection until there is a server, so a failed one can be retried soon.
    ("server_login_retry", "1"),
    ("log_connections", "0"),
    ("log_disconnections", "0"),
    ("log_stats", "0"),
];

/// How much PgBouncer's `server_connect_timeout` exceeds the time for which the router lets a connection wait.
const CONNECT_TIMEOUT_MARGIN: Duration = Duration::from_secs(5);

/// How long clients wait for a server by PgBouncer's default (`query_wait_timeout`).
const CLIENT_WAIT: Duration = Duration::from_secs(120);

/// How long the router lets a connection of the pooler wait for a primary, if it lets others wait for `wait`. After a refusal, PgBouncer would
/// disconnect its clients instead of letting them wait.
pub(crate) fn server_wait(wait: Duration) -> Duration {
    wait.max(CLIENT_WAIT)
}

/// Settings that PgBouncer reads only at start-up.
const RESTART_ONLY_PARAMETERS: [&str; 14] = [
    "disable_pqexec",
    "job_name",
    "listen_addr",
    "listen_backlog",
    "listen_port",
    "pkt_buf",
    "resolv_conf",
    "service_name",
    "so_reuseport",
    "track_extra_parameters",
    "unix_socket_dir",
    "unix_socket_group",
    "unix_socket_mode",
    "user",
];

/// The settings with which PgBouncer is to run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Settings {
    listen: HostPort,
    /// The database in which users are looked up. PgBouncer also serves it under the name of the look-up role.
    database: String,
    all: BTreeMap<String, String>,
    password: Secret,
    /// When each file that a setting names was last changed. Certificates are renewed in place.
    changed: Vec<Option<SystemTime>>,
}

impl Settings {
    /// Returns `None` if no pooler is configured. `database` is where users are looked up. `wait` is how long the router lets a connection wait.
    pub(super) fn new(
        pooler: &Pooler,
        database: &str,
        wait: Duration,
        password: Secret,
    ) -> Option<Settings> {
        let listen = pooler.listen.clone()?;
        let host = match listen.host.as_str() {
            "" => "*",
            host => host,
        };
        let mut all: BTreeMap<String, String> = (DEFAULT_PARAMETERS.iter())
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        let time_limit = (server_wait(wait) + CONNECT_TIMEOUT_MARGIN)
            .as_secs()
            .to_string();
        all.insert("server_connect_timeout".to_owned(), time_limit);
        all.extend(pooler.parameters.clone());
        all.extend(
            [
                ("listen_addr", host.to_owned()),
                ("listen_port", listen.port.unwrap_or(6432).to_string()),
                ("default_pool_size", pooler.size.to_string()),
                ("max_client_conn", pooler.max_connections.to_string()),
                ("auth_user", ROLE.to_owned()),
                ("auth_dbname", ROLE.to_owned()),
                ("auth_query", AUTH_QUERY.to_owned()),
            ]
            .map(|(name, value)| (name.to_owned(), value)),
        );
        let files = all.iter().filter(|(name, _)| name.ends_with("_file"));
        let changed =
            files.map(|(_, path)| std::fs::metadata(path).and_then(|it| it.modified()).ok());
        Some(Settings {
            changed: changed.collect(),
            listen,
            database: database.to_owned(),
            all,
            password,
        })
    }

    /// The address on which PgBouncer listens for clients.
    pub(super) fn listen(&self) -> &HostPort {
        &self.listen
    }

    /// Whether sessions share connections, so that nothing of a session outlives its transaction.
    pub(super) fn shares_sessions(&self) -> bool {
        self.all["pool_mode"] != "session"
    }

    /// Whether PgBouncer must be restarted to change from `before` to these settings.
    pub(super) fn need_restart(&self, before: &Settings) -> bool {
        (RESTART_ONLY_PARAMETERS.iter()).any(|name| self.all.get(*name) != before.all.get(*name))
    }

    /// The password with which PgBouncer logs in to look up users.
    pub(super) fn password(&self) -> &Secret {
        &self.password
    }

    pub(super) fn with_password(&self, password: &Secret) -> Settings {
        Settings {
            password: password.clone(),
            ..self.clone()
        }
    }

    /// The console's commands that set the limits on server connections to these settings.
    pub(super) fn limits(&self) -> [String; 2] {
        ["default_pool_size", "max_db_connections"].map(|name| {
            let value = self.all.get(name).map_or("0", String::as_str);
            format!("SET {name} = {value}")
        })
    }

    /// The same settings for a PgBouncer that listens only on its Unix socket.
    pub(super) fn unreachable(&self) -> Settings {
        let mut settings = self.clone();
        settings.all.insert("listen_addr".to_owned(), String::new());
        settings
    }

    /// Renders the configuration file. `home` is the directory of PgBouncer's files and socket. `server` is the router's listener for PgBouncer.
    pub(super) fn configuration(&self, home: &Path, server: SocketAddr) -> String {
        let (home, host, port) = (home.display(), server.ip(), server.port());
        let database = self.database.replace('\'', "''");
        let mut text = format!(
            "[databases]\n{ROLE} = host={host} port={port} dbname='{database}' min_pool_size=1\n* = host={host} port={port}\n\n[pgbouncer]\nunix_socket_dir = {home}\nauth_file = {home}/{AUTH_FILE}\n"
        );
        for (name, value) in &self.all {
            text.push_str(&format!("{name} = {value}\n"));
        }
        text
    }

    /// Renders the `auth_file`. Users that it does not list are looked up in the database.
    pub(super) fn users(&self) -> String {
        let password = self.password.expose().replace('"', "\"\"");
        format!("\"{ROLE}\" \"{password}\"\n")
    }
}

/// The name of the `auth_file`.
pub(super) const AUTH_FILE: &str = "users.txt";

#[cfg(test)]
mod tests {
    use super::*;

    fn pooler() -> Pooler {
        Pooler {
            listen: "*:6432".parse().ok(),
            password: None,
            size: 7,
            max_connections: 300,
            parameters: BTreeMap::new(),
        }
    }

    fn settings(pooler: &Pooler) -> Settings {
        let password = Secret::new("a \"b\" 'c'");
        Settings::new(pooler, "postgres", Duration::from_secs(20), password).unwrap()
    }

    #[test]
    fn the_files_say_what_was_asked_for() {
        let mut pooler = pooler();
        let given = [("pool_mode", "session"), ("verbose", "1")];
        pooler.parameters = (given.iter())
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        let settings = settings(&pooler);
        let server = "127.0.0.1:4711".parse().unwrap();
        let text = settings.configuration(Path::new("/run/p"), server);
        let (databases, rest) = text.split_once("\n\n").unwrap();
        let server = "host=127.0.0.1 port=4711";
        let wanted = format!(
            "[databases]\nhowdah_pooler = {server} dbname='postgres' min_pool_size=1\n* = {server}"
        );
        assert_eq!(databases, wanted);
        for line in [
            "unix_socket_dir = /run/p",
            "auth_file = /run/p/users.txt",
            "auth_dbname = howdah_pooler",
            "default_pool_size = 7",
            "listen_addr = *",
            "listen_port = 6432",
            "max_client_conn = 300",
            "max_prepared_statements = 200",
            "pool_mode = session",
            "server_connect_timeout = 125",
            "verbose = 1",
        ] {
            assert_eq!(
                rest.lines().filter(|it| *it == line).count(),
                1,
                "{line}: {text}"
            );
        }
        assert!(!settings.shares_sessions());
        assert_eq!(settings.users(), "\"howdah_pooler\" \"a \"\"b\"\" 'c'\"\n");
        pooler.listen = None;
        let none = Settings::new(&pooler, "postgres", Duration::ZERO, Secret::new(""));
        assert_eq!(none, None);
    }

    #[test]
    fn only_some_changes_cost_the_clients_their_sessions() {
        let mut pooler = pooler();
        let before = settings(&pooler);
        pooler.size = 8;
        (pooler.parameters).insert("query_wait_timeout".to_owned(), "9".to_owned());
        let after = settings(&pooler);
        assert!(after != before && !after.need_restart(&before));
        pooler.listen = "*:6433".parse().ok();
        assert!(settings(&pooler).need_restart(&after));
    }
}
