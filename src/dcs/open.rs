//! Opens the store that a configuration names. `config/store_table.rs` says how to add one.

use super::{Identity, Store};
use crate::config::{Config, DcsSection};

/// Opens the configured store for a member. Does not wait until it answers.
///
/// # Errors
/// Fails if the settings can never work, or if this binary was built without the store.
pub async fn open(config: &Config, identity: Identity) -> anyhow::Result<Store> {
    match &config.dcs {
        // This member may be a node of the store itself.
        #[cfg(feature = "raft")]
        DcsSection::Raft(section) => match &section.self_addr {
            Some(address) => {
                let base = config.base_path();
                let settings = super::raft::Settings::from_section(section, address, &base);
                super::raft::open(settings, &identity).await
            }
            None => {
                tracing::info!(
                    "raft: no raft.self_addr is set, and {} are other hosts: this member is a client of the store, not one of its nodes",
                    section.partner_addrs.join(", ")
                );
                open_client(config, &identity)
            }
        },
        _ => open_client(config, &identity),
    }
}

/// Opens the configured store without starting a node of the embedded store, as the command line does.
///
/// # Errors
/// See [`open`].
pub fn open_client(config: &Config, identity: &Identity) -> anyhow::Result<Store> {
    match &config.dcs {
        #[cfg(feature = "consul")]
        DcsSection::Consul(section) => Ok(super::consul::connect(
            identity,
            &super::consul::Settings::of(section, &config.scope),
        )?),
        #[cfg(feature = "etcd")]
        DcsSection::Etcd(section) => Ok(super::etcd::connect(identity, &etcd_settings(section))?),
        #[cfg(feature = "etcd3")]
        DcsSection::Etcd3(section) => Ok(super::etcd3::connect(identity, &etcd_settings(section))?),
        #[cfg(feature = "kubernetes")]
        DcsSection::Kubernetes(section) => Ok(super::kubernetes::connect(
            identity,
            &kubernetes_settings(section, &config.scope)?,
        )?),
        #[cfg(feature = "zookeeper")]
        DcsSection::Zookeeper(section) => Ok(super::zookeeper::connect(
            identity,
            &zookeeper_settings(section),
        )?),
        #[cfg(feature = "zookeeper")]
        DcsSection::Exhibitor(section) => Ok(super::zookeeper::exhibitor::connect(
            identity,
            &exhibitor_settings(section),
        )?),
        #[cfg(feature = "raft")]
        DcsSection::Raft(section) => {
            if section.partner_addrs.is_empty()
                && let Some((address, password)) = super::raft::private::find(&section.data_dir)
            {
                return Ok(super::raft::client(vec![address], Some(password), identity));
            }
            let mut addresses = section.partner_addrs.clone();
            addresses.splice(0..0, section.self_addr.clone());
            let (password, other) = (section.password.clone(), section.other_password.clone());
            Ok(super::raft::client_with_passwords(
                addresses, password, other, identity,
            ))
        }
        #[cfg(not(feature = "all-stores"))]
        other => {
            let built = crate::config::store_table::STORES
                .iter()
                .filter(|row| row.is_built);
            let built: Vec<&str> = built.map(|row| row.section).collect();
            // `identity` is unused in a build without any store.
            let _ = identity;
            anyhow::bail!(
                "the store {:?} is not supported by this build, which has {}",
                other.name(),
                built.join(", ")
            )
        }
    }
}

#[cfg(any(feature = "etcd", feature = "etcd3"))]
fn etcd_settings(section: &crate::config::Etcd) -> super::etcd_hosts::settings::Settings {
    super::etcd_hosts::settings::Settings {
        hosts: section.endpoints.clone(),
        srv: section.srv.clone(),
        srv_suffix: section.srv_suffix.clone(),
        protocol: if section.https { "https" } else { "http" }.to_owned(),
        username: section.username.clone(),
        password: section.password.clone(),
        cacert: section.tls.cacert.clone(),
        cert: section.tls.cert.clone(),
        key: section.tls.key.clone(),
        use_proxies: section.use_proxies,
    }
}

#[cfg(feature = "kubernetes")]
fn kubernetes_settings(
    section: &crate::config::Kubernetes,
    scope: &str,
) -> anyhow::Result<super::kubernetes::Settings> {
    let access = super::kubernetes::access::Access::find(
        &crate::config::ProcessEnvironment,
        section.cacert.as_deref(),
        &section.context,
    )?;
    Ok(super::kubernetes::Settings {
        access,
        namespace: section.namespace.clone(),
        scope: scope.to_owned(),
        use_endpoints: section.use_endpoints,
        labels: section.labels.clone(),
        scope_label: section.scope_label.clone(),
        role_label: section.role_label.clone(),
        leader_label_value: section.leader_label_value.clone(),
        follower_label_value: section.follower_label_value.clone(),
        standby_leader_label_value: section.standby_leader_label_value.clone(),
        tmp_role_label: section.tmp_role_label.clone(),
        bootstrap_labels: section.bootstrap_labels.clone(),
        pod_ip: section.pod_ip.clone(),
        ports: section
            .ports
            .iter()
            .map(|port| serde_json::Value::Object(port.clone()))
            .collect(),
        bypass_api_service: section.bypass_api_service,
        retriable_http_codes: section.retriable_http_codes.clone(),
    })
}

#[cfg(feature = "zookeeper")]
fn zookeeper_settings(section: &crate::config::Zookeeper) -> super::zookeeper::Settings {
    super::zookeeper::Settings {
        hosts: section.hosts.clone(),
        use_ssl: section.use_ssl,
        verify: section.verify,
        check_hostname: section.check_hostname,
        cacert: section.tls.cacert.clone(),
        cert: section.tls.cert.clone(),
        key: section.tls.key.clone(),
        key_password: section.key_password.clone(),
        set_acls: section.set_acls.clone().into_iter().collect(),
        auth_data: section.auth_data.clone(),
    }
}

#[cfg(feature = "zookeeper")]
fn exhibitor_settings(section: &crate::config::Exhibitor) -> super::zookeeper::exhibitor::Settings {
    super::zookeeper::exhibitor::Settings {
        hosts: section.hosts.clone(),
        port: section.port,
        poll_interval: section.poll_interval,
        zookeeper: zookeeper_settings(&section.zookeeper),
    }
}
