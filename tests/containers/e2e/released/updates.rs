//! Members of the last release and of this build work together, for a rolling update and a rollback.

use std::time::Duration;

use howdah_support::clock;
use testkit::judge::{assert_one_steady_writer, longest_gap, missing};
use testkit::members::{Member as _, Members as _};
use testkit::recorder::Recorder;
use testkit::releases::LastImage;
use testkit::safety::Rule;

use super::marks::{NAMES, variables};
use super::{VOLUME, production_volumes};
use crate::cluster::{Cluster, Node, Store, TIMEOUT};
use crate::docker::{Lab, docker, image, wait_for, wait_until};

#[test]
fn members_of_the_last_release_and_of_this_build_take_over_from_each_other() {
    let lab = Lab::new("mixed");
    let (released, this) = (LastImage::build(&lab), image());
    let stored = production_volumes(&lab, "48fa97d0", NAMES);
    let mut settings = variables("second-word", "pg_read_all_data");
    settings.push("PATRONI_POOLER_PARAMETERS={pool_mode: transaction}".to_owned());
    let start = |at, image: &str| stored(at, image, &settings);
    let serves_a_crowd = |node: &Node| {
        let crowd = format!(
            "echo 'SELECT 1' | PGPASSWORD=app-password timeout 40 pgbench -n -f - -c 200 -t 2 -h {} -p 6432 -U app app",
            node.name()
        );
        wait_until("200 clients are served at once", TIMEOUT, || {
            node.container.shell(&crowd).is_ok()
        });
    };
    let mut nodes: Vec<Node> = (0..3).map(|at| start(at, &released.0)).collect();
    let through_router = |node: &Node, statement: &str| {
        let address = format!(
            "host={} port=5000 user=app password=app-password connect_timeout=5",
            node.name()
        );
        node.container
            .exec(&["psql", &address, "-XwAtqc", statement])
    };
    // Both standbys get the other build than the leader has, so whichever takes over is of that build.
    for (round, image) in [&this, &released.0].into_iter().enumerate() {
        nodes.await_healthy();
        let leader = nodes.iter().position(Node::is_primary).unwrap();
        for at in (0..3).filter(|at| *at != leader) {
            nodes[at].container.stop();
            docker(&["rm", &nodes[at].container.full]);
            nodes[at] = start(at, image);
            nodes.await_healthy();
        }
        nodes.await_quorum();
        assert!(nodes[leader].is_primary());
        let standby = &nodes[(leader + 1) % 3];
        serves_a_crowd(standby);
        let write = format!("create table if not exists round{round} as select 1 id");
        wait_until("the router passes a write on", TIMEOUT, || {
            through_router(standby, &write).is_ok()
        });
        nodes[leader].container.kill();
        let write = format!(
            "insert into round{round} select 2 returning (select min(id) from round{round})"
        );
        let first = wait_for("a standby takes over", TIMEOUT, || {
            through_router(standby, &write).ok()
        });
        assert_eq!(first.trim(), "1", "the acknowledged row");
        nodes[leader].container.start();
    }
    nodes.await_healthy();
}

#[test]
fn a_running_cluster_is_updated_member_by_member_and_goes_back() {
    const SETTINGS: [&str; 2] = [
        "PATRONI_SYNCHRONOUS_MODE=true",
        "PATRONI_RAFT_PASSWORD=three",
    ];
    let mut cluster = Cluster::start_without_waiting("update", Store::Raft, 0, &[]);
    let released = LastImage::build(&cluster.lab);
    let mounts: Vec<String> = (1..=3)
        .map(|number| format!("{}:{VOLUME}", cluster.lab.volume(&number.to_string())))
        .collect();
    let start = |cluster: &Cluster, image: &str, at: usize| {
        cluster.start_member_of(image, at + 1, 3, &SETTINGS, &["-v", &mounts[at]])
    };
    for at in 0..3 {
        let node = start(&cluster, &released.0, at);
        cluster.nodes.push(node);
    }
    cluster.await_healthy();
    let recorder = Recorder::start(cluster.primary(), &cluster.all());
    recorder.written_after(clock::now(), TIMEOUT);
    for image in [image(), released.0.clone()] {
        for at in 0..3 {
            let container = cluster.nodes[at].container.clone();
            container.stop();
            docker(&["rm", &container.full]);
            cluster.nodes[at] = start(&cluster, &image, at);
            cluster.await_healthy();
        }
        recorder.written_after(clock::now(), TIMEOUT);
    }
    let acks = recorder.finish();
    println!("longest time without a write: {:?}", longest_gap(&acks));
    assert!(longest_gap(&acks) < Duration::from_secs(30));
    assert_one_steady_writer(&acks);
    let lost = missing(&acks, cluster.primary());
    Rule::Kept.check(|| assert_eq!(lost, Vec::<u64>::new(), "acknowledged and lost"));
}
