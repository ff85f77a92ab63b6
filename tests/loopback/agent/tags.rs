//! The effect of member tags on real servers (spec/ha.md §18).

use std::fs;

use rustix::process::Signal;
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, TIMEOUT, short_lease, wait_until};
use crate::etcd::Etcd;
use crate::synchronous::await_sync_standbys;

/// Writes the file from which a member takes its tags.
fn tag(node: &Node, tags: &str) {
    fs::write(node.file.as_ref().unwrap(), format!("tags: {{{tags}}}\n")).unwrap();
}

fn await_receivers(node: &Node, names: &str) {
    let receivers = "SELECT string_agg(application_name, ' ' ORDER BY 1) FROM pg_stat_replication WHERE state = 'streaming'";
    let what = format!("{names} receive from {}", node.name);
    wait_until(&what, TIMEOUT, || {
        node.sql(receivers).as_deref() == Ok(names)
    });
}

#[test]
fn tags_say_who_copies_from_whom_who_is_synchronous_and_who_leads_next() {
    short_lease();
    let etcd = Etcd::start();
    let (mut cluster, _wires) = Cluster::prepare_over(&etcd, 4);
    let tags = [
        "",
        "clonefrom: true, sync_priority: 2",
        "replicatefrom: n2, nofailover: true, noloadbalance: true",
        "failover_priority: 2",
    ];
    for (at, tags) in tags.into_iter().enumerate() {
        let node = &mut cluster.nodes[at];
        node.file = Some(node.dir.join("local.yml"));
        tag(node, tags);
        node.start();
        if at < 2 {
            // The first member creates the cluster. The second must be running before the others can clone from it.
            cluster.await_healthy();
        }
    }
    cluster.await_healthy();
    let [n1, n2, n3, n4] = &cluster.nodes[..] else {
        panic!("four members");
    };
    for copy in [n3, n4] {
        assert!(
            copy.log().contains("bootstrap from replica 'n2'"),
            "{}",
            copy.log()
        );
    }
    await_receivers(n1, "n2 n4");
    await_receivers(n2, "n3");
    assert_eq!(
        (n3.status_of("/replica"), n4.status_of("/replica")),
        (Some(503), Some(200))
    );
    let refused = n1.ask(
        "POST",
        "/switchover",
        r#"{"leader": "n1", "candidate": "n3"}"#,
    );
    assert!(
        refused.as_ref().is_some_and(|it| it.0 >= 400),
        "{refused:?}"
    );

    cluster.configure(r#"{"synchronous_mode": true}"#);
    await_sync_standbys(&cluster, &["n2"]);
    tag(n2, "clonefrom: true, nosync: true");
    n2.signal(Signal::HUP);
    await_sync_standbys(&cluster, &["n4"]);
    cluster.configure(r#"{"synchronous_mode": false}"#);
    await_sync_standbys(&cluster, &[]);

    cluster.nodes[0].kill();
    assert_eq!(cluster.await_other(0, TIMEOUT), 3);
    await_receivers(&cluster.nodes[3], "n2");
    await_receivers(&cluster.nodes[1], "n3");
}
