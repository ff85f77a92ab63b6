//! Records in which store this member has which peers, so that a later start notices another store ([`FormerStore`]).

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::Context as _;
use howdah_config::{Config, DcsSection, parent_of};
use howdah_core::ha::is_store_in_use;
use howdah_core::ha::observation::{FormerStore, Observation};
use howdah_core::tunables::Tunables;
use howdah_core::types::{MemberName, Moment};
use howdah_member::agent::Agent;
use howdah_member::agent::other_store::StoreCheck;
use howdah_member::task::{Next, Task};
use howdah_postgres::directory::membership;
use howdah_stores::StoreDisk;
use howdah_support::clock;
use howdah_support::threads::spawn_blocking_with;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::Context;

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct MembershipRecord {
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

impl MembershipRecord {
    fn of(config: &Config, members: BTreeSet<String>) -> MembershipRecord {
        let store = match &config.dcs {
            // Exhibitor only finds ZooKeeper's servers.
            DcsSection::Exhibitor(_) => "zookeeper",
            other => other.name(),
        };
        MembershipRecord {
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
    fn read(config: &Config) -> Option<MembershipRecord> {
        let record = match membership::read(&config.postgresql.data_dir) {
            Some(text) => serde_json::from_str(&text).ok()?,
            None => MembershipRecord::of_embedded_store(config)?,
        };
        (record.scope == config.scope && record.member == config.name.as_str()).then_some(record)
    }

    /// Earlier releases wrote no record, but the embedded store leaves its copy beside the data.
    fn of_embedded_store(config: &Config) -> Option<MembershipRecord> {
        if matches!(config.dcs, DcsSection::Raft(_)) {
            return None;
        }
        let directory = parent_of(&config.postgresql.data_dir).join("raft");
        let cluster = howdah_stores::left_on_disk(&directory, &config.base_path())
            .filter(|it| it.members.contains_key(&config.name))?;
        let members = cluster.members.keys().map(ToString::to_string).collect();
        Some(MembershipRecord {
            store: "raft".to_owned(),
            ..MembershipRecord::of(config, members)
        })
    }

    /// Blocking.
    fn write(&self, data_dir: &Path) -> std::io::Result<()> {
        membership::write(data_dir, &serde_json::to_string(self)?).map_err(|error| error.source)
    }
}

/// Keeps a member that returns to the embedded store from opening the copy that it left there, whose leader key would look alive.
pub(in crate::host) async fn set_stale_copy_aside(config: &Config) -> anyhow::Result<()> {
    let config = config.clone();
    tokio::task::spawn_blocking(move || {
        let record = MembershipRecord::read(&config).filter(|it| it.store != config.dcs.name() && !it.has_no_stale_copy);
        let Some((disk, record)) = StoreDisk::of(&config).zip(record) else {
            return Ok(());
        };
        if disk.inspect()?.is_some() {
            let kept = disk.set_aside()?;
            tracing::warn!("the cluster has used {} since this member's copy of the embedded store, which is set aside as {}", record.store, kept.display());
        }
        Ok(MembershipRecord { has_no_stale_copy: true, ..record }.write(&config.postgresql.data_dir)?)
    })
    .await?
}

/// Joins the store that `continue-alone` has made, for a member that has no roll call to tell it. Two members that return together would
/// otherwise revive the old cluster beside the survivor.
pub(in crate::host) async fn give_way_to_survivor(config: &Config) -> anyhow::Result<()> {
    let Some(disk) = StoreDisk::of(config).filter(|_| config.may_have_other_members()) else {
        return Ok(());
    };
    // The node itself reports a directory that cannot be read.
    let Ok(Ok(Some(own))) = spawn_blocking_with(&disk, |it| Ok(it.inspect())).await else {
        return Ok(());
    };
    if let Some(survivor) = disk.successor(&own).await {
        let kept = tokio::task::spawn_blocking(move || disk.set_aside()).await??;
        tracing::warn!(
            "the cluster has gone on at {survivor} without this member, which joins it as a new node; the outdated copy of the store is in {}",
            kept.display()
        );
    }
    Ok(())
}

/// Starts the task, and returns what the record says about another store, and the check of the peers that may use one.
pub(in crate::host) async fn start(
    config: &Config,
    context: &Context,
) -> (Membership, Option<FormerStore>, StoreCheck) {
    let found = spawn_blocking_with(config, |config| Ok(MembershipRecord::read(config)))
        .await
        .ok()
        .flatten();
    let mut own = MembershipRecord::of(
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
    let membership = Membership {
        seen: own
            .members
            .iter()
            .map(|name| (name.clone(), clock::now()))
            .collect(),
        in_force: watch::Sender::new(found.clone()),
        own: own.clone(),
    };
    let former = found.filter(|it| {
        it.store != own.store || (!it.servers.is_empty() && it.servers.is_disjoint(&own.servers))
    });
    let is_of_same_kind = former.as_ref().is_some_and(|it| it.store == own.store);
    let is_return = former
        .as_ref()
        .is_some_and(|it| !it.left_servers.is_disjoint(&own.servers));
    keep(context, membership.in_force.subscribe());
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
    (membership, former, StoreCheck::of(peers, elsewhere))
}

/// The record as the loop knows it.
pub(in crate::host) struct Membership {
    /// The record for the configured store.
    own: MembershipRecord,
    /// The one from the disk, until the configured store has a leader or a peer is found in another.
    in_force: watch::Sender<Option<MembershipRecord>>,
    seen: BTreeMap<String, Moment>,
}

impl Membership {
    pub(in crate::host) fn note(&mut self, agent: &Agent, obs: &Observation) {
        let Membership { own, seen, .. } = self;
        own.peer_in_other_store = agent.store_check.found().map(ToString::to_string);
        if own.peer_in_other_store.is_none() {
            let Some(cluster) = obs.cluster().filter(|it| is_store_in_use(it)) else {
                return;
            };
            // A peer that is stopped may return to the old store, so it counts for as long as a cluster keeps a lost member's slot by default.
            let memory = Tunables::default().member_slots_ttl;
            seen.extend(
                cluster
                    .members
                    .keys()
                    .map(|name| (name.to_string(), obs.now)),
            );
            seen.retain(|_, at| obs.now.since(*at) < memory);
            own.members = seen.keys().cloned().collect();
            own.api_urls.retain(|name, _| seen.contains_key(name));
            own.api_urls.extend(
                cluster
                    .members
                    .values()
                    .filter_map(|it| Some((it.name.to_string(), it.api_url.clone()?))),
            );
        }
        self.in_force.send_replace(Some(own.clone()));
    }

    pub(in crate::host) fn text(&self) -> Option<String> {
        serde_json::to_string(self.in_force.borrow().as_ref()?).ok()
    }
}

/// Writes the record beside the loop, which must not wait for the disk.
fn keep(context: &Context, mut in_force: watch::Receiver<Option<MembershipRecord>>) {
    let mut written = None;
    context.start(
        Task::MEMBERSHIP,
        |_| Some(()),
        async move |context| {
            if in_force.changed().await.is_err() {
                return Ok(Next::Never);
            }
            // A job may be replacing the directory of a stopped server, and an operator may have done so before any start.
            let started =
                (context.view.borrow().postgres.as_ref()).map(|it| it.postmaster_start_time);
            let record = in_force.borrow().clone();
            if let Some(record) =
                record.filter(|it| started.is_some() || it.peer_in_other_store.is_some())
                && let wanted = Some((record.clone(), started))
                && written != wanted
            {
                let data_dir = context.settings().data_dir;
                match spawn_blocking_with(&record, move |it| it.write(&data_dir)).await {
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                    result => {
                        result.context(
                            "cannot record this member's store and peers in its data directory",
                        )?;
                        written = wanted;
                    }
                }
            }
            Ok(Next::Now)
        },
    );
}
