//! PgBouncer beside the members. Its clients must see no error during a planned switchover.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use howdah_support::clock;
use rustix::process::{Pid, Signal, kill_process};
use testkit::members::{Member as _, Members as _};
use tokio_postgres::{Client, Config, NoTls};

use crate::cluster::{Cluster, Node, TIMEOUT, as_database_user, give, wait_until};
use crate::port::free_port;

const CLIENTS: usize = 6;
const SWITCHOVERS: usize = 4;

/// The directory of a PgBouncer that is recent enough.
pub(crate) fn program() -> String {
    let found = Command::new("tests/support/install/pgbouncer.sh")
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&found.stderr);
    assert!(found.status.success(), "{said}");
    String::from_utf8(found.stdout).unwrap().trim().to_owned()
}

/// Prepares members with a pooler in transaction mode each, without starting them. Also returns the poolers' ports.
pub(crate) fn prepare(count: usize) -> (Cluster, Vec<u16>) {
    let (mut cluster, ports) = prepare_with_defaults(count);
    for node in &mut cluster.nodes {
        let mode = "{pool_mode: transaction}".to_owned();
        (node.environment).insert("PATRONI_POOLER_PARAMETERS".to_owned(), mode);
    }
    (cluster, ports)
}

pub(crate) fn prepare_with_defaults(count: usize) -> (Cluster, Vec<u16>) {
    let mut cluster = Cluster::prepare(count);
    let path = format!("{}:/usr/bin:/bin", program());
    let mut ports = Vec::new();
    for node in &mut cluster.nodes {
        let port = free_port();
        let listen = format!("127.0.0.1:{port}");
        (node.environment).insert("PATRONI_POOLER_LISTEN".to_owned(), listen);
        node.environment.insert("PATH".to_owned(), path.clone());
        ports.push(port);
    }
    (cluster, ports)
}

/// The process ID and the configuration file of a member's pooler.
pub(crate) fn find(node: &Node) -> Option<(Pid, PathBuf)> {
    let router = node.child("router")?.as_raw_nonzero();
    let children = fs::read_to_string(format!("/proc/{router}/task/{router}/children")).ok()?;
    children.split_whitespace().find_map(|pid| {
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        let file = line.trim_end_matches('\0').rsplit('\0').next()?;
        let file = PathBuf::from(file);
        let is_started = !line.contains("--become-pooler") && file.ends_with("pgbouncer.ini");
        is_started.then_some((Pid::from_raw(pid.parse().ok()?)?, file))
    })
}

pub(crate) async fn connect(config: &Config) -> Result<Client, tokio_postgres::Error> {
    let (client, connection) = config.connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

pub(crate) fn client_of(port: u16, user: &str, password: &str, database: &str) -> Config {
    let mut config = Config::new();
    config.host("127.0.0.1").port(port).dbname(database);
    config.user(user).password(password);
    config
}

pub(crate) fn in_runtime<T>(work: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(work)
}

/// Waits until the pooler at `port` accepts logins.
pub(crate) fn await_pooler(port: u16) {
    let config = client_of(port, "postgres", "super", "postgres");
    wait_until("the pooler lets clients in", TIMEOUT, || {
        in_runtime(async { connect(&config).await.is_ok() })
    });
}

/// Inserts rows with one prepared statement in one session, and panics at the first error. Returns the duration of the slowest insert.
async fn write(port: u16, client: usize, over: &AtomicBool, written: &AtomicUsize) -> Duration {
    let config = client_of(port, "postgres", "super", "postgres");
    let session = connect(&config).await.unwrap();
    let insert = "INSERT INTO rows (client, number) VALUES ($1, $2)";
    let insert = session.prepare(insert).await.unwrap();
    let client = i32::try_from(client).unwrap();
    let (mut number, mut longest) = (0_i32, Duration::ZERO);
    while !over.load(Ordering::SeqCst) {
        let asked = clock::now();
        let done = session.execute(&insert, &[&client, &number]).await;
        done.unwrap_or_else(|error| panic!("client {client}, row {number}: {error:?}"));
        longest = longest.max(clock::now().since(asked));
        written.fetch_add(1, Ordering::SeqCst);
        number += 1;
        // Leave CPU time for the members.
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    longest
}

#[test]
fn clients_of_the_pooler_see_no_error_in_planned_switchovers() {
    let (mut cluster, ports) = prepare(3);
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.await_healthy();
    let leader = &cluster.nodes[cluster.await_primary()];
    leader.query("CREATE TABLE rows (client int, number int)");
    ports.iter().copied().for_each(await_pooler);
    wait_until("the primary knows of its poolers", TIMEOUT, || {
        let known = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'howdah_pooler'";
        leader.query(known).parse::<usize>().unwrap() >= ports.len()
    });
    let over = AtomicBool::new(false);
    let written = AtomicUsize::new(0);
    let longest = std::thread::scope(|scope| {
        let (over, written) = (&over, &written);
        let clients: Vec<_> = (0..CLIENTS)
            .map(|client| {
                let port = ports[client % ports.len()];
                scope.spawn(move || in_runtime(write(port, client, over, written)))
            })
            .collect();
        let goes_on = || {
            let enough = written.load(Ordering::SeqCst) + 10 * CLIENTS;
            wait_until("rows are written", TIMEOUT, || {
                let is_broken = clients
                    .iter()
                    .any(std::thread::ScopedJoinHandle::is_finished);
                is_broken || written.load(Ordering::SeqCst) >= enough
            });
        };
        for _ in 0..SWITCHOVERS {
            goes_on();
            let old = cluster.await_primary();
            cluster.switchover(cluster.others(old)[0]);
            cluster.await_healthy();
        }
        goes_on();
        over.store(true, Ordering::SeqCst);
        let ended = clients.into_iter().map(|client| client.join().unwrap());
        ended.max().unwrap()
    });
    println!("the longest statement took {} ms", longest.as_millis());
    let leader = &cluster.nodes[cluster.await_primary()];
    let rows = leader.query("SELECT count(*), count(DISTINCT (client, number)) FROM rows");
    let written = written.into_inner();
    assert_eq!(rows, format!("{written}|{written}"));
}

#[test]
fn whoever_the_database_knows_is_let_in() {
    let (mut cluster, ports) = prepare(1);
    let port = ports[0];
    let node = &mut cluster.nodes[0];
    let taken = TcpListener::bind(("127.0.0.1", port)).unwrap();
    node.start();
    cluster.await_healthy();
    let node = &cluster.nodes[0];
    node.await_log("cannot listen on 127.0.0.1");
    node.await_log("the pooler is not running; retrying in");
    drop(taken);
    await_pooler(port);

    let (user, password, database) = ("it's \"me\"", " p'a \"s\" \\s; ", "d'b \"x\" é");
    node.query("CREATE ROLE \"it's \"\"me\"\"\" LOGIN PASSWORD ' p''a \"s\" \\s; '");
    node.query("CREATE DATABASE \"d'b \"\"x\"\" é\"");
    let who = "SELECT current_user::text, current_database()::text";
    let config = client_of(port, user, password, database);
    in_runtime(async {
        let row = connect(&config).await.unwrap().query_one(who, &[]).await;
        let row = row.unwrap();
        assert_eq!((row.get(0), row.get(1)), (user, database));
        let wrong = client_of(port, user, "p'a", database);
        assert!(connect(&wrong).await.is_err());
    });
    // The role that the pooler uses to look up users has no special attributes.
    let may = "SELECT rolsuper OR rolcreaterole OR rolcreatedb OR rolreplication OR rolbypassrls FROM pg_roles WHERE rolname = 'howdah_pooler'";
    assert_eq!(node.query(may), "f");

    // A name that is not UTF-8 does not end the log.
    let mut stranger = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stranger
        .write_all(b"\0\0\0\x1f\0\x03\0\0user\0me\0database\0caf\xe9\0\0".as_slice())
        .unwrap();
    stranger.read_exact(&mut [0]).unwrap();
    node.await_log("caf\u{fffd}");

    node.query("REVOKE CONNECT ON DATABASE postgres FROM PUBLIC");
    // The pooler exits with its router, which could have left it paused. The next router starts a working pooler.
    let pooler = find(node).expect("it runs");
    kill_process(node.child("router").unwrap(), Signal::KILL).unwrap();
    await_pooler(port);
    assert_ne!(find(node).unwrap().0, pooler.0);
}

#[test]
fn a_lock_in_the_database_postgres_holds_up_no_login() {
    let (mut cluster, ports) = prepare(1);
    cluster.nodes[0].start();
    cluster.await_healthy();
    await_pooler(ports[0]);
    let node = &cluster.nodes[0];
    node.query("CREATE ROLE app LOGIN PASSWORD 'secret'");
    node.query("CREATE DATABASE app");
    node.query("CREATE ROLE locker SUPERUSER LOGIN PASSWORD 'secret'");
    in_runtime(async {
        let locker = client_of(node.port, "locker", "secret", "postgres");
        let locker = connect(&locker).await.unwrap();
        let lock = "VACUUM FULL pg_authid; BEGIN; LOCK pg_class, pg_attribute";
        for statement in lock.split(';') {
            locker.batch_execute(statement).await.unwrap();
        }
        let app = client_of(ports[0], "app", "secret", "app");
        let login = tokio::time::timeout(TIMEOUT, connect(&app)).await;
        let client = login.expect("the login is answered").unwrap();
        client.batch_execute("SELECT 1").await.unwrap();
    });
}

#[test]
fn a_role_without_a_valid_password_is_kept_out() {
    let (mut cluster, ports) = prepare(1);
    cluster.nodes[0].start();
    cluster.await_healthy();
    await_pooler(ports[0]);
    let node = &cluster.nodes[0];
    let logs_in = |password: &str| {
        let config = client_of(ports[0], "app", password, "postgres");
        in_runtime(async { connect(&config).await.is_ok() })
    };
    node.query("CREATE ROLE app LOGIN");
    for change in ["VALID UNTIL '2020-01-01'", "PASSWORD NULL"] {
        node.query("ALTER ROLE app PASSWORD 'secret' VALID UNTIL 'infinity'");
        assert!(logs_in("secret"));
        node.query(&format!("ALTER ROLE app {change}"));
        for password in ["secret", "md5"] {
            assert!(!logs_in(password), "{password} works after {change}");
        }
    }
}

#[test]
fn without_its_program_only_the_pooler_is_missing() {
    let (mut cluster, _) = prepare(1);
    let node = &mut cluster.nodes[0];
    let empty = node.dir.join("programs");
    fs::create_dir(&empty).unwrap();
    give(&empty);
    let old = empty.join("pgbouncer");
    fs::write(&old, "#!/bin/sh\necho PgBouncer 1.18.0\n").unwrap();
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    fs::set_permissions(&old, mode).unwrap();
    let path = format!("{}:/usr/bin:/bin", empty.display());
    node.environment.insert("PATH".to_owned(), path);
    node.start();
    cluster.await_healthy();
    cluster.nodes[0].await_log("1.21 or later is required");
    assert_eq!(cluster.nodes[0].query("SELECT 1"), "1");
    wait_until("the check reports it", TIMEOUT, || {
        let said = crate::restore::ctl(&cluster.nodes[0], &["check"]).unwrap_err();
        said.contains("the pooler cannot run")
    });
}

/// `howdah router` with these variables, as the user that may run a pooler.
fn router(variables: &[(&str, &str)]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_howdah"));
    command
        .arg("router")
        .env_clear()
        .env("PATH", format!("{}:/usr/bin:/bin", program()))
        .envs(variables.iter().copied())
        .current_dir("/");
    as_database_user(&mut command);
    command
}

/// The steps are those of the manual.
#[test]
fn a_database_takes_anothers_place_while_clients_keep_coming() {
    let (mut cluster, ports) = prepare(1);
    cluster.nodes[0].start();
    await_pooler(ports[0]);
    let node = &cluster.nodes[0];
    for name in ["shop", "before"] {
        node.query(&format!("CREATE DATABASE {name}"));
    }
    node.sql_in("before", "CREATE TABLE restored ()").unwrap();
    let manual = fs::read_to_string("docs/restore.md").unwrap();
    let mut blocks = manual.split("```\n");
    let steps = blocks
        .find(|it| it.starts_with("ALTER DATABASE shop"))
        .unwrap();
    fs::write(node.dir.join("steps"), steps).unwrap();
    let shop = client_of(ports[0], "postgres", "super", "shop");
    let ask = |query| in_runtime(async { connect(&shop).await?.batch_execute(query).await });
    ask("SELECT").unwrap();
    let refused = node.sql("ALTER DATABASE shop RENAME TO other").unwrap_err();
    assert!(refused.contains("accessed by other users"), "{refused}");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            wait_until("a client has the restored data", TIMEOUT, || {
                ask("TABLE restored").is_ok()
            });
        });
        node.query(&format!("\\i {}", node.dir.join("steps").display()));
    });
    node.sql_in("shop_old", "SELECT").unwrap();
}

#[test]
fn a_router_of_its_own_may_have_a_pooler() {
    let password = ("PATRONI_POOLER_PASSWORD", "it's \"ours\"");
    let cluster = Cluster::start_with(1, &[password]);
    let port = free_port();
    let (member, listen) = (
        format!("127.0.0.1:{}", cluster.nodes[0].rest),
        format!("127.0.0.1:{port}"),
    );
    let [own, replicas, status] = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let mut variables = vec![
        ("PATRONI_ROUTER_MEMBERS", member.as_str()),
        ("PATRONI_ROUTER_LISTEN", &own),
        ("PATRONI_ROUTER_REPLICA_LISTEN", &replicas),
        ("PATRONI_ROUTER_STATUS_LISTEN", &status),
        ("PATRONI_POOLER_LISTEN", &listen),
    ];
    let refused = router(&variables).output().unwrap();
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(
        said.contains("PATRONI_POOLER_PASSWORD: is required"),
        "{said}"
    );
    let of_production = [&variables[1..], &[("PATRONI_MEMBERS", "127.0.0.1")]].concat();
    let refused = router(&of_production).output().unwrap();
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("PATRONI_SECRET: is required"), "{said}");
    variables.push(password);
    let running = Running(router(&variables).spawn().unwrap());
    await_pooler(port);
    // The pooler exits even when its router is killed.
    drop(running);
    wait_until("nobody listens", TIMEOUT, || {
        TcpListener::bind(("127.0.0.1", port)).is_ok()
    });
}

/// A child process that is killed on drop, so that it cannot outlive a failed test.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _gone = self.0.kill();
        let _status = self.0.wait();
    }
}

/// A reload applies new settings to the pooler without disconnecting its clients.
#[test]
fn a_reload_keeps_the_clients() {
    let (mut cluster, ports) = prepare(1);
    let node = &mut cluster.nodes[0];
    let file = node.dir.join("more.yml");
    let write = |size: u32| fs::write(&file, format!("pooler:\n  size: {size}\n")).unwrap();
    write(3);
    node.file = Some(file.clone());
    node.start();
    cluster.await_healthy();
    await_pooler(ports[0]);
    let node = &cluster.nodes[0];
    let pooler = find(node).unwrap();
    let config = client_of(ports[0], "postgres", "super", "postgres");
    in_runtime(async {
        let client = connect(&config).await.unwrap();
        write(4);
        node.signal(Signal::HUP);
        node.await_log("re-reading config");
        client.query_one("SELECT 1", &[]).await.unwrap();
    });
    assert_eq!(find(node).as_ref(), Some(&pooler));
    let settings = fs::read_to_string(&pooler.1).unwrap();
    assert!(settings.contains("\ndefault_pool_size = 4\n"), "{settings}");

    // PgBouncer would answer a faulty file by falling back to its defaults.
    fs::write(
        &file,
        "pooler: {size: 5, parameters: {client_idle_timout: 600}}",
    )
    .unwrap();
    node.signal(Signal::HUP);
    node.await_log("the pooler keeps its settings: PgBouncer does not start: unknown parameter");
    assert_eq!(fs::read_to_string(&pooler.1).unwrap(), settings);
    let mut validation = Command::new(env!("CARGO_BIN_EXE_howdah"));
    validation.args(["--validate-config", "-i"]).arg(&file);
    let refused = validation
        .env_clear()
        .envs(node.variables())
        .output()
        .unwrap();
    let said = [refused.stdout, refused.stderr].concat();
    let said = String::from_utf8_lossy(&said);
    assert!(
        !refused.status.success() && said.contains("client_idle_timout"),
        "{said}"
    );

    in_runtime(async {
        let _client = connect(&config).await.unwrap();
        wait_until("the metrics show the client", TIMEOUT, || {
            node.metric("howdah_pooler_clients_active") == Some(1.0)
        });
    });
    assert_eq!(node.metric("howdah_pooler_up"), Some(1.0));
    assert_eq!(node.metric("howdah_pooler_clients_limit"), Some(1000.0));
}

#[test]
fn a_cancel_during_a_switchover_disconnects_nobody() {
    let (mut cluster, ports) = prepare(2);
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.await_healthy();
    let old = cluster.await_primary();
    await_pooler(ports[old]);
    let node = &cluster.nodes[old];
    let config = client_of(ports[old], "postgres", "super", "postgres");

    in_runtime(async {
        let slow = connect(&config).await.unwrap();
        let idle = connect(&config).await.unwrap();
        slow.batch_execute("BEGIN").await.unwrap();
        let (token, log) = (slow.cancel_token(), node.dir.join("log"));
        let cancel = std::thread::spawn(move || {
            wait_until("the pooler pauses", TIMEOUT, || {
                fs::read_to_string(&log).is_ok_and(|log| log.contains("clients wait: the primary"))
            });
            in_runtime(token.cancel_query(NoTls)).unwrap();
        });
        cluster.switchover(1 - old);
        cancel.join().unwrap();
        node.await_log("clients go on");
        idle.batch_execute("SELECT 1").await.unwrap();
    });
}

#[test]
fn clients_log_in_throughout_a_rotation_of_the_replication_password() {
    let (mut cluster, ports) = prepare(3);
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.await_healthy();
    ports.iter().copied().for_each(await_pooler);
    let old = cluster.await_primary();
    let stored = "SELECT rolpassword FROM pg_authid WHERE rolname = 'howdah_pooler'";
    let before = cluster.nodes[old].query(stored);
    cluster.nodes[old].query("ALTER ROLE replicator PASSWORD 'new'");
    let rotate = |node: &mut Node| {
        node.stop();
        (node.environment).insert("PATRONI_REPLICATION_PASSWORD".to_owned(), "new".to_owned());
        node.start();
    };
    for replica in cluster.others(old) {
        rotate(&mut cluster.nodes[replica]);
        cluster.await_healthy();
        await_pooler(ports[replica]);
    }
    let new = cluster.others(old)[0];
    cluster.switchover(new);
    cluster.nodes[new].await_log("keeps its previous password until these members stream");
    ports.iter().copied().for_each(await_pooler);
    rotate(&mut cluster.nodes[old]);
    cluster.await_healthy();
    wait_until("the role has a new password", TIMEOUT, || {
        cluster.nodes[new].query(stored) != before
    });
    cluster.nodes[new].query(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'howdah_pooler'",
    );
    ports.iter().copied().for_each(await_pooler);
}
