//! Finds a member's pg_hba.conf, for the router and the pooler beside it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;

use crate::config::{Config, server_files, value};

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
