//! Nodes that lie far apart, or are cut off for a while.

use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;

use super::*;

/// The node from and to which nothing is delivered.
type Partition = watch::Sender<Option<usize>>;

async fn carry(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    delay: Duration,
    ends: [usize; 2],
    partition: Partition,
) {
    let (sender, mut parts) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let mut part = vec![0; 1 << 16];
        while let Ok(size @ 1..) = from.read(&mut part).await {
            let _ = sender.send((howdah_support::clock::now() + delay, part[..size].to_vec()));
        }
    });
    let mut cut_off = partition.subscribe();
    while let Some((due, part)) = parts.recv().await {
        tokio::time::sleep(howdah_support::clock::now().until(due)).await;
        let _ = cut_off
            .wait_for(|it| it.is_none_or(|node| !ends.contains(&node)))
            .await;
        if to.write_all(&part).await.is_err() {
            return;
        }
    }
}

/// Starts three nodes whose connections go through proxies.
async fn apart(round_trip: Duration, partition: &Partition) -> Nodes {
    let mut nodes = Nodes::prepare(3).await;
    for from in 0..3 {
        let mut ways = HashMap::new();
        for (to, address) in nodes.addresses.iter().cloned().enumerate() {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            ways.insert(address.clone(), listener.local_addr().unwrap().to_string());
            let partition = partition.clone();
            tokio::spawn(async move {
                while let Ok((caller, _)) = listener.accept().await {
                    let Ok(node) = TcpStream::connect(&address).await else {
                        continue;
                    };
                    let _ = (caller.set_nodelay(true), node.set_nodelay(true));
                    let ((asks, hears), (answers, asked)) =
                        (caller.into_split(), node.into_split());
                    tokio::spawn(carry(
                        asks,
                        asked,
                        round_trip / 2,
                        [from, to],
                        partition.clone(),
                    ));
                    tokio::spawn(carry(
                        answers,
                        hears,
                        round_trip / 2,
                        [from, to],
                        partition.clone(),
                    ));
                }
            });
        }
        let settings = NodeSettings {
            detour: Some(Arc::new(move |to| ways[to].clone())),
            ..nodes.settings(from)
        };
        nodes.running[from] = Some(RaftNode::start(settings).await.unwrap());
    }
    nodes
}

#[tokio::test]
async fn nodes_that_are_300_ms_apart_read_and_write() {
    let nodes = apart(howdah_core::lease::MAX_ROUND_TRIP, &Partition::new(None)).await;
    written(&nodes.store(nodes.leader().await, "a"), "formed").await;
    let follower = nodes.store((nodes.leader().await + 1) % 3, "b");
    written(&follower, "far").await;
    follower.load(Freshness::Latest).await.unwrap();
}

#[tokio::test]
async fn a_write_that_follows_another_takes_one_round_trip() {
    let round_trip = howdah_core::lease::MAX_ROUND_TRIP;
    let nodes = apart(round_trip, &Partition::new(None)).await;
    for index in 0..3 {
        written(&nodes.store(index, "a"), "formed").await;
    }
    let leader = nodes.store(nodes.leader().await, "a");
    written(&leader, "first").await;
    // Load can only make a write slower, so the fastest one counts.
    let mut fastest = Duration::MAX;
    for number in 0..5 {
        let began = howdah_support::clock::now();
        written(&leader, &number.to_string()).await;
        fastest = fastest.min(howdah_support::clock::now().since(began));
    }
    assert!(fastest < round_trip * 3 / 2, "{fastest:?}");
}

#[tokio::test]
async fn the_first_recent_read_of_a_process_is_confirmed_by_the_leader() {
    let partition = Partition::new(None);
    let nodes = apart(Duration::ZERO, &partition).await;
    let leader = nodes.leader().await;
    written(&nodes.store(leader, "a"), "formed").await;
    let away = (leader + 1) % 3;
    let node = &nodes.running[away].as_ref().unwrap().0.node;
    until("the follower is up to date", || async {
        node.is_recent().then_some(())
    })
    .await;
    partition.send_replace(Some(away));
    let store = nodes.store(away, "b");
    store.set_timings(Duration::from_secs(30), Duration::from_millis(300));
    assert!(store.load(Freshness::Recent).await.is_err());
}

#[tokio::test]
async fn a_node_that_was_cut_off_returns_without_an_election() {
    let partition = Partition::new(None);
    let nodes = apart(Duration::ZERO, &partition).await;
    for index in 0..3 {
        written(&nodes.store(index, "a"), "formed").await;
    }
    let leader = nodes.leader().await;
    let term = || nodes.running[leader].as_ref().unwrap().0.node.term();
    let (before, away) = (term(), (leader + 1) % 3);
    partition.send_replace(Some(away));
    // The read fails only after several election timeouts.
    let store = nodes.store(away, "b");
    store.set_timings(Duration::from_secs(30), Duration::from_secs(5));
    assert!(store.load(Freshness::Latest).await.is_err());
    partition.send_replace(None);
    written(&store, "back").await;
    assert_eq!((term(), nodes.leader().await), (before, leader));
}
