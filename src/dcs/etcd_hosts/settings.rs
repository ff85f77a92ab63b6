//! The settings that the clients for both versions of etcd's API share.

use std::path::PathBuf;
use std::sync::Arc;

use super::address;
use super::srv::Srv;
use crate::config::Secret;
use crate::tls::client::{Identity, Tls, Trust};

/// The `etcd` or `etcd3` section of the configuration, with Patroni's names and meanings.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// `host`, `host:port`, `[::1]:2379` or whole URLs; from `host`, `hosts`, `url` or `proxy`.
    pub hosts: Vec<String>,
    /// Domain whose service records name the hosts (`srv`, `discovery_srv`, `srv_domain`); tried before `hosts`.
    pub srv: Option<String>,
    /// Suffix of the service's name (`srv_suffix`).
    pub srv_suffix: Option<String>,
    /// `http` (the default when empty) or `https`, for hosts without a scheme.
    pub protocol: String,
    /// User, if etcd has authentication on.
    pub username: Option<String>,
    pub password: Option<Secret>,
    /// The CA file. Setting it turns on verification of the server's certificate.
    pub cacert: Option<PathBuf>,
    /// The client certificate. Without `key`, this PEM file must also hold the key.
    pub cert: Option<PathBuf>,
    /// Key of the client certificate.
    pub key: Option<PathBuf>,
    /// Use the configured hosts only, do not ask the cluster for its nodes; `proxy` implies it.
    pub use_proxies: bool,
}

impl Settings {
    /// The service records that name the hosts, if a domain is configured.
    pub(crate) fn srv(&self) -> Option<Srv> {
        self.srv.as_ref().map(|domain| Srv {
            domain: domain.clone(),
            suffix: self.srv_suffix.clone(),
        })
    }

    /// The configured hosts as URLs. There may be none only if service records name them.
    pub(crate) fn urls(&self) -> anyhow::Result<Vec<String>> {
        if self.srv.is_some() && self.hosts.is_empty() {
            return Ok(Vec::new());
        }
        address::urls(&self.hosts, &self.protocol)
    }

    pub(crate) fn tls(&self) -> anyhow::Result<Arc<Tls>> {
        let trust = self
            .cacert
            .clone()
            .map_or(Trust::Anybody, |path| Trust::Authorities(path.into()));
        let identity = Identity::of_files(self.cert.as_ref(), self.key.as_ref(), None);
        Ok(Tls::new(trust, identity)?)
    }
}
