//! PgBouncer's configuration file, and the file with the password of the role that looks up users.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

use howdah_config::value::parse_bool;
use howdah_config::{HostPort, Pooler};
use howdah_core::secret::Secret;
use howdah_postgres::upkeep::pooler::{AUTH_QUERY, ROLE};
use howdah_support::silent_peers::Keepalive;

use super::access::KEY;
use super::reset;
use super::rules::Translation;
use super::servers::Listeners;
use super::share::{LOOKUP_POOL_SIZE, Usage};

/// Defaults that the user's parameters override.
const DEFAULT_PARAMETERS: [(&str, &str); 6] = [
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

const MAX_PEER_ID: u32 = 16383;

const KEEPALIVE_PARAMETERS: [&str; 3] = ["tcp_keepidle", "tcp_keepintvl", "tcp_keepcnt"];

/// The setting with which PgBouncer resets a server connection after every transaction.
const RESET_ALWAYS: &str = "server_reset_query_always";

/// What the settings depend on, besides the configuration. The default is for a PgBouncer that no application uses.
#[derive(Debug, Clone, Default)]
pub(super) struct Circumstances {
    /// Both the server and PgBouncer can keep a client's `search_path`.
    pub(super) tracks_search_path: bool,
    /// PgBouncer keeps parameters whose changes the server does not report.
    pub(super) misses_resets: bool,
    /// Users are looked up in the database that the cluster has for this, and not in the agent's.
    pub(super) uses_lookup_database: bool,
    pub(super) usage: Usage,
    /// The roles' connection limits, or 0 for one that has been lifted.
    pub(super) role_limits: BTreeMap<String, u32>,
    /// PgBouncer can keep to those.
    pub(super) limits_roles: bool,
}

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

/// Settings that follow the use of the server's connections.
const LOAD_PARAMETERS: [&str; 3] = [
    "default_pool_size",
    "server_idle_timeout",
    "server_lifetime",
];

/// The settings with which PgBouncer is to run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PgBouncerSettings {
    listen: HostPort,
    /// The database in which users are looked up. PgBouncer also serves it under the name of the look-up role.
    database: String,
    all: BTreeMap<String, String>,
    password: Secret,
    /// The decrypted key, which takes the place of the configured file.
    key: Option<Secret>,
    shares_sessions: bool,
    rules: Translation,
    /// The hosts of all members' poolers, by their `peer_id`.
    peers: BTreeMap<u32, String>,
    /// With these, a role's further clients wait for a connection instead of being refused by the server.
    role_limits: BTreeMap<String, u32>,
    /// When each file that a setting names was last changed. Certificates are renewed in place.
    changed: Vec<Option<SystemTime>>,
}

impl PgBouncerSettings {
    /// Returns `None` if no pooler is configured. `database` is the agent's. `wait` is how long the router lets a connection wait.
    pub(super) fn new(
        pooler: &Pooler,
        database: &str,
        wait: Duration,
        password: Secret,
        circumstances: &Circumstances,
    ) -> Option<PgBouncerSettings> {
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
        all.extend(
            KEEPALIVE_PARAMETERS
                .map(str::to_owned)
                .into_iter()
                .zip(Keepalive::OF_CLIENTS.values()),
        );
        all.extend(pooler.parameters.clone());
        let shares_sessions = !pooler.is_session_mode();
        let size = circumstances.usage.share(pooler).pool_size();
        let reset = reset::query(shares_sessions, circumstances.misses_resets);
        for (applies, name, value) in [
            (shares_sessions, RESET_ALWAYS, "1"),
            (
                shares_sessions || circumstances.misses_resets,
                "server_reset_query",
                &*reset,
            ),
            (
                circumstances.tracks_search_path,
                "track_extra_parameters",
                "IntervalStyle, search_path",
            ),
            // More pools than connections have to take turns, also those that are never idle.
            (size.is_none(), "server_lifetime", "5"),
            (size.is_none(), "server_idle_timeout", "1"),
            // A connection that its client has left may be wanted by another pool, or by another member's pooler.
            (!shares_sessions, "server_idle_timeout", "5"),
            // Idle connections count towards a role's limit, and would lock it out of the other ports.
            (
                circumstances.role_limits.values().any(|it| *it > 0),
                "server_idle_timeout",
                "5",
            ),
        ] {
            if applies {
                all.entry(name.to_owned())
                    .or_insert_with(|| value.to_owned());
            }
        }
        let size = size.unwrap_or(1);
        all.extend(
            [
                ("listen_addr", host.to_owned()),
                ("listen_port", listen.port.unwrap_or(6432).to_string()),
                ("default_pool_size", size.to_string()),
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
        Some(PgBouncerSettings {
            changed: changed.collect(),
            listen,
            database: match circumstances.uses_lookup_database {
                true => ROLE.to_owned(),
                false => database.to_owned(),
            },
            all,
            password,
            key: None,
            rules: Translation::default(),
            peers: BTreeMap::new(),
            role_limits: match circumstances.limits_roles {
                true => circumstances.role_limits.clone(),
                false => BTreeMap::new(),
            },
            shares_sessions,
        })
    }

    /// Lets PgBouncer pass a cancel request on to the member that has the session, because a load balancer may send it to any.
    pub(super) fn among(mut self, members: &[String], own: &str) -> PgBouncerSettings {
        // Members with different lists agree on these numbers, as they must during a change of the list.
        let id = |host: &str| crc32c::crc32c(host.as_bytes()) % MAX_PEER_ID + 1;
        if members.len() > 1 && !self.all.contains_key("peer_id") {
            self.all.insert("peer_id".to_owned(), id(own).to_string());
            self.peers = members
                .iter()
                .map(|host| (id(host), host.clone()))
                .collect();
        }
        self
    }

    /// Whether what one client leaves on a server connection reaches the next.
    pub(super) fn leaks_sessions(&self) -> bool {
        let resets = self
            .all
            .get(RESET_ALWAYS)
            .and_then(|it| parse_bool(&it.as_str().into()));
        self.shares_sessions()
            && (resets != Some(true) || self.all["server_reset_query"].is_empty())
    }

    /// The keepalive settings for clients, unless they are off or left to the operating system.
    pub(super) fn keepalive(&self) -> Option<Keepalive> {
        let [idle, interval, count] = KEEPALIVE_PARAMETERS.map(|name| self.all[name].parse().ok());
        let is_on = self.all.get("tcp_keepalive").is_none_or(|it| it != "0");
        Keepalive::read(idle?, interval?, count?).filter(|_| is_on)
    }

    pub(super) fn key(&self) -> Option<&Secret> {
        self.key.as_ref()
    }

    pub(super) fn with_key(self, key: Option<Secret>) -> PgBouncerSettings {
        PgBouncerSettings { key, ..self }
    }

    pub(super) fn rules(&self) -> &Translation {
        &self.rules
    }

    pub(super) fn with_rules(mut self, rules: Translation) -> PgBouncerSettings {
        if rules.text.is_some() {
            self.all.insert("auth_type".to_owned(), "hba".to_owned());
            self.all.remove("auth_hba_file");
        }
        PgBouncerSettings { rules, ..self }
    }

    /// The address on which PgBouncer listens for clients.
    pub(super) fn listen(&self) -> &HostPort {
        &self.listen
    }

    /// Whether sessions share connections, so that nothing of a session outlives its transaction.
    pub(super) fn shares_sessions(&self) -> bool {
        self.shares_sessions
    }

    /// Whether PgBouncer must be restarted to change from `before` to these settings.
    pub(super) fn need_restart(&self, before: &PgBouncerSettings) -> bool {
        (RESTART_ONLY_PARAMETERS.iter()).any(|name| self.all.get(*name) != before.all.get(*name))
    }

    /// The changes since `before`, unless one is not due to the load. A parameter without a value goes back to PgBouncer's default.
    pub(super) fn load_changes(
        &self,
        before: &PgBouncerSettings,
    ) -> Option<Vec<(&str, Option<&str>)>> {
        let rest = |settings: &PgBouncerSettings| {
            let mut rest = settings.clone();
            rest.all
                .retain(|name, _| !LOAD_PARAMETERS.contains(&name.as_str()));
            rest
        };
        let changed = LOAD_PARAMETERS
            .into_iter()
            .filter(|name| self.all.get(*name) != before.all.get(*name));
        let changes = changed.map(|name| (name, self.all.get(name).map(String::as_str)));
        (rest(self) == rest(before)).then(|| changes.collect())
    }

    /// The password with which PgBouncer logs in to look up users.
    pub(super) fn password(&self) -> &Secret {
        &self.password
    }

    pub(super) fn with_password(&self, password: &Secret) -> PgBouncerSettings {
        PgBouncerSettings {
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
    pub(super) fn unreachable(&self) -> PgBouncerSettings {
        let mut settings = self.clone();
        settings.all.insert("listen_addr".to_owned(), String::new());
        settings
    }

    /// Renders the configuration file. `home` is the directory of PgBouncer's files and socket.
    pub(super) fn configuration(&self, home: &Path, server: Listeners) -> String {
        let (home, host) = (home.display(), server.applications.ip());
        let (port, lookups) = (server.applications.port(), server.lookups.port());
        let database = self.database.replace('\'', "''");
        let mut text = format!(
            "[databases]\n{ROLE} = host={host} port={lookups} dbname='{database}' pool_mode=transaction pool_size={LOOKUP_POOL_SIZE} min_pool_size=1\n* = host={host} port={port}\n\n[pgbouncer]\nunix_socket_dir = {home}\nauth_file = {home}/{AUTH_FILE}\n"
        );
        for (name, value) in &self.all {
            text.push_str(&match self.key.is_some() && name == KEY {
                true => format!("{name} = {home}/{KEY_FILE}\n"),
                false => format!("{name} = {value}\n"),
            });
        }
        if self.rules.text.is_some() {
            text.push_str(&format!("auth_hba_file = {home}/{RULES_FILE}\n"));
        }
        if !self.role_limits.is_empty() {
            text.push_str("\n[users]\n");
        }
        for (role, limit) in &self.role_limits {
            text.push_str(&format!("{role} = max_user_connections={limit}\n"));
        }
        if !self.peers.is_empty() {
            text.push_str("\n[peers]\n");
        }
        for (id, host) in &self.peers {
            text.push_str(&format!(
                "{id} = host={host} port={}\n",
                self.all["listen_port"]
            ));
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
/// The name of the `auth_hba_file`.
pub(super) const RULES_FILE: &str = "hba.conf";
/// The name of the file with the decrypted key.
pub(super) const KEY_FILE: &str = "server.key";

#[cfg(test)]
mod tests {
    use super::*;

    fn pooler() -> Pooler {
        Pooler {
            listen: "*:6432".parse().ok(),
            password: None,
            size: 7,
            is_size_given: true,
            max_connections: 300,
            parameters: BTreeMap::new(),
        }
    }

    fn settings(pooler: &Pooler) -> PgBouncerSettings {
        settings_in(pooler, &Circumstances::default())
    }

    fn settings_in(pooler: &Pooler, circumstances: &Circumstances) -> PgBouncerSettings {
        let (wait, password) = (Duration::from_secs(20), Secret::new("a \"b\" 'c'"));
        PgBouncerSettings::new(pooler, "postgres", wait, password, circumstances).unwrap()
    }

    #[test]
    fn shared_connections_are_reset_unless_the_user_declines() {
        let leaks = |given: &[(&str, &str)]| {
            let mut pooler = pooler();
            let given = [("pool_mode", "transaction")].iter().chain(given);
            pooler.parameters = given.map(|it| (it.0.to_owned(), it.1.to_owned())).collect();
            settings(&pooler).leaks_sessions()
        };
        assert!(!leaks(&[]));
        assert!(leaks(&[(RESET_ALWAYS, "0")]));
        assert!(leaks(&[("server_reset_query", "")]));
        assert!(!leaks(&[("pool_mode", "session"), (RESET_ALWAYS, "0")]));
    }

    #[test]
    fn the_files_say_what_was_asked_for() {
        let mut pooler = pooler();
        let given = [("verbose", "1")];
        pooler.parameters = (given.iter())
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        let settings = settings(&pooler);
        let server = Listeners {
            applications: "127.0.0.1:4711".parse().unwrap(),
            lookups: "127.0.0.1:4712".parse().unwrap(),
        };
        let text = settings.configuration(Path::new("/run/p"), server);
        let (databases, rest) = text.split_once("\n\n").unwrap();
        let wanted = "[databases]\nhowdah_pooler = host=127.0.0.1 port=4712 dbname='postgres' pool_mode=transaction pool_size=2 min_pool_size=1\n* = host=127.0.0.1 port=4711";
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
        let trial = Circumstances::default();
        let none =
            PgBouncerSettings::new(&pooler, "postgres", Duration::ZERO, Secret::new(""), &trial);
        assert_eq!(none, None);
    }

    #[test]
    fn only_a_change_that_follows_the_load_needs_no_reload() {
        let mut pooler = pooler();
        let before = settings(&pooler);
        pooler.size = 8;
        let changes = vec![("default_pool_size", Some("8"))];
        assert_eq!(settings(&pooler).load_changes(&before), Some(changes));
        pooler.max_connections += 1;
        assert_eq!(settings(&pooler).load_changes(&before), None);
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
