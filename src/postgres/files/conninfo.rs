//! Connection strings: building, parsing and comparing them (spec/postgres-management.md §6.2, §6.4).
//!
//! This module is pure. A string contains the password only if a password file cannot: in `primary_conninfo` before PostgreSQL 10, and if the
//! password has a line break.

use std::collections::BTreeMap;
use std::fmt;

use howdah_core::percent;
use howdah_core::secret::Secret;
use howdah_core::types::{Malformed, PgVersion};

use crate::files::render;
use crate::{Credentials, LocalHost};

/// libpq's keywords in the order in which they are written. Of the others, only those in [`VARIABLES`] are written.
const KEYS: [&str; 26] = [
    "service",
    "dbname",
    "user",
    "passfile",
    "password",
    "host",
    "hostaddr",
    "port",
    "sslmode",
    "sslcompression",
    "sslcert",
    "sslkey",
    "sslpassword",
    "sslrootcert",
    "sslcrl",
    "sslcrldir",
    "application_name",
    "krbsrvname",
    "gssencmode",
    "channel_binding",
    "target_session_attrs",
    "sslnegotiation",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_count",
    "tcp_user_timeout",
];

/// The keys added to libpq after 9.3, each with the first version that supports it. Servers and tools reject unknown keys.
const KEY_MIN_VERSIONS: [(&str, u32); 8] = [
    ("passfile", 10),
    ("target_session_attrs", 10),
    ("gssencmode", 12),
    ("tcp_user_timeout", 12),
    ("channel_binding", 13),
    ("sslpassword", 13),
    ("sslcrldir", 14),
    ("sslnegotiation", 17),
];

/// The name of the libpq service whose file holds the secrets that must not appear on a command line.
pub(crate) const SERVICE: &str = "howdah";

/// TCP settings for a tool that may run for hours, so that it detects a vanished server within a minute instead of two hours. They are no shorter
/// because the server waits as long for a silent receiver (`wal_sender_timeout`), and a brief interruption should not abort a copy.
pub const TCP_TIMEOUTS: [(&str, &str); 4] = [
    ("keepalives_idle", "30"),
    ("keepalives_interval", "10"),
    ("keepalives_count", "3"),
    // Without this, unacknowledged data keeps the connection open for a quarter of an hour.
    ("tcp_user_timeout", "60000"),
];

/// Keys whose absence means the same as this value.
const DEFAULTS: [(&str, &str); 4] = [
    ("sslmode", "prefer"),
    ("gssencmode", "prefer"),
    ("channel_binding", "prefer"),
    ("sslnegotiation", "postgres"),
];

/// libpq's variables, each with its keyword, a value that means the default, and the first version that has the keyword. [`DEFAULTS`] are always
/// stated.
const VARIABLES: [(&str, &str, &str, u32); 25] = [
    ("PGHOST", "host", "", 9),
    ("PGHOSTADDR", "hostaddr", "", 9),
    ("PGPORT", "port", "", 9),
    ("PGUSER", "user", "", 9),
    ("PGPASSWORD", "password", "", 9),
    ("PGOPTIONS", "options", "", 9),
    ("PGCONNECT_TIMEOUT", "connect_timeout", "0", 9),
    ("PGREQUIREPEER", "requirepeer", "", 9),
    ("PGKRBSRVNAME", "krbsrvname", "postgres", 9),
    ("PGSSLCOMPRESSION", "sslcompression", "0", 9),
    ("PGSSLCERT", "sslcert", "", 9),
    ("PGSSLKEY", "sslkey", "", 9),
    ("PGSSLROOTCERT", "sslrootcert", "", 9),
    ("PGSSLCRL", "sslcrl", "", 9),
    ("PGTARGETSESSIONATTRS", "target_session_attrs", "any", 10),
    (
        "PGSSLMINPROTOCOLVERSION",
        "ssl_min_protocol_version",
        "TLSv1.2",
        13,
    ),
    (
        "PGSSLMAXPROTOCOLVERSION",
        "ssl_max_protocol_version",
        "",
        13,
    ),
    ("PGSSLCRLDIR", "sslcrldir", "", 14),
    ("PGSSLSNI", "sslsni", "1", 14),
    ("PGREQUIREAUTH", "require_auth", "", 16),
    ("PGSSLCERTMODE", "sslcertmode", "allow", 16),
    ("PGGSSDELEGATION", "gssdelegation", "0", 16),
    ("PGLOADBALANCEHOSTS", "load_balance_hosts", "disable", 16),
    ("PGMINPROTOCOLVERSION", "min_protocol_version", "3.0", 18),
    ("PGMAXPROTOCOLVERSION", "max_protocol_version", "3.0", 18),
];

/// The remote server, from a member's `conn_url` or the `standby_cluster` section.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Upstream {
    /// One or more comma-separated hosts, without brackets around IPv6 addresses. Empty means the default socket.
    pub host: String,
    /// One or more comma-separated ports. Empty means the default.
    pub port: String,
    /// Database, if the address names one.
    pub dbname: Option<String>,
}

impl Upstream {
    /// The local server, as seen from this node.
    #[must_use]
    pub fn local(host: &LocalHost, port: u16) -> Self {
        let host = match host {
            LocalHost::Tcp(name) => name.clone(),
            LocalHost::Socket(directory) => directory.display().to_string(),
            LocalHost::DefaultSocket => String::new(),
        };
        Upstream {
            host,
            port: port.to_string(),
            dbname: None,
        }
    }

    /// Reads a member's `conn_url`: `postgres://[user[:password]@]host[:port][,host[:port]…][/database][?…]`. User and query are ignored.
    ///
    /// # Errors
    /// Fails on another scheme, a missing host, an invalid port or an unclosed bracket.
    pub fn from_url(url: &str) -> Result<Self, Malformed> {
        let err = || Malformed {
            kind: "connection URL",
            text: url.to_owned(),
        };
        let rest = url
            .strip_prefix("postgres://")
            .or_else(|| url.strip_prefix("postgresql://"))
            .ok_or_else(err)?;
        let rest = rest.split_once('?').map_or(rest, |(before, _)| before);
        let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
        let places = authority
            .rsplit_once('@')
            .map_or(authority, |(_, places)| places);
        let (mut hosts, mut ports) = (Vec::new(), Vec::new());
        for place in places.split(',') {
            let (host, port) = match place.strip_prefix('[') {
                Some(bracketed) => {
                    let (host, after) = bracketed.split_once(']').ok_or_else(err)?;
                    (host, after.strip_prefix(':').unwrap_or(after))
                }
                None => place.split_once(':').unwrap_or((place, "")),
            };
            let port_is_number = port.is_empty() || port.parse::<u16>().is_ok();
            if host.is_empty() || !port_is_number {
                return Err(err());
            }
            hosts.push(percent::decoded(host));
            ports.push(port);
        }
        // libpq takes either one port for all hosts, or one for each.
        if ports.windows(2).all(|pair| pair[0] == pair[1]) {
            ports.truncate(1);
        }
        Ok(Upstream {
            host: hosts.join(","),
            port: ports.join(","),
            dbname: (!database.is_empty()).then(|| percent::decoded(database)),
        })
    }
}

/// A connection string as keys and values. `Display` writes `key=value` pairs in Patroni's order.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Conninfo(BTreeMap<String, String>);

impl Conninfo {
    /// A connection to `upstream` with these credentials, without the password. Keys newer than `version` are left out.
    #[must_use]
    pub fn new(
        upstream: &Upstream,
        credentials: &Credentials,
        database: &str,
        version: PgVersion,
    ) -> Self {
        let mut conninfo = Conninfo::default();
        conninfo.set("dbname", upstream.dbname.as_deref().unwrap_or(database));
        conninfo.set("host", &upstream.host);
        conninfo.set("port", &upstream.port);
        let options = [
            ("user", &credentials.username),
            ("sslmode", &credentials.sslmode),
            ("sslcert", &credentials.sslcert),
            ("sslkey", &credentials.sslkey),
            ("sslrootcert", &credentials.sslrootcert),
            ("sslcrl", &credentials.sslcrl),
            ("sslcrldir", &credentials.sslcrldir),
            ("gssencmode", &credentials.gssencmode),
            ("channel_binding", &credentials.channel_binding),
            ("sslnegotiation", &credentials.sslnegotiation),
        ];
        for (key, value) in options {
            conninfo.set(key, value.as_deref().unwrap_or_default());
        }
        let sslpassword = credentials.sslpassword.as_ref().map(Secret::expose);
        conninfo.set("sslpassword", sslpassword.unwrap_or_default());
        conninfo.0.retain(|key, _| is_supported(key, version));
        conninfo
    }

    /// Sets a key; an empty value removes it.
    pub fn set(&mut self, key: &str, value: &str) {
        if value.is_empty() {
            self.0.remove(key);
        } else {
            self.0.insert(key.to_owned(), value.to_owned());
        }
    }

    /// Like [`set`](Self::set), for chaining.
    #[must_use]
    pub fn with(mut self, key: &str, value: &str) -> Self {
        self.set(key, value);
        self
    }

    /// Adds the TCP timeouts that this version supports, so that a long-running tool fails soon after its server has vanished.
    #[must_use]
    pub fn with_tcp_timeouts(&self, version: PgVersion) -> Self {
        let mut conninfo = self.clone();
        for (key, value) in TCP_TIMEOUTS {
            if is_supported(key, version) {
                conninfo.set(key, value);
            }
        }
        conninfo
    }

    /// States each option that one of these `variables` would otherwise set. A service may set any. Without a password file of its own, the
    /// connection may use `PGPASSWORD`.
    #[must_use]
    pub fn overriding(mut self, variables: &[String], version: PgVersion) -> Self {
        let is_set = |name: &str| variables.iter().any(|it| it == name || it == "PGSERVICE");
        for (name, key, default, since) in VARIABLES {
            let is_needed = key != "password" || self.0.contains_key("passfile");
            if is_set(name) && is_needed && version.at_least(since) {
                self.0
                    .entry(key.to_owned())
                    .or_insert_with(|| default.to_owned());
            }
        }
        self
    }

    /// These settings for a command line, which every local user can read. The client key's password is replaced by a reference to a service file.
    #[must_use]
    pub(crate) fn for_command_line(&self) -> Self {
        let mut conninfo = self.clone();
        if conninfo.0.remove("sslpassword").is_some() {
            conninfo.set("service", SERVICE);
        }
        conninfo
    }

    /// The value of a key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    /// Reads libpq's `key=value` form, with quotes and escapes.
    ///
    /// # Errors
    /// Fails on a key without `=`, or an unterminated quote.
    pub fn parse(text: &str) -> Result<Self, Malformed> {
        let err = || Malformed {
            kind: "connection string",
            text: text.to_owned(),
        };
        let mut conninfo = Conninfo::default();
        let mut rest = text.trim_start_matches(is_space);
        while !rest.is_empty() {
            let (key, after) = rest.split_once('=').ok_or_else(err)?;
            let key = key.trim_matches(is_space);
            if key.is_empty() || key.contains(is_space) {
                return Err(err());
            }
            let after = after.trim_start_matches(is_space);
            let (quoted, body) = after
                .strip_prefix('\'')
                .map_or((false, after), |body| (true, body));
            let mut value = String::new();
            let mut chars = body.char_indices();
            let end = loop {
                match chars.next() {
                    Some((_, '\\')) => match chars.next() {
                        Some((_, c)) => value.push(c),
                        None => break body.len(),
                    },
                    Some((at, '\'')) if quoted => break at + 1,
                    Some((at, c)) if !quoted && is_space(c) => break at,
                    Some((_, c)) => value.push(c),
                    None if quoted => return Err(err()),
                    None => break body.len(),
                }
            };
            conninfo.0.insert(key.to_owned(), value);
            rest = body[end..].trim_start_matches(is_space);
        }
        Ok(conninfo)
    }

    /// Whether `running` has the same value for every key of `self`, with libpq's defaults assumed on both sides (§6.4).
    ///
    /// `dbname` is compared only from PostgreSQL 17 on, where slot synchronisation uses it. The caller compares the content of the password file.
    #[must_use]
    pub(crate) fn is_satisfied_by(&self, running: &Conninfo, version: PgVersion) -> bool {
        let value = |conninfo: &Conninfo, key: &str| {
            let default = DEFAULTS.iter().find(|(k, _)| *k == key).map(|(_, v)| *v);
            conninfo
                .get(key)
                .filter(|it| !it.is_empty())
                .or(default)
                .map(str::to_owned)
        };
        let relevant = |key: &&String| key.as_str() != "dbname" || version.at_least(17);
        self.0
            .keys()
            .filter(relevant)
            .chain(
                running
                    .0
                    .keys()
                    .filter(|key| DEFAULTS.iter().any(|(k, _)| k == key)),
            )
            .all(|key| value(self, key) == value(running, key))
    }
}

impl fmt::Display for Conninfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        let others = VARIABLES
            .map(|(_, key, ..)| key)
            .into_iter()
            .filter(|key| !KEYS.contains(key));
        for key in KEYS.into_iter().chain(others) {
            let Some(value) = self.get(key) else { continue };
            write!(
                f,
                "{separator}{key}={}",
                if value.is_empty() { "''" } else { "" }
            )?;
            separator = " ";
            for c in value.chars() {
                if matches!(c, '\'' | '\\') || is_space(c) {
                    f.write_str("\\")?;
                }
                write!(f, "{c}")?;
            }
        }
        Ok(())
    }
}

impl fmt::Debug for Conninfo {
    /// Leaves the password out.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = self.0.iter().filter(|(key, _)| !key.contains("password"));
        f.debug_map().entries(shown).finish()
    }
}

/// Whether libpq treats `c` as white space. Only C's white space characters count, not Unicode's.
fn is_space(c: char) -> bool {
    matches!(c, ' ' | '\t'..='\r')
}

fn is_supported(key: &str, version: PgVersion) -> bool {
    KEY_MIN_VERSIONS
        .iter()
        .all(|(k, since)| *k != key || version.at_least(*since))
}

/// The inputs for `primary_conninfo`, apart from the server to follow.
#[derive(Debug, Clone, Copy)]
pub struct PrimaryConninfo<'a> {
    pub credentials: &'a Credentials,
    /// This member's name.
    pub application_name: &'a str,
    /// `postgresql.database`, for addresses without a database.
    pub database: &'a str,
    /// `postgresql.krbsrvname`.
    pub krbsrvname: Option<&'a str>,
    /// Path of the password file (10+).
    pub passfile: &'a str,
    /// The data directory's major version.
    pub version: PgVersion,
    /// Whether to connect only to a host that takes writes (10+). Set when the remote host is a list and a slot is used on it.
    pub read_write: bool,
}

/// `primary_conninfo` for following `upstream`, and the content of the password file it needs.
#[must_use]
pub fn primary_conninfo(
    upstream: &Upstream,
    parts: &PrimaryConninfo<'_>,
) -> (Conninfo, Option<Secret>) {
    let version = parts.version;
    let mut conninfo = Conninfo::new(upstream, parts.credentials, parts.database, version);
    conninfo.set("application_name", parts.application_name);
    for (key, value) in DEFAULTS {
        if conninfo.get(key).is_none() && is_supported(key, version) {
            conninfo.set(key, value);
        }
    }
    conninfo.set("krbsrvname", parts.krbsrvname.unwrap_or_default());
    if parts.read_write && is_supported("target_session_attrs", version) {
        // `read-write` would reject a primary whose transactions are read-only by default.
        let wanted = match version.at_least(14) {
            true => "primary",
            false => "read-write",
        };
        conninfo.set("target_session_attrs", wanted);
    }
    let password = parts
        .credentials
        .password
        .as_ref()
        .map(Secret::expose)
        .filter(|password| !password.is_empty());
    let Some(password) = password else {
        return (conninfo, None);
    };
    if !is_supported("passfile", version) || !render::fits_password_file(password) {
        return (conninfo.with("password", password), None);
    }
    let user = parts.credentials.username.as_deref().unwrap_or_default();
    let passwords = render::pgpass(&upstream.host, &upstream.port, user, password);
    (
        conninfo.with("passfile", parts.passfile),
        Some(passwords.into()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credentials() -> Credentials {
        Credentials {
            username: Some("rep".into()),
            password: Some("it's \\ secret".into()),
            ..Credentials::default()
        }
    }

    fn parts(credentials: &Credentials, version: u32) -> PrimaryConninfo<'_> {
        PrimaryConninfo {
            credentials,
            application_name: "node 1",
            database: "postgres",
            krbsrvname: None,
            passfile: "/home/pg/pgpass",
            version: PgVersion(version),
            read_write: false,
        }
    }

    #[test]
    fn a_primary_is_asked_for_and_not_a_server_that_writes_by_default() {
        let credentials = credentials();
        let upstream = Upstream::from_url("postgres://a,b").unwrap();
        for (version, wanted) in [(150_000, "primary"), (130_000, "read-write")] {
            let parts = PrimaryConninfo {
                read_write: true,
                ..parts(&credentials, version)
            };
            let (conninfo, _) = primary_conninfo(&upstream, &parts);
            assert_eq!(conninfo.get("target_session_attrs"), Some(wanted));
        }
    }

    #[test]
    fn member_urls_are_read_with_ipv6_and_several_hosts() {
        let read = |url: &str| {
            Upstream::from_url(url).map(|u| (u.host, u.port, u.dbname.unwrap_or_default()))
        };
        let ok = |h: &str, p: &str, d: &str| Ok((h.to_owned(), p.to_owned(), d.to_owned()));
        assert_eq!(
            read("postgres://10.0.0.1:5433/postgres"),
            ok("10.0.0.1", "5433", "postgres")
        );
        assert_eq!(read("postgres://u:p%40@host/db"), ok("host", "", "db"));
        assert_eq!(
            read("postgresql://[::1]:5432/a%20b?x=y"),
            ok("::1", "5432", "a b")
        );
        assert_eq!(read("postgres://[fe80::1]"), ok("fe80::1", "", ""));
        assert_eq!(read("postgres://a:1,b:2/x"), ok("a,b", "1,2", "x"));
        assert_eq!(read("postgres://a:1,b:1/x"), ok("a,b", "1", "x"));
        assert_eq!(read("postgres://a:1,b:1,c:2"), ok("a,b,c", "1,1,2", ""));
        for bad in [
            "http://a",
            "postgres://",
            "postgres://a:x",
            "postgres://[::1",
            "postgres://a,",
        ] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn every_character_comes_back() {
        let ascii: String = (1..128_u8).map(char::from).collect();
        let each = ascii.chars().map(String::from);
        for value in each.chain([ascii.clone(), "\u{a0}a\u{85}b".to_owned()]) {
            let conninfo = Conninfo::default().with("user", &value).with("host", "h");
            let text = conninfo.to_string();
            assert_eq!(Conninfo::parse(&text), Ok(conninfo), "{text:?}");
        }
        let text = Conninfo::default().with("user", "a\tb\n'\\").to_string();
        assert_eq!(text, "user=a\\\tb\\\n\\'\\\\");
    }

    #[test]
    fn a_password_with_a_line_break_needs_no_file() {
        let upstream = Upstream::from_url("postgres://10.0.0.1:5432/postgres").unwrap();
        let password_of = |password: &str| {
            let credentials = Credentials {
                password: Some(password.into()),
                ..credentials()
            };
            let (conninfo, file) = primary_conninfo(&upstream, &parts(&credentials, 170_000));
            let in_file = conninfo.get("passfile").is_some() && file.is_some();
            let text = conninfo.get("password").map(str::to_owned);
            assert_eq!(in_file, text.is_none());
            text
        };
        assert_eq!(password_of("a\rb: \\"), None);
        assert_eq!(password_of("a\nb").as_deref(), Some("a\nb"));
        assert_eq!(password_of("a\r").as_deref(), Some("a\r"));
    }

    #[test]
    fn primary_conninfo_fits_the_version() {
        let upstream = Upstream::from_url("postgres://10.0.0.1:5432/postgres").unwrap();
        let credentials = credentials();
        let text = |version| {
            let (conninfo, passwords) = primary_conninfo(&upstream, &parts(&credentials, version));
            (conninfo.to_string(), passwords.is_some())
        };
        assert_eq!(
            text(170_000),
            (
                "dbname=postgres user=rep passfile=/home/pg/pgpass host=10.0.0.1 port=5432 sslmode=prefer application_name=node\\ 1 \
                 gssencmode=prefer channel_binding=prefer sslnegotiation=postgres"
                    .into(),
                true
            )
        );
        assert_eq!(
            text(90_600),
            (
                "dbname=postgres user=rep password=it\\'s\\ \\\\\\ secret host=10.0.0.1 port=5432 sslmode=prefer application_name=node\\ 1".into(),
                false
            )
        );
    }

    #[test]
    fn a_tool_that_may_run_for_hours_notices_a_vanished_server() {
        let text = |version| {
            let conninfo = Conninfo::default().with("host", "a");
            conninfo.with_tcp_timeouts(PgVersion(version)).to_string()
        };
        let keepalives = "host=a keepalives_idle=30 keepalives_interval=10 keepalives_count=3";
        assert_eq!(text(110_000), keepalives);
        assert_eq!(
            text(120_000),
            format!("{keepalives} tcp_user_timeout=60000")
        );
    }

    #[test]
    fn what_is_written_can_be_read_back() {
        let upstream = Upstream {
            host: "a,b".into(),
            port: "1,2".into(),
            dbname: Some("it's a \\ db".into()),
        };
        let conninfo = Conninfo::new(&upstream, &credentials(), "x", PgVersion(150_000))
            .with("application_name", "ä b");
        assert_eq!(Conninfo::parse(&conninfo.to_string()).unwrap(), conninfo);
    }

    #[test]
    fn libpqs_own_spellings_are_read() {
        let conninfo = Conninfo::parse(" host = 'a b' port=5 user='it''' dbname='x\\'y' empty='' ");
        assert!(conninfo.is_err(), "two quoted strings in a row have no key");
        let conninfo = Conninfo::parse(" host = 'a b' port=5  dbname='x\\'y' empty=''").unwrap();
        assert_eq!(conninfo.get("host"), Some("a b"));
        assert_eq!(conninfo.get("port"), Some("5"));
        assert_eq!(conninfo.get("dbname"), Some("x'y"));
        assert_eq!(conninfo.get("empty"), Some(""));
        assert!(Conninfo::parse("host='a").is_err());
        assert!(Conninfo::parse("host").is_err());
    }

    #[test]
    fn defaults_are_equal_to_absence() {
        let wanted =
            Conninfo::parse("dbname=a user=rep host=h port=5432 sslmode=prefer gssencmode=prefer")
                .unwrap();
        let satisfied = |running: &str, version| {
            wanted.is_satisfied_by(&Conninfo::parse(running).unwrap(), PgVersion(version))
        };
        assert!(satisfied(
            "user=rep host=h port=5432 dbname=replication options='-c x'",
            160_000
        ));
        assert!(!satisfied(
            "user=rep host=h port=5432 dbname=replication",
            170_000
        ));
        assert!(!satisfied(
            "user=rep host=h port=5432 sslmode=require",
            160_000
        ));
        assert!(!satisfied("user=rep host=h", 160_000));
        assert!(!satisfied(
            "user=rep host=h port=5432 channel_binding=require",
            160_000
        ));
    }

    #[test]
    fn options_that_the_environment_would_set_are_stated() {
        let own = Conninfo::parse("host=h passfile=/p").unwrap();
        let variables = ["PGHOST", "PGPASSWORD", "PGHOSTADDR", "PGREQUIREAUTH"].map(str::to_owned);
        let stated = own.clone().overriding(&variables, PgVersion(150_000));
        assert_eq!(
            stated.to_string(),
            "passfile=/p password='' host=h hostaddr=''"
        );
        assert!(stated.is_satisfied_by(&own, PgVersion(150_000)));
    }

    #[test]
    fn debugging_shows_no_password() {
        let conninfo = Conninfo::default()
            .with("password", "hidden")
            .with("host", "h");
        assert_eq!(format!("{conninfo:?}"), r#"{"host": "h"}"#);
    }
}
