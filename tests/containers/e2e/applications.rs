//! Real drivers use the strings that `patronictl certificate` prints, all at once, against three members of the production mode.
//!
//! Each client in `applications/` has two workers, which insert into three tables in turn and read a value back. They print `ack ROW` for an
//! acknowledged row, `wrong …` for an answer to another statement, and `error …` before they reconnect. A row begins with its table's name.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use howdah_support::clock;
use testkit::safety::Rule;

use crate::docker::{Lab, wait_until};
use crate::hosts::{Host, Switch};
use crate::production::{PASSWORD, PATIENCE, lead, start_three_with};

/// How long after a fault every driver that takes a list of hosts must be served again.
const SERVED_WITHIN: Duration = Duration::from_secs(30);

const PYTHON: &str =
    "ROOT/target/interop/drivers/bin/python ROOT/tests/containers/e2e/applications/client.py";

/// Each driver's name, its family for `--driver`, and its program. `tests/run.sh` fetches and builds them.
type Driver = (&'static str, &'static str, &'static str);

const IN_PYTHON: [Driver; 4] = [
    ("psycopg", "libpq", "PYTHON psycopg"),
    ("sqlalchemy", "libpq", "PYTHON sqlalchemy"),
    ("asyncpg", "asyncpg", "PYTHON asyncpg"),
    ("pg8000", "pg8000", "PYTHON pg8000"),
];
const IN_OTHER_LANGUAGES: [Driver; 3] = [
    ("pq", "pq", "ROOT/target/drivers/go-application"),
    (
        "node",
        "node",
        "env NODE_PATH=ROOT/target/drivers/usr/share/nodejs node ROOT/tests/containers/e2e/applications/client.js",
    ),
    (
        "jdbc",
        "jdbc",
        "java -XX:TieredStopAtLevel=1 -cp ROOT/target/drivers:ROOT/target/drivers/usr/share/java/postgresql.jar Application",
    ),
];

/// The printed connection strings.
fn printed(host: &Host, family: &str, to: &str) -> Vec<String> {
    let said = host.run(&format!(
        "docker exec db patronictl certificate --driver {family} --to {to} >/dev/null"
    ));
    let strings = said
        .lines()
        .filter(|line| line.contains("db1.") || line.contains("db2.") || line.contains("db3."));
    strings.map(str::to_owned).collect()
}

fn command(switch: &Switch, program: &str) -> Command {
    let mut command = switch.command();
    let program = program.replace("PYTHON", PYTHON);
    let words = program
        .split(' ')
        .map(|it| it.replace("ROOT", env!("CARGO_MANIFEST_DIR")));
    command
        .args(words)
        .env("PGPASSWORD", PASSWORD)
        .stdin(Stdio::null());
    command
}

/// A running client.
struct Client {
    label: String,
    takes_hosts: bool,
    program: Child,
    output: PathBuf,
}

impl Client {
    fn start(switch: &Switch, host: &Host, (name, family, program): Driver, to: &str) -> Client {
        let (label, strings) = (format!("{name}_{to}"), printed(host, family, to));
        let output = switch.folder.path().join(&label);
        let log = File::create(&output).unwrap();
        let mut command = command(switch, program);
        command
            .arg(&label)
            .args(&strings)
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        Client {
            label,
            takes_hosts: strings.len() == 1,
            program: command.spawn().unwrap(),
            output,
        }
    }

    /// The complete lines that begin with this word, without it.
    fn said(&self, word: &str) -> Vec<String> {
        let text = fs::read_to_string(&self.output).unwrap();
        let lines = text
            .split_inclusive('\n')
            .filter_map(|line| line.strip_suffix('\n'));
        lines
            .filter_map(|line| Some(line.strip_prefix(word)?.trim().to_owned()))
            .collect()
    }

    /// How many rows each worker has had acknowledged.
    fn progress(&self) -> [usize; 2] {
        let rows = self.said("ack ");
        ["/0/", "/1/"].map(|worker| rows.iter().filter(|row| row.contains(worker)).count())
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ = self.program.kill();
        let _ = self.program.wait();
        let errors: BTreeSet<String> = self
            .said("")
            .into_iter()
            .filter(|it| !it.starts_with("ack "))
            .collect();
        println!("{}: {:?} rows; {errors:#?}", self.label, self.progress());
    }
}

/// Waits until every worker has committed rows that it began after this call. `fault` says what has happened, and when.
fn all_are_served(clients: &[Client], (fault, at): (&str, howdah_core::types::Moment)) {
    let mut waiting: Vec<_> = clients.iter().map(|it| (it, it.progress())).collect();
    wait_until(&format!("all are served after {fault}"), PATIENCE, || {
        let took = clock::now().since(at);
        waiting.retain(|(client, before)| {
            let is_served = client
                .progress()
                .iter()
                .zip(before)
                .all(|(now, before)| *now > before + 1);
            if is_served {
                println!("{} is served {took:.1?} after {fault}", client.label);
            }
            let is_late = client.takes_hosts && took > SERVED_WITHIN && fault != "the start";
            assert!(
                is_served || !is_late,
                "{} is not served {took:?} after {fault}",
                client.label
            );
            !is_served
        });
        waiting.is_empty()
    });
}

fn run(drivers: &[Driver], kills_the_leader: bool, is_transaction_mode: bool) {
    let lab = Lab::new("applications");
    let switch = Switch::new(&lab);
    let variables = match is_transaction_mode {
        true => "PATRONI_POOLER_PARAMETERS={pool_mode: transaction}\n",
        false => "",
    };
    let hosts = start_three_with(&lab, &switch, variables);
    hosts[0].run("docker exec db patronictl certificate >root.crt");
    let url = printed(&hosts[0], "libpq", "primary").remove(0);
    let pooled_url = printed(&hosts[0], "libpq", "pooler").remove(0);
    let password = format!("PGPASSWORD={PASSWORD}");
    let tool = |words: &[&str]| switch.machine.exec(&[&["env", &password], words].concat());
    let psql = |sql: &str| tool(&["psql", "-wAt", &url, "-c", sql]).unwrap();
    wait_until("the pooler serves", PATIENCE, || {
        tool(&["psql", "-w", &pooled_url, "-c", ""]).is_ok()
    });
    let tables = |label: &str| [0, 1, 2].map(|number| format!("{label}_{number}"));
    let labels = drivers
        .iter()
        .flat_map(|it| ["primary", "pooler"].map(|to| format!("{}_{to}", it.0)));
    let all: Vec<String> = labels.flat_map(|label| tables(&label)).collect();
    psql(
        &all.iter()
            .map(|it| format!("CREATE TABLE {it} (row text);"))
            .collect::<String>(),
    );

    let start = |to| -> Vec<Client> {
        drivers
            .iter()
            .map(|it| Client::start(&switch, &hosts[0], *it, to))
            .collect()
    };
    let (routed, pooled) = (start("primary"), start("pooler"));
    all_are_served(&routed, ("the start", clock::now()));
    for url in [&url, &pooled_url] {
        let migration = command(&switch, "PYTHON django -")
            .arg(url)
            .output()
            .unwrap();
        assert!(migration.status.success(), "{migration:?}");
        let dump = tool(&["pg_dump", "-w", url]).unwrap();
        assert!(dump.contains("COPY public.auth_permission"));
    }
    // What pg_dump has set must not reach the next clients, and in transaction mode pg8000 must be told that its statement is gone.
    let (loud, right): (Vec<_>, Vec<_>) = pooled
        .iter()
        .partition(|it| is_transaction_mode && it.label == "pg8000_pooler");
    for client in right {
        let before = client.progress();
        wait_until(&format!("{} writes", client.label), PATIENCE, || {
            client.progress() != before
        });
        let errors = client.said("error").join("\n");
        assert!(!errors.contains("does not exist"), "{errors}");
    }
    assert_eq!(loud.len(), usize::from(is_transaction_mode));
    for client in loud {
        wait_until("pg8000 gets an error from the pooler", PATIENCE, || {
            let errors = client.said("error").join("\n");
            errors.contains("unnamed prepared statement does not exist")
        });
    }

    let successor = if crate::production::leader(&hosts[0]) == "db2" {
        2
    } else {
        1
    };
    lead(&hosts[successor]);
    all_are_served(&routed, ("a switchover", clock::now()));
    if kills_the_leader {
        hosts[successor].member.kill();
        all_are_served(&routed, ("the leader was killed", clock::now()));
        hosts[successor].member.start();
        hosts.iter().for_each(Host::await_ready);
        lead(&hosts[successor]);
        all_are_served(&routed, ("another switchover", clock::now()));
    }
    // The clients that take a list have gone to its first host.
    hosts[0].go_silent();
    all_are_served(&routed, ("a replica's host went silent", clock::now()));

    let clients = || routed.iter().chain(&pooled);
    let acknowledged: Vec<String> = clients().flat_map(|it| it.said("ack ")).collect();
    let rows = all.iter().map(|it| format!("SELECT '{it}', row FROM {it}"));
    let rows = psql(&rows.collect::<Vec<_>>().join(" UNION ALL "));
    let mut stored = BTreeSet::new();
    for (table, row) in rows.lines().map(|line| line.split_once('|').unwrap()) {
        assert!(row.starts_with(table), "{row} is in {table}");
        stored.insert(row);
    }
    for row in &acknowledged {
        Rule::Kept.check(|| {
            assert!(
                stored.contains(row.as_str()),
                "{row} was acknowledged and lost"
            )
        });
    }
    for client in clients() {
        assert_eq!(client.said("wrong"), [""; 0]);
    }
}

#[test]
fn python_drivers_are_right_through_a_switchover_and_a_silent_host() {
    run(&IN_PYTHON, false, false);
}

#[test]
fn seven_drivers_are_right_through_a_switchover_a_failover_and_a_silent_host() {
    run(&[&IN_PYTHON[..], &IN_OTHER_LANGUAGES].concat(), true, true);
}
