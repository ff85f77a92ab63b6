//! Compatibility with the official `postgres` image: its variables, its init scripts, and the log lines that tools wait for.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, give, wait_until};

/// PostgreSQL logs `READY` at every start. The official image prints `COMPLETE` between the first start and the second.
const READY: &str = "database system is ready to accept connections";
const COMPLETE: &str = "\nPostgreSQL init process complete; ready for start up.\n";

/// Runs `statement` over local TCP, without a password.
fn query(node: &Node, user: &str, database: &str, statement: &str) -> Result<String, String> {
    let output = Command::new(format!("{PROGRAMS}/psql"))
        .args(["-wXqAt", "-v", "ON_ERROR_STOP=1", "-c", statement])
        .arg(format!(
            "host=127.0.0.1 port={} user={user} dbname={database} connect_timeout=2",
            node.port
        ))
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(text(&output.stderr)),
    }
}

/// Prepares a member that has the official image's `variables` instead of a scope and passwords. Each script is a name, a text and a file mode.
fn prepare(variables: &[(&str, &str)], scripts: &[(&str, &str, u32)]) -> Cluster {
    let mut cluster = Cluster::prepare(1).without_template();
    let node = &mut cluster.nodes[0];
    let directory = node.dir.join("scripts");
    fs::create_dir(&directory).unwrap();
    for (name, text, mode) in scripts {
        let path = directory.join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(*mode)).unwrap();
        give(&path);
    }
    let unset = ["SCOPE", "SUPERUSER_PASSWORD", "REPLICATION_PASSWORD"];
    let unset = unset.map(|name| (format!("PATRONI_{name}"), String::new()));
    node.environment.extend(unset);
    node.environment.insert(
        "PATRONI_BOOTSTRAP_SCRIPTS".to_owned(),
        directory.display().to_string(),
    );
    let given = variables.iter();
    let given = given.map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    node.environment.extend(given);
    cluster
}

#[test]
fn a_cluster_in_the_official_images_words_has_its_scripts_done_before_anybody_gets_in() {
    let sourced = r#"
        test "$POSTGRES_USER $POSTGRES_DB $POSTGRES_PASSWORD $PGPASSWORD" = "me orders it's it's"
        if (: < "/dev/tcp/127.0.0.1/$PGPORT") 2>/dev/null; then echo "a client could come"; exit 1; fi
        docker_process_sql -c 'CREATE TABLE steps (number int)'
        "${psql[@]}" -c 'INSERT INTO steps VALUES (1)'
        echo "work_mem = '5MB'" >>"$PGDATA/postgresql.conf"
        echo "a script has been here"
    "#;
    let run = "#!/bin/sh\npsql -wXq -U \"$POSTGRES_USER\" -d \"$POSTGRES_DB\" -c 'INSERT INTO steps VALUES (2)'\n";
    let mut cluster = prepare(
        &[
            ("POSTGRES_USER", "me"),
            ("POSTGRES_PASSWORD", "it's"),
            ("POSTGRES_DB", "orders"),
            ("POSTGRES_INITDB_ARGS", "--locale='C' --encoding=UTF8"),
            ("PATRONI_APPLICATION_USERNAME", "shop"),
            ("PATRONI_APPLICATION_PASSWORD", "secret"),
        ],
        &[
            ("10-sourced.sh", sourced, 0o644),
            ("20-run.sh", run, 0o755),
            ("30.sql", "INSERT INTO steps VALUES (3);", 0o644),
            ("readme", "", 0o644),
        ],
    );
    cluster.nodes[0].start();
    let node = &cluster.nodes[0];
    wait_until("it leads", TIMEOUT, || node.is_primary());
    let log = node.log();
    let first = log.find(READY).unwrap();
    let complete = log.find(COMPLETE).unwrap();
    let second = log.rfind(READY).unwrap();
    assert!(first < complete && complete < second);
    assert!(log.contains("\na script has been here\n"));
    assert!(log.contains("readme: it is not a script"));

    let ask = |statement: &str| query(node, "me", "orders", statement).unwrap();
    assert_eq!(ask("SELECT count(*) FROM steps"), "3");
    assert_eq!(ask("SHOW work_mem"), "5MB");
    assert_eq!(ask("SHOW lc_collate"), "C");
    assert_eq!(ask("SHOW cluster_name"), "postgres");
    assert_eq!(
        ask("SELECT count(*) FROM pg_roles WHERE rolname = 'postgres'"),
        "0"
    );
    assert_eq!(
        ask(
            "SELECT user_name[1], auth_method FROM pg_hba_file_rules ORDER BY line_number DESC LIMIT 1"
        ),
        "all|scram-sha-256"
    );
    // The application's role is not a superuser, but has full control of its own database.
    let own = "CREATE TABLE t (); DROP SCHEMA public CASCADE; SELECT rolsuper FROM pg_roles WHERE rolname = current_user";
    assert_eq!(query(node, "shop", "shop", own).unwrap(), "f");

    // The variables are ignored when the data directory already exists.
    let node = &mut cluster.nodes[0];
    assert!(node.stop().success());
    let changed = [("POSTGRES_USER", "other"), ("POSTGRES_PASSWORD", "")];
    let changed = changed.map(|(name, value)| (name.to_owned(), value.to_owned()));
    node.environment.extend(changed);
    node.start();
    wait_until("it leads again", TIMEOUT, || {
        node.is_primary() && query(node, "me", "orders", "SELECT 1").is_ok()
    });
    assert_eq!(node.log().matches(COMPLETE).count(), 1);
}

/// The official image would restart with only the first script applied, and never run the second again.
#[test]
fn a_script_that_fails_leaves_nothing_half_made() {
    let mut cluster = prepare(
        &[("POSTGRES_HOST_AUTH_METHOD", "trust")],
        &[
            ("1.sql", "CREATE TABLE once (); \\! true", 0o644),
            ("2.sql", "SELECT 1/0; CREATE TABLE late ();", 0o644),
        ],
    );
    let node = &mut cluster.nodes[0];
    node.start();
    node.await_log("division by zero");
    node.await_log("2.sql ended with exit status: 3");
    if !node.has_ended() {
        node.signal(rustix::process::Signal::TERM);
    }
    node.ended(TIMEOUT);
    fs::write(node.dir.join("scripts/2.sql"), "CREATE TABLE late ();").unwrap();
    node.start();
    wait_until("both tables are there", TIMEOUT, || {
        query(node, "postgres", "postgres", "SELECT FROM once, late").is_ok()
    });
}

/// Settings are made as users of the official image make them: in an init script, with `ALTER SYSTEM`, and in `postgresql.conf`.
/// A single member applies all of them.
#[test]
fn a_lone_member_takes_over_what_is_written_for_its_server() {
    let script = "cat >>\"$PGDATA/postgresql.conf\" <<END\nwal_level = logical\nEND\n";
    let official = [("POSTGRES_PASSWORD", "secret")];
    let mut cluster = prepare(&official, &[("1.sh", script, 0o644)]);
    let node = &mut cluster.nodes[0];
    let show =
        |node: &Node, name: &str| query(node, "postgres", "postgres", &format!("SHOW {name}"));
    let awaits = |node: &Node, wanted: &[(&str, &str)]| {
        wait_until(&format!("it has {wanted:?}"), TIMEOUT, || {
            let has = |(name, value): &(&str, &str)| show(node, name).as_deref() == Ok(*value);
            node.is_primary() && wanted.iter().all(has)
        });
    };
    node.start();
    awaits(
        node,
        &[("wal_level", "logical"), ("max_connections", "100")],
    );

    let alter = "ALTER SYSTEM SET max_connections = 55";
    query(node, "postgres", "postgres", alter).unwrap();
    let conf = node.data().join("postgresql.conf");
    let text = fs::read_to_string(&conf).unwrap();
    let text = text.replace(
        "max_locks_per_transaction = '64'",
        "max_locks_per_transaction = 99",
    );
    fs::write(&conf, text + "work_mem = 9MB\n").unwrap();
    let written = [
        ("wal_level", "logical"),
        ("max_connections", "55"),
        ("max_locks_per_transaction", "99"),
        ("work_mem", "9MB"),
    ];
    assert!(node.stop().success());
    node.start();
    awaits(node, &written);
    assert!(!node.log().contains("is not used"), "{}", node.log());

    // Arguments after the image's name override the files for this start.
    let options = [
        ("PATRONI_POSTGRESQL_PARAMETERS_MAX_CONNECTIONS", "66"),
        ("HOWDAH_SERVER_OPTIONS", "max_connections"),
    ];
    let options = options.map(|(name, value)| (name.to_owned(), value.to_owned()));
    node.environment.extend(options);
    assert!(node.stop().success());
    node.start();
    awaits(node, &[("wal_level", "logical"), ("max_connections", "66")]);

    // A value in the cluster's configuration overrides the one in the files.
    cluster.configure(r#"{"postgresql": {"parameters": {"max_locks_per_transaction": 111}}}"#);
    let node = &mut cluster.nodes[0];
    assert!(node.stop().success());
    node.start();
    awaits(node, &[("max_locks_per_transaction", "111")]);
    node.await_log("postgresql.base.conf, line ");
    node.await_log("patronictl edit-config -p max_locks_per_transaction=99");
}

/// Under Patroni's rules, settings that must be equal on all members come only from the cluster's configuration.
#[test]
fn a_setting_that_a_cluster_does_not_go_by_is_named() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    node.query("ALTER SYSTEM SET max_connections = 55");
    assert!(node.stop().success());
    node.start();
    node.await_log("max_connections = 55 in ");
    node.await_log("is not used: it is 100 in this cluster; patronictl edit-config -p max_connections=55 changes it for all members");
    wait_until("it leads again", TIMEOUT, || node.is_primary());
    assert_eq!(node.query("SHOW max_connections"), "100");
}

/// All sourced scripts share one shell, which starts in `/`. A script may create the role that the agent would use for replication.
#[test]
fn scripts_share_their_shell_and_may_make_any_role() {
    let first = "test \"$PWD\" = /\nexport CARRIED=yes\nexit 0\n";
    let second = "test \"$CARRIED\" = yes\n";
    let role = "CREATE ROLE replicator LOGIN REPLICATION PASSWORD 'mine'";
    let mut cluster = prepare(
        &[("POSTGRES_PASSWORD", "secret"), ("POSTGRES_DB", "postgres")],
        &[
            ("1.sh", first, 0o644),
            ("2.sh", second, 0o644),
            ("3.sql", role, 0o644),
        ],
    );
    let node = &mut cluster.nodes[0];
    node.start();
    wait_until("it leads", TIMEOUT, || node.is_primary());
    node.await_log("the role replicator was created by a script and is left unchanged");
    let log = node.log();
    assert!(
        !log.contains("ERROR:") && !log.contains("already exists"),
        "{log}"
    );
    // This is `docker stop` with SIGQUIT as the stop signal, which asks the official image for an immediate shutdown.
    node.signal(rustix::process::Signal::QUIT);
    assert!(node.ended(TIMEOUT).success());
}

/// With host networking, another program may hold the port of the REST API. The official image does not need that port.
#[test]
fn a_lone_database_starts_although_the_port_of_the_api_is_taken() {
    let mut cluster = prepare(&[("POSTGRES_PASSWORD", "secret")], &[]);
    let node = &mut cluster.nodes[0];
    let other = std::net::TcpListener::bind(("127.0.0.1", node.rest)).unwrap();
    node.start();
    wait_until("it takes writes", TIMEOUT, || {
        query(node, "postgres", "postgres", "CREATE TABLE written ()").is_ok()
    });
    drop(other);
    wait_until("the API is where it belongs", TIMEOUT, || node.is_primary());
}

/// A consumer of changes may connect some time after its slot was created.
#[test]
fn a_slot_that_a_user_makes_stays() {
    let mut cluster = prepare(&[("POSTGRES_PASSWORD", "secret")], &[]);
    let node = &mut cluster.nodes[0];
    node.start();
    wait_until("it leads", TIMEOUT, || node.is_primary());
    let ask = |statement: &str| query(node, "postgres", "postgres", statement).unwrap();
    ask("SELECT pg_create_physical_replication_slot('replica', true)");
    node.await_log("the replication slot replica was created by a user and is kept");
    let count = "SELECT count(*) FROM pg_replication_slots";
    assert_eq!(ask(count), "1");
    // The slot must survive a restart, during which the member is a standby without an upstream until it leads again.
    assert!(node.stop().success());
    node.start();
    wait_until("it has seen the slot again", TIMEOUT, || {
        let said = "the replication slot replica was created by a user and is kept";
        node.log().matches(said).count() == 2
    });
    let node = &cluster.nodes[0];
    let ask = |statement: &str| query(node, "postgres", "postgres", statement).unwrap();
    assert_eq!(ask(count), "1");
    let (_, config) = node.ask("GET", "/config", "").unwrap();
    assert!(config.contains("\"keep_user_slots\": true"), "{config}");
}

/// Simulates volumes from other images: one has no configuration files in its data directory, and one uses a locale that is not installed.
#[test]
fn data_of_other_images_starts_or_says_what_it_lacks() {
    let mut cluster = prepare(&[("POSTGRES_PASSWORD", "super")], &[]);
    let node = &mut cluster.nodes[0];
    node.start();
    wait_until("it leads", TIMEOUT, || node.is_primary());
    query(node, "postgres", "postgres", "CREATE TABLE kept ()").unwrap();
    assert!(node.stop().success());
    let data = node.data();
    for name in ["postgresql.conf", "postgresql.base.conf", "pg_hba.conf"] {
        fs::remove_file(data.join(name)).unwrap();
        fs::remove_file(data.join(format!("{name}.backup"))).unwrap();
    }
    node.start();
    node.await_log("pg_hba.conf: wrote one that allows password logins from anywhere");
    wait_until("its data is there", TIMEOUT, || {
        node.is_primary() && node.sql("SELECT FROM kept").is_ok()
    });
    assert!(node.stop().success());

    let base = data.join("postgresql.base.conf");
    fs::write(&base, "lc_messages = 'tlh_QO.utf8'\n").unwrap();
    node.start();
    node.await_log("this system has no locale \"tlh_QO.utf8\"");
    let starts = node.log().matches("postmaster started").count();
    fs::write(&base, "").unwrap();
    wait_until("it leads again", TIMEOUT, || node.is_primary());
    let more = node.log().matches("postmaster started").count() - starts;
    assert!(more <= 2, "{more} starts within one pause");
}

/// An `env_file` that is shared with other containers sets `POSTGRES_USER`, but the data directory was created without it.
#[test]
fn existing_data_keep_their_superuser_whatever_the_variables_say() {
    let mut cluster = Cluster::prepare(1);
    let file = cluster.nodes[0].dir.join("howdah-secrets.json");
    let node = &mut cluster.nodes[0];
    node.start();
    wait_until("it leads at first", TIMEOUT, || node.is_primary());
    node.query("CREATE TABLE written (by text)");
    assert!(node.stop().success());

    // The agent must not log in as `app`, whether that name comes from the variable or from a damaged secrets file.
    let variable = ("POSTGRES_USER".to_owned(), "app".to_owned());
    let damaged = r#"{"superuser_name":"app"}"#;
    for (step, is_set, is_damaged) in [(1, true, false), (2, true, true), (3, false, true)] {
        node.environment.remove("POSTGRES_USER");
        node.environment.extend(is_set.then(|| variable.clone()));
        if is_damaged {
            fs::write(&file, damaged).unwrap();
            give(&file);
        }
        node.start();
        wait_until("it takes writes again", TIMEOUT, || {
            node.is_primary()
                && node
                    .sql(&format!("INSERT INTO written VALUES ({step})"))
                    .is_ok()
        });
        // Without the variable, and with all passwords configured, the agent does not read the file.
        if is_set {
            let kept = fs::read_to_string(&file).unwrap();
            assert!(kept.contains(r#""superuser_name":"postgres""#), "{kept}");
        }
        assert!(node.stop().success());
    }
}

/// A new member cannot read the superuser's name from its data until it has copied the data.
#[test]
fn a_copy_has_the_superuser_of_its_source_whatever_the_variables_say() {
    let mut cluster = Cluster::start(2);
    let old = cluster.await_primary();
    let at = cluster.others(old)[0];
    let node = &mut cluster.nodes[at];
    assert!(node.stop().success());
    fs::remove_dir_all(node.data()).unwrap();
    let variable = ("POSTGRES_USER".to_owned(), "app".to_owned());
    node.environment.extend([variable]);
    node.start();
    node.await_log("the superuser of this data directory is");
    wait_until("it streams again", TIMEOUT, || node.streams());
}

/// A container's libpq variables are meant for `psql` and other clients. The members must ignore them.
#[test]
fn variables_of_libpq_do_not_lead_members_astray() {
    let variables = [
        ("PGPASSWORD", "wrong"),
        ("PGPASSFILE", "/absent"),
        ("PGHOST", "/absent"),
        ("PGHOSTADDR", "127.0.0.9"),
        ("PGPORT", "1"),
        ("PGUSER", "nobody"),
        ("PGDATABASE", "absent"),
        ("PGSERVICE", "absent"),
        ("PGOPTIONS", "-c no_such_setting=1"),
        ("PGSSLMODE", "verify-full"),
        ("PGREQUIREPEER", "nobody"),
        ("PGCONNECT_TIMEOUT", "soon"),
        ("PGTARGETSESSIONATTRS", "standby"),
        ("PGCLIENTENCODING", "UTF8"),
        ("PGTZ", "Nowhere/Absent"),
    ];
    let cluster = Cluster::start_with(2, &variables);
    let old = cluster.await_primary();
    let new = cluster.others(old)[0];
    cluster.switchover(new);
    cluster.await_healthy();
}

/// Hooks get a connection string, but libpq's environment variables could redirect them to another server.
#[test]
fn hooks_reach_the_server_that_they_are_told() {
    let variables = [
        ("PGHOST", "/absent"),
        ("PGHOSTADDR", "127.0.0.9"),
        ("PGSERVICE", "absent"),
        ("PGPASSWORD", "wrong"),
        (
            "PATRONI_BOOTSTRAP_POST_BOOTSTRAP",
            "psql -X -v ON_ERROR_STOP=1 -c 'CREATE TABLE made_by_a_hook ()' -d",
        ),
    ];
    let cluster = Cluster::start_with(1, &variables);
    let made = "SELECT count(*) FROM pg_tables WHERE tablename = 'made_by_a_hook'";
    assert_eq!(cluster.nodes[cluster.await_primary()].query(made), "1");
}
