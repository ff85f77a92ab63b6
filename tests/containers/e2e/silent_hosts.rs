//! Hosts that stop answering without closing their connections, in the production mode. Nobody waits for them for long.

use std::time::Duration;

use crate::docker::{Container, Lab, docker, wait_until};
use crate::hosts::Switch;
use crate::production::{PASSWORD, PATIENCE, lead, start_three};

/// How long the server, the router and the pooler may keep a dead peer.
const DROPPED_WITHIN: Duration = Duration::from_secs(45);

fn url(host: usize, port: u16) -> String {
    format!("postgresql://app:{PASSWORD}@db{host}.example.com:{port}/app?sslmode=require")
}

/// Feeds psql in the background with what the shell commands print. It writes to the file `/tmp/<name>`.
fn session(machine: &Container, name: &str, url: &str, commands: &str) {
    let script = format!(
        "({commands}; sleep infinity) | psql -XwAt -v ON_ERROR_STOP=1 '{url}' >/tmp/{name} 2>&1"
    );
    docker(&["exec", "-d", &machine.full, "sh", "-c", &script]);
}

#[test]
fn the_locks_of_a_silent_host_are_released() {
    let lab = Lab::new("silent-locks");
    let switch = Switch::new(&lab);
    let hosts = start_three(&lab, &switch);
    let application = switch.host(&lab, 4);
    lead(&hosts[1]);
    let psql = |url: &str, sql: &str| switch.machine.exec(&["psql", "-wAt", url, "-c", sql]);
    let primary = |sql: &str| psql(&url(2, 5432), sql).unwrap();
    // The first two lose their router's host, and the others their own.
    let paths = [(&switch.machine, 1), (&application.machine, 3)];
    let paths = paths
        .into_iter()
        .flat_map(|(machine, host)| [5000, 6432].map(|port| (machine, url(host, port))));
    session(
        &switch.machine,
        "gate",
        &url(2, 5432),
        "echo 'SELECT pg_advisory_lock(0);'",
    );
    let locks = |condition: &str| {
        primary(&format!(
            "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND {condition}"
        ))
    };
    wait_until("the gate is closed", PATIENCE, || locks("granted") == "1");
    for (number, (machine, url)) in paths.enumerate() {
        wait_until(&format!("{url} serves"), PATIENCE, || {
            psql(&url, "").is_ok()
        });
        let begin = "BEGIN; SELECT pg_advisory_xact_lock_shared(1);";
        session(
            machine,
            &format!("idle{number}"),
            &url,
            &format!("echo '{begin}'"),
        );
        // This one gets its answer only after the host has gone, so keepalives never begin.
        session(
            machine,
            &format!("busy{number}"),
            &url,
            &format!("echo '{begin} SELECT pg_advisory_xact_lock_shared(0);'"),
        );
    }
    wait_until("all transactions are open", PATIENCE, || {
        locks("objid = 1") == "8" && locks("NOT granted") == "4"
    });
    // A client that reads nothing is not silent.
    let stalled = format!(
        "psql -Xwq '{}' -c 'COPY (SELECT repeat(chr(120), 999) FROM generate_series(1, 50000)) TO STDOUT' | (until [ -e /tmp/read ]; do sleep 1; done; wc -l >/tmp/rows)",
        url(3, 5000)
    );
    docker(&["exec", "-d", &switch.machine.full, "sh", "-c", &stalled]);
    wait_until("the reader holds its server up", PATIENCE, || {
        primary("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'ClientWrite'") == "1"
    });
    hosts[0].go_silent();
    application.go_silent();
    primary(
        "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE locktype = 'advisory' AND objid = 0 AND granted",
    );
    wait_until("the locks are released", DROPPED_WITHIN, || {
        locks("objid = 1") == "0"
    });
    switch.machine.shell("touch /tmp/read").unwrap();
    wait_until("the reader has every row", PATIENCE, || {
        switch
            .machine
            .shell("cat /tmp/rows")
            .is_ok_and(|rows| rows.trim() == "50000")
    });
}

#[test]
fn a_member_that_is_cut_off_sends_its_clients_on() {
    let lab = Lab::new("cut-off");
    let switch = Switch::new(&lab);
    let hosts = start_three(&lab, &switch);
    lead(&hosts[1]);
    let ask = |port| {
        switch.machine.exec(&[
            "psql",
            "-wAt",
            &format!("{}&connect_timeout=2", url(1, port)),
            "-c",
            "SELECT 1",
        ])
    };
    let serves = || [5000, 6432].into_iter().all(|port| ask(port).is_ok());
    wait_until("db1 serves", PATIENCE, serves);
    let said = || switch.machine.shell("cat /tmp/pooled").unwrap_or_default();
    let commands = "echo 'SELECT 4711;'; until [ -e /tmp/go ]; do sleep 0.2; done; while echo 'SELECT 2;'; do sleep 1; done";
    session(&switch.machine, "pooled", &url(1, 6432), commands);
    wait_until("the client is connected", PATIENCE, || {
        said().contains("4711")
    });
    let wall = "iptables -I INPUT -s 10.213.2.2,10.213.3.2 -j DROP";
    hosts[0].machine.in_its_network(wall).unwrap();
    switch.machine.shell("touch /tmp/go").unwrap();
    wait_until("its clients are refused", DROPPED_WITHIN, || {
        let is_refused = |port| ask(port).is_err_and(|error| error.contains("Connection refused"));
        is_refused(5000) && is_refused(6432) && said().contains("connection")
    });
    hosts[0].machine.clear_firewall();
    wait_until("db1 serves again", PATIENCE, serves);
}
