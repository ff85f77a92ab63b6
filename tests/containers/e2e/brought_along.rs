//! Volumes, files and variables that were made for another image are served right, or refused with the way out.

use std::time::Duration;

use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, Store, TIMEOUT, fails};
use crate::docker::{Container, Lab, docker, docker_output, image, try_run_once, wait_until};

const PASSWORD: &str = "--env=POSTGRES_PASSWORD=super";
const DATA: &str = "/var/lib/postgresql/data";

/// Creates a volume, runs `script` on it without Howdah, and returns the option that mounts it.
fn volume(lab: &Lab, name: &str, script: &str) -> String {
    let mount = format!("--volume={}:/var/lib/postgresql", lab.volume(name));
    try_run_once(&[
        "--network",
        lab.network(),
        &mount,
        "--entrypoint=bash",
        &image(),
        "-ec",
        script,
    ])
    .unwrap();
    mount
}

fn serve(lab: &Lab, name: &str, options: &[&str], command: &[&str]) -> Node {
    let container = lab.run(name, &image(), &[&[PASSWORD], options].concat(), command);
    let node = Node {
        container,
        password: "super".to_owned(),
    };
    node.await_writable();
    node
}

fn refusal(lab: &Lab, name: &str, options: &[&str]) -> String {
    let (status, log) = fails(
        &lab.run(name, &image(), &[&[PASSWORD], options].concat(), &[]),
        TIMEOUT,
    );
    assert_ne!(status, 0, "{log}");
    log
}

fn findings(member: &Container) -> String {
    String::from_utf8(docker_output(&["exec", &member.full, "patronictl", "check"]).stdout).unwrap()
}

/// musl sorts `en_US.utf8` by bytes and records no version.
fn alpine_volume(lab: &Lab, more: &str) -> String {
    let script = format!(
        "initdb -N -U postgres -A trust -E UTF8 --locale C >/dev/null; echo 'host all all all md5' >>{DATA}/pg_hba.conf
        postgres --single postgres >/dev/null <<'END'
ALTER ROLE postgres PASSWORD 'super'
CREATE TABLE users (name text PRIMARY KEY)
INSERT INTO users SELECT CASE WHEN n % 2 = 0 THEN upper(md5(n::text)) ELSE md5(n::text) END FROM generate_series(1, 3000) n
{more}
UPDATE pg_database SET datcollate = 'en_US.utf8', datctype = 'en_US.utf8', datcollversion = NULL
END"
    );
    volume(lab, "alpine", &script)
}

const MISSED: &str = "SELECT count(*) FROM (SELECT name || '' AS name FROM users OFFSET 0) a \
    WHERE (SELECT name FROM users u WHERE u.name = a.name LIMIT 1) IS NULL";

#[test]
fn the_first_client_of_an_alpine_volume_finds_every_row() {
    let lab = Lab::new("brought-alpine");
    let container = lab.run("db", &image(), &[PASSWORD, &alpine_volume(&lab, "")], &[]);
    let node = Node {
        container,
        password: "super".to_owned(),
    };
    assert_eq!(
        crate::docker::wait_for("a client is admitted", TIMEOUT, || node.sql(MISSED).ok()),
        "0"
    );
    node.await_writable();
    assert!(!findings(&node.container).contains("collation"));
    node.container.restart();
    node.await_writable();
    let log = node.container.logs();
    assert_eq!(
        log.matches("rebuilding public.users_pkey").count(),
        1,
        "{log}"
    );
    assert_eq!(
        log.matches("ready to accept connections").count(),
        3,
        "{log}"
    );
}

#[test]
fn duplicates_are_named_once_and_the_other_indexes_are_rebuilt() {
    let lab = Lab::new("brought-duplicates");
    let duplicates = "CREATE TABLE twice (name text UNIQUE)
UPDATE pg_index SET indisready = false WHERE indrelid = 'twice'::regclass
INSERT INTO twice VALUES ('a'), ('a')
UPDATE pg_index SET indisready = true WHERE indrelid = 'twice'::regclass";
    let node = serve(&lab, "db", &[&alpine_volume(&lab, duplicates)], &[]);
    assert_eq!(node.sql(MISSED).unwrap(), "0");
    node.container.restart();
    node.await_writable();
    wait_until("the check fails", TIMEOUT, || {
        findings(&node.container).contains("collation (")
    });
    assert_eq!(
        node.container
            .logs()
            .matches("rebuilding public.twice_name_key")
            .count(),
        1
    );
    assert_eq!(
        node.sql("WITH gone AS (DELETE FROM twice RETURNING 1) SELECT count(*) FROM gone")
            .unwrap(),
        "2"
    );
    node.container.exec(&["patronictl", "reindex"]).unwrap();
    assert!(!findings(&node.container).contains("collation ("));
}

#[test]
fn a_member_that_lacks_a_locale_gets_no_switchover_and_hands_over() {
    let mut cluster = Cluster::start_without_waiting("brought-locale", Store::LoneEtcd, 0, &[]);
    let locales = format!("--volume={}:/usr/lib/locale", cluster.lab.volume("locales"));
    try_run_once(&[
        "--user=0",
        &locales,
        "--entrypoint=localedef",
        &image(),
        "-i",
        "sv_SE",
        "-f",
        "UTF-8",
        "sv_SE.UTF-8",
    ])
    .unwrap();
    let whole = cluster.start_member_of(&image(), 1, 2, &[], &[&locales]);
    whole.await_writable();
    whole
        .sql("CREATE DATABASE shop TEMPLATE template0 LOCALE 'sv_SE.utf8'")
        .unwrap();
    let plain = cluster.start_member(2, 2, &[]);
    cluster.nodes = vec![whole.clone(), plain.clone()];
    cluster.await_healthy();
    wait_until("the check names the locale", TIMEOUT, || {
        findings(&whole.container).contains("lacks the locale sv_SE")
    });
    let (status, why) = whole.post(
        "/switchover",
        r#"{"leader": "node1", "candidate": "node2"}"#,
    );
    assert!(status == 412 && why.contains("locale"), "{why}");

    whole.container.stop();
    plain.await_writable();
    whole.container.start();
    whole.await_writable();
    cluster.nodes.await_healthy();
}

#[test]
fn a_standbys_volume_is_not_promoted_and_can_go_on_following() {
    let lab = Lab::new("brought-standby");
    let replication = "--env=PATRONI_REPLICATION_PASSWORD=replication";
    let primary = serve(&lab, "primary", &[replication], &[]);
    let copy = volume(
        &lab,
        "copy",
        &format!(
            "PGPASSWORD=replication pg_basebackup -h primary -U replicator -c fast -R -D {DATA}; chmod 700 {DATA}"
        ),
    );
    let log = refusal(&lab, "refused", &[&copy]);
    assert!(
        log.contains("PATRONI_STANDBY_CLUSTER_HOST") && log.contains("pg_promote"),
        "{log}"
    );

    let secret = format!(
        "--env=PATRONI_SECRET={}",
        try_run_once(&[&image(), "howdah", "secret"])
            .unwrap()
            .trim()
    );
    let members = [
        &*copy,
        &secret,
        "--env=PATRONI_MEMBERS=e1",
        "--env=PATRONI_SCOPE=new",
        "--hostname=e1",
    ];
    let listed = lab.run("e1", &image(), &members, &[]);
    wait_until(
        "a listed member does not promote it either",
        TIMEOUT,
        || listed.logs().contains("is the data of a standby"),
    );
    listed.stop();

    let options = [
        PASSWORD,
        &copy,
        replication,
        "--env=PATRONI_STANDBY_CLUSTER_HOST=primary",
    ];
    let standby = Node {
        container: lab.run("standby", &image(), &options, &[]),
        ..primary.clone()
    };
    primary.sql("CREATE TABLE orders AS SELECT 1").unwrap();
    wait_until("it follows", TIMEOUT, || {
        standby.sql("SELECT count(*) FROM orders").is_ok()
    });
    wait_until("it leads its own cluster", TIMEOUT, || {
        standby.status_of("/standby-leader") == Some(200)
    });
    standby.container.restart();
    wait_until("it leads again", TIMEOUT, || {
        standby.status_of("/standby-leader") == Some(200)
    });
    assert_eq!(
        standby.sql("SELECT pg_is_in_recovery()::text").unwrap(),
        "true"
    );
}

#[test]
fn a_store_that_was_meant_stops_only_a_member_that_has_not_served() {
    let lab = Lab::new("brought-store");
    let mount = volume(&lab, "data", "true");
    for (name, variable, remedy) in [
        (
            "empty",
            "--env=PATRONI_ETCD3_HOSTS=",
            "PATRONI_ETCD3_HOSTS is empty",
        ),
        ("spilo", "--env=ETCD_HOSTS=etcd:2379", "PATRONI_ETCD_HOSTS"),
    ] {
        let log = refusal(&lab, name, &[&mount, variable]);
        assert!(log.contains(remedy), "{log}");
    }
    serve(&lab, "first", &[&mount], &[]).container.stop();
    serve(&lab, "later", &[&mount, "--env=PATRONI_ETCD3_HOSTS="], &[]);
}

#[test]
fn no_empty_database_takes_the_place_of_data_that_is_elsewhere_or_unreadable() {
    let lab = Lab::new("brought-places");
    let bitnami = format!("--volume={}:/bitnami/postgresql", lab.volume("bitnami"));
    let log = refusal(&lab, "bitnami", &[&bitnami]);
    assert!(
        log.contains("PATRONI_POSTGRESQL_DATA_DIR=/bitnami/postgresql/data"),
        "{log}"
    );

    let closed = volume(&lab, "closed", "mkdir -p 18/docker; chmod 0 18");
    let log = refusal(&lab, "closed", &[&closed]);
    assert!(log.contains("/var/lib/postgresql/18 may have one"), "{log}");
    serve(
        &lab,
        "new-disk",
        &[&volume(&lab, "new", "mkdir -m 0 lost+found")],
        &[],
    );
}

#[test]
fn the_users_own_files_stay_as_they_are_and_beat_derived_settings() {
    const OWN: &str = "listen_addresses = '*'\nshared_buffers = 99MB\n";
    let lab = Lab::new("brought-files");
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("own.conf");
    std::fs::write(&file, OWN).unwrap();
    std::os::unix::fs::chown(&file, Some(999), None).unwrap();
    let (mount, tune) = (
        volume(&lab, "data", "true"),
        ["--env=PATRONI_TUNE_BY_MEMORY=on", "--memory=2g"],
    );
    let tuned = serve(&lab, "tuned", &[&mount, tune[0], tune[1]], &[]);
    assert_eq!(tuned.sql("SHOW shared_buffers").unwrap(), "512MB");
    tuned.container.stop();

    let at = |place: &str| format!("--volume={}:{place}", file.display());
    let log = refusal(
        &lab,
        "over",
        &[&mount, &at(&format!("{DATA}/postgresql.conf"))],
    );
    assert!(log.contains("config_file"), "{log}");
    let rules = "--env=PATRONI_POSTGRESQL_PG_HBA=[host all all all md5]";
    let member = lab.run(
        "rules",
        &image(),
        &[&mount, PASSWORD, rules, &at(&format!("{DATA}/pg_hba.conf"))],
        &[],
    );
    wait_until("the remedy is named", TIMEOUT, || {
        member.logs().contains("hba_file")
    });
    member.stop();
    assert_eq!(std::fs::read_to_string(&file).unwrap(), OWN);

    let own = serve(
        &lab,
        "own",
        &[&mount, tune[0], tune[1], &at("/etc/own.conf")],
        &["-c", "config_file=/etc/own.conf"],
    );
    assert_eq!(own.sql("SHOW shared_buffers").unwrap(), "99MB");
    assert_eq!(own.sql("SHOW effective_cache_size").unwrap(), "1536MB");
}

#[test]
fn scripts_find_the_socket_directory_and_curl_and_an_early_stop_is_obeyed() {
    let lab = Lab::new("brought-scripts");
    let prepare = "mkdir -p /var/run/postgresql /run/postgresql; chown postgres:postgres /var/run/postgresql; chmod 2775 /var/run/postgresql";
    try_run_once(&["--entrypoint=sh", &image(), "-ec", prepare]).unwrap();
    let node = serve(&lab, "db", &["--no-healthcheck"], &[]);
    node.container
        .exec(&["curl", "-fsS", "http://127.0.0.1:8008/health"])
        .unwrap();
    node.container.kill();
    node.container.start();
    node.await_writable();
    node.container
        .exec(&["psql", "-U", "postgres", "-c", "SELECT 1"])
        .unwrap();

    // The signal is there before Howdah's first instruction.
    for user in ["--user=999", "--user=0"] {
        let early = [
            "--block-signal=TERM",
            "sh",
            "-c",
            "kill -TERM 1; exec docker-entrypoint.sh patroni",
        ];
        let container = lab.run(
            &user[7..],
            &image(),
            &[PASSWORD, user, "--entrypoint=env"],
            &early,
        );
        assert_eq!(fails(&container, Duration::from_secs(30)).0, 0);
    }
    let sleeper = lab.run("sleeper", &image(), &["--init"], &["sleep", "600"]);
    docker(&["stop", "--time=20", &sleeper.full]);
    assert_ne!(sleeper.exit_status(), Some(137));
}

#[test]
fn a_bare_pg_isready_leaves_no_fatal_line() {
    let lab = Lab::new("brought-isready");
    let options = [
        PASSWORD,
        "--env=POSTGRES_USER=app",
        "--env=POSTGRES_DB=shop",
    ];
    let container = lab.run("db", &image(), &options, &[]);
    wait_until("it is ready", TIMEOUT, || {
        container.exec(&["pg_isready"]).is_ok()
    });
    container.exec(&["pg_isready", "-U", "app"]).unwrap();
    container.exec(&["pg_isready", "-p", "1"]).unwrap_err();
    container.stop();
    let log = container.logs();
    assert!(!log.contains("does not exist"), "{log}");
}

#[test]
fn a_read_only_root_file_system_has_the_usual_socket_also_on_data_from_elsewhere() {
    let lab = Lab::new("brought-read-only");
    let node = serve(&lab, "db", &["--read-only", &alpine_volume(&lab, "")], &[]);
    assert_eq!(node.sql(MISSED).unwrap(), "0");
    node.container
        .exec(&["psql", "-U", "postgres", "-c", "SELECT 1"])
        .unwrap();
}

/// An index whose rebuild waits until the test ends it. It comes before that of `users`.
const SLOW_INDEX: &str = "CREATE FUNCTION slow(text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT $1'
CREATE TABLE first AS SELECT 'a'::text AS name
CREATE UNIQUE INDEX a_slow ON first (slow(name))
CREATE OR REPLACE FUNCTION slow(text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS \
'BEGIN WHILE pg_stat_file(''/dev/shm/go'', true) IS NULL LOOP PERFORM pg_sleep(0.1); END LOOP; RETURN $1; END'";

#[test]
fn nobody_gets_in_during_the_first_rebuild_also_after_its_backend_is_killed() {
    let lab = Lab::new("brought-interrupted");
    let container = lab.run(
        "db",
        &image(),
        &[PASSWORD, &alpine_volume(&lab, SLOW_INDEX)],
        &[],
    );
    let node = Node {
        container,
        password: "super".to_owned(),
    };
    let await_rebuild = |count| {
        wait_until("the rebuild begins", TIMEOUT, || {
            node.container
                .logs()
                .matches("rebuilding public.a_slow")
                .count()
                == count
        });
        wait_until("the member shows that", TIMEOUT, || {
            node.container
                .exec(&["patronictl", "list"])
                .is_ok_and(|it| it.contains("rebuilding index"))
        });
        assert_eq!(node.status_of("/readiness"), Some(503));
        let processes = docker(&["top", &node.container.full]);
        assert!(!processes.contains("logical replication"), "{processes}");
    };
    await_rebuild(1);
    let kill = "kill -9 $(grep -la '[R]EINDEX' /proc/[0-9]*/cmdline | cut -d / -f 3)";
    node.container.exec(&["sh", "-c", kill]).unwrap();
    await_rebuild(2);
    node.container.exec(&["touch", "/dev/shm/go"]).unwrap();
    assert_eq!(
        crate::docker::wait_for("a client is admitted", TIMEOUT, || node.sql(MISSED).ok()),
        "0"
    );
}

#[test]
fn a_database_that_cannot_be_opened_does_not_hide_the_indexes_of_the_others() {
    let lab = Lab::new("brought-closed");
    let volume = alpine_volume(&lab, "CREATE DATABASE alt");
    let rename = "postgres --single postgres <<<\"UPDATE pg_database SET datcollate = 'de_DE.utf8' WHERE datname = 'alt'\"";
    try_run_once(&[&volume, "--entrypoint=bash", &image(), "-c", rename]).unwrap();
    let node = serve(&lab, "db", &[&volume], &[]);
    assert_eq!(node.sql(MISSED).unwrap(), "0");
    let log = node.container.logs();
    assert!(
        !log.contains("exited unexpectedly") && !log.contains("status query failed"),
        "{log}"
    );
}

#[test]
fn initdbs_md5_rules_admit_the_superuser_and_a_volume_may_be_anywhere() {
    let lab = Lab::new("brought-md5");
    let place = "/home/postgres/pgdata/data";
    let (mount, data) = (
        format!("--volume={}:{place}", lab.volume("data")),
        format!("--env=PATRONI_POSTGRESQL_DATA_DIR={place}"),
    );
    let node = serve(
        &lab,
        "db",
        &[
            "--env=POSTGRES_INITDB_ARGS=--auth-host=md5",
            "--user=0",
            &mount,
            &data,
        ],
        &[],
    );
    assert_eq!(node.sql("SHOW data_directory").unwrap(), place);
}

#[test]
fn a_first_start_that_fails_names_the_remedy() {
    let lab = Lab::new("brought-remedies");
    for (name, settings, remedy) in [
        (
            "library",
            "shared_preload_libraries=timescaledb",
            "build an image",
        ),
        (
            "key",
            "ssl=on -c ssl_cert_file=/etc/ssl/certs/ca-certificates.crt -c ssl_key_file=/etc/shadow",
            "chown 999",
        ),
    ] {
        let command = Vec::from_iter(["-c"].into_iter().chain(settings.split(' ')));
        let (_, log) = fails(&lab.run(name, &image(), &[PASSWORD], &command), TIMEOUT);
        assert!(log.contains(remedy), "{log}");
    }
}
