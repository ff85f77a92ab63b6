//! The pooler with its default settings, which is session mode.

use std::process::Command;
use std::time::Duration;

use futures_util::future::join_all;
use howdah_support::clock;
use testkit::members::{Member as _, Members as _};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_postgres::{CancelToken, Client, Error, NoTls};

use crate::cluster::{Cluster, PROGRAMS, TIMEOUT, as_database_user, wait_until};
use crate::pooler::{await_pooler, client_of, connect, find, in_runtime, prepare_with_defaults};
use crate::restore::ctl;

const BLOCKED: &str = "clients of the pooler wait until others disconnect";
const REMEDY: &str = "PATRONI_POOLER_PARAMETERS='{pool_mode: transaction}'";
/// Far more than any stop here may take.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(40);

fn start(count: usize) -> (Cluster, Vec<u16>) {
    let (mut cluster, ports) = prepare_with_defaults(count);
    for node in &mut cluster.nodes {
        let seconds = DRAIN_TIMEOUT.as_secs().to_string();
        (node.environment).insert("PATRONI_DRAIN_TIMEOUT".to_owned(), seconds);
        node.start();
    }
    cluster.await_healthy();
    cluster.nodes[cluster.await_primary()].query("CREATE ROLE app LOGIN PASSWORD 'x'");
    ports.iter().copied().for_each(await_pooler);
    (cluster, ports)
}

/// A client that has run a statement, and so keeps a server connection.
async fn session(port: u16) -> Client {
    let client = connect(&client_of(port, "app", "x", "postgres")).await;
    let client = client.unwrap();
    client.batch_execute("SET app.tenant = 'a'").await.unwrap();
    client
}

#[test]
fn a_client_keeps_its_session_state_and_leaves_none_behind() {
    let (cluster, ports) = start(1);
    in_runtime(async {
        let locks = async |client: &Client| {
            let row = client.query_one("SELECT pg_try_advisory_lock(1)", &[]);
            row.await.unwrap().get::<_, bool>(0)
        };
        // More than the 20 of a pool in transaction mode.
        let mut clients = join_all((0..50).map(|_| session(ports[0]))).await;
        assert!(locks(&clients[0]).await && !locks(&clients[1]).await);
        let tenant = clients[0].query_one("SHOW app.tenant", &[]).await.unwrap();
        assert_eq!(tenant.get::<_, &str>(0), "a");
        drop(clients.remove(0));
        let waiting = clients[0].batch_execute("SELECT pg_advisory_lock(1)");
        timeout(TIMEOUT, waiting).await.unwrap().unwrap();
    });
    assert!(!cluster.nodes[0].log().contains(BLOCKED));
}

#[test]
fn two_hundred_idle_clients_leave_a_fifth_free_and_are_reported() {
    let (cluster, ports) = start(3);
    let leader = &cluster.nodes[cluster.await_primary()];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let first = runtime.block_on(session(ports[0]));
    let clients: Vec<_> = (0..200)
        .map(|n| runtime.spawn(session(ports[n * 3 / 200])))
        .collect();
    let count = |roles: &str| {
        let query = format!("SELECT count(*) FROM pg_stat_activity WHERE usename IN ({roles})");
        leader.query(&query).parse::<u32>().unwrap()
    };
    wait_until("the poolers have what they may", TIMEOUT, || {
        count("'app'") >= 60
    });
    for node in &cluster.nodes {
        node.await_log(BLOCKED);
        assert!(node.log().contains(REMEDY));
    }
    wait_until("the check names the setting", TIMEOUT, || {
        let said = ctl(leader, &["check"]).unwrap_err();
        said.contains("pooler-waits") && said.contains(REMEDY) && !said.contains("cannot log in")
    });
    assert!(count("'app', 'howdah_pooler'") <= 97 * 4 / 5);
    runtime.block_on(session(leader.port));

    // A client that leaves makes room for one that waits, also at another member.
    drop(first);
    let mut waiting: futures_util::stream::FuturesUnordered<_> = clients.into_iter().collect();
    runtime.block_on(async {
        use futures_util::StreamExt as _;
        while let Some(served) = timeout(TIMEOUT, waiting.next()).await.unwrap() {
            drop(served.unwrap());
        }
    });
    wait_until("the check no longer names it", TIMEOUT, || {
        !ctl(leader, &["check"])
            .unwrap_err()
            .contains("pooler-waits")
    });
}

#[test]
fn a_query_can_be_cancelled_while_other_clients_wait() {
    let (cluster, ports) = start(1);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let node = &cluster.nodes[0];
    let clients = [(); 3].map(|()| runtime.block_on(session(ports[0])));
    let [first, second, third] = clients.map(|client| {
        let token = client.cancel_token();
        let sleeping =
            runtime.spawn(async move { client.batch_execute("SELECT pg_sleep(600)").await });
        (token, sleeping)
    });
    let cancel = |(token, sleeping): (CancelToken, JoinHandle<Result<(), Error>>)| {
        runtime.block_on(async {
            token.cancel_query(NoTls).await.unwrap();
            let ended = timeout(TIMEOUT, sleeping).await.unwrap().unwrap();
            assert_eq!(ended.unwrap_err().code().unwrap().code(), "57014");
        });
    };
    let others: Vec<_> = (0..90).map(|_| runtime.spawn(session(ports[0]))).collect();
    let count = || {
        node.query("SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'")
            .parse::<u32>()
            .unwrap()
    };
    wait_until("the pooler has what it may", TIMEOUT, || count() >= 70);
    cancel(first);

    // Clients of another port leave the pooler less than it has already.
    let direct = [(); 7].map(|()| runtime.block_on(session(node.port)));
    let (_, file) = find(node).unwrap();
    let show = |what: &str| {
        let (place, port) = (file.parent().unwrap().display(), ports[0]);
        let address = format!("host={place} port={port} user=pgbouncer");
        let mut psql = Command::new(format!("{PROGRAMS}/psql"));
        psql.args(["-XAxw", &address, "-c", &format!("SHOW {what}")]);
        String::from_utf8(as_database_user(&mut psql).output().unwrap().stdout).unwrap()
    };
    wait_until("the pool is made smaller", TIMEOUT, || {
        show("CONFIG").contains("key|default_pool_size\nvalue|1\n")
    });
    let before = count();
    cancel(second);
    assert!(count() <= before);

    // A renewed pool logs in for its next client whatever its size, and the router holds that login up.
    node.query("ALTER ROLE app SET timezone = 'Asia/Tokyo'");
    node.await_log("RECONNECT 'postgres'");
    let _late = runtime.spawn(session(ports[0]));
    wait_until("the login has begun", TIMEOUT, || {
        show("POOLS").contains("sv_login|1")
    });
    cancel(third);

    drop(direct);
    others.iter().for_each(JoinHandle::abort);
    drop(others);
    wait_until("the pool has its settings back", TIMEOUT, || {
        show("CONFIG").contains("key|server_lifetime\nvalue|3600\n")
    });
    assert!(!node.log().contains("re-reading config"), "{}", node.log());
}

#[test]
fn idle_sessions_hold_up_no_planned_stop_and_transactions_finish() {
    let (mut cluster, ports) = start(2);
    let old = cluster.await_primary();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    // The first stop is the server's, and the second the pooler's.
    for is_switchover in [true, false] {
        let [idle, listener, busy] = [(); 3].map(|()| runtime.block_on(session(ports[old])));
        runtime
            .block_on(listener.batch_execute("LISTEN jobs"))
            .unwrap();
        runtime.block_on(busy.batch_execute("BEGIN")).unwrap();
        let finishing = runtime.spawn(async move {
            while !idle.is_closed() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            busy.batch_execute("SELECT txid_current(); COMMIT").await
        });
        let began = clock::now();
        match is_switchover {
            true => drop(cluster.switchover(1 - old)),
            false => assert!(cluster.nodes[old].stop().success()),
        }
        assert!(clock::now().since(began) < DRAIN_TIMEOUT / 3);
        runtime.block_on(finishing).unwrap().unwrap();
        cluster.await_healthy();
    }
    assert!(!cluster.nodes[old].log().contains("cuts off"));
}
