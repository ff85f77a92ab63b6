//! The recipes of docs/connecting.md see no error in planned changes, through a router beside the application.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use testkit::containers::production::PASSWORD;
use testkit::containers::production::application::{Application, query};
use testkit::containers::production::machines::Machines;

use crate::docker::{docker_output, image, wait_until};

/// Each pool's family for `--driver`, and its program.
const POOLS: [(&str, &str); 5] = [
    (
        "django",
        "ROOT/target/interop/drivers/bin/python ROOT/tests/containers/e2e/pools/client.py django",
    ),
    (
        "psycopg",
        "ROOT/target/interop/drivers/bin/python ROOT/tests/containers/e2e/pools/client.py psycopg",
    ),
    (
        "sqlalchemy",
        "ROOT/target/interop/drivers/bin/python ROOT/tests/containers/e2e/pools/client.py sqlalchemy",
    ),
    (
        "node",
        "env NODE_PATH=ROOT/target/drivers/usr/share/nodejs node ROOT/tests/containers/e2e/pools/client.js",
    ),
    (
        "jdbc",
        "java -XX:TieredStopAtLevel=1 -cp ROOT/target/drivers:JARS/postgresql.jar:JARS/HikariCP.jar:JARS/slf4j-api.jar Pooled",
    ),
];

struct Client {
    program: Child,
    output: PathBuf,
}

impl Client {
    fn start(machines: &Machines, folder: &Path, (family, program): (&str, &str)) -> Client {
        let printed = docker_output(&[
            "exec",
            &machines.all[0].member.full,
            "patronictl",
            "certificate",
            "--router",
            "--driver",
            family,
        ]);
        let folder = folder.join(family);
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("root.crt"), printed.stdout).unwrap();
        let (advice, output) = (
            String::from_utf8(printed.stderr).unwrap(),
            folder.join("output"),
        );
        let log = File::create(&output).unwrap();
        let words = program.split(' ').map(|it| {
            it.replace("JARS", "ROOT/target/drivers/usr/share/java")
                .replace("ROOT", env!("CARGO_MANIFEST_DIR"))
        });
        let program = Command::new("nsenter")
            .args(["-t", &machines.client.pid(), "-n"])
            .args(words)
            .args(advice.lines().find(|it| it.contains("://")))
            .env("PGPASSWORD", PASSWORD)
            .current_dir(folder)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        Client { program, output }
    }

    fn await_commits(&mut self) {
        let said = || fs::read_to_string(&self.output).unwrap();
        let before = said().matches("ack\n").count();
        wait_until(
            &format!("{} grows", self.output.display()),
            Duration::from_secs(20),
            || {
                assert!(
                    self.program.try_wait().unwrap().is_none(),
                    "{}",
                    said().replace("ack\n", "")
                );
                said().matches("ack\n").count() > before + 10
            },
        );
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _gone = self.program.kill();
        let _status = self.program.wait();
    }
}

#[test]
fn the_clients_have_the_recipes_of_the_manual() {
    let words = |text: &str| text.split_whitespace().collect::<String>();
    let clients = [
        include_str!("pools/client.py"),
        include_str!("applications/client.py"),
        include_str!("pools/client.js"),
        include_str!("pools/Pooled.java"),
    ]
    .concat();
    let page = std::fs::read_to_string("docs/connecting.md").unwrap();
    let recipes = page
        .split("\n## ")
        .find(|it| it.starts_with("Set up your application's connection pool"));
    for block in recipes.unwrap().split("```").skip(1).step_by(2) {
        assert!(
            words(&clients).contains(&words(block.split_once('\n').unwrap().1)),
            "{block}"
        );
    }
}

#[test]
fn no_pool_sees_an_error_in_a_switchover_or_a_stop() {
    let (application, folder) = (
        Application::on(Machines::start()),
        tempfile::tempdir().unwrap(),
    );
    let leader = || application.machines.members()[application.leader()];
    query(leader(), "SET ROLE app; CREATE TABLE pooled ()").unwrap();
    let mut clients = POOLS.map(|it| Client::start(&application.machines, folder.path(), it));
    let mut all_commit = || clients.iter_mut().for_each(Client::await_commits);
    for _ in 0..3 {
        all_commit();
        leader()
            .exec(&["patronictl", "--strict-exit", "switchover", "--force"])
            .unwrap();
        all_commit();
        let stopped = leader();
        stopped.stop();
        all_commit();
        stopped.start();
    }
}

#[test]
fn idle_sessions_end_before_the_outage_unless_a_pooler_shares_them() {
    let mode = "--env=PATRONI_POOLER_PARAMETERS={pool_mode: transaction}";
    let application = Application::on(Machines::start_with(&image(), |_| vec![mode.to_owned()]));
    let leader = application.machines.members()[application.leader()];
    for (port, name) in [(5000, "routed"), (6432, "pooled")] {
        let psql = format!(
            "PGPASSWORD={PASSWORD} PGAPPNAME={name} psql -h db1 -p {port} -U app -c 'SELECT 2'"
        );
        wait_until("the port serves", Duration::from_secs(60), || {
            application.machines.client.shell(&psql).is_ok()
        });
        application
            .machines
            .client
            .shell(&format!(
                "(tail -f /dev/null | {psql} -f -) >/dev/null 2>&1 &"
            ))
            .unwrap();
    }
    let idle = "SELECT pid FROM pg_stat_activity JOIN pg_stat_ssl USING (pid) WHERE usename = 'app' AND state_change < now() - interval '3 s' AND client_dn IS";
    let [routed, pooled] = ["NULL", "NOT NULL"].map(|certificate| {
        let pid = || {
            query(leader, &format!("{idle} {certificate} LIMIT 1"))
                .ok()
                .filter(|it| !it.is_empty())
        };
        crate::docker::wait_for("a session is idle", Duration::from_secs(30), pid)
    });
    leader
        .exec(&["patronictl", "--strict-exit", "switchover", "--force"])
        .unwrap();
    let log = leader.logs();
    let (before, _) = log.split_once("the stop is prepared").unwrap();
    let was_ended = |pid: &str| {
        before
            .lines()
            .any(|it| it.contains(&format!("[{pid}]")) && it.contains("terminating connection"))
    };
    assert!(was_ended(&routed) && !was_ended(&pooled), "{log}");
}
