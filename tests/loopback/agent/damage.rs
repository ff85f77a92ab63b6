//! Damaged pages: a member that has them says so and leads last, and no sound copy is given up for them.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt as _;

use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, TIMEOUT, wait_until};
use crate::restore::ctl;

#[test]
fn a_damaged_standby_is_reported_and_a_failed_reinit_keeps_the_sound_copy() {
    let mut cluster = Cluster::start(2);
    let leader = cluster.await_primary();
    let (sound, damaged) = (leader, 1 - leader);
    let count = "SELECT count(n) FROM t";
    cluster.nodes[sound].query("CREATE TABLE t AS SELECT generate_series(1, 10000) n");
    cluster.nodes[sound].query("VACUUM FREEZE t");
    cluster.nodes[sound].query("CHECKPOINT");
    cluster.nodes[sound].query("CREATE TABLE later ()");
    let file = cluster.nodes[sound].query("SELECT pg_relation_filepath('t')");
    let node = &mut cluster.nodes[damaged];
    wait_until("the standby has the table", TIMEOUT, || {
        node.sql("TABLE later").is_ok()
    });
    node.stop();
    let file = OpenOptions::new().write(true).open(node.data().join(file));
    file.unwrap().write_all_at(b"rotten", 30_000).unwrap();
    node.start();
    cluster.await_healthy();

    let (sound, damaged) = (&cluster.nodes[sound], &cluster.nodes[damaged]);
    assert!(damaged.sql(count).unwrap_err().contains("invalid page"));
    for command in ["list", "explain", "check"] {
        wait_until(&format!("{command} shows the damage"), TIMEOUT, || {
            let said = ctl(sound, &[command]).unwrap_or_else(|said| said);
            said.contains("checksum")
        });
    }
    assert!(damaged.metric("howdah_checksum_failures") >= Some(1.0));
    let to_damaged = ["--force", "--candidate", &damaged.name];
    let refused = ctl(
        sound,
        &[&["--strict-exit", "switchover"], &to_damaged[..]].concat(),
    );
    assert!(refused.is_err(), "{refused:?}");

    // An operator may insist, but the leader cannot be cloned then.
    damaged.query("SELECT pg_stat_reset()");
    wait_until("the damage is forgotten", TIMEOUT, || {
        damaged.about()["cannot_serve"].is_null()
    });
    ctl(sound, &[&["switchover"], &to_damaged[..]].concat()).unwrap();
    wait_until("the sound copy follows", TIMEOUT, || sound.streams());
    ctl(sound, &["reinit", "demo", &sound.name, "--force"]).unwrap();
    sound.await_log("making a replica failed");
    wait_until("the sound copy serves again", TIMEOUT, || {
        sound.sql(count).as_deref() == Ok("10000")
    });
}
