//! The duties of PID 1 in a container, tested with the real agent and PostgreSQL.

use std::time::Duration;

use testkit::members::Member as _;

use crate::cluster::{Cluster, Store, TIMEOUT};
use crate::docker::{Lab, docker, image, try_run_once, wait_until};

fn postmaster(cluster: &Cluster) -> String {
    cluster.nodes[0]
        .container
        .shell("head -n 1 \"$PGDATA/postmaster.pid\"")
        .unwrap()
}

#[test]
fn a_crashed_agent_comes_back_without_postgres_noticing() {
    let cluster = Cluster::start("agent-crash", Store::Raft, 1, &[]);
    let node = &cluster.nodes[0];
    let before = postmaster(&cluster);
    node.container.signal_agent("KILL");
    wait_until("init reports it", Duration::from_secs(5), || {
        node.container.logs().contains("starting it again")
    });
    wait_until("it leads again", TIMEOUT, || node.is_primary());
    assert_eq!(
        postmaster(&cluster),
        before,
        "the same postmaster still runs"
    );
    assert_eq!(node.sql("select pg_is_in_recovery()").unwrap(), "f");
}

#[test]
fn postgres_sees_none_of_the_agents_secrets() {
    let cluster = Cluster::start("environment", Store::Raft, 1, &[]);
    let script = "tr '\\0' '\\n' < /proc/$(head -n 1 \"$PGDATA/postmaster.pid\")/environ";
    let environment = cluster.nodes[0].container.shell(script).unwrap();
    assert!(!environment.contains("PATRONI_"), "{environment}");
}

#[test]
fn no_zombies_are_left() {
    let cluster = Cluster::start("zombies", Store::Raft, 1, &[]);
    let container = &cluster.nodes[0].container;
    container.shell("(sleep 0.1 &) ; (sleep 0.1 &)").unwrap();
    wait_until("every orphan is reaped", Duration::from_secs(5), || {
        let states = container
            .shell("cat /proc/[0-9]*/stat 2>/dev/null | cut -d' ' -f3")
            .unwrap();
        !states.lines().any(|state| state == "Z")
    });
}

/// Covers `docker run --init`. A pod whose containers share a process namespace behaves the same way.
#[test]
fn another_program_may_be_pid_1() {
    let lab = Lab::new("init");
    let settings = ["--init", "-e", "PATRONI_SCOPE=a", "-e", "PATRONI_NAME=one"];
    let nameless = [&["--user", "12345:12345"], &settings[..]].concat();
    for (name, options) in [("one", &settings[..]), ("nameless", &nameless)] {
        let node = lab.run(name, &image(), options, &[]);
        let leads = || node.exec(&["howdah", "healthcheck", "primary"]).is_ok();
        wait_until("it leads", TIMEOUT, leads);
        let first = node.shell("cat /proc/1/comm").unwrap();
        assert_ne!(first, "howdah");
        // Howdah's init still supervises the agent.
        node.signal_agent("KILL");
        wait_until("init reports it", Duration::from_secs(5), || {
            node.logs()
                .contains("starting it again in 0 ms; PostgreSQL keeps running")
        });
        wait_until("it leads again", TIMEOUT, leads);
        node.stop();
        assert_eq!(node.exit_status(), Some(0), "{}", node.logs());
        assert!(node.logs().contains("database system is shut down"));
    }
}

#[test]
fn a_witness_is_healthy() {
    let lab = Lab::new("witness");
    let settings = [
        "-e",
        "PATRONI_RAFT_SELF_ADDR=witness:2222",
        "-e",
        "PATRONI_RAFT_BIND_ADDR=0.0.0.0:2222",
        "-e",
        "PATRONI_RAFT_PARTNER_ADDRS=a:2222,b:2222",
        "-e",
        "PATRONI_RAFT_PASSWORD=secret",
    ];
    let witness = lab.run("witness", &image(), &settings, &["patroni_raft_controller"]);
    wait_until("Docker calls it healthy", TIMEOUT, || {
        witness.inspect()["State"]["Health"]["Status"] == "healthy"
    });
    // The health check can fail here, so "healthy" is a real result.
    assert!(witness.exec(&["howdah", "healthcheck", "primary"]).is_err());
}

#[test]
fn the_image_says_what_it_is() {
    let inspect = |format: &str| docker(&["image", "inspect", "-f", format, &image()]);
    assert_eq!(inspect("{{.Config.StopSignal}}"), "SIGTERM");
    assert_eq!(inspect("{{.Config.User}}"), "999:999");
    let label = |name: &str| {
        inspect(&format!(
            "{{{{index .Config.Labels \"org.opencontainers.image.{name}\"}}}}"
        ))
    };
    assert_eq!(label("title"), "howdah");
    assert_eq!(label("licenses"), env!("CARGO_PKG_LICENSE"));
    assert_eq!(label("version"), env!("CARGO_PKG_VERSION"));
    assert!(label("description").starts_with("PostgreSQL "));
    for program in [
        "patroni",
        "patronictl",
        "patroni_raft_controller",
        "patroni_aws",
        "patroni_barman",
        "patroni_wale_restore",
    ] {
        let path = try_run_once(&[
            &image(),
            "readlink",
            "-f",
            &format!("/usr/local/bin/{program}"),
        ]);
        assert_eq!(path.unwrap(), "/usr/local/bin/howdah", "{program}");
    }
}

#[test]
fn the_pid_of_a_killed_postmaster_may_be_taken_while_the_next_one_starts() {
    // The wrapper makes way for the real program, after it has used up all PIDs to the one in the lock file.
    const WRAPPER: &str = r#"#!/bin/sh
        case " $* " in *" -C "*) ;; *" -D "*)
            old=$(head -n 1 "$PGDATA/postmaster.pid")
            while sleep 600 & [ $! -lt "$old" ]; do :; done
            [ $! != "$old" ] || echo "the old PID is taken" >&2
            mv "$0.real" "$0"; exec "$0" "$@" ;;
        esac
        exec "$0.real" "$@""#;
    let lab = Lab::new("old-pid");
    // The first postmaster gets a higher PID than any process of the second start.
    let start = "[ -e data/PG_VERSION ] || seq 300 | xargs -n 1 true; exec howdah";
    let db = lab.run(
        "db",
        &image(),
        &["-e", "PATRONI_SCOPE=demo"],
        &["sh", "-c", start],
    );
    let await_write = || {
        wait_until("the member takes writes", TIMEOUT, || {
            db.exec(&["psql", "-U", "postgres", "-c", "CREATE TEMP TABLE t ()"])
                .is_ok()
        })
    };
    await_write();
    let install = r#"cd /usr/lib/postgresql/*/bin; mv postgres postgres.real; echo "$0" >postgres; chmod 777 . postgres"#;
    docker(&["exec", "--user=0", &db.full, "sh", "-ec", install, WRAPPER]);
    db.kill();
    db.start();
    await_write();
    let log = db.logs();
    assert!(
        log.contains("the old PID is taken") && !log.contains("already exists"),
        "{log}"
    );
}
