//! The directory of this member's node of the embedded store, seen from outside the node. Calls that read or change it block.

#![cfg_attr(
    not(feature = "raft"),
    allow(dead_code, reason = "no member has a node then")
)]

use std::net::SocketAddr;
use std::path::PathBuf;

use futures_util::future::join_all;
use howdah_config::{Config, DcsSection, Raft};
use howdah_core::cluster::{Cluster, Intent};
use howdah_core::member_state::StoreCopy;
use howdah_member::roll_call::ANSWER_TIMEOUT;
use serde_json::{Value, json};

use super::notes::NoteFiles;

#[cfg(feature = "raft")]
use super::raft::stored;

/// What `continue-alone` asks of the node. The request of a released version is empty.
#[derive(Debug, Clone, Default)]
pub struct AloneRequest {
    pub intent: Intent,
    /// The path of the member's cluster, which an empty store does not know.
    pub prefix: Option<String>,
    /// That cluster's dynamic configuration, if it changes.
    pub config: Option<String>,
}

impl AloneRequest {
    pub(super) fn text(&self) -> String {
        let intent = match self.intent {
            Intent::Survive => "survive",
            Intent::Copy | Intent::PresumedCopy => "copy",
            Intent::Replace => "replace",
        };
        let is_presumed = self.intent == Intent::PresumedCopy;
        json!({"intent": intent, "presumed": is_presumed, "prefix": self.prefix, "config": self.config}).to_string()
    }

    pub(super) fn parse(bytes: &[u8]) -> AloneRequest {
        let value: Value = serde_json::from_slice(bytes).unwrap_or_default();
        AloneRequest {
            intent: match value["intent"].as_str() {
                Some("copy") if value["presumed"] == true => Intent::PresumedCopy,
                Some("copy") => Intent::Copy,
                Some("replace") => Intent::Replace,
                Some(_) | None => Intent::Survive,
            },
            config: value["config"].as_str().map(str::to_owned),
            prefix: value["prefix"].as_str().map(str::to_owned),
        }
    }
}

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

    /// Those of the voters that are configured nodes, by their names or by the addresses behind them.
    pub async fn configured_among(&self, voters: &[String]) -> Vec<String> {
        let nodes = self.nodes();
        let listed = join_all(nodes.iter().map(|it| resolve(it))).await.concat();
        let resolved = join_all(voters.iter().map(|it| resolve(it))).await;
        (voters.iter().zip(resolved))
            .filter(|(voter, all)| {
                nodes.contains(voter) || all.iter().any(|it| listed.contains(it))
            })
            .map(|(voter, _)| voter.clone())
            .collect()
    }

    /// Whether one of the voters is on the host of a configured node. Every host has a loopback address, so there the port counts too.
    pub async fn shares_host_with(&self, voters: &[String]) -> bool {
        let host = |address: &str| {
            let (host, _) = address.rsplit_once(':')?;
            let is_loopback = address
                .parse()
                .is_ok_and(|it: SocketAddr| it.ip().is_loopback());
            (!is_loopback && host != "localhost").then(|| host.to_lowercase())
        };
        let hosts: Vec<String> = self.nodes().iter().filter_map(|it| host(it)).collect();
        (voters.iter().filter_map(|it| host(it))).any(|it| hosts.contains(&it))
            || !self.configured_among(voters).await.is_empty()
    }
}

/// The cluster at `base` in the directory of a node that is no longer configured. Blocking.
#[cfg_attr(
    not(feature = "raft"),
    expect(unused_variables, reason = "this build cannot read it")
)]
pub fn left_on_disk(directory: &std::path::Path, base: &str) -> Option<Cluster> {
    #[cfg(feature = "raft")]
    if let Ok((_, cluster)) = stored::peek(directory, &format!("{base}/")) {
        return Some(cluster);
    }
    None
}

/// The addresses that `host:port` stands for.
async fn resolve(address: &str) -> Vec<SocketAddr> {
    let found = tokio::time::timeout(ANSWER_TIMEOUT, tokio::net::lookup_host(address)).await;
    let found = found.ok().and_then(Result::ok);
    found.map(Iterator::collect).unwrap_or_default()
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

    /// What the node holds, and the cluster below `prefix` in it. The node may be running.
    pub fn peek(&self, prefix: &str) -> std::io::Result<(Option<StoreCopy>, Cluster)> {
        stored::peek(&self.section.data_dir, prefix)
    }

    /// Renames the stopped node's directory, and returns its new name.
    pub fn set_aside(&self) -> anyhow::Result<PathBuf> {
        stored::set_aside(&self.section.data_dir)
    }

    /// Asks the node to become the only voter of a new store with the same settings.
    pub fn request_alone(&self, request: &AloneRequest) -> std::io::Result<()> {
        stored::request_alone(&self.section.data_dir, request)
    }

    #[must_use]
    pub fn is_alone_requested(&self) -> bool {
        stored::is_alone_requested(&self.section.data_dir)
    }

    #[must_use]
    pub fn notes(&self) -> NoteFiles {
        stored::notes(&self.section.data_dir)
    }

    /// The address of the node that has gone on alone in the place of this store, if one answers.
    pub async fn successor(&self, own: &StoreCopy) -> Option<String> {
        let settings = super::raft::NodeSettings::from_section(&self.section, &self.address, "");
        super::raft::partners::successor(&settings, own).await
    }

    /// The other configured nodes that answer, and that may be part of a majority without this node.
    pub async fn voting_partners(&self) -> Vec<String> {
        let settings = super::raft::NodeSettings::from_section(&self.section, &self.address, "");
        super::raft::partners::voting(&settings).await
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

    pub fn peek(&self, _: &str) -> std::io::Result<(Option<StoreCopy>, Cluster)> {
        Err(std::io::ErrorKind::Unsupported.into())
    }

    pub fn request_alone(&self, _: &AloneRequest) -> std::io::Result<()> {
        Err(std::io::ErrorKind::Unsupported.into())
    }

    pub fn is_alone_requested(&self) -> bool {
        false
    }

    pub fn notes(&self) -> NoteFiles {
        NoteFiles(self.section.data_dir.clone())
    }

    pub async fn successor(&self, _: &StoreCopy) -> Option<String> {
        None
    }

    pub async fn voting_partners(&self) -> Vec<String> {
        Vec::new()
    }
}
