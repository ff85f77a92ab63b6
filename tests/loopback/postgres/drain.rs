//! The drain before a planned stop.

use std::io::Read as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use howdah_postgres::sql::{Session, Target};
use howdah_postgres::upkeep::drain::{HEALTH_CHECK_GRACE, HELD_CHECK_GRACE, drain, end_long_idle};
use howdah_support::clock;

use crate::cluster::{Cluster, drop_root, eventually};

/// Long enough for many passes over the sessions.
const SHORT_DRAIN: Duration = Duration::from_millis(700);

/// Drains a server without routers, and returns how many sessions are still busy.
async fn drain_for(cluster: &Cluster, limit: Duration) -> usize {
    drain(&cluster.settings, limit, |_| false).await.unwrap()
}

async fn client(cluster: &Cluster) -> Session {
    Target::local(&cluster.settings)
        .named("client")
        .connect()
        .await
        .unwrap()
}

async fn started_with(arguments: &[&str]) -> Cluster {
    drop_root();
    let mut cluster = Cluster::create();
    cluster
        .arguments
        .extend(arguments.iter().map(ToString::to_string));
    cluster.start().await;
    cluster
}

/// Open transactions finish before the stop. Idle sessions are ended at once, and those that hold an advisory lock are ended last.
#[tokio::test]
async fn sessions_are_ended_between_transactions() {
    drop_root();
    let cluster = Cluster::create();
    cluster.start().await;
    cluster.psql("CREATE TABLE t (x int)");
    let limit = Duration::from_secs(20);
    let session = async || {
        let target = Target::local(&cluster.settings).named("client");
        target.connect().await.unwrap()
    };
    let (idle, locked, busy) = (session().await, session().await, session().await);
    locked.execute("SELECT pg_advisory_lock(1)").await.unwrap();
    busy.execute("BEGIN; INSERT INTO public.t VALUES (1)")
        .await
        .unwrap();
    let draining = drain_for(&cluster, limit);
    let working = async {
        eventually("the idle one has left", async || idle.is_closed()).await;
        assert!(!locked.is_closed());
        busy.execute("INSERT INTO public.t VALUES (2); COMMIT")
            .await
            .unwrap();
    };
    let (left, ()) = tokio::join!(draining, working);
    assert_eq!(left, 0);
    eventually("all have left", async || {
        busy.is_closed() && locked.is_closed()
    })
    .await;
    assert_eq!(cluster.psql("SELECT count(*) FROM t"), "2");

    let endless = session().await;
    endless.execute("BEGIN").await.unwrap();
    let left = drain_for(&cluster, Duration::from_millis(100)).await;
    assert_eq!(left, 1);
    endless.execute("COMMIT").await.unwrap();
}

/// A pool uses a connection right after it has checked it, and would pass an error on to the application.
#[tokio::test]
async fn a_session_that_was_just_checked_is_given_time_to_begin() {
    drop_root();
    let cluster = Cluster::create();
    cluster.start().await;
    let target = Target::local(&cluster.settings).named("client");
    for check in ["", ";", "SELECT 1", "-- ping", "/* ping */ SELECT 1"] {
        let session = target.connect().await.unwrap();
        session.execute("SELECT 2").await.unwrap();
        let checked = clock::now();
        session.execute(check).await.unwrap();
        let left = drain_for(&cluster, Duration::from_secs(20)).await;
        assert_eq!(left, 0);
        let spared = clock::now().since(checked);
        assert!(spared >= HEALTH_CHECK_GRACE, "{check:?}: {spared:?}");
        eventually("it is ended", async || session.is_closed()).await;
    }
}

#[tokio::test]
async fn only_long_idle_sessions_are_ended_ahead_of_the_drain() {
    let cluster = started_with(&[]).await;
    let (idle, locked, open, used) = (
        client(&cluster).await,
        client(&cluster).await,
        client(&cluster).await,
        client(&cluster).await,
    );
    locked.execute("SELECT pg_advisory_lock(1)").await.unwrap();
    open.execute("BEGIN").await.unwrap();
    eventually("the idle one is ended", async || {
        used.execute("SELECT 2").await.unwrap();
        end_long_idle(&cluster.settings).await.unwrap();
        idle.is_closed()
    })
    .await;
    end_long_idle(&cluster.settings).await.unwrap();
    for session in [locked, open, used] {
        session.execute("SELECT 2").await.unwrap();
    }
}

#[tokio::test]
async fn a_query_in_another_encoding_does_not_break_the_drain() {
    let cluster = started_with(&[]).await;
    cluster.psql(
        "CREATE DATABASE legacy ENCODING 'LATIN1' LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0",
    );
    let idle = Target::local(&cluster.settings)
        .named("client")
        .database("legacy")
        .connect()
        .await
        .unwrap();
    idle.execute("SELECT 'Müller'").await.unwrap();
    let busy = client(&cluster).await;
    busy.execute("BEGIN").await.unwrap();
    assert_eq!(drain_for(&cluster, SHORT_DRAIN).await, 1);
    eventually("the idle one has left", async || idle.is_closed()).await;
    busy.execute("COMMIT").await.unwrap();
}

#[tokio::test]
async fn a_client_may_commit_what_it_has_prepared() {
    let cluster = started_with(&["--max_prepared_transactions=1"]).await;
    let session = client(&cluster).await;
    session.execute("BEGIN").await.unwrap();
    session
        .execute("PREPARE TRANSACTION 'order'")
        .await
        .unwrap();
    assert_eq!(drain_for(&cluster, SHORT_DRAIN).await, 1);
    session.execute("COMMIT PREPARED 'order'").await.unwrap();
    assert_eq!(drain_for(&cluster, Duration::from_secs(20)).await, 0);
}

#[tokio::test]
async fn transactions_are_recognized_without_track_activities() {
    let cluster = started_with(&["--track_activities=off"]).await;
    let (idle, busy) = (client(&cluster).await, client(&cluster).await);
    busy.execute("BEGIN").await.unwrap();
    assert_eq!(drain_for(&cluster, SHORT_DRAIN).await, 1);
    eventually("the idle one has left", async || idle.is_closed()).await;
    busy.execute("COMMIT").await.unwrap();
}

#[tokio::test]
async fn a_client_may_finish_reading_a_large_result() {
    let cluster = started_with(&[]).await;
    let rows = "COPY (SELECT repeat('x', 999) FROM generate_series(1, 20000)) TO STDOUT";
    let mut reader = Command::new(cluster.settings.program("psql"))
        .args([
            "-Xq",
            "-c",
            rows,
            "-d",
            &format!("{} dbname=postgres", cluster.conninfo()),
        ])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    eventually("the server waits for the client", async || {
        cluster.psql("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'ClientWrite'")
            == "1"
    })
    .await;
    assert_eq!(drain_for(&cluster, SHORT_DRAIN).await, 1);
    let mut result = Vec::new();
    reader
        .stdout
        .take()
        .unwrap()
        .read_to_end(&mut result)
        .unwrap();
    assert!(reader.wait().unwrap().success());
    assert_eq!(result.len(), 20_000_000);
}

async fn with_encrypted_client() -> (Cluster, Session) {
    drop_root();
    let cluster = Cluster::create();
    let options = "req -x509 -nodes -subj /CN=db -keyout server.key -out server.crt";
    let mut openssl = std::process::Command::new("openssl");
    let made = openssl
        .args(options.split(' '))
        .current_dir(&cluster.settings.data_dir)
        .output();
    assert!(made.unwrap().status.success());
    cluster.configure("ssl = on\n");
    cluster.start().await;
    let mut settings = cluster.settings.clone();
    settings.use_unix_socket = false;
    settings.superuser.sslmode = Some("require".to_owned());
    let session = Target::local(&settings)
        .named("client")
        .connect()
        .await
        .unwrap();
    (cluster, session)
}

/// A router holds an encrypted session still, so its client may be unable to use the connection that it has checked.
#[tokio::test]
async fn a_checked_session_is_spared_for_as_long_as_a_router_may_hold_it() {
    let (cluster, session) = with_encrypted_client().await;
    let checked = clock::now();
    session.execute("SELECT 1").await.unwrap();
    let left = drain(&cluster.settings, Duration::from_secs(20), |_| true).await;
    assert_eq!(left.unwrap(), 0);
    assert!(clock::now().since(checked) >= HELD_CHECK_GRACE);
}

/// On a busy host, the sessions of a pool leave one by one. A client that does nothing but check must still not use the whole limit up.
#[tokio::test]
async fn checked_sessions_are_spared_while_others_are_still_leaving() {
    let (cluster, checker) = with_encrypted_client().await;
    let mut workers = Vec::new();
    for _ in 0..8 {
        let worker = client(&cluster).await;
        worker.execute("BEGIN").await.unwrap();
        workers.push(worker);
    }
    let checking = async { while checker.execute("SELECT 1").await.is_ok() {} };
    let working = async {
        for worker in &workers {
            assert!(!checker.is_closed());
            worker.execute("SELECT pg_sleep(0.5)").await.unwrap();
            // The session may be ended before the reply is sent.
            worker.execute("ROLLBACK").await.ok();
        }
    };
    let (began, limit) = (clock::now(), Duration::from_secs(30));
    let (left, (), ()) = tokio::join!(drain(&cluster.settings, limit, |_| true), checking, working);
    assert_eq!(left.unwrap(), 0);
    assert!(clock::now().since(began) < limit / 2);
}
