//! Rotating the password with restarts of one node at a time.

use super::*;

#[tokio::test]
async fn the_password_is_rotated_in_three_rounds_of_restarts() {
    let mut nodes = Nodes::prepare(3).await;
    nodes.password = Some("old".into());
    for index in 0..3 {
        nodes.up(index).await;
    }
    let kept = r#"{"optime":7}"#;
    written(&nodes.store(0, "a"), "before").await;
    assert!(matches!(
        history(&nodes.store(0, "a"), kept).await,
        Write::Done(_)
    ));
    let ctl = |nodes: &Nodes, password: &str, other: Option<&str>| {
        let identity = Identity {
            retry_timeout: Duration::from_secs(2),
            ..identity("")
        };
        let (password, other) = (Some(password.into()), other.map(Into::into));
        client_with_passwords(nodes.addresses.clone(), [password, other], &identity, None)
    };
    for (password, other) in [("old", Some("new")), ("new", Some("old")), ("new", None)] {
        for index in 0..3 {
            nodes.down(index).await;
            // The two that are left may be in different rounds.
            written(&nodes.store((index + 1) % 3, "a"), "during a restart").await;
            let settings = NodeSettings {
                password: Some(password.into()),
                other_password: other.map(Into::into),
                ..nodes.settings(index)
            };
            let start = || async { RaftNode::start(settings.clone()).await.ok() };
            nodes.running[index] = Some(until("start", start).await);
            written(&nodes.store(index, "a"), "after a restart").await;
        }
        if let Some(other) = other {
            written(&ctl(&nodes, other, None), "the other is accepted").await;
        }
    }
    written(&ctl(&nodes, "old", Some("new")), "the other is tried").await;
    assert_eq!(optime(&nodes.store(0, "a")).await, Some(7));
    let refused = ctl(&nodes, "old", Some("older"))
        .load(Freshness::Latest)
        .await;
    assert!(refused.is_err());
}
