//! Promotion right after the primary was lost.

use std::time::{Duration, Instant};

use howdah_core::types::Timeline;
use howdah_postgres::control;
use howdah_postgres::directory::promotion;
use howdah_postgres::process::{Process, kill_tree, reload};
use howdah_postgres::promote::{self, Promoted};
use howdah_postgres::protocol::ready;
use howdah_postgres::server::stop;
use rustix::process::Signal;

use crate::cluster::{Cluster, drop_root, eventually};

/// A primary and a standby that streams from it.
async fn pair() -> (Cluster, Cluster) {
    let primary = Cluster::create();
    primary.start().await;
    let standby = Cluster::standby_of(&primary);
    standby.start().await;
    eventually("the standby streams", async || {
        primary.psql("select count(*) from pg_stat_replication where state = 'streaming'") == "1"
    })
    .await;
    (primary, standby)
}

/// Kills the primary, promotes the standby at once, and returns the time until it has accepted a write.
async fn fail_over(cut_first: bool) -> Duration {
    let (primary, standby) = pair().await;
    primary.psql("create table t(i int); insert into t values (1)");
    eventually("the write has arrived", async || {
        standby.psql("select count(*) from pg_class where relname = 't'") == "1"
    })
    .await;
    let old = match howdah_postgres::process::pidfile::find(&primary.settings) {
        howdah_postgres::process::pidfile::Found::Postmaster(old) => old,
        other => panic!("{other:?}"),
    };
    let new = match howdah_postgres::process::pidfile::find(&standby.settings) {
        howdah_postgres::process::pidfile::Found::Postmaster(new) => new,
        other => panic!("{other:?}"),
    };

    old.signal(Signal::KILL).unwrap();
    #[expect(clippy::disallowed_methods, reason = "measures")]
    let begin = Instant::now();
    old.exited().await;
    if cut_first {
        let rewrite = async {
            standby.configure("primary_conninfo = ''\n");
            Ok(())
        };
        assert!(promote::stop_wal_receiver(&new, rewrite).await.unwrap());
        assert!(promote::receivers(&new).is_empty());
    }
    promote::promote(&standby.settings, &new).await.unwrap();
    let end = tokio::time::timeout(
        Duration::from_secs(20),
        promote::finished(&standby.settings, &new),
    )
    .await;
    assert_eq!(end, Ok(Promoted::InProduction));
    standby.psql("insert into t values (2)");
    let took = begin.elapsed();

    assert_eq!(standby.psql("select count(*) from t"), "2");
    assert!(!standby.settings.data_dir.join("promote").exists());
    stop::kill_leftovers(&primary.settings).await;
    took
}

/// Without the workarounds in `promote`, about half of these promotions take five seconds.
#[tokio::test]
async fn promoting_right_after_the_primary_died_waits_for_no_retry() {
    drop_root();
    for round in 0..5 {
        for cut_first in [true, false] {
            let took = fail_over(cut_first).await;
            eprintln!("round {round}, receiver cut first: {cut_first}: {took:?}");
            assert!(
                took < Duration::from_secs(4),
                "round {round}, cut first: {cut_first}: {took:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_primary_is_not_promoted() {
    drop_root();
    let primary = Cluster::create();
    let postmaster = primary.start().await;
    let error = promote::promote(&primary.settings, &postmaster)
        .await
        .unwrap_err();
    assert!(
        matches!(error, promote::PromoteError::NotInRecovery(_)),
        "{error}"
    );
    assert!(!primary.settings.data_dir.join("promote").exists());
}

/// The server is promoted and then killed before its first checkpoint. The data directory must still show its new timeline.
#[tokio::test]
async fn a_new_primary_that_dies_at_once_has_left_its_timeline() {
    drop_root();
    let (_primary, standby) = pair().await;
    let postmaster = match howdah_postgres::process::pidfile::find(&standby.settings) {
        howdah_postgres::process::pidfile::Found::Postmaster(postmaster) => postmaster,
        other => panic!("{other:?}"),
    };
    let is_checkpointer = |child: &Process| {
        child
            .command_line()
            .is_some_and(|title| title.contains("checkpointer"))
    };
    let children = postmaster.children();
    let checkpointer = children.iter().find(|child| is_checkpointer(child));
    checkpointer.unwrap().signal(Signal::STOP).unwrap();
    promote::promote(&standby.settings, &postmaster)
        .await
        .unwrap();
    let end = promote::finished(&standby.settings, &postmaster);
    let end = tokio::time::timeout(Duration::from_secs(20), end).await;
    assert_eq!(end, Ok(Promoted::InProduction));
    kill_tree(&postmaster).await;
    let control = control::read(&standby.settings).await.unwrap();
    assert_eq!(control.state, control::ControlState::InProduction);
    assert_eq!(control.timeline, Timeline(1), "of the last checkpoint");
    assert_eq!(control.latest_timeline(), Timeline(2));
}

/// A standby stays available after a reload, and writes no shutdown checkpoint when it stops.
#[tokio::test]
async fn a_standby_stops_without_a_checkpoint_of_its_own() {
    drop_root();
    let (_primary, standby) = pair().await;
    let postmaster = match howdah_postgres::process::pidfile::find(&standby.settings) {
        howdah_postgres::process::pidfile::Found::Postmaster(postmaster) => postmaster,
        other => panic!("{other:?}"),
    };
    assert!(reload(&postmaster).unwrap());
    assert_eq!(ready::ping(&standby.settings).await, ready::Ping::Accepting);
    stop::stop(
        &standby.settings,
        &postmaster,
        stop::Mode::Fast,
        None,
        &mut (),
    )
    .await
    .unwrap();
    let control = control::read(&standby.settings).await.unwrap();
    assert_eq!(control.state, control::ControlState::ShutDownInRecovery);
    assert!(control.min_recovery_end.known().is_some());
}

/// A delayed promotion can outlive the agent that started it, so the next agent must be able to detect it.
#[tokio::test]
async fn a_promotion_that_is_under_way_shows_in_the_directory() {
    drop_root();
    let (_primary, standby) = pair().await;
    let data_dir = &standby.settings.data_dir;
    let postmaster = match howdah_postgres::process::pidfile::find(&standby.settings) {
        howdah_postgres::process::pidfile::Found::Postmaster(postmaster) => postmaster,
        other => panic!("{other:?}"),
    };
    let is_startup = |child: &Process| {
        child
            .command_line()
            .is_some_and(|title| title.contains("startup"))
    };
    let children = postmaster.children();
    let startup = children.iter().find(|child| is_startup(child)).unwrap();
    startup.signal(Signal::STOP).unwrap();
    assert!(!promotion::is_pending(data_dir));
    promote::promote(&standby.settings, &postmaster)
        .await
        .unwrap();
    assert!(promotion::is_pending(data_dir));
    // The next agent requests the promotion again.
    promote::promote(&standby.settings, &postmaster)
        .await
        .unwrap();
    startup.signal(Signal::CONT).unwrap();
    let end = promote::finished(&standby.settings, &postmaster);
    let end = tokio::time::timeout(Duration::from_secs(20), end).await;
    assert_eq!(end, Ok(Promoted::InProduction));
    assert!(!promotion::is_pending(data_dir));
}
