//! The embedded store in two setups. In one, members use their own Raft nodes (three, partitioned when a case cuts a connection). In the other,
//! members are clients of a single node.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use howdah_core::types::MemberName;
use howdah_member::dcs::{Freshness, Identity};
use howdah_stores::Store;
use howdah_stores::raft::{self, ExternalClient, NodeSettings, RaftNode};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::harness::{Backend, Cut, Harness};

const BASE: &str = "/service/demo";
const TTL: Duration = Duration::from_secs(3);
const RETRY: Duration = Duration::from_secs(4);

/// Creates clusters of `nodes` nodes. It limits how many run concurrently, because elections need CPU time.
pub(crate) struct Raft {
    nodes: usize,
    permits: Arc<Semaphore>,
}

impl Raft {
    pub(crate) fn of(nodes: usize) -> Rc<Raft> {
        Rc::new(Raft {
            nodes,
            permits: Arc::new(Semaphore::new(8)),
        })
    }
}

#[async_trait(?Send)]
impl Backend for Raft {
    async fn harness(&self, _case: &str) -> anyhow::Result<Box<dyn Harness>> {
        let permit = Arc::clone(&self.permits).acquire_owned().await?;
        let mut addresses = Vec::new();
        for _ in 0..self.nodes {
            addresses.push(free_address());
        }
        let mut harness = RaftHarness {
            nodes: Vec::new(),
            links: BTreeMap::new(),
            clients: Mutex::default(),
            external_client: ExternalClient::new(addresses.clone(), None),
            addresses: addresses.clone(),
            disks: Vec::new(),
            _permit: permit,
        };
        for (from, address) in addresses.iter().enumerate() {
            let mut detours = BTreeMap::new();
            for (to, target) in addresses.iter().enumerate().filter(|(to, _)| *to != from) {
                let link = Link::open(target.clone()).await?;
                detours.insert(target.clone(), link.address.clone());
                harness.links.insert((from, to), link);
            }
            let disk = tempfile::tempdir()?;
            let settings = NodeSettings {
                partner_addrs: addresses.clone(),
                detour: Some(Arc::new(move |to| detours[to].clone())),
                ..NodeSettings::new(BASE, address, disk.path().to_owned())
            };
            harness.nodes.push(RaftNode::start(settings).await?);
            harness.disks.push(disk);
        }
        let store = harness.nodes[0].store(&identity(""));
        for _ in 0..10 {
            if store.load(Freshness::Latest).await.is_ok() {
                return Ok(Box::new(harness));
            }
        }
        anyhow::bail!("the cluster of {} nodes is not formed", self.nodes)
    }
}

fn free_address() -> String {
    format!("127.0.0.1:{}", crate::port::free_port())
}

fn identity(name: &str) -> Identity {
    Identity {
        name: MemberName::new(name).ok(),
        base: BASE.to_owned(),
        group: None,
        ttl: TTL,
        retry_timeout: RETRY,
    }
}

struct RaftHarness {
    // The field order matters: the nodes must stop before their directories are deleted.
    nodes: Vec<RaftNode>,
    /// The links between the nodes, keyed by `(from, to)`.
    links: BTreeMap<(usize, usize), Link>,
    /// The link of each member that connects as a client.
    clients: Mutex<BTreeMap<String, Link>>,
    external_client: ExternalClient,
    addresses: Vec<String>,
    disks: Vec<TempDir>,
    _permit: OwnedSemaphorePermit,
}

impl RaftHarness {
    fn node_of(&self, name: &str) -> usize {
        let last = self.nodes.len() - 1;
        match name {
            "a" => 0,
            "b" => last.min(1),
            _ => last,
        }
    }

    fn set(&self, name: &str, mode: Option<Cut>) {
        if let Some(link) = self.clients.lock().unwrap().get(name) {
            link.mode.send_replace(mode);
        }
        let node = self.node_of(name);
        for ((from, to), link) in &self.links {
            // With `AnswersLost`, only the answers to this node are dropped. It still receives the other nodes' requests.
            let incoming = *to == node && mode != Some(Cut::AnswersLost);
            if *from == node || incoming {
                link.mode.send_replace(mode);
            }
        }
    }
}

#[async_trait(?Send)]
impl Harness for RaftHarness {
    fn ttl(&self) -> Duration {
        TTL
    }

    fn retry_timeout(&self) -> Duration {
        RETRY
    }

    fn too_large(&self) -> Option<(usize, &'static str)> {
        Some((1_048_576, "1048576"))
    }

    fn has_sessions(&self) -> bool {
        false
    }

    async fn open(&self, name: &str) -> Store {
        if self.nodes.len() > 1 && !name.is_empty() {
            return self.nodes[self.node_of(name)].store(&identity(name));
        }
        let known = self
            .clients
            .lock()
            .unwrap()
            .get(name)
            .map(|link| link.address.clone());
        let address = match known {
            Some(address) => address,
            None => {
                let target = self.addresses[self.node_of(name)].clone();
                let link = Link::open(target).await.unwrap();
                let address = link.address.clone();
                self.clients.lock().unwrap().insert(name.to_owned(), link);
                address
            }
        };
        raft::client(vec![address], None, &identity(name))
    }

    async fn cut(&self, name: &str, how: Cut) {
        self.set(name, Some(how));
    }

    async fn mend(&self, name: &str) {
        self.set(name, None);
    }

    async fn kill_session(&self, session: &str) {
        self.external_client.end_session(session).await.unwrap();
    }

    async fn put_raw(&self, relative: &str, value: &str) {
        let key = format!("{BASE}/{relative}");
        self.external_client.put(&key, value).await.unwrap();
    }
}

/// A network path that can be broken.
struct Link {
    address: String,
    mode: watch::Sender<Option<Cut>>,
}

impl Link {
    async fn open(target: String) -> anyhow::Result<Link> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let mode = watch::Sender::new(None);
        let modes = mode.subscribe();
        tokio::spawn(async move {
            let mut closed = modes.clone();
            let accept = async {
                while let Ok((near, _)) = listener.accept().await {
                    if *modes.borrow() == Some(Cut::Refused) {
                        continue;
                    }
                    let (target, modes) = (target.clone(), modes.clone());
                    tokio::spawn(async move { carry(near, &target, modes).await });
                }
            };
            tokio::select! {
                () = accept => {}
                () = async { while closed.changed().await.is_ok() {} } => {}
            }
        });
        Ok(Link { address, mode })
    }
}

async fn carry(
    near: TcpStream,
    target: &str,
    modes: watch::Receiver<Option<Cut>>,
) -> anyhow::Result<()> {
    let far = TcpStream::connect(target).await.context("connect")?;
    let (near_reader, near_writer) = near.into_split();
    let (far_reader, far_writer) = far.into_split();
    let requests = pump(near_reader, far_writer, modes.clone(), false);
    let answers = pump(far_reader, near_writer, modes, true);
    tokio::select! {
        done = requests => done,
        done = answers => done,
    }
}

/// Forwards one direction of a connection until it is cut. A connection that has dropped data is closed at the latest when the link is mended.
async fn pump(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut modes: watch::Receiver<Option<Cut>>,
    answers: bool,
) -> anyhow::Result<()> {
    let mut buffer = vec![0; 1 << 14];
    let mut lossy = false;
    loop {
        let mode = *modes.borrow_and_update();
        match mode {
            Some(Cut::Refused) => return Ok(()),
            None if lossy => return Ok(()),
            _ => {}
        }
        tokio::select! {
            changed = modes.changed() => changed?,
            read = from.read(&mut buffer) => {
                let count = read?;
                if count == 0 {
                    return Ok(());
                }
                if let (true, Some(Cut::Late(by))) = (answers, mode) {
                    tokio::time::sleep(Duration::from_millis(by)).await;
                }
                if mode == Some(Cut::Silent) || (answers && mode == Some(Cut::AnswersLost)) {
                    lossy = true;
                } else {
                    to.write_all(&buffer[..count]).await?;
                }
            }
        }
    }
}
