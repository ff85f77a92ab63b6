//! Reads a member's pg_hba.conf, for the router and the pooler beside it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;

use howdah_config::hba::{self, HostRule};
use howdah_config::production::CERTIFICATE_MAP;
use howdah_config::{Config, server_files, value};
use howdah_member::routing::is_loopback_name;
use howdah_support::network::Network;

/// What the server's files say.
pub(super) struct Files {
    pub(super) settings: BTreeMap<String, String>,
    /// The text of pg_hba.conf.
    pub(super) rules: String,
    /// When that file was last changed, in microseconds since 1970.
    pub(super) changed_at: i64,
    /// When the server was last started, in the same form.
    pub(super) started_at: i64,
}

/// The clients that a rule's address matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hosts {
    All,
    ThisOne,
    Some,
}

impl Files {
    /// Returns `None` until the server has been started on its data, because the files may be incomplete or another member's until then.
    pub(super) fn read(config: &Config) -> Option<Files> {
        let (data_dir, config_dir) = (&config.postgresql.data_dir, &config.postgresql.config_dir);
        let started = data_dir.join("postmaster.opts").metadata().ok()?;
        let base = config.local_postgresql("config_base_name");
        let base = base.map_or_else(|| "postgresql".to_owned(), value::text);
        let files = [
            config_dir.join(format!("{base}.conf")),
            data_dir.join("postgresql.auto.conf"),
        ];
        let statements = files.iter().flat_map(|file| server_files::read(file));
        let settings: BTreeMap<_, _> = statements.map(|it| (it.name, it.value)).collect();
        let file = (settings.get("hba_file"))
            .map_or_else(|| config_dir.join("pg_hba.conf"), |it| data_dir.join(it));
        // Reading a pipe would take its content away from the server.
        file.is_file().then_some(())?;
        let rules = String::from_utf8_lossy(&std::fs::read(&file).ok()?).into_owned();
        // A file that is moved into place keeps its time of modification.
        let changed = file.metadata().ok()?;
        let micros = |seconds: i64, nanos: i64| {
            seconds
                .saturating_mul(1_000_000)
                .saturating_add(nanos / 1000)
        };
        Some(Files {
            settings,
            rules,
            changed_at: micros(changed.ctime(), changed.ctime_nsec()),
            started_at: micros(started.mtime(), started.mtime_nsec()),
        })
    }
}

pub(super) fn hosts(address: &str, mask: Option<IpAddr>) -> Hosts {
    let (host, prefix) = address.split_once('/').unwrap_or((address, ""));
    match host {
        _ if host == "all" || prefix == "0" || mask.is_some_and(|it| it.is_unspecified()) => {
            Hosts::All
        }
        "localhost" | "samehost" => Hosts::ThisOne,
        _ if host.parse::<IpAddr>().is_ok_and(|it| it.is_loopback()) => Hosts::ThisOne,
        _ => Hosts::Some,
    }
}

/// Whether these settings of a server turn TLS on.
pub(super) fn has_tls(settings: &BTreeMap<String, String>) -> bool {
    settings
        .get("ssl")
        .and_then(|it| value::parse_bool(&it.as_str().into()))
        == Some(true)
}

pub(super) fn is_on_loopback(config: &Config) -> bool {
    (config.postgresql.listen.addresses.iter()).all(|it| is_loopback_name(it))
}

/// A line of pg_hba.conf that can apply to a client of the router or the pooler.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Rule {
    /// The line's number, counted from 1.
    pub(super) line: usize,
    /// Whether it matches connections without TLS, and with it.
    pub(super) plain: bool,
    pub(super) tls: bool,
    /// The lists as they are written.
    pub(super) databases: String,
    pub(super) users: String,
    /// Whether it matches every database and user.
    pub(super) everybody: bool,
    pub(super) from: Hosts,
    /// The addresses, or `None` if only the server can tell, as for a host name.
    pub(super) networks: Option<Vec<Network>>,
    pub(super) rejects: bool,
    pub(super) trusts: bool,
    /// Whether it asks for a client's certificate.
    pub(super) wants_certificate: bool,
    /// The line includes a file, which may have any rule.
    pub(super) includes: bool,
}

impl Rule {
    pub(super) fn is_for_clients(&self) -> bool {
        self.databases != "replication" && !self.includes
    }

    /// Whether the rule matches this address, if that can be told.
    pub(super) fn covers(&self, address: IpAddr) -> Option<bool> {
        Some(
            self.networks
                .as_ref()?
                .iter()
                .any(|it| it.contains(address)),
        )
    }
}

/// `own` are this host's addresses.
pub(super) fn parse(text: &str, own: &[IpAddr]) -> Vec<Rule> {
    let lines = hba::lines(text);
    (lines.iter())
        .filter_map(|(number, fields)| rule(*number, fields, own))
        .collect()
}

fn rule(line: usize, fields: &[String], own: &[IpAddr]) -> Option<Rule> {
    let includes = fields.first()?.starts_with("include");
    let unknown = ["host", "all", "all", "unknown", "unknown"].map(str::to_owned);
    let it = HostRule::of(if includes { &unknown } else { fields })?;
    let (plain, tls) = match it.kind {
        "host" | "hostnogssenc" => (true, true),
        "hostssl" => (false, true),
        "hostnossl" => (true, false),
        _ => return None,
    };
    // The members' own rule holds, because the pooler's certificate opens no role that a client could use.
    if it.options.contains(&format!("map={CERTIFICATE_MAP}")) {
        return None;
    }
    Some(Rule {
        line,
        plain,
        tls,
        databases: it.databases.to_owned(),
        users: it.users.to_owned(),
        everybody: it.databases == "all" && it.users == "all",
        from: hosts(it.address, it.mask),
        networks: networks(it.address, it.mask, own),
        rejects: it.method == "reject",
        trusts: it.method == "trust",
        wants_certificate: it.method == "cert"
            || it.options.iter().any(|it| it.starts_with("clientcert=")),
        includes,
    })
}

fn networks(address: &str, mask: Option<IpAddr>, own: &[IpAddr]) -> Option<Vec<Network>> {
    let loopback = ["127.0.0.1", "::1"].map(str::to_owned).into_iter();
    let texts: Vec<String> = match (address, mask) {
        ("all", _) => vec!["0.0.0.0/0".to_owned(), "::/0".to_owned()],
        ("localhost", _) => loopback.collect(),
        ("samehost", _) => loopback.chain(own.iter().map(IpAddr::to_string)).collect(),
        (_, None) => vec![address.replace('"', "")],
        (_, Some(mask)) => return Some(vec![Network::with_mask(address.parse().ok()?, mask)?]),
    };
    texts.iter().map(|it| Network::parse(it)).collect()
}
