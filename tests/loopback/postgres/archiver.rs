//! Tests the wait for a running server's WAL archiver to catch up.

use std::time::Duration;

use howdah_postgres::sql::Target;
use howdah_postgres::wal::archiver::{self, CatchUpError};
use howdah_postgres::wal::spool::Spool;
use howdah_support::clock;

use crate::cluster::{Cluster, drop_root};

const LIMIT: Duration = Duration::from_secs(2);

#[tokio::test]
async fn an_archive_is_waited_for_as_long_as_it_gets_on() {
    drop_root();
    let cluster = Cluster::create();
    cluster.configure("archive_mode = on\narchive_command = 'sleep 0.7'\n");
    let _postmaster = cluster.start().await;
    for number in 1..=4 {
        cluster.psql(&format!("create table t{number} ()"));
        cluster.psql("select pg_switch_wal()");
    }
    cluster.psql("create table last ()");
    let session = Target::local(&cluster.settings).connect().await.unwrap();
    let since = clock::now();
    archiver::catch_up(&session, &Spool::of(&cluster.settings.data_dir), LIMIT)
        .await
        .unwrap();
    assert!(clock::now().since(since) > LIMIT);
    assert!(
        Spool::of(&cluster.settings.data_dir)
            .waiting()
            .unwrap()
            .is_empty()
    );
}

#[tokio::test]
async fn an_archive_that_takes_nothing_is_given_up() {
    drop_root();
    let cluster = Cluster::create();
    cluster.configure("archive_mode = on\narchive_command = 'false'\n");
    let _postmaster = cluster.start().await;
    cluster.psql("create table t ()");
    let session = Target::local(&cluster.settings).connect().await.unwrap();
    let stalled = archiver::catch_up(&session, &Spool::of(&cluster.settings.data_dir), LIMIT).await;
    assert!(
        matches!(stalled, Err(CatchUpError::Stalled { waiting: 1, .. })),
        "{stalled:?}"
    );
}

#[tokio::test]
async fn without_an_archive_nobody_waits() {
    drop_root();
    let cluster = Cluster::create();
    let _postmaster = cluster.start().await;
    let session = Target::local(&cluster.settings).connect().await.unwrap();
    archiver::catch_up(
        &session,
        &Spool::of(&cluster.settings.data_dir),
        Duration::ZERO,
    )
    .await
    .unwrap();
}

#[tokio::test]
async fn an_inherited_segment_is_waited_for() {
    drop_root();
    let cluster = Cluster::create();
    cluster.configure("archive_mode = on\narchive_command = 'true'\n");
    let _postmaster = cluster.start().await;
    let data_dir = &cluster.settings.data_dir;
    let mark = "pg_wal/archive_status/000000010000000000000000.inherited";
    std::fs::write(data_dir.join(mark), "").unwrap();
    let session = Target::local(&cluster.settings).connect().await.unwrap();
    let stalled = archiver::catch_up(&session, &Spool::of(data_dir), LIMIT).await;
    assert!(
        matches!(stalled, Err(CatchUpError::Stalled { .. })),
        "{stalled:?}"
    );
}
