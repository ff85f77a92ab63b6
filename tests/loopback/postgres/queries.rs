//! Connections, the monitoring query, replication commands and crash recovery.

use std::time::Duration;

use howdah_config::env::is_for_libpq;
use howdah_config::superusers::Superusers;
use howdah_core::types::{Lsn, PgVersion, ReplicationState, Timeline};
use howdah_postgres::control::{self, ControlState};
use howdah_postgres::directory::roles;
use howdah_postgres::files::conninfo::Upstream;
use howdah_postgres::files::params::Parameters;
use howdah_postgres::files::validate;
use howdah_postgres::inspection::observe::{Observer, SampleOptions};
use howdah_postgres::process::{Process, reload};
use howdah_postgres::server::single_user;
use howdah_postgres::server::stop::{self, Mode};
use howdah_postgres::sql::Target;
use howdah_postgres::wal::slot_copy::snapshot_name;
use howdah_postgres::{Credentials, Settings, promote};
use rustix::process::Signal;

use crate::cluster::{Cluster, drop_root, eventually};

/// The settings for reaching the server over TCP, where it asks for a password.
fn over_tcp(cluster: &Cluster) -> Settings {
    Settings {
        use_unix_socket: false,
        ..cluster.settings.clone()
    }
}

/// Finds libpq's environment variables by searching the library's binary for their names.
#[test]
fn every_variable_of_libpq_is_known() {
    let places = ["/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu"];
    let mut libraries = places.map(|place| std::fs::read(format!("{place}/libpq.so.5")));
    let library = libraries.iter_mut().find_map(|read| read.as_ref().ok());
    let texts = library.unwrap().split(|byte| *byte == 0);
    let names: Vec<&str> = texts
        .filter_map(|text| std::str::from_utf8(text).ok())
        .filter(|text| text.len() > 3 && text.starts_with("PG") && !text.starts_with("PGRES_"))
        .filter(|text| text.chars().all(|c| c.is_ascii_uppercase() || c == '_'))
        .collect();
    assert!(names.contains(&"PGPASSWORD"), "{names:?}");
    for name in names {
        assert!(is_for_libpq(name.as_ref()), "{name}");
    }
}

/// The superusers read directly from the file of `pg_authid` must match what the server reports.
#[tokio::test]
async fn data_tell_who_their_superusers_are() {
    drop_root();
    let cluster = Cluster::create();
    let names = || {
        let stored = cluster.psql(
            "SELECT rolname, rolpassword FROM pg_authid WHERE rolsuper AND rolcanlogin ORDER BY oid <> 10, ctid",
        );
        let rows = stored.lines().map(|line| {
            let (name, password) = line.split_once('|').unwrap();
            (
                name.to_owned(),
                (!password.is_empty()).then(|| password.into()),
            )
        });
        Superusers::new(rows.collect())
    };
    cluster.start().await;
    for change in [
        "CREATE ROLE other SUPERUSER LOGIN PASSWORD 'x'; CREATE ROLE asleep SUPERUSER; CREATE ROLE plain LOGIN",
        "SET password_encryption = 'md5'; CREATE ROLE old SUPERUSER LOGIN PASSWORD 'x'",
        "SET SESSION AUTHORIZATION other; ALTER ROLE postgres RENAME TO admin; CREATE ROLE postgres SUPERUSER LOGIN",
        "BEGIN; ALTER ROLE admin RENAME TO nobody; ROLLBACK",
        "VACUUM FULL pg_authid",
    ] {
        cluster.psql(change);
        let wanted = names();
        assert!(wanted.is_some());
        cluster.psql("CHECKPOINT");
        assert_eq!(
            roles::superusers(&cluster.settings.data_dir),
            wanted,
            "{change}"
        );
    }
}

/// The leader dies just after its promotion, before the standby is observed again. The standby may have confirmed commits on the new timeline.
#[tokio::test]
async fn a_standby_knows_the_timeline_that_it_received_last() {
    drop_root();
    let first = Cluster::create();
    first.start().await;
    let second = Cluster::standby_of(&first);
    let leader = second.start().await;
    let third = Cluster::standby_of(&first);
    third.configure(&format!("primary_conninfo = '{}'\n", second.conninfo()));
    third.start().await;
    let mut observer = Observer::new();
    eventually("it streams", async || {
        let sample = observer
            .observe(&third.settings, SampleOptions::default())
            .await;
        sample.unwrap().replication_state() == Some(ReplicationState::Streaming)
    })
    .await;

    promote::promote(&second.settings, &leader).await.unwrap();
    promote::finished(&second.settings, &leader).await;
    second.psql("create table brief()");
    eventually("it has what was written", async || {
        third.psql("select count(*) from pg_class where relname = 'brief'") == "1"
    })
    .await;
    leader.signal(Signal::KILL).unwrap();
    stop::kill_leftovers(&second.settings).await;
    eventually("it receives nothing", async || {
        let sample = observer
            .observe(&third.settings, SampleOptions::default())
            .await;
        let sample = sample.unwrap();
        let alone = sample.replication_state() != Some(ReplicationState::Streaming);
        if alone {
            assert_eq!(sample.timeline(), Some(Timeline(2)));
        }
        alone
    })
    .await;
}

#[tokio::test]
async fn a_primary_and_its_standby_are_observed() {
    drop_root();
    let primary = Cluster::create();
    primary.start().await;
    primary.psql("select pg_create_physical_replication_slot('standby')");
    let standby = Cluster::standby_of(&primary);
    let conninfo = format!("{} application_name=standby", primary.conninfo());
    standby.configure(&format!(
        "primary_conninfo = '{conninfo}'\nprimary_slot_name = 'standby'\n"
    ));
    standby.start().await;
    let (mut here, mut there) = (Observer::new(), Observer::new());
    let wants = SampleOptions {
        slots: true,
        ..SampleOptions::default()
    };
    eventually("the standby streams", async || {
        let sample = there.observe(&standby.settings, wants).await.unwrap();
        sample.replication_state() == Some(ReplicationState::Streaming)
            && sample.timeline() == Some(Timeline(1))
    })
    .await;

    let sample = here.observe(&primary.settings, wants).await.unwrap();
    assert!(!sample.in_recovery && sample.flushed > Lsn::ZERO);
    assert_eq!(
        (sample.timeline(), sample.checkpoint_timeline),
        (Some(Timeline(1)), Some(Timeline(1)))
    );
    assert_eq!(sample.walsenders.len(), 1);
    let sender = &sample.walsenders[0];
    assert_eq!(sender.shown.application_name.as_deref(), Some("standby"));
    assert_eq!(sender.shown.state.as_deref(), Some("streaming"));
    let slots = sample.slots.as_ref().unwrap();
    assert!(
        slots.len() == 1 && slots[0].physical && slots[0].active,
        "{slots:?}"
    );
    assert!(sample.status().is_writable());

    let sample = there.observe(&standby.settings, wants).await.unwrap();
    assert!(
        sample.in_recovery
            && sample.received_effectively() > Lsn::ZERO
            && sample.replayed > Lsn::ZERO
    );
    let receiver = sample.receiver.unwrap();
    assert_eq!(receiver.slot_name.as_deref(), Some("standby"));
    assert!(receiver.conninfo.contains("application_name=standby"));
}

/// Every `GET /patroni` waits for this query, so planning it each time would slow the endpoint down.
#[tokio::test]
async fn the_monitoring_query_is_planned_once_on_each_connection() {
    drop_root();
    let cluster = Cluster::create();
    cluster.start().await;
    let mut observer = Observer::new();
    for _ in 0..3 {
        let sample = observer
            .observe(&cluster.settings, SampleOptions::default())
            .await;
        assert!(!sample.unwrap().in_recovery);
    }
    let session = observer.session().unwrap();
    let counted = session.simple(
        "select count(*) from pg_prepared_statements where statement like '%pg_stat_replication%'",
    );
    assert_eq!(counted.await.unwrap(), [[Some("1".to_owned())]]);
}

/// PostgreSQL 19 prints an LSN with leading zeros, but still names the snapshot file without them.
#[tokio::test]
async fn a_slots_snapshot_is_named_by_the_number_of_its_position() {
    drop_root();
    let cluster = Cluster::create();
    cluster.start().await;
    let mut observer = Observer::new();
    let sample = observer
        .observe(&cluster.settings, SampleOptions::default())
        .await;
    assert!(sample.is_ok());
    for (position, name) in [
        ("0/30026F8", "0-30026F8"),
        ("0/030026F8", "0-30026F8"),
        ("1A/00000000", "1A-0"),
        ("0/0", "0-0"),
    ] {
        let statement = format!("select {}", snapshot_name(&format!("'{position}'")));
        let found = observer.session().unwrap().simple(&statement).await;
        assert_eq!(found.unwrap(), [[Some(name.to_owned())]], "{position}");
    }
}

#[tokio::test]
async fn a_restart_costs_the_observer_one_connection() {
    drop_root();
    let cluster = Cluster::create();
    let first = cluster.start().await;
    let settings = over_tcp(&cluster);
    let mut observer = Observer::new();
    let before = observer
        .observe(&settings, SampleOptions::default())
        .await
        .unwrap();
    stop::stop(&cluster.settings, &first, Mode::Fast, None, &mut ())
        .await
        .unwrap();
    let error = observer
        .observe(&settings, SampleOptions::default())
        .await
        .unwrap_err();
    assert!(error.is_connection(), "{error}");
    cluster.start().await;
    let after = observer
        .observe(&settings, SampleOptions::default())
        .await
        .unwrap();
    assert!(after.postmaster_start_time > before.postmaster_start_time);
    assert_eq!(
        cluster.psql(
            "select count(*) from pg_stat_activity where application_name = 'Patroni heartbeat'"
        ),
        "1"
    );
}

#[tokio::test]
async fn a_server_that_does_not_answer_costs_a_bounded_time() {
    drop_root();
    let cluster = Cluster::create();
    let postmaster = cluster.start().await;
    let mut observer = Observer::new();
    observer
        .observe(&cluster.settings, SampleOptions::default())
        .await
        .unwrap();
    for child in postmaster.children() {
        child.signal(Signal::STOP).unwrap();
    }
    let asked = tokio::time::timeout(
        Duration::from_secs(10),
        observer.observe(&cluster.settings, SampleOptions::default()),
    );
    assert!(asked.await.expect("within its limits").is_err());
}

#[tokio::test]
async fn replication_commands_and_timeline_history() {
    drop_root();
    let primary = Cluster::create();
    primary.start().await;
    let standby = Cluster::standby_of(&primary);
    let new = standby.start().await;
    promote::promote(&standby.settings, &new).await.unwrap();
    promote::finished(&standby.settings, &new).await;

    let session = Target::local_replication(&standby.settings)
        .connect()
        .await
        .unwrap();
    let system = session.identify_system().await.unwrap();
    let control = control::read(&primary.settings).await.unwrap();
    assert_eq!(
        (&system.system_id, system.timeline),
        (&control.system_id, Timeline(2))
    );
    let history = session.timeline_history(Timeline(2)).await.unwrap();
    assert_eq!(history.len(), 1);
    assert!(
        history[0].timeline == Timeline(1) && history[0].switch_point <= system.position,
        "{history:?}"
    );
    // Timeline 1 has no history file. Asking the server for it would cause an error, which the server would log.
    let first = session.timeline_history(Timeline(1)).await.unwrap();
    assert!(first.is_empty());
    let error = session.timeline_history(Timeline(7)).await.unwrap_err();
    assert_eq!(error.code(), Some("58P01"), "{error}");
}

#[tokio::test]
async fn only_a_writable_server_will_do() {
    drop_root();
    let primary = Cluster::create();
    primary.start().await;
    let standby = Cluster::standby_of(&primary);
    standby.start().await;
    let upstream = Upstream {
        host: "127.0.0.1,127.0.0.1".to_owned(),
        port: format!("{},{}", standby.settings.port, primary.settings.port),
        dbname: None,
    };
    let target = Target::remote(&upstream, "postgres", &primary.settings.superuser);
    assert!(
        target
            .connect()
            .await
            .unwrap()
            .is_in_recovery()
            .await
            .unwrap()
    );
    assert!(
        !target
            .writable()
            .connect()
            .await
            .unwrap()
            .is_in_recovery()
            .await
            .unwrap()
    );

    let wrong = Credentials {
        password: Some("wrong".into()),
        ..primary.settings.superuser.clone()
    };
    let error = Target::remote(&upstream, "postgres", &wrong)
        .connect()
        .await
        .err()
        .unwrap();
    assert_eq!(error.code(), Some("28P01"), "{error}");
}

/// A database's owner can apply these settings to every session in it. A superuser can also apply them to a role or the whole server.
#[tokio::test]
async fn what_is_set_for_a_database_does_not_reach_our_sessions() {
    drop_root();
    let primary = Cluster::create();
    primary.configure("shared_preload_libraries = 'pg_stat_statements'\n");
    primary.start().await;
    primary.psql("CREATE ROLE owner LOGIN PASSWORD 'his'; CREATE SCHEMA his");
    let standby = Cluster::standby_of(&primary);
    standby.start().await;
    let settings = [
        "search_path = his, pg_catalog",
        "role = owner",
        "default_transaction_read_only = on",
        "default_transaction_isolation = serializable",
        "default_transaction_deferrable = on",
        "statement_timeout = 1",
        "lock_timeout = 1",
        "idle_session_timeout = 1000",
        "session_replication_role = replica",
        "client_encoding = latin1",
        "standard_conforming_strings = off",
        "quote_all_identifiers = on",
        "local_preload_libraries = nothing",
    ];
    let settings = settings.map(|setting| format!("ALTER DATABASE postgres SET {setting};"));
    let end = primary.psql(&format!(
        "{} SELECT pg_current_wal_insert_lsn()",
        settings.concat()
    ));

    let session = Target::local(&primary.settings)
        .writable()
        .connect()
        .await
        .unwrap();
    let asked = "SELECT current_user, name, setting FROM pg_settings WHERE name IN ('search_path', 'transaction_isolation', \
                 'idle_session_timeout', 'session_replication_role', 'client_encoding', 'pg_stat_statements.track') ORDER BY name";
    let rows = session.simple(asked).await.unwrap();
    let rows: Vec<String> = rows
        .into_iter()
        .map(|row| row.into_iter().flatten().collect::<Vec<_>>().join(" "))
        .collect();
    assert_eq!(
        rows,
        [
            "postgres client_encoding UTF8",
            "postgres idle_session_timeout 0",
            "postgres pg_stat_statements.track none",
            "postgres search_path pg_catalog",
            "postgres session_replication_role origin",
            "postgres transaction_isolation read committed",
        ]
    );
    session.execute("CREATE TABLE his.t (i int)").await.unwrap();

    // A standby rejects serializable transactions, so the observer fails unless it overrides that default.
    let mut observer = Observer::new();
    eventually("the standby has the settings", async || {
        let sample = observer
            .observe(&standby.settings, SampleOptions::default())
            .await;
        sample.unwrap().replayed >= end.parse().unwrap()
    })
    .await;
    let fresh = Observer::new()
        .observe(&standby.settings, SampleOptions::default())
        .await;
    assert!(fresh.unwrap().in_recovery);

    // The user for `pg_rewind` is not a superuser, so it may not override every setting. It must still be able to connect.
    let ordinary = Credentials {
        username: Some("owner".to_owned()),
        password: Some("his".into()),
        ..Credentials::default()
    };
    let there = Upstream {
        host: "127.0.0.1".to_owned(),
        port: primary.settings.port.to_string(),
        dbname: None,
    };
    let session = Target::remote(&there, "postgres", &ordinary)
        .writable()
        .connect()
        .await
        .unwrap();
    assert!(!session.is_in_recovery().await.unwrap());
}

/// Tests the `sslmode` values against a certificate that was issued for another host name.
#[tokio::test]
async fn certificates_are_checked_as_libpq_does() {
    drop_root();
    let cluster = Cluster::create();
    let authority_key = rcgen::KeyPair::generate().unwrap();
    let mut authority = rcgen::CertificateParams::new(Vec::new()).unwrap();
    authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let authority_certificate = authority.self_signed(&authority_key).unwrap();
    let issuer = rcgen::Issuer::new(authority, authority_key);
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = rcgen::CertificateParams::new(vec!["db.example".to_owned()])
        .unwrap()
        .signed_by(&key, &issuer)
        .unwrap();
    let other_authority = rcgen::generate_simple_self_signed(vec!["other".to_owned()]).unwrap();
    let file = |name: &str, text: String| {
        use std::os::unix::fs::PermissionsExt;
        let path = cluster.settings.data_dir.join(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        path.display().to_string()
    };
    file("server.crt", certificate.pem());
    file("server.key", key.serialize_pem());
    let root = file("root.crt", authority_certificate.pem());
    let other = file("other.crt", other_authority.cert.pem());
    cluster.configure("ssl = on\n");
    cluster.start().await;

    let connect = async |mode: &str, root: Option<&String>| {
        let mut settings = over_tcp(&cluster);
        settings.superuser.sslmode = Some(mode.to_owned());
        settings.superuser.sslrootcert = root.cloned();
        let session = Target::local(&settings)
            .connect()
            .await
            .map_err(|error| error.to_string())?;
        let rows = session
            .simple("select ssl from pg_stat_ssl where pid = pg_backend_pid()")
            .await
            .unwrap();
        Ok::<_, String>(rows[0][0].clone())
    };
    let encrypted = Ok(Some("t".to_owned()));
    assert_eq!(connect("disable", None).await, Ok(Some("f".to_owned())));
    assert_eq!(connect("prefer", None).await, encrypted);
    assert_eq!(connect("require", None).await, encrypted);
    assert_eq!(connect("verify-ca", Some(&root)).await, encrypted);
    assert!(
        connect("verify-full", Some(&root)).await.is_err(),
        "another name"
    );
    assert!(
        connect("verify-ca", Some(&other)).await.is_err(),
        "another authority"
    );
    assert!(
        connect("verify-ca", None).await.is_err(),
        "nothing to check against"
    );

    let mut replication = over_tcp(&cluster);
    replication.replication.sslmode = Some("require".to_owned());
    let session = Target::local_replication(&replication).connect().await;
    // The default `pg_hba.conf` allows replication over TCP with a password.
    assert_eq!(
        session.unwrap().identify_system().await.unwrap().timeline,
        Timeline(1)
    );
}

/// A transaction that writes WAL and touches no table.
const COMMIT: &str = "select pg_logical_emit_message(true, 'a', 'commit')";

/// Starts a psql client that runs one statement, without a timeout.
fn client_of(cluster: &Cluster, statement: &str) -> tokio::process::Child {
    tokio::process::Command::new(cluster.settings.program("psql"))
        .args([
            "-d",
            &format!("{} dbname=postgres", cluster.conninfo()),
            "-c",
            statement,
        ])
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}

/// Whether a commit is acknowledged within two seconds.
async fn commits(cluster: &Cluster) -> bool {
    let commit = client_of(cluster, COMMIT).wait_with_output();
    let done = tokio::time::timeout(Duration::from_secs(2), commit).await;
    done.is_ok_and(|output| output.unwrap().status.success())
}

/// Commits wait for a first synchronous standby only once the checkpointer has reloaded the setting. The core relies on this before it publishes that
/// standby.
#[tokio::test]
async fn commits_wait_for_nobody_new_until_the_checkpointer_rests() {
    drop_root();
    let cluster = Cluster::create();
    let postmaster = cluster.start().await;
    let is_checkpointer = |child: &Process| {
        child
            .command_line()
            .is_some_and(|title| title.contains("checkpointer"))
    };
    let children = postmaster.children();
    let checkpointer = children.iter().find(|it| is_checkpointer(it)).unwrap();
    let mut observer = Observer::new();
    let wants = SampleOptions {
        checkpointer: true,
        ..SampleOptions::default()
    };
    let mut look = async || observer.observe(&cluster.settings, wants).await.unwrap();
    eventually("it rests", async || !look().await.checkpointing).await;

    // Resume the checkpointer in short bursts, until it is frozen in the middle of a checkpoint and holds no lock that commits need.
    cluster.psql("create table t(i int); insert into t select generate_series(1, 1000000)");
    checkpointer.signal(Signal::STOP).unwrap();
    let mut checkpoint = client_of(&cluster, "checkpoint");
    eventually("a checkpoint is asked for", async || {
        cluster.psql("select count(*) from pg_stat_activity where query = 'checkpoint'") == "1"
    })
    .await;
    eventually("it is at work", async || {
        checkpointer.signal(Signal::CONT).unwrap();
        tokio::time::sleep(Duration::from_micros(100)).await;
        checkpointer.signal(Signal::STOP).unwrap();
        look().await.checkpointing && commits(&cluster).await
    })
    .await;

    cluster.configure("synchronous_standby_names = 'nobody'\n");
    assert!(reload(&postmaster).unwrap());
    eventually("sessions have the new value", async || {
        look().await.synchronous_standby_names == "nobody"
    })
    .await;
    assert!(commits(&cluster).await, "it waits for somebody");
    assert!(look().await.checkpointing);

    checkpointer.signal(Signal::CONT).unwrap();
    eventually("it rests again", async || !look().await.checkpointing).await;
    assert!(checkpoint.wait().await.unwrap().success());
    let _waiting = client_of(&cluster, COMMIT);
    eventually("a commit waits", async || {
        cluster.psql("select count(*) from pg_stat_activity where wait_event = 'SyncRep'") != "0"
    })
    .await;
}

#[tokio::test]
async fn clients_are_terminated_and_the_observer_stays() {
    drop_root();
    let cluster = Cluster::create();
    cluster.start().await;
    let mut client = client_of(&cluster, "select pg_sleep(600)");
    eventually("the client is busy", async || {
        cluster.psql("select count(*) from pg_stat_activity where query = 'select pg_sleep(600)'")
            == "1"
    })
    .await;
    let mut observer = Observer::new();
    observer
        .observe(&cluster.settings, SampleOptions::default())
        .await
        .unwrap();
    let session = observer.session().unwrap();
    assert!(session.terminate_clients().await.unwrap() >= 1);
    assert!(!client.wait().await.unwrap().success());
    assert!(!session.is_in_recovery().await.unwrap());
    session.checkpoint(PgVersion(150_000)).await.unwrap();
}

#[tokio::test]
async fn crash_recovery_without_a_postmaster() {
    drop_root();
    let cluster = Cluster::create();
    let postmaster = cluster.start().await;
    cluster.psql("create table t(i int); insert into t values (1)");
    stop::stop(
        &cluster.settings,
        &postmaster,
        Mode::Immediate,
        None,
        &mut (),
    )
    .await
    .unwrap();
    assert_eq!(
        control::read(&cluster.settings).await.unwrap().state,
        ControlState::InProduction
    );
    // After a container is killed and restarted, one of the agent's threads may well have the previous postmaster's process id.
    let (tell, told) = std::sync::mpsc::channel();
    let (_lives, ends) = std::sync::mpsc::channel::<()>();
    std::thread::spawn(move || {
        tell.send(rustix::thread::gettid()).unwrap();
        ends.recv()
    });
    let thread = told.recv().unwrap().as_raw_nonzero();
    let data_dir = &cluster.settings.data_dir;
    let lock = format!("{thread}\n{}\n", data_dir.display());
    std::fs::write(data_dir.join("postmaster.pid"), lock).unwrap();
    single_user::recover(&cluster.settings, std::future::pending())
        .await
        .unwrap();
    assert_eq!(
        control::read(&cluster.settings).await.unwrap().state,
        ControlState::ShutDown
    );
    cluster.start().await;
    assert_eq!(cluster.psql("select count(*) from t"), "1");
}

#[tokio::test]
async fn crash_recovery_has_room_for_the_origins_that_the_data_holds() {
    drop_root();
    let cluster = Cluster::create();
    let postmaster = cluster.start().await;
    cluster.psql("select pg_replication_origin_create(it) from unnest('{a,b}'::text[]) it");
    cluster.psql("select pg_replication_origin_advance(roname, '0/1') from pg_replication_origin");
    cluster.psql("checkpoint");
    cluster.psql("alter system set max_replication_slots = 1");
    let settings = &cluster.settings;
    let stopped = stop::stop(settings, &postmaster, Mode::Immediate, None, &mut ()).await;
    stopped.unwrap();
    single_user::recover(settings, std::future::pending())
        .await
        .unwrap();
}

#[tokio::test]
async fn the_program_says_which_settings_it_refuses_without_a_server() {
    drop_root();
    let nowhere = Cluster::create();
    let refused = async |settings: &[(&str, &str)]| {
        let settings: Parameters = settings.iter().copied().collect();
        validate::refused(&nowhere.settings, &settings)
            .await
            .unwrap()
    };
    let good = [
        ("work_mem", "64MB"),
        ("log_line_prefix", "it's \\ 'quoted' %m"),
        ("my_extension.key", "anything"),
        ("TimeZone", "Europe/Berlin"),
        // These would silence the program's messages, or change their form.
        ("log_min_messages", "panic"),
        ("log_error_verbosity", "verbose"),
        ("log_parser_stats", "on"),
    ];
    assert!(refused(&good).await.is_empty());
    let mut mixed = good.to_vec();
    mixed.extend([
        // The message about this one does not name it.
        ("default_with_oids", "on"),
        ("include_if_exists", "other.conf"),
        // This one is rejected only together with `log_parser_stats`.
        ("log_statement_stats", "on"),
        ("log_timezone", "Europe/Berln"),
        ("max_connections", "300000"),
        ("no_such_setting", "1"),
        ("recovery_min_apply_delay", "5 minuts"),
    ]);
    let refused = refused(&mixed).await;
    let names: Vec<&str> = refused.keys().map(String::as_str).collect();
    assert_eq!(
        names,
        [
            "default_with_oids",
            "include_if_exists",
            "log_statement_stats",
            "log_timezone",
            "max_connections",
            "no_such_setting",
            "recovery_min_apply_delay"
        ]
    );
    assert_eq!(
        refused["log_timezone"].why,
        "invalid value for parameter \"log_timezone\": \"Europe/Berln\""
    );
}

#[tokio::test]
async fn a_lock_on_a_catalog_neither_hides_the_server_nor_uses_up_its_connections() {
    drop_root();
    let cluster = Cluster::create();
    cluster.start().await;
    let target = || Target::local(&cluster.settings);
    let holder = target().connect().await.unwrap();
    let witness = target().database("template1").connect().await.unwrap();
    holder.simple("BEGIN; LOCK pg_class").await.unwrap();
    let mut observer = Observer::new();
    for _ in 0..3 {
        observer
            .observe(&cluster.settings, SampleOptions::default())
            .await
            .unwrap();
        assert!(observer.session().is_none());
        let impatient = target().connect_limit(std::time::Duration::from_millis(600));
        assert!(impatient.connect().await.is_err());
    }
    let waiting = witness
        .simple("SELECT count(*) FROM pg_locks WHERE NOT granted")
        .await;
    assert_eq!(waiting.unwrap(), [[Some("1".to_owned())]]);
    drop(holder);
    eventually("the observer keeps its session again", async || {
        let sample = observer
            .observe(&cluster.settings, SampleOptions::default())
            .await;
        sample.is_ok() && observer.session().is_some()
    })
    .await;
}

#[tokio::test]
async fn the_files_show_a_logical_slot_and_the_catalogs_a_closed_database() {
    use howdah_postgres::wal::logical_slot_files;
    drop_root();
    let mut cluster = Cluster::create();
    cluster.arguments.push("--wal_level=logical".to_owned());
    cluster.start().await;
    cluster.psql("SELECT pg_create_physical_replication_slot('a_standby', true)");
    assert_eq!(logical_slot_files::first(&cluster.settings.data_dir), None);
    cluster.psql("SELECT pg_create_logical_replication_slot('feed', 'pgoutput')");
    assert_eq!(
        logical_slot_files::first(&cluster.settings.data_dir).as_deref(),
        Some("feed")
    );

    cluster.psql("CREATE DATABASE closed ALLOW_CONNECTIONS false");
    let session = Target::local(&cluster.settings).connect().await.unwrap();
    let hazards = howdah_postgres::inspection::hazards::query(&session, &[])
        .await
        .unwrap();
    assert_eq!(
        (hazards.closed_databases, hazards.aged_databases),
        (vec!["closed".to_owned()], vec![])
    );
}

#[tokio::test]
async fn a_server_that_may_be_slow_gets_more_time_for_a_statement() {
    drop_root();
    let cluster = Cluster::create();
    cluster.start().await;
    let slow = Settings {
        answer_timeout: Some(Duration::from_secs(120)),
        ..cluster.settings.clone()
    };
    for (settings, is_answered) in [(&cluster.settings, false), (&slow, true)] {
        let session = Target::local(settings).connect().await.unwrap();
        let slept = session.execute("SELECT pg_sleep(3.5)").await;
        assert_eq!(slept.is_ok(), is_answered, "{slept:?}");
    }
}
