//! Clients from another machine behind the router: what PostgreSQL sees of them, and how an operator finds them.

use std::time::Duration;

use howdah_support::clock;
use serde_json::Value;
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, TIMEOUT, wait_until};
use crate::network::{Host, leave_the_network};
use crate::pooler::{connect, in_runtime};
use crate::restore::ctl;

#[test]
fn a_remote_client_matches_no_loopback_rule_and_can_be_found() {
    leave_the_network();
    let _host = Host::appear();
    let rules = "[local all all trust, host replication all 127.0.0.0/8 trust, host all all 127.0.0.0/8 trust, host all app 192.0.2.7/32 reject, host all all all scram-sha-256]";
    let variables = [
        ("PATRONI_ROUTER_LISTEN", "0.0.0.0:5000"),
        ("PATRONI_POSTGRESQL_PG_HBA", rules),
    ];
    let cluster = Cluster::start_with(1, &variables);
    let node = &cluster.nodes[0];
    let log_in = async |host: &str, password: &str| {
        let address = format!("host={host} port=5000 user=postgres password={password}");
        connect(&address.parse().unwrap()).await
    };
    let listed = |options: &[&str]| -> Vec<Value> {
        let said = ctl(node, &[&["clients", "-f", "json"], options].concat());
        serde_json::from_str(&said.unwrap()).unwrap()
    };
    wait_until("this host is trusted", TIMEOUT, || {
        in_runtime(log_in("127.0.0.1", "wrong")).is_ok()
    });
    in_runtime(async {
        let refusal = log_in(Host::ADDRESS, "wrong").await.unwrap_err();
        assert_eq!(refusal.code().unwrap().code(), "28P01");
        let client = log_in(Host::ADDRESS, "super").await.unwrap();
        let seen = "SELECT host(inet_client_addr()), inet_client_port()::text";
        let seen = client.query_one(seen, &[]).await.unwrap();
        let (address, port): (&str, &str) = (seen.get(0), seen.get(1));
        let found = listed(&["--port", port]).pop().unwrap();
        assert_eq!(found["Seen as"], format!("{address}:{port}"));
        assert!(
            found["Client"].as_str().unwrap().starts_with("10.77.1.1:"),
            "{found}"
        );
        assert_eq!(found["Closed"], "");
    });
    let remote = listed(&["--all"])
        .into_iter()
        .filter(|it| it["Client"].as_str().unwrap().starts_with("10."));
    assert_eq!(remote.count(), 2, "the failed login is listed too");
    let said = ctl(node, &["check"]).unwrap_err();
    assert!(
        !said.contains("client-addresses"),
        "without TLS, the router follows every rule: {said}"
    );
}

#[test]
fn a_server_on_loopback_admits_remote_clients_while_it_asks_for_a_password() {
    leave_the_network();
    let _host = Host::appear();
    let cluster = Cluster::start_with(1, &[("PATRONI_ROUTER_LISTEN", "0.0.0.0:5000")]);
    let address = format!(
        "host={} port=5000 user=postgres password=super",
        Host::ADDRESS
    );
    for (method, is_admitted) in [("trust", false), ("md5", true), ("trust", false)] {
        cluster.configure(&format!(r#"{{"postgresql": {{"pg_hba": ["local all all trust", "host all all 127.0.0.1/32 {method}"]}}}}"#));
        wait_until(
            &format!("the rule with {method} applies"),
            TIMEOUT,
            || match in_runtime(connect(&address.parse().unwrap())) {
                Ok(_) => is_admitted,
                Err(error) => !is_admitted && error.code().is_some_and(|it| it.code() == "28000"),
            },
        );
    }
}

#[test]
fn a_password_rule_counts_only_once_the_server_has_loaded_it() {
    leave_the_network();
    let _host = Host::appear();
    let variables = [
        ("PATRONI_ROUTER_LISTEN", "0.0.0.0:5000"),
        (
            "PATRONI_POSTGRESQL_PG_HBA",
            "[host all all 127.0.0.1/32 trust]",
        ),
    ];
    let cluster = Cluster::start_with(1, &variables);
    let node = &cluster.nodes[0];
    let admits = |password: &str| {
        let address = format!(
            "host={} port=5000 user=postgres password={password}",
            Host::ADDRESS
        );
        in_runtime(connect(&address.parse().unwrap())).is_ok()
    };
    let set = |rule: &str| std::fs::write(node.data().join("pg_hba.conf"), rule).unwrap();
    let assert_closed = || {
        let until = clock::now() + Duration::from_secs(2);
        while clock::now() < until {
            assert!(!admits("wrong"));
        }
    };
    set("host all all 127.0.0.1/32 md5 misspelt=option\n");
    node.query("SELECT pg_reload_conf()");
    assert_closed();
    set("host all all 127.0.0.1/32 md5\n");
    assert_closed();
    node.query("SELECT pg_reload_conf()");
    wait_until("the rule applies", TIMEOUT, || admits("super"));
}

#[test]
fn without_tls_the_router_refuses_only_the_role_that_a_rule_names() {
    leave_the_network();
    let rules =
        "[local all all trust, host all guest 127.0.0.1/32 reject, host all all all scram-sha-256]";
    let variables = [
        ("PATRONI_ROUTER_LISTEN", "127.0.0.1:5000"),
        ("PATRONI_POSTGRESQL_PG_HBA", rules),
    ];
    let _cluster = Cluster::start_with(1, &variables);
    let refusal = |user: &str| {
        let mut psql = std::process::Command::new("psql");
        let said = psql.args([
            "-Xwc",
            "SELECT 1",
            &format!("host=127.0.0.1 port=5000 user={user} password=super dbname=postgres"),
        ]);
        String::from_utf8(said.output().unwrap().stderr).unwrap()
    };
    wait_until("the router refuses the role", TIMEOUT, || {
        refusal("guest").contains("rejects this login from this address")
    });
    assert_eq!(refusal("postgres"), "");
}
