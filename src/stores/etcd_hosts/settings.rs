//! The settings that the clients for both versions of etcd's API share.

use std::sync::Arc;

use howdah_config::Etcd;
use howdah_tls::client::{Identity, Tls, Trust};

use super::address;
use super::srv::Srv;

/// The service records that name the hosts, if a domain is configured.
pub(crate) fn srv(section: &Etcd) -> Option<Srv> {
    section.srv.as_ref().map(|domain| Srv {
        domain: domain.clone(),
        suffix: section.srv_suffix.clone(),
    })
}

/// The configured hosts as URLs. There may be none only if service records name them.
pub(crate) fn urls(section: &Etcd) -> anyhow::Result<Vec<String>> {
    if section.srv.is_some() && section.endpoints.is_empty() {
        return Ok(Vec::new());
    }
    address::urls(
        &section.endpoints,
        if section.https { "https" } else { "http" },
    )
}

/// The servers' certificates are verified only if `cacert` is set.
pub(crate) fn tls(section: &Etcd) -> anyhow::Result<Arc<Tls>> {
    let files = &section.tls;
    let cacert = files.cacert.as_ref();
    let trust = cacert.map_or(Trust::Anybody, |path| Trust::Authorities(path.into()));
    let identity = Identity::of_files(files.cert.as_ref(), files.key.as_ref(), None);
    Ok(Tls::new(trust, identity)?)
}
