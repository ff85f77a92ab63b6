//! A node that gets no further than half of a snapshot's installation.

use std::fs;
use std::path::PathBuf;

use super::*;
use crate::AloneRequest;

impl Nodes {
    fn file(&self, index: usize, name: &str) -> PathBuf {
        self.disks[index].path().join("howdah.raft").join(name)
    }

    async fn write_positions(&self, index: usize, positions: std::ops::RangeInclusive<u64>) {
        let store = self.store(index, "a");
        for position in positions {
            let text = format!(r#"{{"optime":{position}}}"#);
            until("a write", || async {
                matches!(history(&store, &text).await, Write::Done(_)).then_some(())
            })
            .await;
        }
    }

    async fn await_position(&self, index: usize, position: u64) {
        let store = self.store(index, "b");
        until("the last write is read", || async {
            (optime(&store).await == Some(position)).then_some(())
        })
        .await;
    }

    /// Stops a node whose log is purged, and takes its snapshot away or puts an `older` one in its place.
    async fn down_with_hole(&mut self, index: usize, older: Option<&[u8]>) {
        // The snapshot is written in the background, and a whole log has no hole without it.
        until("its log is purged", || async {
            let mut running = self.running();
            running
                .any(|(at, it)| at == index && it.0.node.has_purged())
                .then_some(())
        })
        .await;
        self.down(index).await;
        let path = self.disks[index].path();
        until("its directory is free", || async {
            disk::Directory::open(path).ok()
        })
        .await;
        let snapshot = self.file(index, "snapshot");
        match older {
            Some(older) => fs::write(snapshot, older).unwrap(),
            None => fs::remove_file(snapshot).unwrap(),
        }
    }

    /// Asserts that a write fails although it has the time for several elections.
    async fn assert_no_leader(&self, index: usize) {
        let outcome = put(&self.store(index, "a"), "lost").await;
        assert!(matches!(outcome, Write::Unknown(_)), "{outcome:?}");
    }
}

#[tokio::test]
async fn a_node_with_a_hole_catches_up_and_votes() {
    let mut nodes = Nodes::start(3).await;
    let leader = nodes.leader().await;
    let holed = (leader + 1) % 3;
    nodes.write_positions(holed, 1..=600).await;
    nodes.down_with_hole(holed, None).await;
    nodes.up(holed).await;
    nodes.await_position(holed, 600).await;
    nodes.down(leader).await;
    written(&nodes.store(holed, "b"), "after").await;
}

#[tokio::test]
async fn a_node_with_a_hole_votes_only_for_one_that_has_what_it_acknowledged() {
    let mut nodes = Nodes::start(3).await;
    let (complete, holed, behind) = (0, 1, 2);
    nodes.write_positions(behind, 0..=0).await;
    nodes.await_position(behind, 0).await;
    nodes.down(behind).await;
    nodes.write_positions(holed, 1..=600).await;
    nodes.down(complete).await;
    nodes.down_with_hole(holed, None).await;
    // What the node has acknowledged outlasts a restart.
    nodes.up(holed).await;
    nodes.down(holed).await;
    nodes.up(holed).await;
    nodes.up(behind).await;
    nodes.assert_no_leader(behind).await;

    nodes.down(behind).await;
    nodes.up(complete).await;
    nodes.await_position(holed, 600).await;

    // Once it has caught up, it may lead.
    nodes.down(complete).await;
    nodes.up(behind).await;
    nodes.await_position(behind, 600).await;
}

/// The entries in the hole may have added voters, which go on without this node.
#[tokio::test]
async fn a_node_whose_older_snapshot_has_no_other_voter_leads_only_on_request() {
    let mut nodes = Nodes::start(1).await;
    nodes.write_positions(0, 1..=600).await;
    let older = fs::read(nodes.file(0, "snapshot")).unwrap();
    nodes.write_positions(0, 601..=1700).await;
    nodes.down_with_hole(0, Some(&older)).await;
    nodes.up(0).await;
    nodes.assert_no_leader(0).await;

    nodes.down(0).await;
    disk::stored::request_alone(nodes.disks[0].path(), &AloneRequest::default()).unwrap();
    nodes.up(0).await;
    written(&nodes.store(0, "a"), "alone").await;
}
