//! Two containers share one volume, as when a service is scaled up or a pod's predecessor is still running.

use testkit::members::Member as _;

use crate::cluster::{Cluster, Store, TIMEOUT};
use crate::docker::wait_until;

/// The containers have separate PID namespaces, so the second cannot detect the first one's server by its process id.
fn only_one_has_the_data(story: &str, mount_point: &str) {
    let mut cluster = Cluster::start_without_waiting(story, Store::LoneEtcd, 0, &[]);
    let mount = format!("{}:{mount_point}", cluster.lab.volume("data"));
    for number in 1..=2 {
        let settings = cluster.settings(number, 2);
        let node = cluster.run_member(number, &settings, &["-v", &mount]);
        cluster.nodes.push(node);
        cluster.nodes[0].await_writable();
    }
    let (one, two) = (&cluster.nodes[0], &cluster.nodes[1]);
    wait_until("the second container says why it waits", TIMEOUT, || {
        let log = two.container.logs();
        log.contains("/var/lib/postgresql/data is locked by another container")
    });
    one.sql("create table precious (v int)").unwrap();
    one.sql("checkpoint").unwrap();
    // The server outlives a killed agent, and keeps holding the lock.
    one.container.signal_agent("KILL");
    one.sql("insert into precious values (1)").unwrap();
    wait_until("the next agent has the server", TIMEOUT, || {
        one.container.logs().matches("starting it again").count() == 1 && one.is_primary()
    });
    one.sql("insert into precious values (2)").unwrap();
    let log = two.container.logs();
    assert!(!log.contains("starting PostgreSQL"), "{log}");
    assert!(two.container.is_running());

    one.container.kill();
    two.await_writable();
    let kept = two.sql("select v from precious order by v").unwrap();
    assert_eq!(kept, "1\n2");
}

#[test]
fn the_data_directory_on_a_shared_volume_has_one_server() {
    only_one_has_the_data("shared", "/var/lib/postgresql");
}

#[test]
fn a_data_directory_that_is_a_shared_volume_has_one_server() {
    only_one_has_the_data("shared-data", "/var/lib/postgresql/data");
}
