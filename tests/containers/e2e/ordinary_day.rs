//! What users do on a new production cluster, without any fault. A guard or a default that gets in their way shows here.

use std::process::Command;

use howdah_config::cluster_secret::ClusterSecret;

use crate::docker::{Container, Lab, docker, image, wait_until};
use crate::production::PATIENCE;

/// How a client reaches the cluster. `ask` runs statements as the application.
const CLIENT: &str = r#"export PGHOST=db1,db2,db3 PGPORT=5000 PGUSER=app PGPASSWORD=word PGDATABASE=app PGSSLMODE=require
ask() { psql -XqAt -v ON_ERROR_STOP=1 "$@"; }
"#;

/// Each tenant keeps its pool busy until all have had twenty answers.
const TENANTS: &str = r#"cd "$(mktemp -d)"
for n in $(seq 40); do
    echo 'SELECT 1 \watch 0.5' | timeout 100 psql -XqAt -p 6432 -U "tenant$n" >"$n" 2>&1 &
    clients+=($!)
done
trap 'kill "${clients[@]}"' EXIT
until [ "$(grep -hcx 1 $(seq 40) | sort -n | head -1)" -ge 20 ]; do
    [ $SECONDS -lt 60 ] || { grep -cx 1 ./*; exit 1; }
    sleep 0.5
done"#;

/// The levels of Howdah and of PostgreSQL on which operators alert, and advice that a healthy cluster must not give.
const ALARMS: [&str; 6] = [
    " WARNING:",
    " ERROR:",
    " CRITICAL:",
    " FATAL:",
    " PANIC:",
    "patronictl remove",
];
/// What PostgreSQL logs about a client that vanishes. A WAL receiver that is ended while it connects leaves one too.
const BROKEN_CONNECTIONS: [&str; 3] = ["Connection reset by peer", "Broken pipe", "EOF detected"];

struct Day {
    /// The server that the application has used so far. Its container is also the clients' machine.
    old: Container,
    members: [Container; 3],
    /// The chores that have failed, with their output.
    failed: Vec<(&'static str, String)>,
}

fn as_superuser(server: &Container, statements: &str) -> Result<String, String> {
    server.exec(&["psql", "-U", "postgres", "-d", "app", "-XAtqc", statements])
}

/// The schema of the job queue Procrastinate, which `tests/run.sh` fetches.
fn job_queue() -> String {
    const PYTHON: &str = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/target/interop/drivers/bin/python"
    );
    let program =
        "from procrastinate.schema import SchemaManager; print(SchemaManager.get_schema())";
    let output = Command::new(PYTHON).args(["-c", program]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn passes(member: &Container, check: &str) -> bool {
    member.exec(&["howdah", "healthcheck", check]).is_ok()
}

impl Day {
    fn begin(lab: &Lab) -> Day {
        let options = [
            "-ePATRONI_SUPERUSER_PASSWORD=old",
            "-ePATRONI_SCOPE=old",
            "-ePATRONI_APPLICATION_USERNAME=app",
            "-ePATRONI_APPLICATION_PASSWORD=word",
        ];
        let old = lab.run("old", &image(), &options, &[]);
        wait_until("the old server runs", PATIENCE, || passes(&old, "primary"));
        as_superuser(&old, include_str!("ordinary_day/shop.sql")).unwrap();
        as_superuser(&old, &format!("SET ROLE app; {}", job_queue())).unwrap();
        let options = [
            "--memory=1g",
            "--shm-size=1g",
            "--stop-timeout=60",
            &format!("-v{}:/backups", lab.volume("backups")),
            &format!("-ePATRONI_SECRET={}", ClusterSecret::generate()),
            "-ePATRONI_MEMBERS=db1,db2,db3",
            "-ePATRONI_BACKUP_REPOSITORY=/backups",
            "-ePATRONI_IMPORT_FROM=postgresql://postgres:old@old",
            "-ePATRONI_POSTGRESQL_CALLBACKS_ON_ROLE_CHANGE=sh -c 'echo $1 >/var/lib/postgresql/role'",
        ];
        let members = ["db1", "db2", "db3"].map(|name| lab.run(name, &image(), &options, &[]));
        let day = Day {
            old,
            members,
            failed: Vec::new(),
        };
        day.await_members();
        day
    }

    fn await_members(&self) {
        for member in &self.members {
            let name = &member.name;
            wait_until(&format!("{name} serves"), PATIENCE, || {
                (passes(member, "primary") || passes(member, "quorum"))
                    && self
                        .client(&format!("ask -h {name} -p 6432 -c SELECT"))
                        .is_ok()
            });
        }
    }

    fn leader(&self) -> &Container {
        self.members
            .iter()
            .find(|it| passes(it, "primary"))
            .unwrap()
    }

    fn client(&self, script: &str) -> Result<String, String> {
        self.old
            .exec(&["bash", "-ec", &format!("{CLIENT}{script}")])
    }

    fn note(&mut self, chore: &'static str, outcome: Result<String, String>) {
        self.failed
            .extend(outcome.err().map(|output| (chore, output)));
    }

    fn work(&mut self) {
        let tenants: String = (1..=40)
            .map(|n| format!("CREATE ROLE tenant{n} LOGIN PASSWORD 'word';"))
            .collect();
        let roles = format!(
            "{tenants} CREATE ROLE nightly LOGIN PASSWORD 'word' IN ROLE pg_read_all_data, pg_maintain"
        );
        as_superuser(self.leader(), &roles).unwrap();
        for (chore, script) in [
            (
                "migration",
                "ask -c 'CREATE EXTENSION pg_trgm' -c 'ALTER TABLE customers ADD name text' -c 'CREATE INDEX CONCURRENTLY ON customers USING gin (name gin_trgm_ops)'",
            ),
            (
                "job",
                r#"[ $(ask -p 6432 -c "INSERT INTO procrastinate_jobs (queue_name, task_name) VALUES ('mail', 'send')" -c 'SELECT type FROM procrastinate_events') = deferred ]"#,
            ),
            ("tenants", TENANTS),
            (
                "report",
                "[ $(PGTZ=Asia/Calcutta ask -p 5001 -c 'SELECT sum::int FROM sales WHERE pg_is_in_recovery()') = 6060 ]",
            ),
            ("pg_dumpall", "pg_dumpall -U nightly >/dev/null"),
            ("vacuumdb", "vacuumdb -U nightly --all --analyze"),
        ] {
            self.note(chore, self.client(script));
        }
    }

    fn extract(&mut self) {
        let leader = self.leader();
        wait_until("the first backup is made", PATIENCE, || {
            leader.logs().contains("backups: made one")
        });
        as_superuser(leader, "SELECT pg_create_restore_point('noon')").unwrap();
        let extracted = leader
            .shell("patronictl extract --to-name noon --database app --table customers --as noon");
        self.note(
            "extract",
            extracted.and_then(|_| {
                self.client("[ $(ask -c 'SELECT count(*) FROM noon.customers') = 100 ]")
            }),
        );
    }

    fn restart_each(&mut self) {
        let mut order = self.members.clone();
        order.sort_by_cached_key(|it| passes(it, "primary"));
        for member in order {
            docker(&["restart", &member.full]);
            self.await_members();
            self.note(
                "restart",
                self.client("ask -c 'INSERT INTO orders DEFAULT VALUES'"),
            );
        }
        self.note(
            "callback",
            self.leader()
                .shell("grep -x primary /var/lib/postgresql/role"),
        );
    }

    fn switch_over_and_back_up(&mut self) {
        let candidate = self.members.iter().find(|it| !passes(it, "primary"));
        let (candidate, name) = candidate.map(|it| (it.clone(), &it.name)).unwrap();
        let switched =
            candidate.shell(&format!("patronictl switchover --force --candidate {name}"));
        self.note("switchover", switched);
        self.await_members();
        self.note("backup", candidate.shell("patronictl backup now"));
    }

    fn read_logs(&mut self) {
        let logs = self.members.each_ref().map(Container::logs).concat();
        let page = std::fs::read_to_string("docs/monitoring.md").unwrap();
        let section = page
            .split("\n## ")
            .find(|it| it.starts_with("Alert on the log"));
        let rows = section
            .unwrap()
            .lines()
            .filter_map(|it| it.strip_prefix("| `"));
        let listed: Vec<&str> = rows.filter_map(|it| it.split('`').next()).collect();
        // The import replaces the database in which the agent has its session. Lines begin with their time.
        let imported = logs.lines().find(|it| it.contains("INFO: imported in"));
        let is_of_import = |line: &str| {
            line.contains("FATAL") && line.get(..19) <= imported.and_then(|it| it.get(..19))
        };
        // Only the agent uses the Unix socket.
        let is_listed =
            |line: &str| !line.contains("[local]") && listed.iter().any(|it| line.contains(it));
        let with = |words: &[&str]| {
            Vec::from_iter(
                logs.lines()
                    .filter(|line| words.iter().any(|it| line.contains(it))),
            )
        };
        let mut complaints = with(&ALARMS);
        complaints.retain(|it| !is_listed(it) && !is_of_import(it));
        complaints.extend(
            Some(with(&BROKEN_CONNECTIONS))
                .filter(|it| it.len() > 10)
                .into_iter()
                .flatten(),
        );
        self.failed
            .extend((!complaints.is_empty()).then(|| ("log", complaints.join("\n"))));
    }
}

#[test]
fn nothing_fails_and_nothing_warns() {
    let lab = Lab::new("day");
    let mut day = Day::begin(&lab);
    day.work();
    day.extract();
    day.switch_over_and_back_up();
    day.restart_each();
    day.read_logs();
    for (chore, output) in &day.failed {
        println!("--- {chore} has failed\n{output}");
    }
    let failed: Vec<&str> = day.failed.iter().map(|(chore, _)| *chore).collect();
    assert_eq!(failed, [""; 0]);
}
