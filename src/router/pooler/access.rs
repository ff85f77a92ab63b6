//! What becomes of the rules of pg_hba.conf behind the pooler. PostgreSQL sees only the pooler's address and the pooler's TLS, never a client's.
//!
//! If the rules admit other hosts only with TLS, the pooler requires it too. Any other rule about TLS is named in a warning. Rules that refuse
//! somebody or list addresses become PgBouncer's own (`rules`).

use std::net::IpAddr;
use std::path::PathBuf;

use howdah_config::{Config, Pooler};
use howdah_member::routing::is_loopback_name;
use howdah_postgres::access::{Hosts, Method, RoutedAccess, Rule, hosts};

use super::rules::{Setup, Translation};
use super::server_key::LockedKey;
use crate::hba::{Files, Loaded, has_tls};

const MODE: &str = "client_tls_sslmode";
const CERTIFICATE: &str = "client_tls_cert_file";
pub(super) const KEY: &str = "client_tls_key_file";

/// A member's rules, and the certificate of its server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Access {
    loaded: Option<Loaded>,
    rules: Vec<Rule>,
    own: Vec<IpAddr>,
    /// The server listens on loopback alone.
    is_on_loopback: bool,
    /// The server's `connect_address` is loopback.
    is_published_on_loopback: bool,
    server_has_tls: bool,
    certificate: PathBuf,
    key: PathBuf,
    /// Set if that key has a passphrase.
    locked_key: Option<LockedKey>,
}

impl Access {
    /// Reads the files of this member's server, once [it has them](Files::read).
    pub(super) fn read(config: &Config, previous: Option<&Access>) -> Option<Access> {
        let (files, data_dir) = (Files::read(config)?, &config.postgresql.data_dir);
        let loaded = files.loaded(previous.and_then(|it| it.loaded.clone()));
        let (routed, settings) = (RoutedAccess::new(config, &loaded.listing), files.settings);
        // The members' own rule holds, because the pooler's certificate opens no role that a client could use.
        let is_for_pooler =
            |it: &Rule| (it.plain || it.tls) && it.method != Method::MembersCertificate;
        let path = |name: &str| settings.get(name).map(|path| data_dir.join(path));
        let key = path("ssl_key_file").unwrap_or_else(|| data_dir.join("server.key"));
        let command = settings.get("ssl_passphrase_command");
        Some(Access {
            locked_key: command.and_then(|command| LockedKey::find(&key, command, data_dir)),
            loaded: Some(loaded),
            rules: routed.rules.into_iter().filter(is_for_pooler).collect(),
            own: routed.own,
            is_on_loopback: routed.is_on_loopback,
            is_published_on_loopback: is_loopback_name(&config.postgresql.connect_address.host),
            server_has_tls: has_tls(&settings),
            certificate: path("ssl_cert_file").unwrap_or_else(|| data_dir.join("server.crt")),
            key,
        })
    }

    /// Whether the user has decided about TLS, so that the pooler can start before the rules are known.
    pub(super) fn is_decided(pooler: &Pooler) -> bool {
        pooler.parameters.contains_key(MODE)
    }

    /// The server's key, if the pooler is to use it and it has a passphrase.
    pub(super) fn locked_key(&self, pooler: &Pooler) -> Option<&LockedKey> {
        let is_used = pooler
            .parameters
            .get(KEY)
            .is_some_and(|it| self.key.as_os_str() == it.as_str());
        let has_tls = pooler
            .parameters
            .get(MODE)
            .is_some_and(|it| it != "disable");
        self.locked_key.as_ref().filter(|_| is_used && has_tls)
    }

    /// PgBouncer's own rules for these settings.
    pub(super) fn translate(&self, pooler: &Pooler) -> Translation {
        let parameter = |name| pooler.parameters.get(name).map(String::as_str);
        let verifies = parameter(MODE).is_some_and(|it| it.starts_with("verify-"));
        let mut rules = self.rules.clone();
        rules.retain(|it| !(self.is_on_loopback && it.rejects() && it.from == Hosts::All));
        let mode = parameter(MODE).unwrap_or("disable");
        let mut lost = Vec::new();
        if !self.server_has_tls {
            // The pooler reaches such a server without TLS, so the rules for that are those that its clients get.
            rules.retain(|it| it.plain);
            rules.iter_mut().for_each(|it| it.tls = true);
        } else if !verifies && mode != "require" {
            // A pooler that takes clients without TLS still reaches the server with it, so the rules for TLS admit them.
            let is_local = pooler
                .listen
                .as_ref()
                .is_some_and(|it| is_loopback_name(&it.host));
            let demands_tls =
                |it: &&Rule| !it.plain && !it.rejects() && !it.is_only_for_replication();
            lost.extend(
                rules
                    .iter()
                    .filter(demands_tls)
                    .filter(|_| !is_local)
                    .map(|it| it.line),
            );
            let as_plain = |it: &Rule| Rule {
                plain: true,
                ..it.clone()
            };
            let for_tls = Vec::from_iter(rules.iter().filter(|it| it.tls).map(as_plain));
            rules = if mode == "disable" {
                for_tls
            } else {
                [rules, for_tls].concat()
            };
        }
        let setup = Setup {
            method: parameter("auth_type").unwrap_or("md5"),
            verifies,
            is_only_way: self.is_on_loopback || self.is_published_on_loopback,
            own: &self.own,
        };
        if setup.method == "hba" {
            return Translation::default();
        }
        let mut translation = Translation::of(&rules, setup);
        translation.lost.extend(lost);
        translation
    }

    /// Adds the settings that the rules call for, unless the user has given them. Returns warnings about the rules that still do not hold.
    pub(super) fn apply(&self, pooler: &mut Pooler) -> Vec<String> {
        let is_local = pooler
            .listen
            .as_ref()
            .is_some_and(|it| hosts(&it.host, None) == Hosts::ThisOne);
        let rules = self.rules.iter().filter(|rule| {
            !rule.is_only_for_replication() && (is_local || rule.from != Hosts::ThisOne)
        });
        let rules: Vec<&Rule> = rules.collect();
        let is_universal = |rule: &Rule| {
            rule.is_for_everybody() && (rule.from == Hosts::All || rule.from == Hosts::ThisOne)
        };
        let admits_plain = (rules.iter().filter(|rule| rule.plain))
            .take_while(|rule| !(rule.rejects() && is_universal(rule)))
            .any(|rule| !rule.rejects());
        let parameters = &mut pooler.parameters;
        if !admits_plain && rules.iter().any(|rule| rule.tls && !rule.rejects()) {
            parameters
                .entry(MODE.to_owned())
                .or_insert_with(|| "require".to_owned());
            if !parameters.contains_key(CERTIFICATE) && !parameters.contains_key(KEY) {
                parameters.insert(
                    CERTIFICATE.to_owned(),
                    self.certificate.display().to_string(),
                );
                parameters.insert(KEY.to_owned(), self.key.display().to_string());
            }
        }
        if parameters.get("auth_type").is_some_and(|it| it == "hba") {
            return Vec::new();
        }
        let mode = parameters.get(MODE).map_or("disable", String::as_str);
        let requires_tls = mode.starts_with("verify-") || mode == "require";
        let is_lost = |it: &&&Rule| !requires_tls && it.plain != it.tls && it.tls != it.rejects();
        let lines =
            Vec::from_iter(rules.iter().filter(is_lost).map(|it| it.line.to_string())).join(", ");
        Vec::from_iter((!lines.is_empty()).then(|| format!(
            "pg_hba.conf's rules about TLS (line {lines}) do not hold for clients of the pooler; set client_tls_sslmode: require in pooler.parameters"
        )))
    }
}

#[cfg(test)]
mod tests {
    use howdah_postgres::access::Listing;

    use super::*;

    /// The pooler's TLS mode with these rules, and the subject and lines of each warning.
    fn outcome(rules: &str, listen: &str, mode: Option<&str>) -> (Option<String>, Vec<String>) {
        let access = Access {
            loaded: None,
            own: Vec::new(),
            is_published_on_loopback: false,
            rules: Listing::of_text(rules).rules(),
            is_on_loopback: false,
            server_has_tls: false,
            certificate: "/c".into(),
            key: "/k".into(),
            locked_key: None,
        };
        let mut pooler = Pooler {
            is_size_given: false,
            listen: listen.parse().ok(),
            password: None,
            size: 1,
            max_connections: 1,
            parameters: mode
                .iter()
                .map(|mode| (MODE.to_owned(), (*mode).to_owned()))
                .collect(),
        };
        let warnings = access.apply(&mut pooler);
        let subject = |warning: &String| {
            Some(
                warning
                    .split_once("about ")?
                    .1
                    .split_once(" do not")?
                    .0
                    .to_owned(),
            )
        };
        (
            pooler.parameters.remove(MODE),
            warnings.iter().filter_map(subject).collect(),
        )
    }

    #[test]
    fn a_pooler_without_tls_applies_the_rules_for_tls() {
        let access = Access {
            loaded: None,
            own: Vec::new(),
            is_published_on_loopback: true,
            rules: Listing::of_text(
                "hostnossl all all all reject\nhostssl all app 192.0.2.7/32 reject",
            )
            .rules(),
            is_on_loopback: false,
            server_has_tls: true,
            certificate: "/c".into(),
            key: "/k".into(),
            locked_key: None,
        };
        let pooler = Pooler {
            is_size_given: false,
            listen: None,
            password: None,
            size: 1,
            max_connections: 1,
            parameters: [(MODE.to_owned(), "disable".to_owned())].into(),
        };
        let text = access.translate(&pooler).text.unwrap();
        let rejects = Vec::from_iter(text.lines().filter(|it| it.ends_with("reject")));
        assert_eq!(rejects, [r#"host all "app" 192.0.2.7/32 reject"#]);
    }

    #[test]
    fn a_rule_holds_or_is_named() {
        let (require, open) = (Some("require"), "0.0.0.0:6432");
        let initdb =
            "host all all 127.0.0.1/32 md5\nhost replication all all md5\nhostssl all all all md5";
        type Case<'a> = (
            &'a str,
            &'a str,
            Option<&'a str>,
            Option<&'a str>,
            &'a [&'a str],
        );
        let cases: [Case<'_>; 11] = [
            (
                "local all all trust\nhost all all all md5",
                open,
                None,
                None,
                &[],
            ),
            (
                "# host all all all md5\nhostssl all all ::/0 md5",
                open,
                None,
                require,
                &[],
            ),
            (initdb, open, None, require, &[]),
            (initdb, "127.0.0.1:6432", None, None, &["TLS (line 3)"]),
            (
                initdb,
                open,
                Some("allow"),
                Some("allow"),
                &["TLS (line 3)"],
            ),
            (
                "hostnossl all all all reject\nhost all all all md5",
                open,
                None,
                require,
                &[],
            ),
            (
                "hostnossl all app all reject\nhost all all all md5",
                open,
                None,
                None,
                &["TLS (line 1)"],
            ),
            (
                "hostssl a, \"b c\" \\\n all 0.0.0.0 0.0.0.0 md5",
                open,
                None,
                require,
                &[],
            ),
            ("hostssl all all 10.0.0.0/8 md5", open, None, require, &[]),
            (
                "host all all 10.0.0.1 255.255.255.255 reject\nhost all all all md5",
                open,
                None,
                None,
                &[],
            ),
            (
                "hostssl all all all md5 clientcert=verify-ca",
                open,
                None,
                require,
                &[],
            ),
        ];
        for (rules, listen, given, mode, warnings) in cases {
            let (found, warned) = outcome(rules, listen, given);
            assert_eq!(found.as_deref(), mode, "{rules}");
            assert_eq!(warned, warnings, "{rules}");
        }
    }
}
