//! The image as a replacement for the official `postgres` image: its command lines, mounts and readiness signals.

use std::fs;
use std::process::Command;

use crate::cluster::{TIMEOUT, fails};
use crate::docker::{
    Container, Lab, docker, docker_output, image, image_of_major, try_run_once, wait_until,
};
use crate::manual::Example;

const READY: &str = "database system is ready to accept connections";

fn health(container: &Container) -> String {
    let state = &container.inspect()["State"]["Health"]["Status"];
    state.as_str().unwrap_or_default().to_owned()
}

/// Runs a statement over TCP on the loopback address, without giving a password.
fn ask(container: &Container, user: &str, statement: &str) -> Result<String, String> {
    let host = ["psql", "-wXAtqh", "127.0.0.1", "-U", user];
    container.exec(&[&host[..], &["-c", statement]].concat())
}

/// Uses the image like a CI service: data in memory, settings as arguments, compressed init scripts, and a wait for the health check.
#[test]
fn a_service_is_healthy_when_its_scripts_are_done() {
    let lab = Lab::new("official");
    let scripts = tempfile::tempdir().unwrap();
    let wait = "until [ -e /tmp/go ]; do sleep 0.1; done";
    fs::write(scripts.path().join("1.sh"), wait).unwrap();
    for name in ["plain", "gz", "xz", "zst"] {
        let path = scripts.path().join(format!("{name}.sql"));
        fs::write(path, format!("CREATE TABLE {name} ();")).unwrap();
    }
    let open = rustix::fs::Mode::from_raw_mode(0o755);
    rustix::fs::chmod(scripts.path(), open).unwrap();
    let mount = format!("{}:/docker-entrypoint-initdb.d", scripts.path().display());
    let pack = "cd /docker-entrypoint-initdb.d && gzip gz.sql && xz xz.sql && zstd -q --rm zst.sql";
    try_run_once(&["--user", "0", "-v", &mount, &image(), "sh", "-c", pack]).unwrap();
    let container = lab.run(
        "db",
        &image(),
        &[
            "-e",
            "POSTGRES_PASSWORD=secret",
            "-e",
            "POSTGRES_USER=me",
            "--tmpfs",
            "/var/lib/postgresql/data",
            "-v",
            &mount,
        ],
        &["-c", "fsync=off", "-N", "150"],
    );
    wait_until("the first script runs", TIMEOUT, || {
        container
            .logs()
            .contains("running /docker-entrypoint-initdb.d/1.sh")
    });
    assert!(container.exec(&["pg_isready"]).is_err());
    assert!(ask(&container, "me", "SELECT 1").is_err());
    assert_eq!(health(&container), "starting");
    container.exec(&["touch", "/tmp/go"]).unwrap();
    wait_until("it is healthy", TIMEOUT, || health(&container) == "healthy");

    let tables = "SELECT string_agg(relname, ' ' ORDER BY relname) FROM pg_class WHERE relnamespace = 'public'::regnamespace";
    assert_eq!(ask(&container, "me", tables).unwrap(), "gz plain xz zst");
    let show = |name: &str| ask(&container, "me", &format!("SHOW {name}")).unwrap();
    assert_eq!(
        (show("max_connections"), show("fsync")),
        ("150".into(), "off".into())
    );
    let locale = "SELECT datcollate FROM pg_database WHERE datname = 'me'";
    assert_eq!(ask(&container, "me", locale).unwrap(), "en_US.UTF-8");
    let extensions = "SELECT count(*) FROM pg_available_extensions \
        WHERE name IN ('vector', 'pg_cron', 'pgaudit', 'pg_repack', 'hypopg', 'pg_partman')";
    assert_eq!(ask(&container, "me", extensions).unwrap(), "6");
    let output = docker_output(&["logs", &container.full]);
    for stream in [output.stdout, output.stderr] {
        let text = String::from_utf8_lossy(&stream).into_owned();
        assert_eq!(text.matches(READY).count(), 1, "{text}");
    }
    // A restart empties the tmpfs, so the cluster is initialized again.
    container.restart();
    wait_until("it is there again", TIMEOUT, || {
        ask(&container, "me", tables).is_ok_and(|found| found == "gz plain xz zst")
    });
}

/// Only the data directory is a volume, as in nearly every compose file, and each image update replaces the container.
#[test]
fn the_data_directory_may_be_the_only_volume_and_outlives_its_container() {
    let lab = Lab::new("data");
    let host = tempfile::tempdir().unwrap();
    let bind = host.path().join("made/by/docker").display().to_string();
    let usual = "/var/lib/postgresql/data";
    // From PostgreSQL 18 on, the official image uses this data directory.
    let newer = "/var/lib/postgresql/18/docker";
    let cases = [
        (image(), lab.volume("data"), usual),
        (image(), bind, usual),
        (image_of_major(18), lab.volume("newer"), newer),
    ];
    for (number, (image, source, place)) in cases.into_iter().enumerate() {
        let mount = format!("{source}:{place}");
        let start = |host: &str| {
            let settings = ["-e", "PATRONI_SCOPE=demo", "-v", &mount, "--hostname", host];
            let container = lab.run(&format!("{host}-{number}"), &image, &settings, &[]);
            wait_until("it leads", TIMEOUT, || {
                container
                    .exec(&["howdah", "healthcheck", "primary"])
                    .is_ok()
            });
            container
        };
        let secrets = "cat /var/lib/postgresql/howdah-secrets.json";
        let first = start("0123456789ab");
        let passwords = first.shell(secrets).unwrap();
        first.shell(&format!("test -e {place}/PG_VERSION")).unwrap();
        first.stop();
        let second = start("ba9876543210");
        assert_eq!(second.shell(secrets).unwrap(), passwords);
        let members = second.exec(&["patronictl", "list"]).unwrap();
        assert!(members.contains("0123456789ab"), "{members}");
        assert!(!members.contains("ba9876543210"), "{members}");
        second.stop();
    }
}

/// Starts the image with these options, runs the statement, and stops it. The next container gets another unnamed volume.
fn run_statement(lab: &Lab, name: &str, image: &str, options: &[&str], statement: &str) -> String {
    let options = [&["--env=POSTGRES_PASSWORD=secret"], options].concat();
    let container = lab.run(name, image, &options, &[]);
    wait_until("it is healthy", TIMEOUT, || health(&container) == "healthy");
    let answer = ask(&container, "postgres", statement).unwrap();
    container.stop();
    answer
}

#[test]
fn no_database_is_created_in_the_unnamed_volume_beside_an_empty_one() {
    let lab = Lab::new("beside");
    let place = "/var/lib/postgresql/17/data";
    let mount = format!("--volume={}:{place}", lab.volume("data"));
    let refused = lab.run(
        "refused",
        &image(),
        &["--env=POSTGRES_PASSWORD=secret", &mount],
        &[],
    );
    let (_, log) = fails(&refused, TIMEOUT);
    let remedy = format!("PGDATA={place}/data");
    assert!(log.contains(&remedy), "{log}");
    let options = [&*mount, "-e", &remedy];
    run_statement(&lab, "first", &image(), &options, "CREATE TABLE kept ()");
    run_statement(&lab, "second", &image(), &options, "TABLE kept");

    let mount = format!(
        "--volume={}:/var/lib/postgresql/pgdata",
        lab.volume("named")
    );
    let remedy = "PGDATA=/var/lib/postgresql/pgdata/data";
    run_statement(&lab, "with", &image(), &[&mount, "-e", remedy], "SELECT 1");
    let options = ["--env=POSTGRES_PASSWORD=secret", &mount];
    let (_, log) = fails(&lab.run("without", &image(), &options, &[]), TIMEOUT);
    assert!(log.contains(remedy), "{log}");

    // The official image keeps its data in `18/docker`, so it works with this mount.
    let mount = format!("--volume={}:/var/lib/postgresql/18", lab.volume("newer"));
    let newer = image_of_major(18);
    run_statement(&lab, "third", &newer, &[&mount], "CREATE TABLE kept ()");
    run_statement(&lab, "fourth", &newer, &[&mount], "TABLE kept");
}

#[test]
fn a_volume_that_has_another_purpose_is_no_obstacle() {
    let lab = Lab::new("purpose");
    let mount = |name: &str, place: &str| {
        format!("--volume={}:/var/lib/postgresql{place}", lab.volume(name))
    };
    let for_wal = "--env=POSTGRES_INITDB_WALDIR=/var/lib/postgresql/wal".to_owned();
    for (name, options) in [
        ("named", [mount("wal", "/wal"), for_wal]),
        ("kept", [mount("dumps", "/dumps"), mount("top", "")]),
    ] {
        let options = options.each_ref().map(String::as_str);
        let used = run_statement(&lab, name, &image(), &options, "SHOW data_directory");
        assert_eq!(used, "/var/lib/postgresql/data");
    }
}

#[test]
fn other_words_are_a_command_and_derived_images_know_the_version() {
    let run = |words: &[&str]| {
        let image = image();
        try_run_once(&[&[image.as_str()], words].concat())
    };
    let version = run(&["postgres", "--version"]).unwrap();
    assert!(version.starts_with("postgres (PostgreSQL) "), "{version}");
    let script = "echo $PG_MAJOR $PG_VERSION; command -v docker-entrypoint.sh bash xz zstd";
    let found = run(&["bash", "-c", script]).unwrap();
    let number = version.split(' ').nth(2).unwrap();
    let major = number.split('.').next().unwrap();
    assert!(found.starts_with(&format!("{major} {number}")), "{found}");
    assert!(
        found.contains("/usr/local/bin/docker-entrypoint.sh"),
        "{found}"
    );
    assert_eq!(found.lines().count(), 5, "{found}");
    assert!(run(&["-c", "fsync"]).unwrap_err().contains("NAME=VALUE"));
}

/// Uses the compose file from the manual. Its application connects only once, as soon as the database container is healthy.
#[test]
fn an_application_starts_when_the_database_is_ready() {
    let lab = Lab::new("depends");
    let (key, value) = lab.label().split_once('=').unwrap();
    let change = format!(
        "services: {{db: {{labels: {{{key}: {value}}}}}, app: {{labels: {{{key}: {value}}}}}}}
networks: {{default: {{external: true, name: {}}}}}\n",
        lab.network()
    );
    let example = Example::with("docs/postgres-image.md", "depends_on", &lab, &change);
    let output = example.up(&["--exit-code-from", "app"]);
    for service in ["db", "app"] {
        example.container(&lab, service);
    }
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{said}");
    assert!(said.contains("the database is ready"), "{said}");
}

/// Uses Testcontainers for Python with only the image name changed. `tests/support/install/python.sh` installs the library.
#[test]
fn a_test_suite_finds_its_database() {
    let lab = Lab::new("testcontainers");
    let root = env!("CARGO_MANIFEST_DIR");
    let output = Command::new(format!("{root}/target/interop/testcontainers/bin/python"))
        .arg(format!("{root}/tests/containers/e2e/suite.py"))
        .args([image().as_str(), lab.label()])
        // Ryuk, the cleanup helper of Testcontainers, would need an external image.
        .env("TESTCONTAINERS_RYUK_DISABLED", "true")
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(said.trim(), "test in test", "{error}");
}

/// Like `a_test_suite_finds_its_database`, but in Rust, with the separate package in `tests/support/testcontainers`.
#[test]
fn a_test_suite_in_rust_finds_its_database() {
    let lab = Lab::new("testcontainers-rust");
    let output = Command::new("target/interop/rust/debug/suite")
        .args([image().as_str(), lab.label()])
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(said.trim(), "postgres in postgres", "{error}");
}

/// Builds the PostGIS Dockerfile from the manual.
#[test]
fn a_derived_image_has_another_extension() {
    let lab = Lab::new("derived");
    let manual = fs::read_to_string("docs/postgres-image.md").unwrap();
    let lines = manual.split("FROM howdah\n").nth(1).unwrap();
    let lines = lines.split("```").next().unwrap();
    let folder = tempfile::tempdir().unwrap();
    let recipe = format!("FROM {}\n{lines}", image());
    fs::write(folder.path().join("Dockerfile"), recipe).unwrap();
    let context = folder.path().display().to_string();
    let label = lab.label();
    let built = docker(&["build", "--quiet", "--force-rm", "--label", label, &context]);
    let container = lab.run("db", &built, &["-e", "POSTGRES_PASSWORD=secret"], &[]);
    let create = "CREATE EXTENSION IF NOT EXISTS postgis";
    wait_until("it has the extension", TIMEOUT, || {
        ask(&container, "postgres", create).is_ok()
    });
    let distance = "SELECT ST_Distance('POINT(0 0)'::geometry, 'POINT(3 4)')";
    assert_eq!(ask(&container, "postgres", distance).unwrap(), "5");
    drop(lab);
    docker(&["image", "rm", &built]);
}

/// The official image reads secret files before it drops root privileges, so this image must too.
#[test]
fn a_secret_may_be_for_root_alone() {
    let lab = Lab::new("root-secret");
    let mount = format!("{}:/run/secrets", lab.volume("secrets"));
    let write = "echo hidden >/run/secrets/password && chmod 400 /run/secrets/password";
    try_run_once(&["--user", "0", "-v", &mount, &image(), "sh", "-c", write]).unwrap();
    let file = "POSTGRES_PASSWORD_FILE=/run/secrets/password";
    let options = ["--user", "0", "-v", &mount, "-e", file];
    let container = lab.run("db", &image(), &options, &[]);
    let over_the_network = |password: &str| {
        let login = format!("host=$(hostname -i) user=postgres password={password}");
        container.shell(&format!("psql -wXAtqc 'SELECT 1' \"{login}\""))
    };
    wait_until("the password in the file counts", TIMEOUT, || {
        over_the_network("hidden").is_ok()
    });
    assert!(over_the_network("wrong").is_err());
}

/// The image `postgres` has no port that works without the password, and its users have never heard of the others.
#[test]
fn other_hosts_change_nothing_without_the_superusers_password() {
    let lab = Lab::new("closed");
    let password = ["-e", "POSTGRES_PASSWORD=secret"];
    let db = lab.run("db", &image(), &password, &["-c", "work_mem=5MB"]);
    wait_until("it is healthy", TIMEOUT, || health(&db) == "healthy");
    let address = db.ip().unwrap();
    let patch = |address: std::net::IpAddr, credentials: &[&str]| {
        let output = Command::new("curl")
            .args([
                "-s",
                "--noproxy",
                "*",
                "-o",
                "/dev/null",
                "-w",
                "%{http_code}",
            ])
            .args(["-X", "PATCH", "-d", r#"{"loop_wait": 3}"#])
            .args(credentials)
            .arg(format!("http://{address}:8008/config"))
            .output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    assert_eq!(patch(address, &[]), "401");
    assert_eq!(patch(address, &["-u", "postgres:other"]), "401");
    assert_eq!(patch(address, &["-u", "postgres:secret"]), "200");
    assert!(std::net::TcpStream::connect((address, 2222)).is_err());
    assert!(!db.logs().contains("can change the cluster"));

    let shown = db.exec(&["patronictl", "show-config"]).unwrap();
    assert!(shown.contains("loop_wait: 3"), "{shown}");
    db.exec(&["patronictl", "restart", "postgres", "--force"])
        .unwrap();

    let other_port = [&password[..], &["-e", "PGPORT=5433"]].concat();
    let second = lab.run_beside(&db, "second", &image(), &other_port);
    wait_until("a second database takes writes beside it", TIMEOUT, || {
        ask(&second, "postgres", "CREATE TABLE written ()").is_ok()
    });

    let configured = [&password[..], &["-e", "PATRONI_NAME=named"]].concat();
    let named = lab.run("named", &image(), &configured, &[]);
    wait_until("it is healthy", TIMEOUT, || health(&named) == "healthy");
    assert_eq!(patch(named.ip().unwrap(), &[]), "401");
}
