//! The section `import`: the running server from which a new cluster is copied.

use std::fmt;

use howdah_core::moving::Route;
use howdah_core::percent;
use howdah_core::secret::Secret;
use sha2::{Digest as _, Sha256};

use super::cluster_secret::KeyUse;
use super::reader::Reader;
use super::{Config, value};

/// The maximum number of parallel connections for an import. Each copies one table.
const MAX_JOBS: i64 = 64;

/// The source of the databases with which a new cluster begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Import {
    /// The server to import from.
    pub from: Address,
    /// The databases to import, or empty for all.
    pub databases: Vec<String>,
    /// The number of parallel connections, or `None` for one per processor.
    pub jobs: Option<u16>,
    /// The route by which the cluster follows the server after the copy, until a cutover.
    pub follow: Option<Route>,
    /// How many bytes of WAL that may hold at the server.
    pub wal_limit: u64,
}

/// A server, given as a libpq URI. `Display` shows only the host and port, without the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// The connection URI without its password.
    uri: String,
    /// The password from the URI.
    pub password: Option<Secret>,
}

impl Address {
    /// Splits a URI into the scheme, `user[:password]` if present, and the rest.
    fn parts(uri: &str) -> Option<(&str, Option<&str>, &str)> {
        let start = uri.find("://")? + 3;
        let (scheme, rest) = uri.split_at(start);
        let end = rest.find(['/', '?']).unwrap_or(rest.len());
        let user = rest[..end].rfind('@');
        Some((
            scheme,
            user.map(|at| &rest[..at]),
            &rest[user.map_or(0, |at| at + 1)..],
        ))
    }

    /// # Errors
    /// Completes a sentence about the text, which it does not repeat.
    pub fn parse(text: &str) -> Result<Address, &'static str> {
        let wanted = "is not a server URL such as postgresql://postgres:secret@db.example:5432";
        let (scheme, user, rest) = Address::parts(text).ok_or(wanted)?;
        if !["postgresql://", "postgres://"].contains(&scheme) || rest.is_empty() {
            return Err(wanted);
        }
        let (_, query) = rest.split_once('?').unwrap_or_default();
        if query.split('&').any(|pair| pair.starts_with("password=")) {
            return Err(
                "has the password among its options, where others could see it; put it after the user, as user:password@host",
            );
        }
        let (user, password) = match user.map(|user| user.split_once(':').unwrap_or((user, ""))) {
            None => (String::new(), None),
            Some((user, "")) => (format!("{user}@"), None),
            Some((user, password)) => (
                format!("{user}@"),
                Some(Secret::new(percent::decoded(password))),
            ),
        };
        Ok(Address {
            uri: format!("{scheme}{user}{rest}"),
            password,
        })
    }

    /// The database that the URI names.
    #[must_use]
    pub fn database(&self) -> Option<String> {
        let (_, _, rest) = Address::parts(&self.uri)?;
        let path = rest.split('?').next()?.split_once('/')?.1;
        (!path.is_empty()).then(|| percent::decoded(path))
    }

    /// The user that the URI names before its host.
    #[must_use]
    pub fn user(&self) -> Option<String> {
        let (_, user, _) = Address::parts(&self.uri)?;
        user.filter(|it| !it.is_empty()).map(percent::decoded)
    }

    /// The names and values of the URI's libpq parameters.
    #[must_use]
    pub fn options(&self) -> Vec<(String, String)> {
        let (_, query) = self.uri.split_once('?').unwrap_or_default();
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        pairs
            .map(|(name, value)| (name.to_owned(), percent::decoded(value)))
            .collect()
    }

    /// The URI's libpq parameter `options`, which holds the settings that a session requests when it begins.
    #[must_use]
    pub fn session_options(&self) -> Option<String> {
        let last = self
            .options()
            .into_iter()
            .rfind(|(name, _)| name == "options");
        last.map(|(_, value)| value)
    }

    /// The connection string without the password, with further options of libpq that override those of the address.
    #[must_use]
    pub fn with(&self, options: &[(&str, &str)]) -> String {
        let mut uri = self.uri.clone();
        for (name, value) in options {
            uri.push(if uri.contains('?') { '&' } else { '?' });
            uri.push_str(&format!("{name}={}", percent::encoded(value)));
        }
        uri
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rest = Address::parts(&self.uri).map_or("", |(_, _, rest)| rest);
        let end = rest.find(['/', '?']).unwrap_or(rest.len());
        f.write_str(&rest[..end])
    }
}

impl Config {
    /// The name that this cluster's move has at its source. All members arrive at the same one, and no other cluster does.
    #[must_use]
    pub fn move_name(&self) -> Option<String> {
        let production = self.production.as_ref()?;
        let mut members = production.members.clone();
        members.sort();
        let key = production.secret.key(KeyUse::Store);
        let digest = Sha256::new()
            .chain_update(key)
            .chain_update(format!("move {} {members:?}", self.scope));
        Some(format!(
            "howdah_move_{}",
            hex::encode(&digest.finalize()[..4])
        ))
    }
}

fn wal_limit(reader: &mut Reader<'_>) -> u64 {
    const KEY: &str = "import.wal_limit";
    let megabytes = reader
        .get(KEY)
        .and_then(|given| value::parse_int(given, Some("MB")));
    let megabytes = megabytes
        .and_then(|it| u64::try_from(it).ok())
        .filter(|it| *it > 0);
    if megabytes.is_none() {
        reader.fault(KEY, "is not a positive size");
    }
    megabytes.unwrap_or_default().saturating_mul(1 << 20)
}

/// Reads the section `import`. Returns `None` if a new cluster is made in another way.
pub(super) fn section(reader: &mut Reader<'_>) -> Option<Import> {
    let databases = reader.texts("import.databases").unwrap_or_default();
    let jobs = reader.positive("import.jobs", MAX_JOBS);
    let text = reader.secret("import.from");
    let Some(text) = text else {
        if let Some(key) = ["import.databases", "import.jobs", "import.follow"]
            .into_iter()
            .find(|key| reader.is_given(key))
        {
            let name = reader.layers.name_of(key);
            reader.missing(
                "import.from",
                "PATRONI_IMPORT_FROM",
                format!("is required for an import ({name})"),
            );
        }
        return None;
    };
    let follow = reader.word("import.follow", &Route::ALL.map(|it| (it.name(), it)));
    if follow.is_some() && !reader.is_given("members") {
        reader.fault("import.follow", "needs the production mode, which can keep clients out until the cutover; set PATRONI_MEMBERS");
    }
    Some(Import {
        follow,
        wal_limit: wal_limit(reader),
        from: reader.accept("import.from", Address::parse(text.expose().trim()))?,
        databases,
        jobs,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, FakeEnvironment};

    fn load(more: &[(&str, &str)]) -> Result<Option<Import>, String> {
        let mut variables = vec![("PATRONI_SCOPE", "demo")];
        variables.extend(more);
        Config::load(None, &FakeEnvironment::new(&variables))
            .map(|loaded| loaded.config.bootstrap.import)
            .map_err(|faults| faults.to_string())
    }

    #[test]
    fn an_address_hides_its_password() {
        let address = "postgresql://me:p%40ss@db.example:5433/shop?sslmode=require";
        let import = load(&[
            ("PATRONI_IMPORT_FROM", address),
            ("PATRONI_IMPORT_DATABASES", "shop,stock"),
        ])
        .unwrap()
        .unwrap();
        assert_eq!(import.databases, ["shop", "stock"]);
        assert_eq!(import.from.to_string(), "db.example:5433");
        assert_eq!(
            import.from.password.as_ref().map(Secret::expose),
            Some("p@ss")
        );
        assert_eq!(
            import.from.with(&[("dbname", "a b")]),
            "postgresql://me@db.example:5433/shop?sslmode=require&dbname=a%20b"
        );
        assert_eq!(import.from.database().as_deref(), Some("shop"));
        let plain = Address::parse("postgres://db.example").unwrap();
        assert_eq!((plain.database(), plain.session_options()), (None, None));
        let wishful = "postgres://db.example?options=endpoint%3Dx%20-c%20a%3Db&connect_timeout=3";
        let wishful = Address::parse(wishful).unwrap().session_options();
        assert_eq!(wishful.as_deref(), Some("endpoint=x -c a=b"));
        assert_eq!(
            plain.with(&[("dbname", "x"), ("user", "y")]),
            "postgres://db.example?dbname=x&user=y"
        );
    }

    #[test]
    fn what_cannot_be_imported_is_refused_by_its_name() {
        for (more, expected) in [
            (
                &[("PATRONI_IMPORT_FROM", "db.example")][..],
                "PATRONI_IMPORT_FROM: is not a server URL",
            ),
            (
                &[("PATRONI_IMPORT_FROM", "postgresql://db/?password=x")],
                "PATRONI_IMPORT_FROM: has the password among its options",
            ),
            (
                &[
                    ("PATRONI_IMPORT_FROM", "postgresql://db"),
                    ("PATRONI_IMPORT_FOLLOW", "logical"),
                ],
                "PATRONI_IMPORT_FOLLOW: needs the production mode",
            ),
            (
                &[("PATRONI_IMPORT_JOBS", "4")],
                "PATRONI_IMPORT_FROM: is required for an import",
            ),
            (
                &[
                    ("PATRONI_IMPORT_FROM", "postgresql://db"),
                    ("PATRONI_RESTORE_FROM", "/backups"),
                ],
                "both say how to create a new cluster",
            ),
        ] {
            let faults = load(more).unwrap_err();
            assert!(faults.contains(expected), "{faults}");
        }
        assert_eq!(load(&[]).unwrap(), None);
    }
}
