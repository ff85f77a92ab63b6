//! The section `pooler`: PgBouncer beside a router. `router/pooler.rs` translates this into PgBouncer's configuration.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use howdah_core::secret::Secret;
use ring::hmac;
use serde_json::Value;

use super::reader::Reader;
use super::{HostPort, value};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pooler {
    /// The address for clients, or `None` if there is no pooler.
    pub listen: Option<HostPort>,
    /// The password of the role that looks up users. With `None`, it is derived from the replication password.
    pub password: Option<Secret>,
    /// Connections to the server for each pair of user and database.
    pub size: u32,
    /// The user has chosen `size`.
    pub is_size_given: bool,
    /// The most clients that may be connected at once.
    pub max_connections: u32,
    /// PgBouncer's own settings.
    pub parameters: BTreeMap<String, String>,
}

/// The PgBouncer settings that users may not set because Howdah depends on them. Each has the equivalent key of this section, or an empty text.
const RESERVED_PARAMETERS: [(&str, &str); 12] = [
    ("listen_addr", "listen"),
    ("listen_port", "listen"),
    ("default_pool_size", "size"),
    ("max_client_conn", "max_connections"),
    ("auth_file", ""),
    ("auth_user", ""),
    ("auth_dbname", ""),
    ("auth_query", ""),
    ("unix_socket_dir", ""),
    ("conffile", ""),
    ("pidfile", ""),
    ("logfile", ""),
];

impl Pooler {
    /// Whether a client keeps its server connection until it disconnects, as it does by PgBouncer's default.
    #[must_use]
    pub fn is_session_mode(&self) -> bool {
        (self.parameters.get("pool_mode")).is_none_or(|it| it.eq_ignore_ascii_case("session"))
    }

    /// The password of the role that looks up users. By default it is derived from the replication password, so it needs no setting. All members know
    /// that password, and the replication user can already copy every user's stored password.
    #[must_use]
    pub fn password(&self, replication: Option<&Secret>) -> Option<Secret> {
        let derived = |secret: &Secret| {
            let key = hmac::Key::new(hmac::HMAC_SHA256, secret.expose().as_bytes());
            let tag = hmac::sign(&key, b"howdah pooler");
            Secret::new(hex::encode(tag.as_ref()))
        };
        (self.password.clone()).or_else(|| replication.map(derived))
    }
}

/// The file in which a member keeps the password that its pooler last logged in with.
pub fn password_file(data_dir: &Path) -> PathBuf {
    data_dir
        .join(super::secrets::COPY_DIR)
        .join("howdah.pooler")
}

/// The password that this member's pooler last logged in with. During a rotation, it is not the configured one.
pub fn password_in_use(data_dir: &Path) -> Option<Secret> {
    let kept = std::fs::read_to_string(password_file(data_dir)).ok()?;
    (!kept.is_empty()).then(|| Secret::new(kept))
}

pub(super) fn section(reader: &mut Reader<'_>) -> Pooler {
    let listen = reader.address("pooler.listen");
    let password = reader.secret("pooler.password");
    // PgBouncer reads the password from a line-based file.
    let is_line = |text: &str| !text.contains(['\n', '\r', '\0']);
    if (password.as_ref()).is_some_and(|password| !is_line(password.expose())) {
        reader.fault("pooler.password", "has a line break");
    }
    let mut number = |key| reader.positive(key, 100_000).unwrap_or(1);
    let (size, max_connections) = (number("pooler.size"), number("pooler.max_connections"));
    let mut parameters = BTreeMap::new();
    for (name, given) in reader.map("pooler.parameters").unwrap_or_default() {
        let key = format!("pooler.parameters.{name}");
        let own = RESERVED_PARAMETERS.iter().find(|(own, _)| *own == name);
        let text = match &given {
            Value::Bool(is_on) => u8::from(*is_on).to_string(),
            other => value::text(other),
        };
        let is_name = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
        match own {
            Some((_, "")) => reader.fault(
                &key,
                format!("{name} cannot be set: the pooler's own role and files depend on it"),
            ),
            Some((_, ours)) => reader.fault(
                &key,
                format!(
                    "{name} is set by pooler.{ours}, or PATRONI_POOLER_{}",
                    ours.to_uppercase()
                ),
            ),
            None if name.is_empty() || !name.bytes().all(is_name) => {
                reader.fault(
                    &key,
                    format!("{name:?} is not a valid PgBouncer setting name"),
                );
            }
            None if !is_line(&text) || given.is_object() || given.is_array() => {
                reader.fault(&key, format!("{name} must be one line of text"));
            }
            None => {
                parameters.insert(name, text);
            }
        }
    }
    Pooler {
        listen: listen.map(|address| address.or_port(6432)),
        password,
        size,
        is_size_given: reader.is_given("pooler.size"),
        max_connections,
        parameters,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, FakeEnvironment};

    fn read(variables: &[(&str, &str)]) -> Result<Pooler, String> {
        let common = [
            ("PATRONI_SCOPE", "demo"),
            ("PATRONI_POOLER_LISTEN", "0.0.0.0"),
        ];
        let environment = FakeEnvironment::new(&[&common, variables].concat());
        let loaded = Config::load(None, &environment);
        let loaded = loaded.map_err(|faults| faults.to_string())?;
        Ok(loaded.config.pooler)
    }

    #[test]
    fn its_own_settings_are_passed_on_and_ours_are_not_overridden() {
        let pooler = read(&[(
            "PATRONI_POOLER_PARAMETERS",
            "{query_wait_timeout: 30, log_connections: true, client_tls13_ciphers: x}",
        )])
        .unwrap();
        assert_eq!(pooler.listen.unwrap().to_string(), "0.0.0.0:6432");
        assert_eq!((pooler.size, pooler.max_connections), (20, 1000));
        let given: Vec<_> = pooler.parameters.into_iter().collect();
        let wanted = [
            ("client_tls13_ciphers", "x"),
            ("log_connections", "1"),
            ("query_wait_timeout", "30"),
        ];
        assert_eq!(
            given,
            wanted.map(|(name, value)| (name.to_owned(), value.to_owned()))
        );
        for (given, reason) in [
            ("{default_pool_size: 5}", "PATRONI_POOLER_SIZE"),
            ("{auth_query: SELECT 1}", "auth_query cannot be set"),
            ("{\"a\\nb\": 1}", "not a valid PgBouncer setting name"),
            ("{server_check_query: \"a\\nb\"}", "one line"),
        ] {
            let faults = read(&[("PATRONI_POOLER_PARAMETERS", given)]).unwrap_err();
            assert!(
                faults.contains("PATRONI_POOLER_PARAMETERS") && faults.contains(reason),
                "{faults}"
            );
        }
    }

    #[test]
    fn members_agree_on_a_password_that_nobody_has_set() {
        let mut pooler = read(&[]).unwrap();
        let derived = |pooler: &Pooler, from: &str| pooler.password(Some(&Secret::new(from)));
        let first = derived(&pooler, "it's \"one\"").unwrap();
        assert_eq!(derived(&pooler, "it's \"one\""), Some(first.clone()));
        assert_ne!(derived(&pooler, "another"), Some(first));
        assert_eq!(pooler.password(None), None);
        pooler.password = Some(Secret::new("given"));
        assert_eq!(derived(&pooler, "another"), Some(Secret::new("given")));
    }
}
