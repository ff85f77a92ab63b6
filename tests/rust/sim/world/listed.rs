//! Members that are listed in the configuration, and a store that lives on their disks.
//!
//! Raft itself is not simulated. After a start of all members, the store continues from the copy of any node that a majority of the running nodes
//! would vote for.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use async_trait::async_trait;
use howdah_core::member_state::opening::Blocker;
use howdah_core::member_state::{Data, Database, MemberState, Notes, StoreCopy, WalEnd};
use howdah_core::types::{Lsn, Timeline, WallTime};
use howdah_member::roll_call::{ListedMembers, Roll};
use tokio::time::timeout;

use super::process::Host;
use super::scheduler::{pause, with};
use super::{Planted, World};
use crate::postgres::Pg;
use crate::store::{Store, system_id};

/// What a machine boots from.
#[derive(Debug, Clone)]
pub(crate) struct Disk {
    pub(crate) pg: Pg,
    pub(crate) store: Option<StoreOnDisk>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct StoreOnDisk {
    pub(super) state: Store,
    /// Stands for the end of the log.
    index: u64,
    /// The store's identity, voters and ancestors.
    pub(super) about: StoreCopy,
    pub(super) notes: Notes,
}

/// The identity of the store of a single server that has never been in this cluster.
const FOREIGN: &str = "foreign";

/// The store's nodes since the last start of all members.
#[derive(Debug)]
pub(super) struct EmbeddedStore {
    pub(super) copies: Vec<Option<StoreOnDisk>>,
    pub(super) open: BTreeSet<usize>,
    /// The store that has had a leader last, whose state is `World::store`.
    pub(super) live: StoreCopy,
}

impl Disk {
    pub(crate) fn empty() -> Disk {
        let (pg, store) = (Pg::empty(), None);
        Disk { pg, store }
    }

    /// The disk of a single server with another database.
    pub(crate) fn foreign() -> Disk {
        let mut pg = Pg::empty();
        pg.initdb(u64::from(u32::MAX));
        (pg.data_version, pg.end) = (u64::from(u32::MAX), 1 << 40);
        pg.shut_down();
        let store = Some(StoreOnDisk {
            index: 1 << 40,
            about: StoreCopy {
                identity: FOREIGN.to_owned(),
                voters: vec!["elsewhere".to_owned()],
                ..StoreCopy::default()
            },
            ..StoreOnDisk::default()
        });
        Disk { pg, store }
    }
}

impl World {
    pub(crate) fn disk_of(&self, node: usize) -> Disk {
        let mut store = self.on_disk(node).cloned().unwrap_or_default();
        if !self.holds_other_store(node) {
            store.state = self.store.clone();
            store.index = self.now.0.as_secs() * 1000 + u64::from(self.now.0.subsec_millis());
            store.about = self.live_store();
        }
        Disk {
            pg: self.nodes[node].pg.clone(),
            store: Some(store),
        }
    }

    fn on_disk(&self, node: usize) -> Option<&StoreOnDisk> {
        self.embedded.as_ref()?.copies[node].as_ref()
    }

    pub(super) fn embedded(&mut self) -> &mut EmbeddedStore {
        self.embedded
            .as_mut()
            .expect("all members have been started from their disks")
    }

    fn live_store(&self) -> StoreCopy {
        let first = || StoreCopy {
            voters: self.hosts(),
            ..StoreCopy::default()
        };
        self.embedded
            .as_ref()
            .map_or_else(first, |it| it.live.clone())
    }

    /// Whether the node is refused by the store that has a leader.
    pub(crate) fn holds_other_store(&self, node: usize) -> bool {
        self.on_disk(node)
            .is_some_and(|it| it.about.identity != self.live_store().identity)
    }

    /// Cuts the power of all machines, and boots each from this disk after so many milliseconds.
    pub(crate) fn start_all_from(&mut self, disks: Vec<(Disk, u64)>) {
        self.embedded = Some(EmbeddedStore {
            copies: vec![None; disks.len()],
            open: BTreeSet::new(),
            live: self.live_store(),
        });
        for (node, (disk, back)) in disks.into_iter().enumerate() {
            self.start_from(node, disk, back);
        }
        (self.network.store_down, self.promise, self.planned) = (true, None, None);
        self.opened.clear();
    }

    /// Like [`World::start_all_from`], for one machine.
    pub(crate) fn start_from(&mut self, node: usize, mut disk: Disk, back: u64) {
        let (end, history) = (disk.pg.end, &disk.pg.history);
        self.say(|| format!("---- n{node} boots in {back} ms with {end} of {history:?}"));
        self.nodes[node].was_reset = true;
        self.kill_container(node, back);
        disk.pg.kill(false);
        disk.pg.is_reverted = disk.pg.present;
        let n = &mut self.nodes[node];
        (n.pg, n.receive_stop, n.turned_away, n.leads_until) = (disk.pg, None, None, None);
        self.embedded().copies[node] = disk.store;
        self.embedded().open.remove(&node);
    }

    pub(super) fn open_node(&mut self, node: usize) {
        let Some(embedded) = &mut self.embedded else {
            return;
        };
        embedded.open.insert(node);
        if self
            .on_disk(node)
            .is_some_and(|it| it.about.identity == FOREIGN)
        {
            self.fail(
                "best copy",
                format!("n{node} starts another cluster's store"),
            );
        }
        let election = self.rng.between(200, 1500);
        self.soon(election, World::elect_store_leader);
    }

    fn elect_store_leader(&mut self) {
        let Some(embedded) = &self.embedded else {
            return;
        };
        let (open, count) = (&embedded.open, self.nodes.len());
        let voters = || open.iter().filter_map(|it| embedded.copies[*it].as_ref());
        let votes = |it: &StoreOnDisk| {
            voters()
                .filter(|voter| {
                    voter.about.identity == it.about.identity && voter.index <= it.index
                })
                .count()
        };
        let electable: Vec<_> = voters()
            .filter(|it| votes(it) * 2 > it.about.voters.len())
            .collect();
        if !self.network.store_down {
            if electable
                .iter()
                .any(|it| it.about.identity != embedded.live.identity)
            {
                self.fail(
                    "one store",
                    "a second store elects a leader beside the one that serves".to_owned(),
                );
            }
            return self.admit_new_nodes();
        }
        let dynamic = self.store.dynamic;
        (self.store, self.embedded().live) = match electable.is_empty() {
            false => {
                let elected = self.rng.one_of(&electable);
                (elected.state.clone(), elected.about.clone())
            }
            true if open.len() == count && voters().count() == 0 => {
                (Store::default(), self.live_store())
            }
            true => return,
        };
        self.store.dynamic = dynamic;
        self.store.extend(self.now);
        self.network.store_down = false;
        self.admit_new_nodes();
        self.say(|| "---- the store has a leader".to_owned());
        self.notify_all();
    }

    fn admit_new_nodes(&mut self) {
        for node in self.embedded().open.clone() {
            if self.on_disk(node).is_none() {
                let (voters, name) = (&mut self.embedded().live.voters, format!("n{node}"));
                voters.retain(|it| *it != name);
                voters.push(name);
                self.embedded().copies[node] = self.disk_of(node).store;
            }
        }
    }

    fn store_copy(&self, node: usize) -> Option<StoreCopy> {
        let is_open = self.embedded.as_ref()?.open.contains(&node);
        let is_current = is_open && !self.network.store_down && !self.holds_other_store(node);
        let (index, about) = match is_current {
            true => (u64::MAX, self.live_store()),
            false => self.on_disk(node).map(|it| (it.index, it.about.clone()))?,
        };
        Some(StoreCopy {
            last: (1, index),
            is_open,
            is_current,
            ..about
        })
    }

    fn note(&mut self, node: usize, change: impl FnOnce(&mut Notes)) {
        if let Some(store) = &mut self.embedded().copies[node] {
            change(&mut store.notes);
        }
    }

    fn hosts(&self) -> Vec<String> {
        self.nodes.iter().map(|it| it.name.to_string()).collect()
    }

    /// The answer to `GET /patroni?holdings`.
    fn member_state(&self, node: usize) -> Option<MemberState> {
        let n = &self.nodes[node];
        let view = &n.agent.as_ref()?.view;
        let mut member_state = view.member_state.clone();
        member_state.store = self.store_copy(node);
        member_state.notes = self
            .on_disk(node)
            .map(|it| it.notes.clone())
            .unwrap_or_default();
        if self.planted == Some(Planted::BelievesEveryClaim) {
            (member_state.has_served, member_state.notes) = (false, Notes::default());
        }
        if view.answers && n.pg.answers() {
            member_state.note_running(Timeline(n.pg.timeline()), Lsn(n.pg.end), false);
        }
        Some(member_state)
    }
}

impl Host {
    /// Reads the disk, and waits until the node may join the store, as the agent does at its start.
    pub(super) async fn begin_roll_call(self) -> Option<Rc<Roll>> {
        let mut others = with(|world| world.is_listed.then(|| world.hosts()))?;
        let host = others.remove(self.0);
        let data = self.node(|n| match n.pg.present {
            false => Data::Empty,
            true => Data::Present(Database {
                system_id: Some(system_id(n.pg.data_version)),
                succeeds: n.pg.succeeds.map(system_id),
                end: WalEnd::At(Timeline(n.pg.timeline()), Lsn(n.pg.end)),
                may_lead: !n.tags.never_leads() && !n.pg.is_left_behind,
                ..Database::default()
            }),
        });
        self.process(|it| it.view.member_state.data = data);
        with(|world| world.embedded.as_mut().map(|it| it.open.remove(&self.0)));
        let roll = Rc::new(Roll::new(Box::new(self), host, others));
        if with(|world| world.embedded.is_some() && world.planted != Some(Planted::OpensAtOnce)) {
            roll.await_opening()
                .await
                .expect("giving way does not fail");
            let roll = Rc::clone(&roll);
            tokio::task::spawn_local(async move {
                self.show(&roll.contradicted().await);
                with(|world| world.ask_to_stop(self.0, 1000));
            });
        }
        with(|world| world.open_node(self.0));
        // A server that needs long to recover.
        let recovery = with(|world| world.embedded.is_some() && world.rng.per_mille(400));
        if recovery {
            pause(1000, 5000).await;
        }
        Some(roll)
    }
}

#[async_trait(?Send)]
impl ListedMembers for Host {
    async fn own(&self) -> MemberState {
        with(|world| world.member_state(self.0)).expect("the caller runs")
    }

    async fn ask(&self, host: &str, limit: Duration) -> Option<MemberState> {
        let to = host.strip_prefix('n')?.parse().ok()?;
        timeout(limit, self.connect(to)).await.ok()?;
        with(|world| world.member_state(to))
    }

    async fn nodes(&self) -> Vec<String> {
        with(|world| world.hosts())
    }

    async fn give_way(&self) -> Result<(), String> {
        self.node(|n| n.pg.is_left_behind = n.pg.present);
        self.process(|it| {
            if let Data::Present(database) = &mut it.view.member_state.data {
                database.may_lead = false;
            }
        });
        with(|world| world.embedded().copies[self.0] = None);
        Ok(())
    }

    async fn is_rejoin_requested(&self) -> bool {
        false
    }

    async fn note_disputed(&self, identity: String) {
        with(|world| world.note(self.0, |it| it.disputed.extend([identity])));
    }

    fn note_serving(&self, at: WallTime) {
        with(|world| world.note(self.0, |it| it.served_at = Some(at)));
    }

    fn show(&self, blocker: &Blocker) {
        with(|world| world.say(|| format!("n{}: {blocker}", self.0)));
    }
}
