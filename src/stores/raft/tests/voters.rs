//! Changes of the voters, requested as `patronictl voters` does.

use super::*;

fn operator(nodes: &Nodes) -> Store {
    let identity = Identity {
        retry_timeout: LIMIT,
        ..identity("")
    };
    client(nodes.addresses.clone(), None, &identity)
}

/// Waits until the store has a leader and exactly these voters.
async fn await_voters(nodes: &Nodes, expected: &[usize]) {
    let mut expected: Vec<&str> = expected.iter().map(|at| &*nodes.addresses[*at]).collect();
    expected.sort_unstable();
    let operator = operator(nodes);
    until("the expected voters", || async {
        let listed = operator.voters().await.ok()?;
        let voters = listed.iter().filter(|it| it.votes).map(|it| &*it.address);
        (listed.iter().any(|it| it.leads) && voters.eq(expected.iter().copied())).then_some(())
    })
    .await;
}

async fn remove(nodes: &Nodes, index: usize) -> Result<(), String> {
    let change = VoterChange::Remove(nodes.addresses[index].clone());
    operator(nodes).change_voters(change).await
}

/// Starts a node that lists exactly these nodes. Nothing is retired by itself.
async fn up_with(nodes: &mut Nodes, index: usize, listed: [usize; 3]) {
    let settings = NodeSettings {
        partner_addrs: listed.map(|at| nodes.addresses[at].clone()).to_vec(),
        retire_after: LIMIT * 10,
        ..nodes.settings(index)
    };
    let node = until("start", || async {
        RaftNode::start(settings.clone()).await.ok()
    })
    .await;
    nodes.running[index] = Some(node);
}

#[tokio::test]
async fn a_dead_node_is_replaced_under_a_new_name_and_every_restart_keeps_the_majority() {
    let mut nodes = Nodes::prepare(4).await;
    for index in 0..3 {
        up_with(&mut nodes, index, [0, 1, 2]).await;
    }
    written(&nodes.store(0, "a"), "before").await;
    nodes.down(2).await;
    up_with(&mut nodes, 3, [0, 1, 3]).await;
    let add = VoterChange::Add(nodes.addresses[3].clone());
    operator(&nodes).change_voters(add).await.unwrap();
    await_voters(&nodes, &[0, 1, 2, 3]).await;
    // The second call stands for a request whose answer was lost.
    for _ in 0..2 {
        remove(&nodes, 2).await.unwrap();
    }
    await_voters(&nodes, &[0, 1, 3]).await;
    for (index, other) in [(0, 1), (1, 3), (3, 0)] {
        nodes.down(index).await;
        written(&nodes.store(other, "a"), "during a restart").await;
        up_with(&mut nodes, index, [0, 1, 3]).await;
        written(&nodes.store(index, "a"), "after a restart").await;
    }
    // The removed node returns. It can use the store, and does not vote.
    up_with(&mut nodes, 2, [0, 1, 2]).await;
    written(&nodes.store(2, "c"), "without a vote").await;
    nodes.down(0).await;
    written(&nodes.store(2, "c"), "with two of three").await;
    await_voters(&nodes, &[0, 1, 3]).await;
    // An empty disk under its address is a new node.
    nodes.down(2).await;
    nodes.disks[2] = disk();
    up_with(&mut nodes, 2, [1, 2, 3]).await;
    await_voters(&nodes, &[0, 1, 2, 3]).await;
}

#[tokio::test]
async fn a_change_that_would_lose_the_majority_is_refused() {
    let mut nodes = Nodes::prepare(4).await;
    nodes.listed = 3;
    for index in 0..3 {
        nodes.up(index).await;
    }
    written(&nodes.store(0, "a"), "before").await;
    let leader = nodes.leader().await;
    let (dead, living) = ((leader + 1) % 3, (leader + 2) % 3);
    nodes.down(dead).await;
    for index in [living, leader] {
        let why = remove(&nodes, index).await.unwrap_err();
        assert!(why.contains("would lose its majority"), "{why}");
        assert!(why.contains(&nodes.addresses[dead]), "{why}");
    }
    let why = remove(&nodes, 3).await.unwrap_err();
    assert!(why.contains("is not a node of the store"), "{why}");
    let impatient = nodes.store(leader, "a");
    impatient.set_timings(LIMIT, Duration::from_millis(100));
    let add = VoterChange::Add(nodes.addresses[3].clone());
    let why = impatient.change_voters(add).await.unwrap_err();
    assert!(why.contains("start it with this address"), "{why}");
    await_voters(&nodes, &[0, 1, 2]).await;
    // Without a majority, the list still shows what is down.
    nodes.down(living).await;
    let listed = impatient.voters().await.unwrap();
    let running: Vec<_> = listed.iter().filter(|it| it.answers).collect();
    assert_eq!((listed.len(), running.len()), (3, 1), "{listed:?}");
    assert!(!running[0].leads);
}

#[tokio::test]
async fn running_nodes_are_removed_down_to_one_and_added_again() {
    let mut nodes = Nodes::start(3).await;
    written(&nodes.store(0, "a"), "before").await;
    let mut voters = vec![0, 1, 2];
    while voters.len() > 1 {
        let leader = nodes.leader().await;
        remove(&nodes, leader).await.unwrap();
        voters.retain(|index| *index != leader);
        written(&nodes.store(leader, "a"), "without a vote").await;
        await_voters(&nodes, &voters).await;
    }
    let last = voters[0];
    let why = remove(&nodes, last).await.unwrap_err();
    assert!(why.contains("the only voter"), "{why}");
    let (gone, back) = ((last + 1) % 3, (last + 2) % 3);
    nodes.down(gone).await;
    until("the stopped node is forgotten", || async {
        (operator(&nodes).voters().await.ok()?.len() == 2).then_some(())
    })
    .await;
    await_voters(&nodes, &[last]).await;
    let add = VoterChange::Add(nodes.addresses[back].clone());
    operator(&nodes).change_voters(add).await.unwrap();
    await_voters(&nodes, &[last, back]).await;
}

#[tokio::test]
async fn five_nodes_shrink_to_the_permanent_ones_while_one_of_those_restarts() {
    let mut nodes = Nodes::prepare(5).await;
    let up = async |nodes: &mut Nodes, index: usize| {
        let settings = NodeSettings {
            permanent_addrs: nodes.addresses[..3].to_vec(),
            ..nodes.settings(index)
        };
        nodes.running[index] = Some(
            until("start", || async {
                RaftNode::start(settings.clone()).await.ok()
            })
            .await,
        );
    };
    for index in 0..5 {
        up(&mut nodes, index).await;
    }
    for index in 0..5 {
        written(&nodes.store(index, "a"), "before").await;
    }
    nodes.store(2, "c").leave().await;
    nodes.down(2).await;
    await_voters(&nodes, &[0, 1, 2, 3, 4]).await;
    futures_util::future::join_all([3, 4].map(async |index| nodes.store(index, "d").leave().await))
        .await;
    for index in [3, 4] {
        nodes.down(index).await;
    }
    written(&nodes.store(0, "a"), "with two of three").await;
    await_voters(&nodes, &[0, 1, 2]).await;
    for index in 2..5 {
        up(&mut nodes, index).await;
    }
    await_voters(&nodes, &[0, 1, 2, 3, 4]).await;
}
