//! What stands between a cluster and production (`patronictl check`). Members report [`Facts`] about themselves, and [`findings`] judges them.
//!
//! This module does no I/O. Its facts carry no password and no line of pg_hba.conf, because the API that reports them may be open.

pub mod clients;
pub mod findings;
pub mod hazards;
pub mod sharing;

use std::collections::BTreeMap;

use howdah_config::{Config, DcsSection};
use howdah_support::build;
use serde::{Deserialize, Serialize};

pub use howdah_postgres::inspection::exposure as access;
pub use howdah_postgres::inspection::production::Server;

/// One thing that stands between the cluster and production.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// A word that stays the same between versions, for scripts.
    pub check: &'static str,
    pub problem: String,
    pub remedy: String,
}

/// The finding about something that could not be checked. It must not pass for being in order.
#[must_use]
pub fn unchecked(what: &str, why: &str) -> Finding {
    Finding {
        check: "unchecked",
        problem: format!("{what} could not be checked: {why}"),
        remedy: "See what `patronictl explain` and the member's log say, and run the check again."
            .to_owned(),
    }
}

/// The answer to `POST /check`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Facts {
    /// Howdah's version and commit.
    pub build: String,
    /// Which of this member's ports accept a change without a credential.
    pub open_ports: Option<String>,
    /// This member shows no credential to its external store, so the store asks for none.
    pub store_is_open: bool,
    /// This member reaches its external store without TLS.
    pub store_is_plain: bool,
    /// `synchronous_mode` is on, or does not apply because this is a standby cluster.
    pub is_synchronous: bool,
    /// The size of `/dev/shm` in bytes.
    pub shared_memory: Option<u64>,
    pub ports: clients::Ports,
    /// The lines of pg_hba.conf that the pooler cannot follow.
    pub lost_pooler_rules: std::collections::BTreeSet<usize>,
    /// The round trip to each other member, in milliseconds.
    pub round_trips: BTreeMap<String, u64>,
    /// PostgreSQL has yet to get the configuration that this member has read, so a pending restart may not show yet.
    pub is_applying: bool,
    /// Sentences about variables that the cluster does not follow, and about clients that were refused.
    pub advice: Vec<String>,
    /// This member leads, and no standby confirms its commits.
    pub are_commits_blocked: bool,
    /// A sentence for each database whose indexes were built with another collation version.
    pub stale_collations: Vec<String>,
    /// A sentence about a database that this member cannot open.
    pub lacking_locale: Option<String>,
    /// A sentence about a backup repository that is no volume.
    pub vanishing_repository: Option<String>,
    /// A sentence about a volume that is full.
    pub full_disk: Option<String>,
    /// The login is tried only on request.
    pub failed_login: Option<clients::FailedLogin>,
    /// What PostgreSQL says, or why it could not be asked.
    pub server: Result<Server, String>,
}

impl Facts {
    /// Adds what the local configuration says to what the member has measured.
    #[must_use]
    pub fn of(
        config: &Config,
        is_synchronous: bool,
        shared_memory: Option<u64>,
        server: Result<Server, String>,
    ) -> Facts {
        let zookeeper = |it: &howdah_config::Zookeeper| {
            (it.set_acls.is_empty() && it.tls.cert.is_none(), !it.use_ssl)
        };
        let is_plain = |url: &String| url.starts_with("http://");
        let (store_is_open, store_is_plain) = match &config.dcs {
            DcsSection::Consul(it) => (
                it.token.is_none() && it.tls.cert.is_none(),
                is_plain(&it.url),
            ),
            DcsSection::Etcd(it) | DcsSection::Etcd3(it) => (
                it.username.is_none() && it.tls.cert.is_none(),
                it.endpoints.iter().any(is_plain) || it.endpoints.is_empty() && !it.https,
            ),
            DcsSection::Exhibitor(it) => zookeeper(&it.zookeeper),
            DcsSection::Zookeeper(it) => zookeeper(it),
            // `open_ports` covers a member that is a node of the embedded store.
            DcsSection::Raft(it) => (it.self_addr.is_none() && it.password.is_none(), false),
            DcsSection::Kubernetes(_) => (false, false),
        };
        Facts {
            build: format!("{} commit {}", build::VERSION, build::commit()),
            open_ports: None,
            store_is_open,
            store_is_plain,
            is_synchronous,
            shared_memory,
            ports: clients::Ports::of(config),
            lost_pooler_rules: Default::default(),
            round_trips: BTreeMap::new(),
            advice: Vec::new(),
            failed_login: None,
            are_commits_blocked: false,
            stale_collations: Vec::new(),
            lacking_locale: None,
            vanishing_repository: None,
            full_disk: None,
            is_applying: false,
            server,
        }
    }
}
