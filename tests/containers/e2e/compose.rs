//! `docker compose up` in a copy of the repository, and what a new user does next.

mod rollouts;

use std::fs;
use std::process::Command;

use tempfile::TempDir;

use crate::docker::{image, setting, try_docker, wait_until};
use crate::manual::{commands, printed_commands};
use crate::port::free_port;
use crate::production::PATIENCE;
use testkit::shell::shell;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const MEMBERS: [&str; 3] = ["howdah1", "howdah2", "howdah3"];

/// The tracked files, with an `.env` that keeps this demo apart from others. Dropping it removes the containers and volumes.
struct Checkout {
    folder: TempDir,
    port: u16,
}

impl Checkout {
    fn new(name: &str, variables: &str) -> Checkout {
        let (folder, [port, replica, page]) =
            (TempDir::new().unwrap(), [(); 3].map(|()| free_port()));
        shell(&format!(
            "cd '{ROOT}' && git ls-files -z | xargs -0 cp --parents -t '{}'",
            folder.path().display()
        ))
        .unwrap();
        let run =
            setting("HOWDAH_TEST_RUN").unwrap_or_else(|| format!("run{}", std::process::id()));
        let ports = format!(
            "HOWDAH_PRIMARY_PORT={port}\nHOWDAH_REPLICA_PORT={replica}\nHOWDAH_STATS_PORT={page}"
        );
        fs::write(
            folder.path().join(".env"),
            format!("COMPOSE_PROJECT_NAME={run}-demo-{name}\n{ports}\n{variables}\n"),
        )
        .unwrap();
        Checkout { folder, port }
    }

    fn compose(&self, arguments: &str) -> Result<String, String> {
        self.run(&format!("docker compose {arguments}"))
    }

    /// Returns both output streams.
    fn run(&self, script: &str) -> Result<String, String> {
        let tool =
            try_docker(&["compose", "version"]).map_or("docker-compose", |_| "docker compose");
        let mut command = Command::new("sh");
        command
            .args([
                "-ec",
                &format!("exec 2>&1\n{}", script.replace("docker compose", tool)),
            ])
            .current_dir(self.folder.path());
        let output = command.env_remove("HOWDAH_IMAGE").output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() {
            Ok(said)
        } else {
            Err(said)
        }
    }

    fn ctl(&self, arguments: &str) -> Result<String, String> {
        self.compose(&format!("exec -T howdah1 patronictl {arguments}"))
    }

    fn url(&self, password: &str) -> String {
        format!("postgres://app:{password}@localhost:{}/app", self.port)
    }

    fn sql(&self, password: &str, statement: &str) -> Result<String, String> {
        shell(&format!(
            "psql -wXAt {} -c '{statement}'",
            self.url(password)
        ))
        .map(|it| it.trim().to_owned())
    }

    /// Starts the demo, and waits until `check` has nothing to say.
    fn up(&self, password: &str) {
        self.compose("up -d").unwrap();
        wait_until("the application logs in", PATIENCE, || {
            self.sql(password, "SELECT").is_ok()
        });
        self.await_check(|said| said.is_ok_and(|it| !it.contains("advice")));
    }

    #[track_caller]
    fn await_check(&self, is_wanted: impl Fn(Result<String, String>) -> bool) {
        wait_until("check says what is expected", PATIENCE, || {
            let said = self.ctl("check");
            println!("{said:?}");
            is_wanted(said)
        });
    }

    fn assert_quiet(&self) {
        let logs = self.compose("logs --no-color").unwrap();
        let is_complaint = |line: &&str| {
            ["WARNING", "ERROR", "CRITICAL"]
                .iter()
                .any(|it| line.contains(it))
                || line.contains("\\n")
        };
        assert_eq!(
            logs.lines().filter(is_complaint).collect::<Vec<_>>(),
            [""; 0],
            "{logs}"
        );
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        if let Err(said) = self.compose("down --volumes --timeout 0") {
            println!("{said}");
        }
    }
}

#[test]
fn the_page_leads_through_a_failover() {
    let demo = Checkout::new("page", &format!("HOWDAH_IMAGE={}", image()));
    let [up, look, fail] = commands("try-it", "Run the Compose demo")
        .try_into()
        .unwrap();
    assert_eq!(up, "docker compose up\n");
    demo.up("demo");
    // A test has no terminal.
    let run = |script: &str| {
        demo.run(
            &script
                .replace(":5000", &format!(":{}", demo.port))
                .replace("exec howdah", "exec -T howdah"),
        )
        .unwrap()
    };
    assert!(run(&look).contains("passes every check"));
    assert!(run(&fail).contains("CREATE TABLE"));
    demo.await_check(|said| said.is_ok());
    demo.sql("demo", "TABLE survived").unwrap();
}

#[test]
fn the_printed_lines_lead_through_a_failover() {
    let demo = Checkout::new("lines", &format!("HOWDAH_IMAGE={}", image()));
    demo.up("demo");
    let said = demo.compose("logs --no-color router").unwrap();
    // A test has no terminal.
    let [kill, write, start, list] =
        printed_commands(&said).map(|it| it.replace("exec ", "exec -T "));
    let leads = || {
        let members = demo.run(&format!("{list} -f tsv")).unwrap();
        let name = kill.rsplit(' ').next().unwrap();
        let mut rows = members.lines();
        rows.any(|row| row.contains(name) && row.contains("\tLeader\t"))
    };
    assert!(leads(), "{said}");
    demo.run(&kill).unwrap();
    assert!(demo.run(&write).unwrap().contains("INSERT 0 1"));
    demo.run(&start).unwrap();
    demo.await_check(|said| said.is_ok());
    assert!(!leads());
}

#[test]
fn the_image_takes_no_line_ends_or_modes_from_the_checkout() {
    let demo = Checkout::new("windows", "");
    let name = format!("howdah-windows:{}", std::process::id());
    let build = format!(
        "source=$(docker create {})
        docker cp $source:/usr/local/bin/howdah program; docker rm -v $source
        files='docker/Dockerfile docker/compile.sh docker/docker-*.sh docker/gosu'
        sed -i 's/$/\\r/' $files; chmod 600 $files
        BINARY=program QUIET=1 docker/image.sh howdah {name}",
        image()
    );
    demo.run(&build).unwrap();
    let describe = |image: &str| {
        let files = "cd /usr/local/bin; stat -c '%n %a %u' *; sha256sum *.sh gosu";
        try_docker(&["run", "--rm", image, "sh", "-c", files])
    };
    let built = describe(&name);
    try_docker(&["image", "rm", &format!("{name}-root"), &name]).unwrap();
    assert_eq!(built.unwrap(), describe(&image()).unwrap());
}

#[test]
fn a_changed_file_takes_effect() {
    let demo = Checkout::new("change", &format!("HOWDAH_IMAGE={}", image()));
    demo.up("demo");
    assert!(
        demo.compose("logs router")
            .unwrap()
            .contains(&demo.url("demo"))
    );
    demo.sql("demo", "CREATE TABLE kept ()").unwrap();
    demo.assert_quiet();
    let as_monitor = |password: &str| {
        let login = format!("PGPASSWORD={password} psql -w -h howdah1 -U monitor app -c SELECT");
        demo.compose(&format!("exec -T howdah1 sh -c '{login}'"))
    };
    as_monitor("$(cat /secret/monitor)").unwrap();
    as_monitor("demo").unwrap_err();

    let file = demo.folder.path().join("compose.yaml");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(
        file,
        text.replace("8MB", "16MB")
            .replace("\"100\"", "\"150\"")
            .replace(":-demo}", ":-changed}"),
    )
    .unwrap();
    let rollout = commands("operations", "Roll a change out with Compose").remove(0);
    demo.compose("kill howdah3").unwrap();
    let before = demo.compose("ps -q howdah1 howdah2").unwrap();
    let refused = demo.run(&rollout).unwrap_err();
    assert!(refused.contains("only 2 of the 3 members"), "{refused}");
    assert_eq!(demo.compose("ps -q howdah1 howdah2").unwrap(), before);
    assert!(refused.contains("up -d --no-deps SERVICE"), "{refused}");
    demo.compose("start howdah3").unwrap();
    demo.await_check(|said| said.is_ok());
    demo.ctl("pause --wait").unwrap();
    let refused = demo.run(&rollout).unwrap_err();
    assert!(refused.contains("the cluster is paused"), "{refused}");
    assert_eq!(demo.compose("ps -q howdah1 howdah2").unwrap(), before);
    demo.ctl("resume --wait").unwrap();

    let leads = |it: &&str| {
        demo.compose(&format!("exec -T {it} howdah healthcheck leader"))
            .is_ok()
    };
    let leader = MEMBERS.into_iter().find(leads).unwrap();
    let changes = || demo.ctl("history -f tsv").unwrap().lines().count();
    let before = changes();
    let said = demo.run(&rollout).unwrap();
    let replaced = Vec::from_iter(said.lines().filter(|it| it.ends_with(" is ready")));
    assert!(
        replaced.len() == 3 && replaced[2].contains(leader),
        "{said}"
    );
    assert_eq!(changes(), before + 1);
    demo.await_check(|said| said.is_ok_and(|it| !it.contains("advice")));
    assert_eq!(demo.sql("changed", "SHOW work_mem").unwrap(), "16MB");
    assert_eq!(demo.sql("changed", "SHOW max_connections").unwrap(), "150");
    demo.sql("changed", "TABLE kept").unwrap();
    assert!(!demo.ctl("list").unwrap().contains("Pending restart"));
    demo.assert_quiet();
    assert!(demo.sql("demo", "SELECT").is_err());
}

#[test]
fn mistakes_are_named_with_their_remedies() {
    let demo = Checkout::new("mistakes", &format!("HOWDAH_IMAGE={}", image()));
    demo.up("demo");
    let with_option = "exec -T howdah2 psql 'postgres://app:demo@howdah1:6432/app?options=-cstatement_timeout%3D5' -c SELECT";
    demo.compose(with_option).unwrap_err();
    demo.await_check(|said| said.is_ok_and(|it| it.contains("SET statement_timeout")));

    let rule = "'postgresql.pg_hba=[hostssl app app 192.0.2.0/24 scram-sha-256]'";
    let said = demo
        .ctl(&format!(
            "edit-config --force -q -p fsync=off -s loop_wait=0 -s {rule}"
        ))
        .unwrap();
    assert!(
        said.contains("removes the access rule `hostssl all all all")
            && said.contains("loop_wait=0 can't be smaller"),
        "{said}"
    );
    let expected = ["locked out of the router", "an address rule", "-p fsync=on"];
    demo.await_check(|said| said.is_err_and(|said| expected.iter().all(|it| said.contains(it))));

    let is_finding =
        |said: Result<String, String>| said.is_err_and(|it| it.contains("application ("));
    // A standby judges by its own rules, which it gets a moment after the leader.
    demo.await_check(|said| !is_finding(said));
    for (only, fails) in [
        ("hostssl app other 192.0.2.0/24", true),
        ("host all all 127.0.0.1/32", false),
        ("hostssl all /^report_ 192.0.2.0/24", true),
        ("hostssl all /^ap 192.0.2.0/24", false),
        ("host all all all reject, host all all 192.0.2.0/24", true),
        ("host all all 192.0.2.0/24", false),
        ("local all other", true),
        ("local all app", false),
    ] {
        let rule = rule.replace("hostssl app app 192.0.2.0/24", only);
        demo.ctl(&format!("edit-config --force -q -s {rule}"))
            .unwrap();
        demo.await_check(|said| is_finding(said) == fails);
    }

    assert!(!demo.ctl("list").unwrap().contains("does not answer"));
    demo.compose("kill howdah2").unwrap();
    assert!(
        demo.ctl("list")
            .unwrap()
            .contains("howdah2: does not answer")
    );
    let explained = demo.ctl("explain").unwrap();
    assert!(explained.contains("howdah2 is down"), "{explained}");
    assert!(
        explained.matches("howdah2:8008").count() <= 1,
        "{explained}"
    );
    assert!(
        explained
            .lines()
            .filter(|it| it.starts_with('|'))
            .all(|it| it.len() <= 160),
        "{explained}"
    );
}

#[test]
fn full_disks_are_named_without_the_store() {
    let demo = Checkout::new("full", &format!("HOWDAH_IMAGE={}", image()));
    let small = [1, 2, 3].map(|n| {
        format!("  data{n}: {{driver_opts: {{type: tmpfs, device: tmpfs, o: size=500m}}}}\n")
    });
    fs::write(
        demo.folder.path().join("compose.override.yaml"),
        format!("volumes:\n{}", small.concat()),
    )
    .unwrap();
    demo.up("demo");
    assert!(!demo.ctl("explain").unwrap().contains("is full"));
    for member in MEMBERS {
        demo.compose(&format!("exec -T {member} cp /dev/zero filler"))
            .unwrap_err();
    }
    let names_all = |said: String| {
        MEMBERS
            .iter()
            .all(|it| said.contains(&format!("{it}: the disk of")))
    };
    demo.await_check(|said| said.is_err_and(names_all));
    assert!(names_all(demo.ctl("explain").unwrap_or_else(|said| said)));
}

#[test]
fn the_image_is_built_if_there_is_none() {
    let [base, rust] = ["trixie", "rust"]
        .map(|it| shell(&format!("'{ROOT}/docker/base.sh' {it}")).unwrap())
        // The name comes first, because the error output is appended.
        .map(|said| said.lines().next().unwrap().to_owned());
    let name = format!("howdah-composed:{}", std::process::id());
    let demo = Checkout::new(
        "build",
        &format!("HOWDAH_IMAGE={name}\nHOWDAH_BASE={base}\nHOWDAH_RUST={rust}"),
    );
    demo.up("demo");
    drop(demo);
    try_docker(&["image", "rm", &name]).unwrap();
}
