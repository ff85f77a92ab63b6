//! A leader that some of its followers cannot talk to, although it keeps a majority.

use super::*;

#[tokio::test]
async fn a_leader_that_no_follower_can_call_is_replaced() {
    let (nodes, ways) = with_mutable_ways().await;
    let leader = nodes.leader().await;
    let follower = nodes.store((leader + 1) % 3, "b");
    written(&follower, "before").await;
    for (_, to, mute) in ways.values() {
        mute.store(*to == leader, Ordering::Relaxed);
    }
    written(&follower, "after").await;
}

#[tokio::test]
async fn a_follower_that_alone_cannot_call_its_leader_goes_on_confirming() {
    let (mut nodes, ways) = with_mutable_ways().await;
    let leader = nodes.leader().await;
    let (own, follower) = (nodes.store(leader, "a"), nodes.store((leader + 1) % 3, "b"));
    written(&follower, "before").await;
    nodes.down((leader + 2) % 3).await;
    for (_, to, mute) in ways.values() {
        mute.store(*to == leader, Ordering::Relaxed);
    }
    // Each of the follower's writes takes its whole timeout.
    for _ in 0..3 {
        assert!(!matches!(put(&follower, "lost").await, Write::Done(_)));
        assert!(matches!(put(&own, "kept").await, Write::Done(_)));
    }
}

/// Breaks the link between these two nodes, and mends all others.
fn break_link(ways: &Ways, ends: [usize; 2]) {
    for ((from, _), (_, to, mute)) in ways.iter() {
        mute.store(ends.contains(from) && ends.contains(to), Ordering::Relaxed);
    }
}

/// Writes through this node for longer than a change of leader for a broken link takes.
async fn goes_on_leading(nodes: &Nodes, leader: usize) {
    let (own, began) = (nodes.store(leader, "a"), howdah_support::clock::now());
    let mut beats = howdah_support::clock::beats_every(Duration::from_millis(200));
    while howdah_support::clock::now().since(began) < Duration::from_secs(10) {
        written(&own, "kept").await;
        assert_eq!(nodes.leader().await, leader);
        beats.tick().await;
    }
}

#[tokio::test]
async fn one_broken_link_moves_the_leadership_to_the_node_that_reaches_both_but_not_twice_in_a_minute()
 {
    let (nodes, ways) = with_mutable_ways().await;
    let leader = nodes.leader().await;
    let (cut_off, third) = ((leader + 1) % 3, (leader + 2) % 3);
    let follower = nodes.store(cut_off, "b");
    written(&follower, "before").await;
    break_link(&ways, [leader, cut_off]);
    written(&follower, "after").await;
    assert_eq!(nodes.leader().await, third);
    break_link(&ways, [third, cut_off]);
    goes_on_leading(&nodes, third).await;
}

#[tokio::test]
async fn a_host_that_nobody_reaches_moves_no_leadership() {
    let (nodes, ways) = with_mutable_ways().await;
    let leader = nodes.leader().await;
    let dead = (leader + 1) % 3;
    written(&nodes.store(dead, "b"), "before").await;
    for ((from, _), (_, to, mute)) in ways.iter() {
        mute.store(*from == dead || *to == dead, Ordering::Relaxed);
    }
    goes_on_leading(&nodes, leader).await;
}
