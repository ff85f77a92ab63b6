//! A former leader rejoins after ordinary mess.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::net::UnixListener;

use crate::cluster::{Cluster, Node, TIMEOUT, give, wait_until};
use crate::etcd::Etcd;

/// Kills the leader of two members, lets the other take over, calls `mess` and waits until the old leader streams again. Returns its index.
fn rejoin_after(cluster: &mut Cluster, mess: impl FnOnce(&Node)) -> usize {
    let old = cluster.await_primary();
    // The standby misses the last commit, so the old leader has to be rewound.
    cluster.nodes[old].freeze("walsender");
    cluster.nodes[old].query("CREATE TABLE diverged ()");
    cluster.nodes[old].kill();
    cluster.await_other(old, TIMEOUT);
    mess(&cluster.nodes[old]);
    cluster.nodes[old].start();
    cluster.await_healthy();
    old
}

#[test]
fn empty_lock_files_do_not_keep_a_former_leader_down() {
    let etcd = Etcd::start();
    let (mut cluster, _wires) = Cluster::start_over(&etcd, 2, &[]);
    rejoin_after(&mut cluster, |node| {
        for path in [
            node.data().join("postmaster.pid"),
            node.dir.join(format!(".s.PGSQL.{}.lock", node.port)),
        ] {
            assert!(path.exists());
            fs::write(path, "").unwrap();
        }
    });
}

#[test]
fn a_rewind_keeps_the_members_own_log_and_tls_files() {
    let etcd = Etcd::start();
    let (mut cluster, _wires) = Cluster::start_over(&etcd, 2, &[]);
    let files = ["server.crt", "server.key", "log/server.log"];
    for node in &cluster.nodes {
        fs::create_dir(node.data().join("log")).unwrap();
        give(&node.data().join("log"));
        for path in files.map(|name| node.data().join(name)) {
            fs::write(&path, &node.name).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o400)).unwrap();
            give(&path);
        }
    }
    let old = rejoin_after(&mut cluster, |node| {
        let socket = node.data().join(".s.PGSQL.1");
        UnixListener::bind(&socket).unwrap();
        give(&socket);
    });
    let node = &cluster.nodes[old];
    assert!(
        node.log().contains("pg_rewind") && !node.dir.join("data.diverged").exists(),
        "{}",
        node.log()
    );
    for name in files {
        assert_eq!(
            fs::read_to_string(node.data().join(name)).unwrap(),
            node.name,
            "{name}"
        );
    }
}

#[test]
fn a_linked_data_directory_stays_on_its_volume_through_a_reinitialization() {
    let etcd = Etcd::start();
    let (mut cluster, _wires) = Cluster::prepare_over(&etcd, 2);
    let volume = cluster.nodes[1].dir.join("volume");
    fs::create_dir(&volume).unwrap();
    give(&volume);
    symlink(&volume, cluster.nodes[1].data()).unwrap();
    for at in 0..2 {
        cluster.nodes[at].start();
        cluster.await_healthy();
    }
    let node = &cluster.nodes[1];
    fs::write(volume.join("before"), "").unwrap();
    assert_eq!(node.ask("POST", "/reinitialize", "{}").unwrap().0, 200);
    wait_until("it is cloned again", TIMEOUT, || {
        !node.data().join("before").exists() && node.streams()
    });
    assert_eq!(fs::read_link(node.data()).unwrap(), volume);
}
