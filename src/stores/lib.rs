//! The stores, one submodule each. `howdah_member::dcs` has the interface that they implement.

#![cfg_attr(
    not(feature = "all-stores"),
    allow(
        dead_code,
        unused_imports,
        unused_macros,
        reason = "one store alone does not need all of the shared code"
    )
)]

mod calls;
#[cfg(feature = "consul")]
pub mod consul;
mod copy;
#[cfg(feature = "etcd")]
pub mod etcd;
#[cfg(feature = "etcd3")]
pub mod etcd3;
#[cfg(any(feature = "etcd", feature = "etcd3"))]
mod etcd_hosts;
mod http;
#[cfg(feature = "kubernetes")]
pub mod kubernetes;
mod limit;
mod notes;
mod open;
#[cfg(feature = "raft")]
pub mod raft;
mod store_disk;
mod tunnel;
pub mod voters;
mod watching;
#[cfg(feature = "zookeeper")]
pub mod zookeeper;

use std::sync::Arc;

use async_trait::async_trait;
use howdah_config::DcsSection;
use howdah_member::dcs::{Dcs, memory};

pub use open::{open, open_client};
pub use store_disk::left_on_disk;
pub use store_disk::{AloneRequest, StoreDisk};

/// What the configuration and the API need from a store, besides what the loop does.
#[async_trait]
pub trait Backend: Dcs {
    /// Applies the settings that a configuration reload changes at once (spec/dcs.md §4.6): the credentials, and Consul's options for requests and
    /// service registration. The rest of the section takes effect at the next start.
    fn reconfigure(&self, _section: &DcsSection) {}

    /// Says why this member's node of the embedded store admits callers that it does not know, if it does.
    fn open_to_strangers(&self) -> Option<String> {
        None
    }

    /// The digest of the token by which the embedded store recognises this member, if that is only its client.
    fn token_digest(&self) -> Option<String> {
        None
    }

    /// This member's copy of the embedded store, once it has one.
    fn copy(&self) -> Option<howdah_core::member_state::StoreCopy> {
        None
    }

    /// Lists the nodes of the embedded store, sorted by address. This works without a majority too. Other stores return an error.
    async fn voters(&self) -> Result<Vec<voters::StoreNode>, String> {
        Err(voters::not_embedded(self.store()))
    }

    /// Changes the voters of the embedded store, unless that would cost it its majority. Repeating a change does no harm.
    async fn change_voters(&self, _change: voters::VoterChange) -> Result<(), String> {
        Err(voters::not_embedded(self.store()))
    }
}

impl Backend for memory::MemoryDcs {}

/// The shared handle the agent, API and ctl hold.
pub type Store = Arc<dyn Backend>;
