//! Follows docs/production.md and docs/operations.md with their own commands, on hosts in separate networks, while a client writes.

use std::time::Duration;

use serde_json::Value;

use crate::docker::{Lab, docker, wait_until};
use crate::hosts::{Host, Switch};
use crate::manual::commands;
use testkit::shell::shell;

pub(crate) const PATIENCE: Duration = Duration::from_secs(120);
pub(crate) const PASSWORD: &str = "choose-a-password";
/// The text of every row that the client writes.
const ROW: &str = "a-row-that-nobody-may-read-on-the-wire";

/// The blocks of commands below a heading of the page.
fn step(heading: &str) -> Vec<String> {
    commands("production", heading)
}

fn copy_secret(from: &Host, to: &Host) {
    let secret = std::fs::read(from.settings.join("secret")).unwrap();
    std::fs::write(to.settings.join("secret"), secret).unwrap();
}

/// Follows the page until the three members are ready.
pub(crate) fn start_three<'a>(lab: &'a Lab, switch: &Switch) -> Vec<Host<'a>> {
    start_three_with(lab, switch, "")
}

/// `variables` has more lines for the manual's file of variables.
pub(crate) fn start_three_with<'a>(
    lab: &'a Lab,
    switch: &Switch,
    variables: &str,
) -> Vec<Host<'a>> {
    let hosts: Vec<Host> = (1..=3).map(|number| switch.host(lab, number)).collect();
    hosts[0].run(&step("Make the secret")[0]);
    for host in &hosts {
        copy_secret(&hosts[0], host);
        host.run(&step("Start the members")[0].replacen(
            "<<END\n",
            &format!("<<END\n{variables}"),
            1,
        ));
    }
    for host in &hosts {
        host.run(&step("Wait for a member")[0]);
    }
    hosts
}

/// Makes this host's member the leader.
pub(crate) fn lead(host: &Host) {
    let name = &host.member.name;
    wait_until(&format!("{name} leads"), PATIENCE, || {
        let switchover = [
            "patronictl",
            "--strict-exit",
            "switchover",
            "--force",
            "--candidate",
            name,
        ];
        host.member.exec(&switchover).is_ok()
            || host
                .member
                .exec(&["howdah", "healthcheck", "primary"])
                .is_ok()
    });
}

pub(crate) fn leader(host: &Host) -> String {
    let list = host
        .member
        .exec(&["patronictl", "list", "-f", "json"])
        .unwrap();
    let list: Vec<Value> = serde_json::from_str(&list).unwrap();
    let leader = list.iter().find(|it| it["Role"] == "Leader");
    leader.unwrap()["Member"].as_str().unwrap().to_owned()
}

/// Restarts the members one by one, the leader last.
fn restart(hosts: &[Host], client: &Client) {
    let leader = leader(&hosts[0]);
    let mut order: Vec<_> = hosts.iter().collect();
    order.sort_by_key(|host| host.member.name == leader);
    for host in order {
        let commands = &step("Restart a member")[0];
        let (stop, rest) = commands.split_at(commands.find("docker rm").unwrap());
        host.run(stop);
        // The log goes with the container, and it explains a client's error.
        let log = host.member.logs();
        let lines: Vec<_> = log.lines().collect();
        println!(
            "--- {} has stopped\n{}",
            host.member.name,
            lines[lines.len().saturating_sub(40)..].join("\n")
        );
        host.run(rest);
        host.run(&step("Wait for a member")[0]);
        client.goes_on(&format!("{} was restarted", host.member.name));
    }
}

/// An application that writes through the page's connection string. Each transaction has a new connection and is never retried.
struct Client<'a> {
    switch: &'a Switch,
    url: String,
}

impl Client<'_> {
    fn psql(&self, url: &str, password: &str, sql: &str) -> Result<String, String> {
        let password = format!("PGPASSWORD={password}");
        (self.switch.machine).exec(&["env", &password, "psql", "-wAt", url, "-c", sql])
    }

    fn start(&self) {
        self.psql(&self.url, PASSWORD, "CREATE TABLE rows (n int, body text)")
            .unwrap();
        let script = format!(
            "n=0; touch errors written; until [ -e stop ]; do n=$((n + 1)); \
             PGPASSWORD={PASSWORD} psql -wq -v ON_ERROR_STOP=1 '{}' -c BEGIN -c \"INSERT INTO rows VALUES ($n, '{ROW}')\" -c 'SELECT pg_sleep(0.3)' -c COMMIT \
             >/dev/null 2>>errors && echo $n >>written; done; touch stopped",
            self.url
        );
        docker(&["exec", "-d", &self.switch.machine.full, "sh", "-c", &script]);
    }

    fn file(&self, name: &str) -> Option<String> {
        std::fs::read_to_string(self.switch.folder.path().join("client").join(name)).ok()
    }

    fn written(&self) -> usize {
        self.file("written").unwrap_or_default().lines().count()
    }

    /// Waits for a commit that began after this call, and fails if the client has ever seen an error.
    fn goes_on(&self, after: &str) {
        let before = self.written();
        wait_until(
            &format!("the client writes after {after}"),
            PATIENCE,
            || {
                let errors = self.file("errors").unwrap_or_default();
                assert_eq!(errors, "", "after {after}");
                self.written() > before + 1
            },
        );
    }

    /// Stops the client. It must have seen no error, `url` must have all its rows, and the network must have shown nothing that is private.
    fn finish(&self, url: &str, secrets: &[&str]) {
        let switch = self.switch;
        let folder = switch.folder.path().display();
        shell(&format!("touch {folder}/client/stop")).unwrap();
        wait_until("the client stops", PATIENCE, || {
            self.file("stopped").is_some()
        });
        assert_eq!(self.file("errors").unwrap(), "");
        let rows = self.psql(url, PASSWORD, "SELECT count(DISTINCT n) FROM rows");
        assert_eq!(rows.unwrap(), self.written().to_string());
        // This shows that the capture works.
        assert!(switch.has_seen("patroni_postgres_running"));
        let private = [PASSWORD, ROW, "SCRAM-SHA-256$", "conn_url"];
        for hidden in private.iter().chain(secrets).map(|it| it.trim()) {
            assert!(
                !switch.has_seen(hidden),
                "{hidden} crossed the network in the clear"
            );
        }
    }

    /// Replaces `root.crt` in one step, as a deployment would.
    fn trust(&self, host: &Host) -> String {
        let command = step("Connect applications")[0].replace(">root.crt", ">next.crt");
        host.run(&format!(
            "{command}chmod 644 next.crt; mv next.crt root.crt\n"
        ))
    }
}

/// The response to a plain HTTP request from the switch.
fn plain(switch: &Switch, request: &str) -> String {
    let script = format!(
        "exec 3<>/dev/tcp/db1.example.com/8008; printf '{request} HTTP/1.0\\r\\n\\r\\n' >&3; cat <&3"
    );
    switch.machine.exec(&["bash", "-c", &script]).unwrap()
}

fn nothing_is_open(client: &Client) {
    let switch = client.switch;
    for port in [5432, 5000, 5001, 6432] {
        let url = |user: &str, mode: &str| {
            format!(
                "host=db1.example.com port={port} dbname=app user={user} sslmode={mode} sslrootcert=root.crt"
            )
        };
        let login = |user, mode, password| client.psql(&url(user, mode), password, "SELECT 1");
        wait_until(&format!("port {port} serves"), PATIENCE, || {
            login("app", "verify-full", PASSWORD).is_ok()
        });
        for (user, mode, password) in [
            ("app", "disable", PASSWORD),
            ("app", "require", "wrong"),
            ("postgres", "require", PASSWORD),
            ("replicator", "require", ""),
        ] {
            let refused = login(user, mode, password);
            assert!(
                refused.is_err(),
                "{user} got in at port {port} with sslmode={mode}"
            );
        }
    }
    assert!(plain(switch, "GET /health").contains(" 200 "));
    assert!(plain(switch, "GET /metrics").contains("patroni_postgres_running"));
    assert!(plain(switch, "POST /reload").contains(" 403 "));
    let request = "printf 'POST /reload HTTP/1.0\\r\\n\\r\\n' | openssl s_client -quiet -verify_return_error -CAfile root.crt -connect db1.example.com:8008 || true";
    let answer = switch.machine.shell(request).unwrap();
    assert!(answer.contains("client certificate required"), "{answer}");
}

/// Whether `patronictl` on another machine can read the store with this secret.
fn opens_the_store(switch: &Switch, secret: &str) -> bool {
    let variables = format!(
        "PATRONI_MEMBERS=db1.example.com,db2.example.com PATRONI_SECRET={}",
        secret.trim()
    );
    switch
        .machine
        .shell(&format!("{variables} timeout 5 patronictl list"))
        .is_ok()
}

/// Follows the page until a client writes, and checks what is open and what `check` finds.
fn go_live<'a>(lab: &'a Lab, switch: &'a Switch) -> (Vec<Host<'a>>, Client<'a>) {
    let hosts = start_three(lab, switch);
    let url = step("Connect applications")[1].trim().to_owned();
    let client = Client { switch, url };
    let printed = client.trust(&hosts[0]);
    assert!(printed.contains(&client.url), "{printed}");
    nothing_is_open(&client);
    client.start();
    client.goes_on("the start");
    for host in &hosts {
        let log = host.member.logs();
        assert!(
            !log.contains("do not hold")
                && !log.contains("has no effect")
                && !log.contains("login failed"),
            "{log}"
        );
    }

    wait_until("the first backup has passed its trial", PATIENCE, || {
        let check = hosts[0].try_run(&step("Check the cluster")[0]);
        check.is_ok_and(|it| it.contains("passes every check"))
    });
    (hosts, client)
}

fn secret(host: &Host) -> String {
    std::fs::read_to_string(host.settings.join("secret")).unwrap()
}

#[test]
fn the_page_leads_from_three_empty_hosts_to_an_update() {
    let lab = Lab::new("production-short");
    let switch = Switch::new(&lab);
    let (hosts, client) = go_live(&lab, &switch);
    restart(&hosts, &client);
    client.finish(&client.url, &[&secret(&hosts[0])]);
}

#[test]
fn the_page_rotates_the_secret_and_replaces_a_dead_member() {
    let lab = Lab::new("production");
    let switch = Switch::new(&lab);
    let (mut hosts, client) = go_live(&lab, &switch);

    let old = secret(&hosts[0]);
    assert!(opens_the_store(&switch, &old));
    for round in commands("operations", "Rotate the secret") {
        hosts[0].run(&round);
        hosts.iter().for_each(|host| copy_secret(&hosts[0], host));
        restart(&hosts, &client);
        client.trust(&hosts[0]);
    }
    let new = secret(&hosts[0]);
    assert!(opens_the_store(&switch, &new) && !opens_the_store(&switch, &old));

    // The dead member is one that holds no connection of the client, because nothing can save those.
    if leader(&hosts[0]) == "db3" {
        let switchover = ["patronictl", "--strict-exit", "switchover", "--force"];
        wait_until("db3 hands over", PATIENCE, || {
            hosts[0].member.exec(&switchover).is_ok()
        });
    }
    let dead = hosts.remove(2);
    docker(&["rm", "-f", &dead.member.full, &dead.machine.full]);
    client.goes_on("db3 died");
    let replacement = commands("operations", "Replace a member");
    let fourth = switch.host(&lab, 4);
    copy_secret(&hosts[0], &fourth);
    fourth.run(&step("Start the members")[0].replace("db3.", "db4."));
    fourth.run(&step("Wait for a member")[0]);
    hosts[0].run(&replacement[0]);
    for host in &hosts {
        host.run(&replacement[1]);
    }
    restart(&hosts, &client);
    let voters = fourth.member.exec(&["patronictl", "voters"]).unwrap();
    assert!(
        voters.contains("db4.") && !voters.contains("db3."),
        "{voters}"
    );

    client.finish(&client.url.replace("db1.", "db4."), &[&old, &new]);
}
