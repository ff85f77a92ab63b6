//! A node that continues alone, and the nodes that return to it.

use howdah_core::cluster::Intent;

use super::*;
use crate::AloneRequest;

async fn continue_alone(nodes: &Nodes, at: usize, intent: Intent) -> Cluster {
    let (path, store) = (nodes.disks[at].path(), nodes.store(at, "a"));
    stored::request_alone(
        path,
        &AloneRequest {
            intent,
            ..AloneRequest::default()
        },
    )
    .unwrap();
    until("the request is taken", || async {
        (!stored::is_alone_requested(path)).then_some(())
    })
    .await;
    until("the new store answers", || async {
        store.load(Freshness::Latest).await.ok()
    })
    .await
}

/// Three nodes, of which only the leader still runs. Returns them with that one first.
async fn after_a_loss() -> (Nodes, [usize; 3]) {
    let mut nodes = Nodes::start(3).await;
    // The second round shows each node that the first is committed.
    for at in [0, 1, 2, 0, 1, 2] {
        written(&nodes.store(at, "a"), "7000000000000000001").await;
    }
    let leader = nodes.leader().await;
    let order = [0, 1, 2].map(|it| (leader + it) % 3);
    nodes.down(order[1]).await;
    nodes.down(order[2]).await;
    (nodes, order)
}

async fn await_voters(nodes: &Nodes, at: usize, count: usize) {
    let node = &nodes.running[at].as_ref().unwrap().0.node;
    until("the nodes vote", || async {
        (node.voters() == count).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_copy_claims_its_original_only_once_it_replaces_it() {
    let (nodes, [at, ..]) = after_a_loss().await;
    let copy = || nodes.store(at, "a").copy().unwrap();
    let original = copy().identity;
    let first = continue_alone(&nodes, at, Intent::Copy).await;
    assert!(first.must_be_quiet() && copy().replaces.is_empty());
    let staging = copy().identity;
    let second = continue_alone(&nodes, at, Intent::Survive).await;
    assert!(second.is_copy());
    assert_ne!(
        first.primaries.fork.unwrap().id,
        second.primaries.fork.unwrap().id
    );
    assert_eq!(copy().replaces, [staging]);
    assert!(!continue_alone(&nodes, at, Intent::Replace).await.is_copy());
    assert!(copy().replaces.contains(&original));
}

#[tokio::test]
async fn an_empty_node_gets_no_copy_of_a_store_without_a_majority() {
    let (mut nodes, [survivor, empty, _]) = after_a_loss().await;
    nodes.disks[empty] = disk();
    nodes.up(empty).await;
    let request = Request::Admit {
        id: 7,
        address: nodes.addresses[empty].clone(),
        forwarded: false,
    };
    let reply = nodes.running[survivor]
        .as_ref()
        .unwrap()
        .0
        .node
        .answer(request)
        .await;
    assert!(!matches!(reply, Reply::Admitted));
    assert!(partners::voting(&nodes.settings(survivor)).await.is_empty());
    assert_eq!(partners::voting(&nodes.settings(empty)).await.len(), 1);
    assert_eq!(nodes.store(empty, "b").copy(), None);
    continue_alone(&nodes, survivor, Intent::Survive).await;
    await_voters(&nodes, survivor, 2).await;
}

#[tokio::test]
async fn a_witness_joins_the_successor_whether_it_starts_or_runs() {
    let (nodes, [survivor, returning, _]) = after_a_loss().await;
    continue_alone(&nodes, survivor, Intent::Survive).await;
    let running = tokio::spawn(witness(nodes.settings(returning), std::future::pending()));
    await_voters(&nodes, survivor, 2).await;
    continue_alone(&nodes, survivor, Intent::Survive).await;
    await_voters(&nodes, survivor, 2).await;
    assert!(
        nodes.disks[returning]
            .path()
            .join("howdah.raft.old2")
            .exists()
    );
    running.abort();
}
