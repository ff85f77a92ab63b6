//! The directory of this member's node of the embedded store, seen from outside the node. Calls that read or change it block.

#![cfg_attr(
    not(feature = "raft"),
    allow(dead_code, reason = "no member has a node then")
)]

use std::path::PathBuf;

use crate::config::{Config, DcsSection, Raft};
use crate::holdings::StoreCopy;

#[cfg(feature = "raft")]
use super::raft::stored;

#[derive(Debug, Clone)]
pub struct StoreDisk {
    section: Raft,
    address: String,
}

impl StoreDisk {
    /// Returns `None` unless this member is a node of the embedded store.
    #[must_use]
    pub fn of(config: &Config) -> Option<StoreDisk> {
        let DcsSection::Raft(section) = &config.dcs else {
            return None;
        };
        Some(StoreDisk {
            address: section
                .self_addr
                .clone()
                .filter(|_| cfg!(feature = "raft"))?,
            section: section.clone(),
        })
    }

    /// The addresses of all configured nodes.
    #[must_use]
    pub fn nodes(&self) -> Vec<String> {
        let partners = self.section.partner_addrs.iter();
        partners.chain([&self.address]).cloned().collect()
    }
}

#[cfg(feature = "raft")]
impl StoreDisk {
    /// What the stopped node holds.
    ///
    /// # Errors
    /// The directory is in use, damaged or cannot be written.
    pub fn inspect(&self) -> anyhow::Result<Option<StoreCopy>> {
        stored::inspect(&self.section.data_dir, &self.address)
    }

    /// Renames the stopped node's directory, and returns its new name.
    ///
    /// # Errors
    /// The directory is in use or cannot be renamed.
    pub fn set_aside(&self) -> anyhow::Result<PathBuf> {
        stored::set_aside(&self.section.data_dir)
    }

    /// Asks the node to become the only voter of a new store with the same settings.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn request_alone(&self) -> std::io::Result<()> {
        stored::request_alone(&self.section.data_dir)
    }

    #[must_use]
    pub fn is_alone_requested(&self) -> bool {
        stored::is_alone_requested(&self.section.data_dir)
    }

    /// The other configured nodes that answer and have a copy of a store.
    pub async fn partners_with_a_copy(&self) -> Vec<String> {
        super::raft::nodes_with_a_copy(&self.section).await
    }
}

/// [`StoreDisk::of`] returns nothing in this build.
#[cfg(not(feature = "raft"))]
#[allow(clippy::missing_errors_doc, reason = "never called")]
impl StoreDisk {
    pub fn inspect(&self) -> anyhow::Result<Option<StoreCopy>> {
        Ok(None)
    }

    pub fn set_aside(&self) -> anyhow::Result<PathBuf> {
        anyhow::bail!("this build has no embedded store")
    }

    pub fn request_alone(&self) -> std::io::Result<()> {
        Err(std::io::ErrorKind::Unsupported.into())
    }

    pub fn is_alone_requested(&self) -> bool {
        false
    }

    pub async fn partners_with_a_copy(&self) -> Vec<String> {
        Vec::new()
    }
}
