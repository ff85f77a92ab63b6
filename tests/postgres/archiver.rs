//! Tests the wait for a running server's WAL archiver to catch up.

use std::time::Duration;

use howdah::clock;
use howdah::postgres::sql::Target;
use howdah::postgres::wal::archiver::{self, CatchUpError};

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
    archiver::catch_up(&session, LIMIT).await.unwrap();
    assert!(clock::now().since(since) > LIMIT);
    assert_eq!(archiver::waiting(&session).await.unwrap(), 0);
}

#[tokio::test]
async fn an_archive_that_takes_nothing_is_given_up() {
    drop_root();
    let cluster = Cluster::create();
    cluster.configure("archive_mode = on\narchive_command = 'false'\n");
    let _postmaster = cluster.start().await;
    cluster.psql("create table t ()");
    let session = Target::local(&cluster.settings).connect().await.unwrap();
    let stalled = archiver::catch_up(&session, LIMIT).await;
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
    archiver::catch_up(&session, Duration::ZERO).await.unwrap();
}
