//! A leader whose own calls get through, and that its followers cannot call.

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
