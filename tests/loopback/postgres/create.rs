//! Tests configuration, initdb, clone and rewind: creating a cluster, adding replicas, and rejoining a diverged node.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use howdah_core::slots::{self, DesiredSlot, PlanInputs, SlotAction};
use howdah_core::types::{PgVersion, SystemId};
use howdah_postgres::comparison::{self, Relation, Server};
use howdah_postgres::creation::bootstrap;
use howdah_postgres::creation::clone::{self, CloneError, CloneRequest, Method, Progress, Source};
use howdah_postgres::directory::{self, Contents, Removal};
use howdah_postgres::files::conninfo::{Conninfo, PrimaryConninfo, Upstream, primary_conninfo};
use howdah_postgres::files::params::{
    self, FollowInputs, Parameters, ServerInputs, SynchronousNames, follow_settings,
    server_settings,
};
use howdah_postgres::files::write::{self, DesiredFiles, Recovery};
use howdah_postgres::files::{changes, introspect, render};
use howdah_postgres::process::start::{self, Output};
use howdah_postgres::process::{self, Postmaster};
use howdah_postgres::protocol::ready::{self, Readiness};
use howdah_postgres::rewind::{self, RewindRequest};
use howdah_postgres::server::stop::{self, Mode};
use howdah_postgres::sql::{SqlError, Target};
use howdah_postgres::wal::slots::{carry_out, read};
use howdah_postgres::{Credentials, Settings, control};
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};

use crate::cluster::{Cluster, drop_root, eventually};

fn user(name: &str, password: &str) -> Credentials {
    Credentials {
        username: Some(name.to_owned()),
        password: Some(password.into()),
        ..Credentials::default()
    }
}

/// A password with every ASCII character but NUL. It includes the line break, which a password file cannot hold.
fn every_character() -> String {
    (1..128_u8).map(char::from).collect()
}

/// A node without a data directory. Its users have passwords, and it connects over TCP.
fn empty_node() -> Cluster {
    let mut node = Cluster::empty();
    node.settings.superuser = user("postgres", "super:\\ secret");
    let replication = every_character().replace('\n', "");
    node.settings.replication = user("replicator", &replication);
    node.settings.rewind = Some(user("rewinder", &every_character()));
    node.settings.use_unix_socket = false;
    node
}

fn major(node: &Cluster) -> PgVersion {
    directory::major_version(&node.settings.data_dir).unwrap()
}

/// Writes the configuration files for a start, and returns the postmaster's arguments.
fn configure(node: &Cluster, follow: Option<&Cluster>) -> Vec<String> {
    let settings = &node.settings;
    let version = major(node);
    let sockets = settings.unix_socket_directories.as_ref().unwrap()[0].clone();
    let configured: Parameters = [
        ("unix_socket_directories", sockets.as_str()),
        ("fsync", "off"),
        ("max_connections", "30"),
        ("log_line_prefix", "it's \\ %p "),
    ]
    .into_iter()
    .collect();
    let server = server_settings(&ServerInputs {
        configured: &configured,
        listen_addresses: "127.0.0.1",
        port: settings.port,
        cluster_name: "demo",
        version,
        synchronous_names: SynchronousNames::Configured,
        control: follow.map(|_| control::read_file(&settings.data_dir).unwrap().limits),
        without_hot_standby: false,
        force_feedback: false,
        own_slot: "",
        citus_local_host: None,
    });
    assert_eq!(server.problems, []);
    let (mut passwords, mut recovery) = (None, Recovery::Removed);
    if let Some(primary) = follow {
        let (conninfo, lines) = primary_conninfo(
            &upstream(primary),
            &PrimaryConninfo {
                credentials: &settings.replication,
                application_name: "node-2",
                database: "postgres",
                krbsrvname: None,
                passfile: settings.pgpass.to_str().unwrap(),
                version,
                read_write: false,
            },
        );
        passwords = lines;
        let recovered = follow_settings(&FollowInputs {
            major: version,
            recovery_conf: &Parameters::new(),
            configured: &configured,
            standby_cluster: None,
            primary_conninfo: Some(&conninfo.to_string()),
            primary_slot_name: Some("node_2"),
        });
        recovery = Recovery::Set(recovered);
    }
    let wanted = DesiredFiles {
        inherited: Default::default(),
        major: version,
        parameters: server.parameters,
        custom_conf: None,
        hba: Some(vec![
            "local all all trust".into(),
            "host all all 127.0.0.1/32 scram-sha-256".into(),
            "host replication replicator 127.0.0.1/32 scram-sha-256".into(),
        ]),
        ident: Some(vec!["m a b".into()]),
        hosts: None,
        recovery,
        passwords,
        keep_auto_conf: false,
        bootstrap_hba: None,
    };
    write::write(settings, &wanted).unwrap();
    server
        .command_line
        .iter()
        .map(|(name, value)| format!("--{name}={value}"))
        .collect()
}

/// Like `configure`, but for the recovery of a custom bootstrap.
fn configure_for_bootstrap(node: &Cluster, recovery_conf: &Parameters) -> Vec<String> {
    let settings = &node.settings;
    let version = major(node);
    let sockets = settings.unix_socket_directories.as_ref().unwrap()[0].clone();
    let configured: Parameters = [
        ("unix_socket_directories", sockets.as_str()),
        ("fsync", "off"),
    ]
    .into_iter()
    .collect();
    let server = server_settings(&ServerInputs {
        configured: &configured,
        listen_addresses: "127.0.0.1",
        port: settings.port,
        cluster_name: "demo",
        version,
        synchronous_names: SynchronousNames::Configured,
        control: None,
        without_hot_standby: true,
        force_feedback: false,
        own_slot: "",
        citus_local_host: None,
    });
    let local = "127.0.0.1".parse().unwrap();
    let wanted = DesiredFiles {
        inherited: Default::default(),
        major: version,
        parameters: server.parameters,
        custom_conf: None,
        hba: None,
        ident: None,
        hosts: None,
        recovery: Recovery::Set(params::bootstrap_recovery_settings(recovery_conf, version)),
        passwords: None,
        keep_auto_conf: false,
        bootstrap_hba: Some(render::bootstrap_hba(
            "replicator",
            Some("postgres"),
            &[local],
        )),
    };
    write::write(settings, &wanted).unwrap();
    server
        .command_line
        .iter()
        .map(|(name, value)| format!("--{name}={value}"))
        .collect()
}

fn upstream(node: &Cluster) -> Upstream {
    Upstream::from_url(&format!(
        "postgres://127.0.0.1:{}/postgres",
        node.settings.port
    ))
    .unwrap()
}

async fn start(settings: &Settings, arguments: &[String]) -> Postmaster {
    let postmaster = start::start(settings, arguments, Output::StandardError).unwrap();
    let ready =
        tokio::time::timeout(Duration::from_secs(30), ready::wait(settings, &postmaster)).await;
    assert_eq!(ready, Ok(Readiness::Accepting));
    postmaster
}

async fn halt(node: &Cluster, postmaster: &Postmaster) {
    stop::stop(
        &node.settings,
        postmaster,
        Mode::Fast,
        Some(Duration::from_secs(30)),
        &mut (),
    )
    .await
    .unwrap();
}

async fn client(node: &Cluster) -> tokio_postgres::Client {
    let mut config = tokio_postgres::Config::new();
    config
        .host("127.0.0.1")
        .port(node.settings.port)
        .user("postgres")
        .password("super:\\ secret")
        .dbname("postgres");
    let (client, connection) = config.connect(tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

/// Initializes and starts a primary, and creates its users.
async fn primary() -> (Cluster, Postmaster) {
    let node = empty_node();
    bootstrap::initdb(
        &node.settings,
        &json!([{"encoding": "UTF8"}, "no-locale"]),
        &["--no-sync".to_owned()],
    )
    .await
    .unwrap();
    assert!(matches!(
        directory::contents(&node.settings.data_dir).unwrap(),
        Contents::Incomplete(_)
    ));
    let arguments = configure(&node, None);
    let postmaster = start(&node.settings, &arguments).await;
    bootstrap::create_users(&client(&node).await, &node.settings, major(&node))
        .await
        .unwrap();
    directory::mark_complete(&node.settings.data_dir).unwrap();
    write::back_up(&node.settings, &Parameters::new(), false).unwrap();
    (node, postmaster)
}

fn source(of: &Cluster, settings: &Settings) -> Source {
    let upstream = upstream(of);
    let user = settings.replication.username.as_deref().unwrap();
    let password = settings.replication.password.as_ref().unwrap().expose();
    Source {
        conninfo: Conninfo::new(&upstream, &settings.replication, "postgres", major(of)),
        passwords: Some(render::pgpass(&upstream.host, &upstream.port, user, password).into()),
        version: major(of),
        sql: Some(Target::remote(&upstream, "postgres", &settings.superuser)),
    }
}

async fn clone_of(
    primary: &Cluster,
    node: &Cluster,
    methods: &[Method],
    replace: Option<Removal>,
) -> Result<String, CloneError> {
    clone_for(None, primary, node, methods, replace).await
}

/// Like `clone_of`, but the copy must have this system identifier.
async fn clone_for(
    system_id: Option<&SystemId>,
    primary: &Cluster,
    node: &Cluster,
    methods: &[Method],
    replace: Option<Removal>,
) -> Result<String, CloneError> {
    let source = source(primary, &node.settings);
    let progress = Progress::default();
    let request = CloneRequest {
        settings: &node.settings,
        scope: "demo",
        methods,
        source: Some(&source),
        replace,
        keep_replaced: Some(u64::MAX),
        forgets_archive: false,
        membership: None,
        only_if_kept: false,
        system_id,
        progress: &progress,
    };
    let done = clone::clone(&request).await;
    if done.is_ok() {
        let (bytes, total) = progress.bytes();
        assert!(bytes > 1_000_000 && bytes == total, "{bytes} of {total}");
    }
    done
}

/// The statement's only value, as text.
async fn value(client: &tokio_postgres::Client, statement: &str) -> String {
    client.query_one(statement, &[]).await.unwrap().get(0)
}

#[tokio::test]
async fn a_cluster_is_made_with_its_settings_and_users() {
    drop_root();
    let (node, postmaster) = primary().await;
    let client = client(&node).await;
    for (setting, expected) in [
        ("max_connections", "30"),
        ("cluster_name", "demo"),
        ("wal_level", "replica"),
        ("wal_keep_size", "128MB"),
        ("data_checksums", "on"),
        ("log_line_prefix", "it's \\ %p "),
        ("server_encoding", "UTF8"),
    ] {
        assert_eq!(
            value(&client, &format!("SELECT current_setting('{setting}')")).await,
            expected,
            "{setting}"
        );
    }
    let users = "SELECT string_agg(rolname || rolsuper::text || rolreplication::text, ',' ORDER BY rolname) FROM pg_roles WHERE rolcanlogin";
    assert_eq!(
        value(&client, users).await,
        "postgrestruetrue,replicatorfalsetrue,rewinderfalsefalse"
    );
    let allowed = "SELECT has_function_privilege('rewinder', 'pg_read_binary_file(text, bigint, bigint, boolean)', 'execute')::text";
    assert_eq!(value(&client, allowed).await, "true");
    assert_eq!(
        value(&client, "SELECT current_setting('log_statement')").await,
        "none"
    );
    // Create the users again. They already exist, one of them with a different password.
    let mut changed = node.settings.clone();
    changed.replication.password = Some("other".into());
    bootstrap::create_users(&client, &changed, major(&node))
        .await
        .unwrap();
    let leftovers: Vec<PathBuf> = fs::read_dir(node.settings.pgpass.parent().unwrap())
        .unwrap()
        .map(|e| e.unwrap().path())
        .collect();
    assert!(
        !leftovers
            .iter()
            .any(|p| p.to_string_lossy().contains("initdb")),
        "{leftovers:?}"
    );

    let refused = bootstrap::initdb(&node.settings, &json!(null), &[]).await;
    assert!(
        matches!(refused, Err(bootstrap::BootstrapError::NotEmpty { .. })),
        "{refused:?}"
    );
    halt(&node, &postmaster).await;
}

/// The server logs as much as it can, and rejects one of the roles.
#[tokio::test]
async fn no_password_is_in_the_log_or_the_statistics_of_the_server() {
    drop_root();
    let node = Cluster::create();
    node.configure(
        "logging_collector = on\nlog_directory = 'log'\nlog_filename = 'all.log'\nshared_preload_libraries = 'pg_stat_statements'\n\
         log_statement = 'all'\nlog_duration = on\nlog_min_duration_statement = 0\nlog_min_duration_sample = 0\nlog_statement_sample_rate = 1\n\
         log_transaction_sample_rate = 1\nlog_min_error_statement = 'debug5'\nlog_error_verbosity = 'verbose'\n\
         pg_stat_statements.track = 'all'\n",
    );
    node.start().await;
    node.psql("CREATE EXTENSION pg_stat_statements");
    let session = Target::local(&node.settings).connect().await.unwrap();
    let settings = |name: &str| Settings {
        replication: user(name, "hidden"),
        rewind: None,
        superuser: user("postgres", "hidden"),
        ..node.settings.clone()
    };
    let version = major(&node);
    let (allowed, reserved) = (settings("someone"), settings("pg_reserved"));
    for encryption in ["md5", "scram-sha-256"] {
        let set = format!("SET password_encryption = '{encryption}'");
        session.execute(&set).await.unwrap();
        // The first pass creates the roles, and the second alters them.
        for _ in 0..2 {
            let created = bootstrap::create_users(session.client(), &allowed, version);
            created.await.unwrap();
        }
        let refused = bootstrap::create_users(session.client(), &reserved, version);
        let refused = refused.await.unwrap_err();
        assert!(!format!("{refused} {refused:?}").contains("hidden"));
    }
    session.execute("SELECT 'the end'").await.unwrap();
    let read = || fs::read_to_string(node.settings.data_dir.join("log/all.log")).unwrap();
    eventually("the log is written", async || read().contains("the end")).await;
    let log = read();
    assert!(log.contains("pg_reserved\" is reserved"), "{log}");
    let statements = node.psql("SELECT query FROM pg_stat_statements");
    assert!(statements.contains("CREATE EXTENSION"), "{statements}");
    for text in [log, statements] {
        for word in ["hidden", "SCRAM-SHA-256$", "PASSWORD"] {
            let line = text.lines().find(|line| line.contains(word));
            assert_eq!(line, None, "{word}");
        }
    }
    // The password was really set: the server has its verifier, and a login over TCP works.
    let stored = node.psql("SELECT rolpassword FROM pg_authid WHERE rolname = 'someone'");
    assert!(stored.starts_with("SCRAM-SHA-256$"), "{stored}");
    let over_tcp = Settings {
        use_unix_socket: false,
        ..settings("someone")
    };
    let session = Target::local(&over_tcp).connect().await.unwrap();
    assert!(session.refused().is_none());
}

#[tokio::test]
async fn a_changed_setting_is_reloaded_or_waits_for_a_restart() {
    drop_root();
    let (node, postmaster) = primary().await;
    let settings = &node.settings;
    let client = client(&node).await;
    let programs = introspect::programs_version(settings)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        value(&client, "SHOW server_version_num").await,
        programs.0.to_string()
    );
    let known = introspect::known_names(settings).await.unwrap();
    assert!(known.contains("shared_buffers") && known.contains("datestyle") && known.len() > 200);

    let previous: Parameters = [("work_mem", "4MB"), ("wal_buffers", "-1")]
        .into_iter()
        .collect();
    let wanted: Parameters = [
        ("work_mem", "8MB"),
        ("wal_buffers", "-1"),
        ("shared_buffers", "64MB"),
        ("nonsense", "1"),
    ]
    .into_iter()
    .collect();
    let rows = introspect::rows(
        &client,
        &["Work_Mem", "wal_buffers", "shared_buffers", "nonsense"],
    )
    .await
    .unwrap();
    let comparison = changes::compare(&wanted, &previous, &rows);
    let changed: Vec<_> = comparison
        .changes
        .iter()
        .map(|c| (c.name.as_str(), c.old_value.as_str(), c.new_value.as_str()))
        .collect();
    assert_eq!(
        changed,
        [
            ("shared_buffers", "128MB", "64MB"),
            ("work_mem", "4MB", "8MB")
        ]
    );

    let path = settings.config_file();
    let text = fs::read_to_string(&path).unwrap();
    fs::write(
        &path,
        format!("{text}shared_buffers = '64MB'\nwork_mem = '8MB'\n"),
    )
    .unwrap();
    assert!(process::reload(&postmaster).unwrap());
    eventually("the reload took effect", async || {
        value(&client, "SHOW work_mem").await == "8MB"
    })
    .await;
    let pending = introspect::pending_restart(&client, settings)
        .await
        .unwrap();
    assert_eq!(pending, comparison.pending);
    halt(&node, &postmaster).await;
}

#[tokio::test]
async fn the_post_bootstrap_command_connects_with_what_it_is_given() {
    drop_root();
    let (node, postmaster) = primary().await;
    let psql = node.settings.program("psql");
    let command = format!(
        "/bin/sh -c '{} -d \"$0\" -c \"CREATE TABLE made_by_hook ()\"'",
        psql.display()
    );
    bootstrap::post_bootstrap(&node.settings, &command, major(&node))
        .await
        .unwrap();
    assert_eq!(
        value(
            &client(&node).await,
            "SELECT to_regclass('made_by_hook')::text"
        )
        .await,
        "made_by_hook"
    );
    halt(&node, &postmaster).await;
}

/// A custom method takes a backup, and recovery ends at its target by itself. The temporary `trust` rules are removed after the bootstrap.
#[tokio::test]
async fn a_custom_bootstrap_recovers_to_its_target() {
    drop_root();
    let (first, first_postmaster) = primary().await;
    let admin = client(&first).await;
    admin
        .batch_execute("CREATE TABLE kept (i int)")
        .await
        .unwrap();
    let node = empty_node();
    let settings = &node.settings;
    let from = source(&first, settings);
    write::write_passwords(&settings.pgpass, from.passwords.unwrap().expose()).unwrap();
    let command = format!(
        "/bin/sh -c 'PGPASSFILE={} exec {} -D \"${{1#--datadir=}}\" -c fast -d \"{}\" --no-sync'",
        settings.pgpass.display(),
        settings.program("pg_basebackup").display(),
        from.conninfo
    );
    let section = json!({"command": command, "recovery_conf": {}});
    bootstrap::custom(settings, "restore", section.as_object().unwrap(), "demo")
        .await
        .unwrap();
    let contents = directory::contents(&settings.data_dir).unwrap();
    assert_eq!(
        contents,
        Contents::Incomplete(directory::FillMethod::Bootstrap)
    );

    let version = major(&node);
    let recovery_conf: Parameters = [
        ("recovery_target", "immediate"),
        ("recovery_target_action", "promote"),
        ("restore_command", "false"),
    ]
    .into_iter()
    .collect();
    assert!(params::bootstrap_without_hot_standby(
        false,
        Some(&recovery_conf),
        version
    ));
    write::restore(settings, &Parameters::new(), false).unwrap();
    write::remove_trigger_file(settings, &recovery_conf).unwrap();
    let arguments = configure_for_bootstrap(&node, &recovery_conf);
    assert!(
        arguments.contains(&"--hot_standby=off".to_owned()),
        "{arguments:?}"
    );
    let postmaster = start::start(settings, &arguments, Output::StandardError).unwrap();
    // No client can connect until recovery ends. After that, local clients need no password.
    eventually("recovery ended with the backup's content", async || {
        let conninfo = format!(
            "host=127.0.0.1 port={} user=postgres dbname=postgres",
            settings.port
        );
        let mut psql = settings.tool("psql");
        psql.args(["-XAtqw", "-d", &conninfo, "-c"]);
        psql.arg("SELECT pg_is_in_recovery() || (SELECT count(*) FROM kept)::text");
        let output = psql.output().await.unwrap();
        String::from_utf8_lossy(&output.stdout).trim() == "false0"
    })
    .await;
    assert!(!settings.data_dir.join("recovery.signal").exists());

    bootstrap::create_users(&client(&node).await, settings, version)
        .await
        .unwrap();
    configure(&node, None);
    directory::mark_complete(&settings.data_dir).unwrap();
    assert!(process::reload(&postmaster).unwrap());
    eventually("passwords are asked for again", async || {
        let mut config = tokio_postgres::Config::new();
        config
            .host("127.0.0.1")
            .port(settings.port)
            .user("postgres")
            .password("wrong")
            .dbname("postgres");
        config.connect(tokio_postgres::NoTls).await.is_err()
    })
    .await;
    let text = fs::read_to_string(settings.config_file()).unwrap();
    assert!(!text.contains("recovery_target"), "{text}");
    halt(&node, &postmaster).await;
    halt(&first, &first_postmaster).await;
}

#[tokio::test]
async fn a_clone_streams_from_its_primary_through_its_slot() {
    drop_root();
    let (first, first_postmaster) = primary().await;
    let client_of_first = client(&first).await;
    let version = major(&first);
    let desired = std::collections::BTreeMap::from([(
        "node_2".to_owned(),
        DesiredSlot {
            expected_active: true,
            advance_to: None,
        },
    )]);
    let plan = async || {
        let present = read(&client_of_first, version).await.unwrap();
        slots::plan(&PlanInputs {
            present: &present,
            desired: &desired,
            logical: &Default::default(),
            follows: false,
            creates_logical: false,
            ignored: &[],
            paused: false,
            may_drop_xmin: true,
            version,
        })
    };
    let steps = plan().await;
    assert_eq!(
        steps,
        [SlotAction::Create {
            name: "node_2".into()
        }]
    );
    for step in &steps {
        carry_out(&client_of_first, step, version).await.unwrap();
        carry_out(&client_of_first, step, version).await.unwrap();
    }
    assert_eq!(plan().await, []);

    let second = empty_node();
    let methods = [Method::BaseBackup(vec!["--no-sync".into()])];
    assert_eq!(
        clone_of(&first, &second, &methods, None).await.unwrap(),
        "basebackup"
    );
    assert!(matches!(
        directory::contents(&second.settings.data_dir).unwrap(),
        Contents::Cluster(_)
    ));
    fs::remove_file(second.settings.data_dir.join("pg_hba.conf")).unwrap();
    write::restore(&second.settings, &Parameters::new(), false).unwrap();
    assert!(second.settings.data_dir.join("pg_hba.conf").exists());

    let arguments = configure(&second, Some(&first));
    let second_postmaster = start(&second.settings, &arguments).await;
    eventually("node-2 streams", async || {
        let state = "SELECT coalesce(string_agg(application_name || state || slot_name, ','), '') FROM pg_stat_replication JOIN pg_replication_slots ON active_pid = pid";
        value(&client_of_first, state).await == "node-2streamingnode_2"
    })
    .await;
    let drop = SlotAction::Drop {
        name: "node_2".into(),
        reason: "test",
    };
    carry_out(&client_of_first, &drop, version).await.unwrap();
    assert_eq!(plan().await, [], "an active slot survives");
    let again = clone_of(&first, &second, &methods, None).await;
    assert!(
        matches!(again, Err(CloneError::Occupied { .. })),
        "{again:?}"
    );
    halt(&second, &second_postmaster).await;
    carry_out(&client_of_first, &drop, version).await.unwrap();
    assert_eq!(plan().await.len(), 1);

    // With a wrong password the clone fails, reports the reason and leaves no directory.
    let mut wrong = empty_node();
    wrong.settings.replication.password = Some("wrong".into());
    let failed = clone_of(&first, &wrong, &methods, None)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        failed.contains("password authentication failed"),
        "{failed}"
    );
    assert!(!wrong.settings.data_dir.exists());
    halt(&first, &first_postmaster).await;
}

#[tokio::test]
async fn a_former_primary_rejoins_directly_or_by_rewind_as_its_history_demands() {
    drop_root();
    let (first, first_postmaster) = primary().await;
    let version = major(&first);
    let admin = client(&first).await;
    admin
        .batch_execute(
            "CREATE TABLE t (i int); SELECT pg_create_physical_replication_slot('node_2')",
        )
        .await
        .unwrap();
    let second = empty_node();
    clone_of(
        &first,
        &second,
        &[Method::BaseBackup(vec!["--no-sync".into()])],
        None,
    )
    .await
    .unwrap();
    let arguments = configure(&second, Some(&first));
    let second_postmaster = start(&second.settings, &arguments).await;
    let second_admin = client(&second).await;
    eventually("the standby caught up", async || {
        let caught_up = "SELECT count(*)::text FROM pg_stat_replication WHERE replay_lsn = pg_current_wal_lsn()";
        value(&admin, caught_up).await == "1"
    })
    .await;

    // A clean stop sends all WAL to the standby, so the old primary's history is a prefix of the new one's.
    drop(admin);
    halt(&first, &first_postmaster).await;
    second_admin
        .batch_execute("SELECT pg_promote()")
        .await
        .unwrap();
    second_admin
        .batch_execute("CHECKPOINT; SELECT pg_create_physical_replication_slot('node_2')")
        .await
        .unwrap();
    let relation = comparison::check(&first.settings, version, &upstream(&second), STOPPED)
        .await
        .relation;
    assert!(matches!(relation, Relation::Same { .. }), "{relation:?}");

    // The old primary accepts a write of its own, so the histories diverge.
    let arguments = configure(&first, None);
    let postmaster = start(&first.settings, &arguments).await;
    client(&first)
        .await
        .batch_execute("INSERT INTO t VALUES (1)")
        .await
        .unwrap();
    halt(&first, &postmaster).await;
    second_admin
        .batch_execute("INSERT INTO t VALUES (2)")
        .await
        .unwrap();
    let relation = comparison::check(&first.settings, version, &upstream(&second), STOPPED)
        .await
        .relation;
    assert!(
        matches!(relation, Relation::Diverged { .. }),
        "{relation:?}"
    );

    assert!(
        rewind::source_is_ready(&first.settings, version, &upstream(&second))
            .await
            .unwrap()
    );
    let mut as_superuser = first.settings.clone();
    as_superuser.rewind = None;
    assert!(
        rewind::source_is_ready(&as_superuser, version, &upstream(&second))
            .await
            .unwrap()
    );

    let rewinder = first.settings.rewind.clone().unwrap();
    let from = upstream(&second);
    let passwords = render::pgpass(&from.host, &from.port, "rewinder", "rewind").into();
    let conninfo = Conninfo::new(&from, &rewinder, "postgres", major(&first));
    let request = RewindRequest {
        settings: &first.settings,
        version: major(&first),
        source: &conninfo,
        passwords: Some(&passwords),
        options: &["--no-sync".to_owned()],
        restore_command: None,
    };
    let cancelled = rewind::run(&request, std::future::ready(())).await;
    assert!(
        matches!(cancelled, Err(rewind::RewindError::NotRun(_))),
        "{cancelled:?}"
    );
    let needed = rewind::space_needed(&request, std::future::pending())
        .await
        .unwrap()
        .expect("the dry run tells");
    let megabytes = || directory::size(&first.settings.data_dir).div_ceil(1 << 20);
    let before = megabytes();
    rewind::run(&request, std::future::pending()).await.unwrap();
    let growth = megabytes().saturating_sub(before);
    // The rewind adds one segment of the new timeline, and overwrites those of the old one. The estimate includes 64 MB for the next start.
    assert!(
        (growth..64 + 32).contains(&needed),
        "{needed} MB needed, from {before} MB grown by {growth}"
    );
    let arguments = configure(&first, Some(&second));
    let postmaster = start(&first.settings, &arguments).await;
    let first_admin = client(&first).await;
    let relation = comparison::check(&first.settings, version, &upstream(&second), RUNNING)
        .await
        .relation;
    assert!(matches!(relation, Relation::Same { .. }), "{relation:?}");
    let relation = comparison::check(&second.settings, version, &upstream(&first), RUNNING)
        .await
        .relation;
    assert!(
        matches!(relation, Relation::Undecided { .. }),
        "a standby is no leader: {relation:?}"
    );
    eventually("the rewound node has the leader's row only", async || {
        value(
            &first_admin,
            "SELECT coalesce(string_agg(i::text, ','), '') FROM t",
        )
        .await
            == "2"
    })
    .await;
    halt(&first, &postmaster).await;

    // When a new clone replaces the data directory, the old one is kept next to it.
    fs::write(first.settings.data_dir.join("mark"), "").unwrap();
    clone_of(
        &second,
        &first,
        &[Method::BaseBackup(vec!["--no-sync".into()])],
        Some(Removal::Configured),
    )
    .await
    .unwrap();
    let kept = first.settings.data_dir.with_file_name("data.diverged");
    assert!(kept.join("mark").exists() && !first.settings.data_dir.join("mark").exists());
    halt(&second, &second_postmaster).await;
}

/// Two members each open timeline 2, at different WAL positions. The timeline numbers match, but the histories differ.
#[tokio::test]
async fn two_timelines_of_one_number_are_told_apart() {
    drop_root();
    let (first, first_postmaster) = primary().await;
    let version = major(&first);
    let second = empty_node();
    let methods = [Method::BaseBackup(vec!["--no-sync".into()])];
    clone_of(&first, &second, &methods, None).await.unwrap();
    halt(&first, &first_postmaster).await;
    let arguments = configure(&second, Some(&first));
    let second_postmaster = start(&second.settings, &arguments).await;
    let promote = "SELECT pg_promote()::text";
    assert_eq!(value(&client(&second).await, promote).await, "true");

    // The first member continues as a primary for a while, and is later promoted too.
    let arguments = configure(&first, None);
    let postmaster = start(&first.settings, &arguments).await;
    let admin = client(&first).await;
    admin.batch_execute("CREATE TABLE t (i int)").await.unwrap();
    halt(&first, &postmaster).await;
    // It must not reach the second member, whose history file would make it take the next number.
    let arguments = configure(&first, Some(&empty_node()));
    let postmaster = start(&first.settings, &arguments).await;
    assert_eq!(value(&client(&first).await, promote).await, "true");

    halt(&first, &postmaster).await;

    let relation = comparison::check(&first.settings, version, &upstream(&second), STOPPED)
        .await
        .relation;
    let Relation::Diverged {
        reason,
        is_rewindable: false,
    } = &relation
    else {
        panic!("{relation:?}");
    };
    assert!(
        reason.contains("different timelines of the same number"),
        "{reason}"
    );
    halt(&second, &second_postmaster).await;
}

/// Addresses get reused. Here another cluster's primary has the former address of this cluster's leader.
#[tokio::test]
async fn another_clusters_server_tells_no_history_and_hands_out_no_data() {
    drop_root();
    let (ours, our_postmaster) = primary().await;
    let (theirs, their_postmaster) = primary().await;
    let (version, there) = (major(&ours), upstream(&theirs));
    let mine = control::read(&ours.settings).await.unwrap().system_id;
    halt(&ours, &our_postmaster).await;
    let relation = comparison::check(&ours.settings, version, &there, STOPPED)
        .await
        .relation;
    let Relation::Undecided { reason } = relation else {
        panic!("{relation:?}");
    };
    assert!(reason.contains("another cluster's server"), "{reason}");
    let ready = rewind::source_is_ready(&ours.settings, version, &there).await;
    assert!(
        matches!(ready, Err(SqlError::OtherSystem { .. })),
        "{ready:?}"
    );
    assert!(
        comparison::timeline_of(&ours.settings, &there)
            .await
            .is_err()
    );

    // The address may be reused just after those checks, so the rewind and the clone must check for themselves.
    let rewinder = ours.settings.rewind.clone().unwrap();
    let passwords = render::pgpass(&there.host, &there.port, "rewinder", "rewind").into();
    let request = RewindRequest {
        settings: &ours.settings,
        version,
        source: &Conninfo::new(&there, &rewinder, "postgres", version),
        passwords: Some(&passwords),
        options: &[],
        restore_command: None,
    };
    let rewound = rewind::run(&request, std::future::pending()).await;
    assert!(
        matches!(rewound, Err(rewind::RewindError::OtherSystem { .. })),
        "{rewound:?}"
    );
    assert_eq!(directory::unusable::read(&ours.settings.data_dir), None);
    let copy = empty_node();
    let methods = [Method::BaseBackup(vec!["--no-sync".into()])];
    let copied = clone_for(Some(&mine), &theirs, &copy, &methods, None).await;
    let reason = copied.unwrap_err().to_string();
    assert!(reason.contains("a copy of another cluster"), "{reason}");
    assert!(!copy.settings.data_dir.exists());
    halt(&theirs, &their_postmaster).await;
}

/// Starts a proxy to a server's port that counts the connections.
async fn counted(server: u16) -> (Upstream, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let count = Arc::new(AtomicUsize::new(0));
    let counter = count.clone();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            counter.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(async move {
                let mut server = TcpStream::connect(("127.0.0.1", server)).await?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    let url = format!("postgres://127.0.0.1:{port}/postgres");
    (Upstream::from_url(&url).unwrap(), count)
}

/// After a failover all standbys compare histories at once, and each connection costs the new leader a process.
#[tokio::test]
async fn a_standby_compares_histories_on_one_connection_to_the_leader() {
    drop_root();
    let (first, first_postmaster) = primary().await;
    let version = major(&first);
    let second = empty_node();
    let methods = [Method::BaseBackup(vec!["--no-sync".into()])];
    clone_of(&first, &second, &methods, None).await.unwrap();
    let arguments = configure(&second, Some(&first));
    let second_postmaster = start(&second.settings, &arguments).await;

    let (leader, connections) = counted(first.settings.port).await;
    let compared = comparison::check(&second.settings, version, &leader, RUNNING).await;
    assert!(
        matches!(compared.relation, Relation::Same { .. }),
        "{compared:?}"
    );
    assert_eq!(connections.load(Ordering::Relaxed), 1);
    halt(&second, &second_postmaster).await;
    halt(&first, &first_postmaster).await;
}

const STOPPED: Server = Server::Stopped {
    delays_replay: false,
};
const RUNNING: Server = Server::Running { replayed: None };
