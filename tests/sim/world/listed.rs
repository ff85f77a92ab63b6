//! Members that are listed in the configuration, and a store that lives on their disks.
//!
//! Raft itself is not simulated. After a start of all members, the store continues from the copy of any node that a majority of the running nodes
//! would vote for.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use async_trait::async_trait;
use howdah::holdings::opening::Hindrance;
use howdah::holdings::{Data, Database, Holdings, StoreCopy, WalEnd};
use howdah::types::{Lsn, Timeline};
use member::roll_call::{ListedMembers, Roll};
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

#[derive(Debug, Clone)]
pub(crate) struct StoreOnDisk {
    state: Store,
    /// Stands for the end of the log.
    index: u64,
    /// It is the store of a single server that has never been in this cluster.
    is_foreign: bool,
}

/// The store's nodes since the last start of all members.
#[derive(Debug)]
pub(super) struct EmbeddedStore {
    copies: Vec<Option<StoreOnDisk>>,
    open: BTreeSet<usize>,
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
        (pg.edition, pg.end) = (u64::from(u32::MAX), 1 << 40);
        pg.shut_down();
        let store = Some(StoreOnDisk {
            state: Store::default(),
            index: 1 << 40,
            is_foreign: true,
        });
        Disk { pg, store }
    }
}

impl World {
    pub(crate) fn disk_of(&self, node: usize) -> Disk {
        let store = StoreOnDisk {
            state: self.store.clone(),
            index: self.now.0.as_secs() * 1000 + u64::from(self.now.0.subsec_millis()),
            is_foreign: false,
        };
        Disk {
            pg: self.nodes[node].pg.clone(),
            store: Some(store),
        }
    }

    /// Cuts the power of all machines, and boots each from this disk after so many milliseconds.
    pub(crate) fn start_all_from(&mut self, disks: Vec<(Disk, u64)>) {
        let mut copies = Vec::new();
        for (node, (mut disk, back)) in disks.into_iter().enumerate() {
            let (end, history) = (disk.pg.end, &disk.pg.history);
            self.say(|| format!("---- n{node} boots in {back} ms with {end} of {history:?}"));
            self.nodes[node].was_reset = true;
            self.kill_container(node, back);
            disk.pg.kill(false);
            disk.pg.is_reverted = disk.pg.present;
            let n = &mut self.nodes[node];
            (n.pg, n.cut, n.turned_away, n.leads_until) = (disk.pg, None, None, None);
            copies.push(disk.store);
        }
        let open = BTreeSet::new();
        self.embedded = Some(EmbeddedStore { copies, open });
        (self.network.store_down, self.promise, self.planned) = (true, None, None);
        self.opened.clear();
    }

    pub(super) fn open_node(&mut self, node: usize) {
        let Some(embedded) = &mut self.embedded else {
            return;
        };
        embedded.open.insert(node);
        if (embedded.copies[node].as_ref()).is_some_and(|it| it.is_foreign) {
            self.fail(
                "best copy",
                format!("n{node} starts another cluster's store"),
            );
        }
        let election = self.rng.between(200, 1500);
        self.soon(election, World::elect_store_leader);
    }

    fn elect_store_leader(&mut self) {
        let Some(embedded) = self.embedded.as_ref().filter(|_| self.network.store_down) else {
            return;
        };
        let (open, count) = (&embedded.open, self.nodes.len());
        let voters = || open.iter().filter_map(|it| embedded.copies[*it].as_ref());
        let votes = |it: &StoreOnDisk| voters().filter(|voter| voter.index <= it.index).count();
        let electable: Vec<_> = voters().filter(|it| votes(it) * 2 > count).collect();
        let dynamic = self.store.dynamic;
        self.store = match electable.is_empty() {
            false => self.rng.one_of(&electable).state.clone(),
            true if open.len() == count && voters().count() == 0 => Store::default(),
            true => return,
        };
        self.store.dynamic = dynamic;
        self.store.extend(self.now);
        self.network.store_down = false;
        self.say(|| "---- the store has a leader".to_owned());
        self.notify_all();
    }

    fn store_copy(&self, node: usize) -> Option<StoreCopy> {
        let embedded = self.embedded.as_ref()?;
        let is_open = embedded.open.contains(&node);
        let is_current = is_open && !self.network.store_down;
        let (index, is_foreign) = match &embedded.copies[node] {
            _ if is_current => (u64::MAX, false),
            copy => copy.as_ref().map(|it| (it.index, it.is_foreign))?,
        };
        Some(StoreCopy {
            identity: is_foreign.to_string(),
            voters: match is_foreign {
                true => vec!["elsewhere".to_owned()],
                false => self.hosts(),
            },
            last: (1, index),
            is_open,
            is_current,
            ..StoreCopy::default()
        })
    }

    fn hosts(&self) -> Vec<String> {
        self.nodes.iter().map(|it| it.name.to_string()).collect()
    }

    /// The answer to `GET /patroni?holdings`.
    fn holdings(&self, node: usize) -> Option<Holdings> {
        let n = &self.nodes[node];
        let view = &n.agent.as_ref()?.view;
        let mut holdings = view.holdings.clone();
        holdings.store = self.store_copy(node);
        if view.answers && n.pg.answers() {
            holdings.note_running(Timeline(n.pg.timeline()), Lsn(n.pg.end), false);
        }
        Some(holdings)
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
                system_id: Some(system_id(n.pg.edition)),
                succeeds: n.pg.succeeds.map(system_id),
                end: WalEnd::At(Timeline(n.pg.timeline()), Lsn(n.pg.end)),
                may_lead: !n.tags.never_leads(),
                ..Database::default()
            }),
        });
        self.process(|it| it.view.holdings.data = data);
        let roll = Roll::new(Box::new(self), host, others);
        if with(|world| world.embedded.is_some() && world.planted != Some(Planted::OpensAtOnce)) {
            roll.await_opening().await.expect("nobody gives way");
        }
        with(|world| world.open_node(self.0));
        // A server that needs long to recover.
        let recovery = with(|world| world.embedded.is_some() && world.rng.per_mille(400));
        if recovery {
            pause(1000, 5000).await;
        }
        Some(Rc::new(roll))
    }
}

#[async_trait(?Send)]
impl ListedMembers for Host {
    async fn own(&self) -> Holdings {
        with(|world| world.holdings(self.0)).expect("the caller runs")
    }

    async fn ask(&self, host: &str, limit: Duration) -> Option<Holdings> {
        let to = host.strip_prefix('n')?.parse().ok()?;
        timeout(limit, self.connect(to)).await.ok()?;
        with(|world| world.holdings(to))
    }

    async fn nodes(&self) -> Vec<String> {
        with(|world| world.hosts())
    }

    async fn give_way(&self) -> Result<(), String> {
        Err("the simulated logs never fork".to_owned())
    }

    fn show(&self, hindrance: &Hindrance) {
        with(|world| world.say(|| format!("n{}: {hindrance}", self.0)));
    }
}
