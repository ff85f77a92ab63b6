//! Opens the store that a configuration names. `config/store_table.rs` says how to add one.

use howdah_config::{Config, DcsSection};
use howdah_member::dcs::Identity;

use crate::Store;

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
                let mut section = section.clone();
                if section.is_private {
                    // Nodes that list this one may have joined it, and would lose their majority without it.
                    let data_dir = section.data_dir.clone();
                    let voters = tokio::task::spawn_blocking(move || {
                        super::raft::stored::voter_ids(&data_dir)
                    });
                    section.is_private = !voters.await?.is_ok_and(|it| it.len() > 1);
                }
                let settings = super::raft::NodeSettings::from_section(&section, address, &base);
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
pub fn open_client(config: &Config, identity: &Identity) -> anyhow::Result<Store> {
    match &config.dcs {
        #[cfg(feature = "consul")]
        DcsSection::Consul(section) => {
            Ok(super::consul::connect(identity, section, &config.scope)?)
        }
        #[cfg(feature = "etcd")]
        DcsSection::Etcd(section) => Ok(super::etcd::connect(identity, section)?),
        #[cfg(feature = "etcd3")]
        DcsSection::Etcd3(section) => Ok(super::etcd3::connect(identity, section)?),
        #[cfg(feature = "kubernetes")]
        DcsSection::Kubernetes(section) => {
            use super::kubernetes::{access::Access, connect};
            let environment = &howdah_config::ProcessEnvironment;
            let access = Access::find(environment, section.cacert.as_deref(), &section.context)?;
            Ok(connect(identity, section, &config.scope, access)?)
        }
        #[cfg(feature = "zookeeper")]
        DcsSection::Zookeeper(section) => Ok(super::zookeeper::connect(identity, section)?),
        #[cfg(feature = "zookeeper")]
        DcsSection::Exhibitor(section) => {
            Ok(super::zookeeper::exhibitor::connect(identity, section)?)
        }
        #[cfg(feature = "raft")]
        DcsSection::Raft(section) => {
            if section.partner_addrs.is_empty()
                && let Some((address, password)) = super::raft::private::find(&section.data_dir)
            {
                return Ok(super::raft::client(vec![address], Some(password), identity));
            }
            let mut addresses = section.partner_addrs.clone();
            addresses.splice(0..0, own_node(section));
            let passwords = [section.password.clone(), section.other_password.clone()];
            let api_url = config.restapi.has_fixed_address.then(|| config.api_url());
            Ok(super::raft::client_with_passwords(
                addresses, passwords, identity, api_url,
            ))
        }
        #[cfg(not(feature = "all-stores"))]
        other => {
            let built = howdah_config::store_table::STORES
                .iter()
                .filter(|row| is_built(row.kind));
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

/// The address at which this host's clients call its node. A node without a password admits them only from loopback, which its published address
/// does not lead to behind NAT.
#[cfg(feature = "raft")]
fn own_node(section: &howdah_config::Raft) -> Option<String> {
    let published = section.self_addr.clone()?;
    let is_here = section.password.is_none() && section.data_dir.exists();
    Some(match section.bind_addr.parse::<std::net::SocketAddr>() {
        Ok(bound) if is_here && bound.ip().is_unspecified() => {
            format!("localhost:{}", bound.port())
        }
        Ok(bound) if is_here => bound.to_string(),
        _ => published,
    })
}

/// Whether this binary was compiled with the store. Its section is read either way.
#[cfg(not(feature = "all-stores"))]
fn is_built(kind: howdah_config::store_table::StoreKind) -> bool {
    use howdah_config::store_table::StoreKind;

    match kind {
        StoreKind::Consul => cfg!(feature = "consul"),
        StoreKind::Etcd => cfg!(feature = "etcd"),
        StoreKind::Etcd3 => cfg!(feature = "etcd3"),
        StoreKind::Kubernetes => cfg!(feature = "kubernetes"),
        StoreKind::Raft => cfg!(feature = "raft"),
        StoreKind::Exhibitor | StoreKind::Zookeeper => cfg!(feature = "zookeeper"),
    }
}
