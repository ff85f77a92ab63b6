//! Clusters of real nodes on loopback, in one process.

mod alone;
mod distance;
mod firewall;
mod holes;
mod rotation;
mod voters;

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use howdah_core::cluster::Initialize;
use howdah_core::mutex::lock;
use howdah_core::types::MemberName;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::state::MAX_VALUE_BYTES;
use super::*;

/// The timeout of every wait in these tests. Most take a fraction of it.
const LIMIT: Duration = Duration::from_secs(30);
const STEP: Duration = Duration::from_millis(20);

fn identity(name: &str) -> Identity {
    Identity {
        name: MemberName::new(name).ok(),
        base: "/service/demo".to_owned(),
        group: None,
        ttl: Duration::from_secs(30),
        retry_timeout: Duration::from_secs(5),
    }
}

async fn until<T, F: Future<Output = Option<T>>>(what: &str, mut attempt: impl FnMut() -> F) -> T {
    let deadline = howdah_support::clock::now() + LIMIT;
    loop {
        if let Some(value) = attempt().await {
            return value;
        }
        assert!(
            howdah_support::clock::now() < deadline,
            "not in time: {what}"
        );
        tokio::time::sleep(STEP).await;
    }
}

fn addresses(count: usize) -> Vec<String> {
    let free = |_| format!("127.0.0.1:{}", testkit::port::free_port());
    (0..count).map(free).collect()
}

/// Creates a node's directory, in memory if possible. On a busy disk a flush can take 1.3 s, which is longer than an election. A leadership transfer
/// or a large write would then miss the time limits of these tests.
fn disk() -> TempDir {
    tempfile::tempdir_in("/dev/shm")
        .or_else(|_| tempfile::tempdir())
        .unwrap()
}

/// Nodes that can be stopped, started and cut off from each other.
struct Nodes {
    addresses: Vec<String>,
    /// How many of the addresses are in `partner_addrs` of the nodes that are started from here on.
    listed: usize,
    disks: Vec<TempDir>,
    running: Vec<Option<RaftNode>>,
    password: Option<Secret>,
    /// Pairs (from, to) that cannot connect.
    cut: Arc<Mutex<HashSet<(String, String)>>>,
}

impl Nodes {
    async fn prepare(count: usize) -> Nodes {
        Nodes {
            addresses: addresses(count),
            listed: count,
            disks: (0..count).map(|_| disk()).collect(),
            running: (0..count).map(|_| None).collect(),
            password: None,
            cut: Arc::default(),
        }
    }

    async fn start(count: usize) -> Nodes {
        let mut nodes = Nodes::prepare(count).await;
        for index in 0..count {
            nodes.up(index).await;
        }
        nodes
    }

    fn settings(&self, index: usize) -> NodeSettings {
        let mine = self.addresses[index].clone();
        let cut = Arc::clone(&self.cut);
        let from = mine.clone();
        NodeSettings {
            partner_addrs: self.addresses[..self.listed].to_vec(),
            password: self.password.clone(),
            retire_after: Duration::from_secs(1),
            detour: Some(Arc::new(move |to| {
                if lock(&cut).contains(&(from.clone(), to.to_owned())) {
                    // A port that is never listened on.
                    "127.0.0.1:1".to_owned()
                } else {
                    to.to_owned()
                }
            })),
            ..NodeSettings::new("/service/demo", mine, self.disks[index].path().to_owned())
        }
    }

    async fn up(&mut self, index: usize) {
        let settings = self.settings(index);
        // The previous node releases its directory and port asynchronously.
        let node = until("start", || async {
            RaftNode::start(settings.clone()).await.ok()
        })
        .await;
        self.running[index] = Some(node);
    }

    async fn down(&mut self, index: usize) {
        self.running[index] = None;
        let address = self.addresses[index].clone();
        until("stop", || async {
            TcpStream::connect(&address).await.is_err().then_some(())
        })
        .await;
    }

    fn store(&self, index: usize, name: &str) -> Store {
        self.running[index].as_ref().unwrap().store(&identity(name))
    }

    fn running(&self) -> impl Iterator<Item = (usize, &RaftNode)> {
        let all = self.running.iter().enumerate();
        all.filter_map(|(index, node)| Some((index, node.as_ref()?)))
    }

    /// Waits until a running node considers itself the Raft leader, and returns its index.
    async fn leader(&self) -> usize {
        until("a Raft leader", || async {
            self.running()
                .find(|(_, node)| node.0.node.leads())
                .map(|(index, _)| index)
        })
        .await
    }
}

async fn put(store: &Store, value: &str) -> Write<Revision> {
    store
        .put(Document::Initialize, value, Expect::Anything)
        .await
}

async fn written(store: &Store, value: &str) {
    until(value, || async {
        matches!(put(store, value).await, Write::Done(_)).then_some(())
    })
    .await;
}

async fn history(store: &Store, value: &str) -> Write<Revision> {
    store.put(Document::Status, value, Expect::Anything).await
}

async fn optime(store: &Store) -> Option<u64> {
    let cluster = store.load(Freshness::Latest).await.ok()?;
    Some(cluster.status.optime.0)
}

#[tokio::test]
async fn a_single_node_works_at_once_and_keeps_everything() {
    let mut nodes = Nodes::start(1).await;
    let a = nodes.store(0, "a");
    assert!(matches!(
        history(&a, r#"{"optime":7}"#).await,
        Write::Done(_)
    ));
    let Write::Done(lease) = a.acquire().await else {
        panic!("not acquired")
    };
    assert!(matches!(a.renew(&lease).await, Write::Done(())));
    drop(a);
    nodes.down(0).await;
    nodes.up(0).await;
    let a = nodes.store(0, "a");
    assert_eq!(optime(&a).await, Some(7));
    let cluster = a.load(Freshness::Recent).await.unwrap();
    let leader = cluster.leader.unwrap();
    // The restarted process cannot renew with another session's lease, but it can adopt the key, which has its name.
    assert!(matches!(
        a.renew(&a_lease("nobody")).await,
        Write::Refused(_)
    ));
    assert!(matches!(a.adopt(&leader).await, Write::Done(_)));
}

fn a_lease(session: &str) -> Lease {
    Lease {
        token: LeaseToken {
            session: Some(session.to_owned()),
            revision: None,
        },
    }
}

#[tokio::test]
async fn a_namesake_does_not_share_the_lock() {
    let nodes = Nodes::start(1).await;
    let (first, second) = (nodes.store(0, "a"), nodes.store(0, "a"));
    let Write::Done(lease) = first.acquire().await else {
        panic!("not acquired")
    };
    assert!(matches!(
        second.acquire().await,
        Write::Refused(Refusal::Precondition)
    ));
    let again = first.acquire().await;
    assert!(matches!(again, Write::Done(_)), "{again:?}");
    let leader = second
        .load(Freshness::Latest)
        .await
        .unwrap()
        .leader
        .unwrap();
    let Write::Done(taken) = second.adopt(&leader).await else {
        panic!("not adopted")
    };
    assert!(matches!(first.renew(&lease).await, Write::Refused(_)));
    assert!(matches!(second.renew(&taken).await, Write::Done(())));
}

#[tokio::test]
async fn three_nodes_survive_the_death_of_their_leader() {
    let mut nodes = Nodes::start(3).await;
    written(&nodes.store(0, "a"), "before").await;
    let dead = nodes.leader().await;
    nodes.down(dead).await;
    let begun = howdah_support::clock::now();
    let survivor = (dead + 1) % 3;
    written(&nodes.store(survivor, "b"), "after").await;
    let took = howdah_support::clock::now().since(begun);
    assert!(took < Duration::from_secs(3), "writes stopped for {took:?}");
    nodes.up(dead).await;
    let back = nodes.store(dead, "c");
    assert!(matches!(
        history(&back, r#"{"optime":3}"#).await,
        Write::Done(_)
    ));
    assert_eq!(optime(&nodes.store(survivor, "b")).await, Some(3));
}

/// Without the fast election, Raft would wait at least 0.9 s.
#[tokio::test]
async fn a_leader_whose_process_has_ended_is_replaced_at_once() {
    let mut nodes = Nodes::start(3).await;
    written(&nodes.store(0, "a"), "before").await;
    for round in 0..3 {
        let dead = nodes.leader().await;
        let survivor = nodes.store((dead + 1) % 3, "b");
        // The write ensures that the survivors have just heard the leader.
        written(&survivor, &format!("before {round}")).await;
        let begun = howdah_support::clock::now();
        nodes.running[dead] = None;
        written(&survivor, &format!("after {round}")).await;
        let took = howdah_support::clock::now().since(begun);
        assert!(took < Duration::from_millis(700), "outage of {took:?}");
        nodes.up(dead).await;
        until("it follows", || async {
            nodes.running[dead].as_ref()?.0.node.term()
        })
        .await;
    }
}

/// Starts a proxy to `address` and returns its address. Once `mute` is set, the proxy stops passing requests on but keeps connections open.
async fn muted_way(address: &str, mute: &Arc<AtomicBool>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let entrance = listener.local_addr().unwrap().to_string();
    let (address, mute) = (address.to_owned(), Arc::clone(mute));
    tokio::spawn(async move {
        while let Ok((caller, _)) = listener.accept().await {
            let Ok(node) = TcpStream::connect(&address).await else {
                continue;
            };
            let (mut asks, mut hears) = caller.into_split();
            let (mut answers, mut asked) = node.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut answers, &mut hears).await });
            let mute = Arc::clone(&mute);
            tokio::spawn(async move {
                let mut part = vec![0; 1 << 16];
                while let Ok(size @ 1..) = asks.read(&mut part).await {
                    if mute.load(Ordering::Relaxed) {
                        std::future::pending::<()>().await;
                    }
                    if asked.write_all(&part[..size]).await.is_err() {
                        break;
                    }
                }
            });
        }
    });
    entrance
}

/// For each node and the address that it calls: the proxy, the node behind it, and the switch of [`muted_way`].
type Ways = Arc<HashMap<(usize, String), (String, usize, Arc<AtomicBool>)>>;

async fn with_mutable_ways() -> (Nodes, Ways) {
    let mut nodes = Nodes::prepare(3).await;
    let mut ways = HashMap::new();
    for from in 0..3 {
        for to in (0..3).filter(|to| *to != from) {
            let mute = Arc::new(AtomicBool::new(false));
            let address = nodes.addresses[to].clone();
            ways.insert(
                (from, address.clone()),
                (muted_way(&address, &mute).await, to, mute),
            );
        }
    }
    let ways = Arc::new(ways);
    for index in 0..3 {
        let ways = Arc::clone(&ways);
        let settings = NodeSettings {
            min_timeout: Duration::from_millis(400),
            max_timeout: Duration::from_millis(800),
            detour: Some(Arc::new(move |to| ways[&(index, to.to_owned())].0.clone())),
            ..nodes.settings(index)
        };
        nodes.running[index] = Some(RaftNode::start(settings).await.unwrap());
    }
    (nodes, ways)
}

/// A read that was sent to a hung leader is sent to the next leader as soon as there is one.
#[tokio::test]
async fn a_read_does_not_wait_for_a_leader_that_is_none_any_more() {
    let (nodes, ways) = with_mutable_ways().await;
    let leader = nodes.leader().await;
    let survivor = nodes.store((leader + 1) % 3, "b");
    written(&survivor, "before").await;
    let begun = howdah_support::clock::now();
    for ((from, _), (_, to, mute)) in ways.iter() {
        mute.store(*from == leader || *to == leader, Ordering::Relaxed);
    }
    assert!(survivor.load(Freshness::Latest).await.is_ok());
    let took = howdah_support::clock::now().since(begun);
    assert!(took < Duration::from_millis(1800), "read after {took:?}");
}

#[tokio::test]
async fn a_leader_is_found_on_disks_that_are_slower_than_an_election() {
    let mut nodes = Nodes::start(3).await;
    let leader = nodes.leader().await;
    for (_, node) in nodes.running() {
        *lock(&node.0.node.shared().lag) = Duration::from_millis(400);
    }
    nodes.down(leader).await;
    let next = nodes.leader().await;
    written(&nodes.store(next, "n1"), "slow").await;
}

#[tokio::test]
async fn all_nodes_restart_and_keep_everything() {
    let mut nodes = Nodes::start(3).await;
    let a = nodes.store(0, "a");
    for turn in 0..20 {
        let text = format!(r#"{{"optime":{turn}}}"#);
        assert!(matches!(history(&a, &text).await, Write::Done(_)));
    }
    drop(a);
    let term = async |nodes: &Nodes, after| {
        let node = &nodes.running[0].as_ref().unwrap().0.node;
        until("a new term", || async {
            node.term().filter(|term| *term > after)
        })
        .await
    };
    let before = term(&nodes, 0).await;
    // Stop the leader last and start it first, so that no node stands for election in between.
    let leader = nodes.leader().await;
    for others in [1, 2, 0] {
        nodes.down((leader + others) % 3).await;
    }
    for others in [0, 1, 2] {
        nodes.up((leader + others) % 3).await;
    }
    assert_eq!(optime(&nodes.store(1, "b")).await, Some(19));
    // The former leader must not continue its term, because it could miss the last committed entries.
    term(&nodes, before).await;
}

#[tokio::test]
async fn a_minority_neither_writes_nor_reads() {
    let mut nodes = Nodes::start(3).await;
    written(&nodes.store(0, "a"), "before").await;
    let mut identity = identity("a");
    identity.retry_timeout = Duration::from_secs(2);
    let survivor = nodes.leader().await;
    let store = nodes.running[survivor].as_ref().unwrap().store(&identity);
    nodes.down((survivor + 1) % 3).await;
    nodes.down((survivor + 2) % 3).await;
    let begun = howdah_support::clock::now();
    let outcome = put(&store, "lost").await;
    assert!(matches!(outcome, Write::Unknown(_)), "{outcome:?}");
    assert!(howdah_support::clock::now().since(begun) < Duration::from_secs(3));
    assert!(store.load(Freshness::Latest).await.is_err());
    assert!(
        store.load(Freshness::Recent).await.is_err(),
        "a copy nobody vouches for"
    );
    nodes.up((survivor + 1) % 3).await;
    written(&store, "again").await;
}

#[tokio::test]
async fn a_node_that_lost_its_disk_joins_again_as_another_voter() {
    let mut nodes = Nodes::start(3).await;
    written(&nodes.store(0, "a"), "before").await;
    let lost = nodes.leader().await;
    nodes.down(lost).await;
    nodes.disks[lost] = disk();
    nodes.up(lost).await;
    let joined = nodes.running[lost].as_ref().unwrap().clone();
    until("admission", || async {
        joined.0.node.votes_for(&joined.0.node).then_some(())
    })
    .await;
    let file = read_node(nodes.disks[lost].path());
    assert_eq!(file["founder"], false);
    // The new node's vote counts: there is still a majority without one of the others.
    nodes.down((lost + 1) % 3).await;
    let store = nodes.store(lost, "c");
    written(&store, "after").await;
    drop((store, joined));
    // The node keeps its identity across a restart.
    nodes.down(lost).await;
    nodes.up(lost).await;
    assert_eq!(read_node(nodes.disks[lost].path()), file);
    written(&nodes.store(lost, "c"), "at last").await;
}

fn read_node(disk: &Path) -> serde_json::Value {
    let bytes = std::fs::read(disk.join("howdah.raft/node.json")).unwrap();
    serde_json::from_slice(&bytes).unwrap()
}

/// Five nodes become three. Nodes that are removed from the lists and stopped do not count as failed for ever.
#[tokio::test]
async fn nodes_that_are_taken_out_of_the_lists_and_stop_have_no_vote() {
    let mut nodes = Nodes::start(5).await;
    written(&nodes.store(0, "a"), "before").await;
    nodes.listed = 3;
    for index in 0..3 {
        nodes.down(index).await;
        nodes.up(index).await;
        written(&nodes.store(index, "a"), "one after the other").await;
    }
    nodes.down(3).await;
    nodes.down(4).await;
    let voters = async |nodes: &Nodes, count| {
        until("the right number of voters", || async {
            let mut all = nodes.running().map(|(_, node)| node.0.node.voters());
            all.all(|voters| voters == count).then_some(())
        })
        .await;
    };
    voters(&nodes, 3).await;
    // With three voters, the cluster survives the loss of one more node.
    let leader = nodes.leader().await;
    nodes.down(leader).await;
    written(&nodes.store((leader + 1) % 3, "a"), "after").await;
    nodes.up(leader).await;
    // A retired node that returns is a voter again, and stays one although no other node lists it.
    nodes.up(4).await;
    voters(&nodes, 4).await;
    written(&nodes.store(4, "a"), "at last").await;
}

#[tokio::test]
async fn an_empty_disk_alone_founds_nothing() {
    let mut nodes = Nodes::start(3).await;
    written(&nodes.store(0, "a"), "before").await;
    let (lost, down, kept) = (0, 1, 2);
    for index in [lost, down, kept] {
        nodes.down(index).await;
    }
    nodes.disks[lost] = disk();
    nodes.up(lost).await;
    nodes.up(kept).await;
    // Two of three nodes are up, but one has forgotten its votes. Without a majority of the old voters, the cluster cannot work.
    let mut identity = identity("a");
    identity.retry_timeout = Duration::from_secs(3);
    for index in [lost, kept] {
        let store = nodes.running[index].as_ref().unwrap().store(&identity);
        let outcome = put(&store, "lost").await;
        assert!(matches!(outcome, Write::Unknown(_)), "{outcome:?}");
    }
    nodes.up(down).await;
    written(&nodes.store(lost, "a"), "after").await;
}

#[tokio::test]
async fn a_new_node_joins_a_single_one() {
    let mut nodes = Nodes::prepare(2).await;
    let alone = NodeSettings {
        partner_addrs: Vec::new(),
        ..nodes.settings(0)
    };
    nodes.running[0] = Some(RaftNode::start(alone).await.unwrap());
    written(&nodes.store(0, "a"), "before").await;
    nodes.up(1).await;
    let joined = nodes.running[1].as_ref().unwrap();
    until("admission", || async {
        joined.0.node.votes_for(&joined.0.node).then_some(())
    })
    .await;
    written(&nodes.store(1, "b"), "after").await;
    // Both are needed now.
    nodes.down(1).await;
    let mut identity = identity("a");
    identity.retry_timeout = Duration::from_secs(2);
    let store = nodes.running[0].as_ref().unwrap().store(&identity);
    assert!(matches!(put(&store, "lost").await, Write::Unknown(_)));
}

#[tokio::test]
async fn a_node_that_moves_is_found_again() {
    let mut nodes = Nodes::start(3).await;
    written(&nodes.store(0, "a"), "before").await;
    nodes.down(2).await;
    nodes.addresses[2] = addresses(1).remove(0);
    nodes.up(2).await;
    let moved = nodes.running[2].as_ref().unwrap();
    until("the new address", || async {
        moved.0.node.votes_for(&moved.0.node).then_some(())
    })
    .await;
    nodes.down(1).await;
    written(&nodes.store(2, "c"), "after").await;
}

#[tokio::test]
async fn a_wrong_secret_keeps_a_node_out() {
    let mut nodes = Nodes::prepare(3).await;
    nodes.password = Some(Secret::new("right"));
    nodes.up(0).await;
    nodes.up(1).await;
    nodes.up(2).await;
    written(&nodes.store(0, "a"), "before").await;
    nodes.down(2).await;
    nodes.password = Some(Secret::new("wrong"));
    nodes.up(2).await;
    let mut identity = identity("c");
    identity.retry_timeout = Duration::from_secs(1);
    let stranger = nodes.running[2].as_ref().unwrap().store(&identity);
    assert!(matches!(put(&stranger, "wrong").await, Write::Unknown(_)));
    let ctl = |password: &str| {
        let password = Some(Secret::new(password));
        client(vec![nodes.addresses[0].clone()], password, &identity)
    };
    let error = ctl("wrong").load(Freshness::Latest).await.unwrap_err();
    assert!(error.to_string().contains("secret"), "{error}");
    assert!(ctl("right").load(Freshness::Latest).await.is_ok());
    written(&nodes.store(0, "a"), "after").await;
}

#[tokio::test]
async fn different_lists_of_nodes_form_nothing() {
    let nodes = Nodes::prepare(2).await;
    let mut other = nodes.settings(1);
    other.partner_addrs.push("127.0.0.1:1".to_owned());
    let _first = RaftNode::start(nodes.settings(0)).await.unwrap();
    let second = RaftNode::start(other).await.unwrap();
    let mut identity = identity("a");
    identity.retry_timeout = Duration::from_secs(2);
    let outcome = put(&second.store(&identity), "1").await;
    assert!(matches!(outcome, Write::Unknown(_)), "{outcome:?}");
}

#[tokio::test]
async fn a_follower_cut_off_for_long_gets_the_snapshot() {
    let mut nodes = Nodes::start(3).await;
    written(&nodes.store(0, "a"), "before").await;
    let leader = nodes.leader().await;
    let away = (leader + 1) % 3;
    nodes.down(away).await;
    let store = nodes.store(leader, "a");
    for turn in 0..1500 {
        let text = format!(r#"{{"optime":{turn}}}"#);
        assert!(matches!(history(&store, &text).await, Write::Done(_)));
    }
    let log = nodes.disks[leader].path().join("howdah.raft/log");
    let size = std::fs::metadata(log).unwrap().len();
    assert!(size < 600_000, "the log has {size} bytes");
    nodes.up(away).await;
    let back = nodes.store(away, "b");
    until("the snapshot", || async {
        (optime(&back).await == Some(1499)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn keys_expire_in_time_and_not_early() {
    let nodes = Nodes::start(1).await;
    let mut identity = identity("a");
    identity.ttl = Duration::from_secs(1);
    let store = nodes.running[0].as_ref().unwrap().store(&identity);
    let mut changes = store.changes();
    let sent = howdah_support::clock::now();
    assert!(matches!(store.put_member("{}").await, Write::Done(())));
    until("expiry", || async {
        let cluster = store.load(Freshness::Latest).await.unwrap();
        cluster.members.is_empty().then_some(())
    })
    .await;
    let lived = howdah_support::clock::now().since(sent);
    assert!(lived >= identity.ttl, "gone after {lived:?}");
    assert!(lived < identity.ttl * 2, "gone after {lived:?}");
    assert!(changes.has_changed().unwrap());
    changes.mark_unchanged();
}

#[tokio::test]
async fn a_change_of_the_raft_leader_in_the_middle_of_a_ttl_does_not_prolong_it() {
    let mut nodes = Nodes::start(3).await;
    written(&nodes.store(0, "x"), "before").await;
    let leader = nodes.leader().await;
    let mut identity = identity("a");
    identity.ttl = Duration::from_secs(4);
    let store = nodes.running[leader].as_ref().unwrap().store(&identity);
    let Write::Done(lease) = store.acquire().await else {
        panic!("not acquired")
    };
    // The ttl must count from the renewal, not from the key's creation.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let sent = howdah_support::clock::now();
    assert!(matches!(store.renew(&lease).await, Write::Done(())));
    drop(store);
    // If the next Raft leader restarted the count, the key would last a whole ttl after the kill.
    tokio::time::sleep(Duration::from_millis(800)).await;
    nodes.running[leader] = None;
    let killed = howdah_support::clock::now();
    let survivor = nodes.store((leader + 1) % 3, "b");
    let gone = until("expiry", || async {
        let asked = howdah_support::clock::now();
        let cluster = survivor.load(Freshness::Latest).await.ok()?;
        cluster.leader.is_none().then_some(asked)
    })
    .await;
    let seen = howdah_support::clock::now();
    assert!(seen.since(sent) >= identity.ttl, "gone too early");
    let late = gone.since(killed);
    assert!(late < identity.ttl, "gone {late:?} after the kill");
}

#[tokio::test]
async fn a_leader_that_stops_hands_over_without_an_outage() {
    let mut nodes = Nodes::start(3).await;
    written(&nodes.store(0, "x"), "before").await;
    let leader = nodes.leader().await;
    let survivor = nodes.store((leader + 1) % 3, "b");
    let leaving = nodes.store(leader, "a");
    // A leader grants no vote right after its own election.
    tokio::time::sleep(Duration::from_millis(800)).await;
    let begun = howdah_support::clock::now();
    leaving.leave().await;
    // An election without the transfer takes at least this long under any load, because the others first wait for the leader.
    let took = howdah_support::clock::now().since(begun);
    assert!(took < Duration::from_millis(600), "left after {took:?}");
    assert!(!nodes.running[leader].as_ref().unwrap().0.node.leads());
    drop(leaving);
    nodes.running[leader] = None;
    written(&survivor, "after").await;
    let took = howdah_support::clock::now().since(begun);
    assert!(took < Duration::from_millis(900), "outage of {took:?}");
}

#[tokio::test]
async fn leaving_is_quick_for_who_does_not_lead_or_is_alone() {
    let nodes = Nodes::start(1).await;
    let alone = nodes.store(0, "a");
    written(&alone, "before").await;
    tokio::time::timeout(Duration::from_millis(500), alone.leave())
        .await
        .unwrap();
    written(&alone, "after").await;
}

#[tokio::test]
async fn a_node_that_stops_waits_for_the_store_only_while_a_majority_is_left() {
    for survivor_leads in [true, false] {
        let mut nodes = Nodes::start(3).await;
        written(&nodes.store(0, "a"), "before").await;
        let last = (nodes.leader().await + usize::from(!survivor_leads)) % 3;
        let store = nodes.store(last, "a");
        store.expect_stop();
        // Without the leader, this write has to wait for an election.
        nodes.down((last + 2) % 3).await;
        assert!(matches!(put(&store, "by two").await, Write::Done(_)));
        nodes.down((last + 1) % 3).await;
        let Write::Unknown(error) = put(&store, "alone").await else {
            panic!("one of three has written");
        };
        assert!(error.detail.contains("so has a majority"), "{error}");
    }
}

#[tokio::test]
async fn silent_connections_keep_nobody_out() {
    let nodes = Nodes::start(1).await;
    let mut silent = Vec::new();
    for _ in 0..200 {
        silent.push(TcpStream::connect(&nodes.addresses[0]).await.unwrap());
    }
    let ctl = client(nodes.addresses.clone(), None, &identity(""));
    assert!(ctl.load(Freshness::Latest).await.is_ok());
}

#[tokio::test]
async fn a_large_document_is_refused_and_a_big_one_travels() {
    let mut nodes = Nodes::prepare(3).await;
    for index in 0..3 {
        // The three nodes share one thread and the build is not optimised. On a busy machine, copying the big document can block heartbeats for
        // longer than an election timeout. This test is not about elections.
        let settings = NodeSettings {
            min_timeout: Duration::from_secs(20),
            max_timeout: LIMIT,
            connection_timeout: LIMIT,
            ..nodes.settings(index)
        };
        nodes.running[index] = Some(RaftNode::start(settings).await.unwrap());
    }
    let leader = nodes.leader().await;
    let store = nodes.store(leader, "a");
    store.set_timings(LIMIT, LIMIT);
    let text = |size: usize| format!(r#"{{"x":"{}"}}"#, "y".repeat(size));
    let outcome = history(&store, &text(MAX_VALUE_BYTES)).await;
    assert!(
        matches!(outcome, Write::Refused(Refusal::Rejected(_))),
        "{outcome:?}"
    );
    let outcome = history(&store, &text(900_000)).await;
    assert!(matches!(outcome, Write::Done(_)), "{outcome:?}");
}

/// Members refuse an oversized command before they send it. The node refuses it for any other client.
#[tokio::test]
async fn a_node_refuses_at_once_what_its_members_would() {
    let nodes = Nodes::start(1).await;
    let store = nodes.store(0, "a");
    written(&store, r#"{"optime":1}"#).await;
    let stranger = ExternalClient::new(nodes.addresses.clone(), None);
    let large = "x".repeat(MAX_VALUE_BYTES + 1);
    for (key, value) in [("/service/demo/config", large.as_str()), (&large, "x")] {
        let began = howdah_support::clock::now();
        let refusal = stranger.put(key, value).await.unwrap_err();
        let took = howdah_support::clock::now().since(began);
        assert!(
            refusal.contains("the embedded store accepts up to"),
            "{refusal:.200}"
        );
        assert!(took < Duration::from_secs(10), "asked again for {took:?}");
    }
    assert_eq!(
        store.load(Freshness::Latest).await.unwrap().config_revision,
        None
    );
    stranger
        .put("/service/demo/config", &large[1..])
        .await
        .unwrap();
}

/// Earlier releases have stored larger values.
#[tokio::test]
async fn what_is_stored_above_the_limit_is_kept() {
    let mut nodes = Nodes::start(1).await;
    written(&nodes.store(0, "a"), r#"{"optime":1}"#).await;
    let value = format!(r#"{{"x":"{}"}}"#, "y".repeat(MAX_VALUE_BYTES * 2));
    let put = Change::Put {
        key: "/service/demo/config".to_owned(),
        value: value.clone(),
        ttl: None,
        owner: None,
        renews: false,
    };
    let action = Action::Write {
        guards: Vec::new(),
        changes: vec![put],
    };
    let node = &nodes.running[0].as_ref().unwrap().0.node;
    assert!(matches!(node.force(action).await, Some(Outcome::Done(_))));
    nodes.down(0).await;
    nodes.up(0).await;
    let store = nodes.store(0, "a");
    written(&store, r#"{"optime":2}"#).await;
    let config = store.load(Freshness::Latest).await.unwrap().config.unwrap();
    assert_eq!(
        config.data["x"].as_str().map(str::len),
        Some(MAX_VALUE_BYTES * 2)
    );
    // An oversized document can be replaced with a smaller one.
    let put = store.put(Document::Config, "{}", Expect::At(config.revision));
    assert!(matches!(put.await, Write::Done(_)));
}

/// Starts a proxy to `address` that carries 64 KiB in 40 ms, and returns its address.
async fn narrow(address: &str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let entrance = listener.local_addr().unwrap().to_string();
    let address = address.to_owned();
    tokio::spawn(async move {
        while let Ok((caller, _)) = listener.accept().await {
            let Ok(node) = TcpStream::connect(&address).await else {
                continue;
            };
            let (mut asks, mut hears) = caller.into_split();
            let (mut answers, mut asked) = node.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut answers, &mut hears).await });
            tokio::spawn(async move {
                let mut part = vec![0; 1 << 16];
                while let Ok(size @ 1..) = asks.read(&mut part).await {
                    tokio::time::sleep(Duration::from_micros((size as u64 * 40_000) >> 16)).await;
                    if asked.write_all(&part[..size]).await.is_err() {
                        break;
                    }
                }
            });
        }
    });
    entrance
}

#[tokio::test]
async fn a_document_that_travels_for_longer_than_a_heartbeat_arrives() {
    let mut nodes = Nodes::prepare(3).await;
    let mut ways = HashMap::new();
    for address in &nodes.addresses {
        ways.insert(address.clone(), narrow(address).await);
    }
    for index in 0..3 {
        let ways = ways.clone();
        let settings = NodeSettings {
            detour: Some(Arc::new(move |to| ways[to].clone())),
            ..nodes.settings(index)
        };
        nodes.running[index] = Some(RaftNode::start(settings).await.unwrap());
    }
    let leader = nodes.leader().await;
    let store = nodes.store(leader, "a");
    written(&store, "before").await;
    let text = format!(r#"{{"x":"{}"}}"#, "y".repeat(400_000));
    // The second document is written while the first is in flight, and must not count as delivered with it.
    let (large, small) = tokio::join!(history(&store, &text), put(&store, "behind it"));
    assert!(matches!(large, Write::Done(_)), "{large:?}");
    assert!(matches!(small, Write::Done(_)), "{small:?}");
    until("both on every node", || async {
        let mut complete = true;
        for (_, node) in nodes.running() {
            let cluster = node
                .store(&identity("a"))
                .load(Freshness::Latest)
                .await
                .ok()?;
            complete &= cluster.initialize == Initialize::Invalid("behind it".to_owned());
        }
        complete.then_some(())
    })
    .await;
}

#[tokio::test]
async fn an_old_disk_that_was_replaced_comes_back() {
    let mut nodes = Nodes::start(3).await;
    written(&nodes.store(0, "a"), "before").await;
    nodes.down(2).await;
    let old = std::mem::replace(&mut nodes.disks[2], disk());
    nodes.up(2).await;
    let second = nodes.running[2].as_ref().unwrap().clone();
    until("admission of the new disk", || async {
        second.0.node.votes_for(&second.0.node).then_some(())
    })
    .await;
    drop(second);
    nodes.down(2).await;
    nodes.disks[2] = old;
    nodes.up(2).await;
    until("admission of the old disk", || async {
        let node = |index: usize| &nodes.running[index].as_ref().unwrap().0.node;
        (node(2).votes_for(node(0)) && node(2).votes_for(node(1))).then_some(())
    })
    .await;
    nodes.down(1).await;
    written(&nodes.store(2, "c"), "with two").await;
}

#[tokio::test]
async fn a_disk_that_fails_for_a_while_is_used_again() {
    let nodes = Nodes::start(1).await;
    let mut identity = identity("a");
    identity.retry_timeout = Duration::from_secs(2);
    let store = nodes.running[0].as_ref().unwrap().store(&identity);
    written(&store, "before").await;
    // The log is rewritten after some time; a directory in the place of the new file makes that fail.
    let obstacle = nodes.disks[0].path().join("howdah.raft/log.new");
    std::fs::create_dir(&obstacle).unwrap();
    let mut turn = 0;
    until("the failure", || {
        turn += 1;
        let (store, text) = (&store, format!(r#"{{"optime":{turn}}}"#));
        async move {
            for _ in 0..100 {
                if !matches!(history(store, &text).await, Write::Done(_)) {
                    return Some(());
                }
            }
            None
        }
    })
    .await;
    assert!(store.load(Freshness::Recent).await.is_err());
    std::fs::remove_dir(&obstacle).unwrap();
    written(&store, "after").await;
}

#[tokio::test]
async fn a_witness_votes() {
    let mut nodes = Nodes::prepare(3).await;
    let settings = NodeSettings {
        cluster: String::new(),
        ..nodes.settings(2)
    };
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let task = tokio::spawn(witness(settings, async {
        let _ = stopped.await;
    }));
    nodes.up(0).await;
    nodes.up(1).await;
    written(&nodes.store(0, "a"), "before").await;
    nodes.down(0).await;
    written(&nodes.store(1, "b"), "after").await;
    stop.send(()).unwrap();
    task.await.unwrap().unwrap();
    let mut identity = identity("b");
    identity.retry_timeout = Duration::from_secs(2);
    let store = nodes.running[1].as_ref().unwrap().store(&identity);
    assert!(matches!(put(&store, "lost").await, Write::Unknown(_)));
}
