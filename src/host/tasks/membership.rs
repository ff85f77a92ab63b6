//! Records in which store this member has which peers, so that a later start notices another store ([`FormerStore`]). The file is in a
//! directory that clones and backups leave out.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use howdah_member::agent::other_store::StoreCheck;
use serde::{Deserialize, Serialize};

use super::Context;
use crate::clock;
use crate::config::secrets::COPY_DIR;
use crate::config::{Config, DcsSection, parent_of};
use crate::ha::is_store_in_use;
use crate::ha::observation::FormerStore;
use crate::host::log_dedup::LogDedup;
use crate::postgres::directory::{major_version, with_suffix};
use crate::postgres::wal::beside;
use crate::stores::StoreDisk;
use crate::tunables::Tunables;
use crate::types::MemberName;

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Record {
    scope: String,
    member: String,
    store: String,
    /// The addresses of an external store. The embedded one has an identity instead.
    #[serde(default)]
    servers: BTreeSet<String>,
    /// The addresses that the member has used before those. A store there may still have its outdated record of the cluster.
    #[serde(default)]
    left_servers: BTreeSet<String>,
    members: BTreeSet<String>,
    #[serde(default)]
    api_urls: BTreeMap<String, String>,
    /// A peer that was found in another store. It may not answer after a restart.
    #[serde(default)]
    peer_in_other_store: Option<String>,
    /// Any copy of the embedded store on this disk was made after the member had been in `store`.
    #[serde(default)]
    has_no_stale_copy: bool,
}

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join(COPY_DIR).join("howdah.membership")
}

/// Where the record is from the start of a clone or a rewind, which empty its directory, until the server runs.
fn interim_path(data_dir: &Path) -> PathBuf {
    with_suffix(data_dir, ".membership")
}

impl Record {
    fn of(config: &Config, members: BTreeSet<String>) -> Record {
        let store = match &config.dcs {
            // Exhibitor only finds ZooKeeper's servers.
            DcsSection::Exhibitor(_) => "zookeeper",
            other => other.name(),
        };
        Record {
            scope: config.scope.clone(),
            member: config.name.to_string(),
            store: store.to_owned(),
            servers: match &config.dcs {
                DcsSection::Raft(_) => BTreeSet::new(),
                external => external.servers().into_iter().collect(),
            },
            left_servers: BTreeSet::new(),
            members,
            api_urls: BTreeMap::new(),
            peer_in_other_store: None,
            has_no_stale_copy: false,
        }
    }

    /// Returns `None` for a disk that was copied to another member or another cluster. Blocking.
    fn read(config: &Config) -> Option<Record> {
        let data_dir = &config.postgresql.data_dir;
        let read = std::fs::read(path(data_dir)).or_else(|error| match major_version(data_dir) {
            Some(_) => std::fs::read(interim_path(data_dir)),
            None => Err(error),
        });
        let record = match read {
            Ok(bytes) => serde_json::from_slice(&bytes).ok()?,
            Err(_) => Record::of_embedded_store(config)?,
        };
        (record.scope == config.scope && record.member == config.name.as_str()).then_some(record)
    }

    /// Earlier releases wrote no record, but the embedded store leaves its copy beside the data.
    fn of_embedded_store(config: &Config) -> Option<Record> {
        if matches!(config.dcs, DcsSection::Raft(_)) {
            return None;
        }
        let directory = parent_of(&config.postgresql.data_dir).join("raft");
        let cluster = crate::stores::left_on_disk(&directory, &config.base_path())
            .filter(|it| it.members.contains_key(&config.name))?;
        let members = cluster.members.keys().map(ToString::to_string).collect();
        Some(Record {
            store: "raft".to_owned(),
            ..Record::of(config, members)
        })
    }

    /// Blocking.
    fn write(&self, data_dir: &Path) -> std::io::Result<()> {
        self.write_to(&path(data_dir))?;
        // One that stays behind is not read while this record exists.
        let _ = std::fs::remove_file(interim_path(data_dir));
        Ok(())
    }

    fn write_to(&self, path: &Path) -> std::io::Result<()> {
        crate::support::durable::replace(
            path,
            &path.with_extension("membership-new"),
            0o600,
            &serde_json::to_vec(self)?,
        )
    }
}

/// Keeps a member that returns to the embedded store from opening the copy that it left there, whose leader key would look alive.
pub(in crate::host) async fn set_stale_copy_aside(config: &Config) -> anyhow::Result<()> {
    let config = config.clone();
    tokio::task::spawn_blocking(move || {
        let record = Record::read(&config).filter(|it| it.store != config.dcs.name() && !it.has_no_stale_copy);
        let Some((disk, record)) = StoreDisk::of(&config).zip(record) else {
            return Ok(());
        };
        if disk.inspect()?.is_some() {
            let kept = disk.set_aside()?;
            tracing::warn!("the cluster has used {} since this member's copy of the embedded store, which is set aside as {}", record.store, kept.display());
        }
        Ok(Record { has_no_stale_copy: true, ..record }.write(&config.postgresql.data_dir)?)
    })
    .await?
}

/// Starts the task, and returns what the record says about another store, and the check of the peers that may use one.
pub(in crate::host) async fn start(
    config: &Config,
    context: Context,
) -> (Option<FormerStore>, StoreCheck) {
    let found = beside(config, |config| Ok(Record::read(config)))
        .await
        .ok()
        .flatten();
    let mut own = Record::of(
        config,
        found.iter().flat_map(|it| it.members.clone()).collect(),
    );
    if let Some(found) = &found {
        own.left_servers = &(&found.left_servers | &found.servers) - &own.servers;
        own.api_urls.clone_from(&found.api_urls);
    }
    // The embedded store has an identity, and its own rules for copies.
    let is_external = !matches!(config.dcs, DcsSection::Raft(_));
    let peers = own
        .api_urls
        .iter()
        .filter(|(name, _)| is_external && **name != own.member)
        .filter_map(|(name, url)| Some((MemberName::new(name.as_str()).ok()?, url.clone())))
        .collect();
    let elsewhere = found
        .as_ref()
        .filter(|_| is_external)
        .and_then(|it| MemberName::new(it.peer_in_other_store.as_deref()?).ok());
    let former = found.filter(|it| {
        it.store != own.store || (!it.servers.is_empty() && it.servers.is_disjoint(&own.servers))
    });
    let is_of_same_kind = former.as_ref().is_some_and(|it| it.store == own.store);
    let is_return = former
        .as_ref()
        .is_some_and(|it| !it.left_servers.is_disjoint(&own.servers));
    tokio::task::spawn_local(keep(own, context, is_external));
    let former = former.map(|it| FormerStore {
        peers: it
            .members
            .into_iter()
            .filter_map(|name| MemberName::new(name).ok())
            .filter(|name| *name != config.name)
            .collect(),
        name: match is_of_same_kind {
            true => format!("{} at {}", it.store, Vec::from_iter(it.servers).join(",")),
            false => it.store,
        },
        may_have_moved: is_of_same_kind && !is_return,
        unconfirmed: BTreeSet::new(),
    });
    (former, StoreCheck::of(peers, elsewhere))
}

async fn keep(mut record: Record, context: Context, is_external: bool) {
    // A peer that is stopped may return to the old store, so it counts for as long as a cluster keeps a lost member's slot by default.
    let memory = Tunables::default().member_slots_ttl;
    let mut seen: BTreeMap<_, _> = record
        .members
        .iter()
        .map(|name| (name.clone(), clock::now()))
        .collect();
    let (mut view, mut written, mut logged) = (context.view.clone(), None, LogDedup::default());
    while view.changed().await.is_ok() {
        let (view, now) = (view.borrow().clone(), clock::now());
        let is_interim = view.is_copying_data && is_external;
        record.peer_in_other_store = view.peer_in_other_store.as_ref().map(ToString::to_string);
        if record.peer_in_other_store.is_none() {
            let has_data = view.postgres.is_some() || is_interim;
            let Some(cluster) = view
                .current_cluster(now)
                .filter(|it| has_data && is_store_in_use(it))
            else {
                continue;
            };
            seen.extend(cluster.members.keys().map(|name| (name.to_string(), now)));
            seen.retain(|_, at| now.since(*at) < memory);
            record.members = seen.keys().cloned().collect();
            record.api_urls.retain(|name, _| seen.contains_key(name));
            record.api_urls.extend(
                cluster
                    .members
                    .values()
                    .filter_map(|it| Some((it.name.to_string(), it.api_url.clone()?))),
            );
        }
        // A rewind, a clone, a restore and an upgrade each lose the file, and each ends with a start.
        let started = view.postgres.as_ref().map(|it| it.postmaster_start_time);
        let wanted = Some((record.clone(), started, is_interim));
        if written == wanted {
            continue;
        }
        let data_dir = context.settings().data_dir;
        let write = move |it: &Record| match is_interim {
            true => it.write_to(&interim_path(&data_dir)),
            false => it.write(&data_dir),
        };
        match beside(&record, write).await {
            Ok(()) => written = wanted,
            Err(error)
                if error.kind() != std::io::ErrorKind::NotFound
                    && logged.is_new_line(&error.to_string()) =>
            {
                tracing::warn!(
                    "cannot record this member's store and peers in or beside its data directory: {error}"
                );
            }
            Err(_) => {}
        }
    }
}
