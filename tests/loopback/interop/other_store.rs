//! A member compares its store with that of a Patroni member.

use testkit::members::{Member as _, Members as _};
use testkit::safety::Rule;

use crate::cluster::{TIMEOUT, wait_until};
use crate::etcd::Etcd;
use crate::members::{self, Kind};

const FOUND: &str = "uses another store";

#[test]
fn patroni_tells_its_store_from_a_copy() {
    let (etcd, copy) = (Etcd::start(), Etcd::start());
    let mut cluster = members::start(&[Kind::Patroni, Kind::Howdah], |_| etcd.port);
    let restart_on = |node: &mut crate::cluster::Node, store: &Etcd| {
        assert!(node.stop().success());
        members::configure(node, &members::etcd3(store.port), Kind::Howdah);
        node.start();
    };
    restart_on(&mut cluster.nodes[1], &etcd);
    cluster.await_healthy();
    assert!(!cluster.nodes[1].log().contains(FOUND));

    etcd.copy_to(&copy, None);
    let ours = &mut cluster.nodes[1];
    restart_on(ours, &copy);
    wait_until("the member says what it waits for", TIMEOUT, || {
        Rule::OneWriter.check(|| assert!(ours.sql("CREATE TABLE forked ()").is_err()));
        ours.log().contains(FOUND) && ours.log().contains("not leading, because")
    });

    restart_on(ours, &etcd);
    cluster.await_healthy();
    cluster.switchover(1);
    cluster.await_healthy();
    cluster.nodes[1].query("CREATE TABLE t ()");
}
