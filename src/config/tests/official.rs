//! The variables of the official image, and those for a first database.

use serde_json::json;

use super::super::*;
use crate::env::FakeEnvironment;

use super::{FILE, load, load_yaml};

/// `docker run -e POSTGRES_PASSWORD=x`, as the image `postgres` is started.
#[test]
fn the_official_images_variables_are_enough_for_a_single_member() {
    let loaded = load(&[("POSTGRES_PASSWORD", "x")]).unwrap();
    let config = &loaded.config;
    assert_eq!(loaded.warnings, Vec::<String>::new());
    assert_eq!(config.scope, "postgres");
    let superuser = &config.postgresql.authentication.superuser;
    assert_eq!(superuser.username.as_deref(), Some("postgres"));
    assert_eq!(superuser.password, Some("x".into()));
    assert_eq!(config.bootstrap.access, Some(Access { method: None }));
    assert_eq!(config.bootstrap.database, None);
    assert!(
        config.postgresql.generate_passwords,
        "of the replication user"
    );

    let named = load(&[("POSTGRES_USER", "me"), ("POSTGRES_INITDB_ARGS", "-k")]).unwrap();
    let bootstrap = &named.config.bootstrap;
    assert_eq!(bootstrap.superuser.as_deref(), Some("me"));
    assert_eq!(bootstrap.database.as_deref(), Some("me"));
    assert_eq!(
        bootstrap.initdb_words,
        ["--auth-local=trust", "--auth-host=trust", "-k"]
    );

    // With a shared store, other members could be in the same cluster.
    let shared = [
        ("POSTGRES_PASSWORD", "x"),
        ("PATRONI_ETCD3_HOSTS", "h"),
        ("PATRONI_REPLICATION_PASSWORD", "y"),
    ];
    let faults = load(&shared).unwrap_err().to_string();
    assert!(faults.starts_with("PATRONI_SCOPE: is required"), "{faults}");
    // An empty environment does not ask for a database.
    assert!(load(&[]).is_err());
}

#[test]
fn our_variables_win_over_the_official_images_with_a_word() {
    let loaded = load(&[
        ("PATRONI_SCOPE", "demo"),
        ("PATRONI_SUPERUSER_PASSWORD", "ours"),
        ("PATRONI_SUPERUSER_USERNAME", "admin"),
        ("PATRONI_BOOTSTRAP_PG_HBA", "host all all all md5"),
        ("PATRONI_BOOTSTRAP_INITDB", "data-checksums"),
        ("POSTGRES_PASSWORD", "theirs"),
        ("POSTGRES_USER", "me"),
        ("POSTGRES_HOST_AUTH_METHOD", "trust"),
        ("POSTGRES_INITDB_ARGS", "--locale=C"),
    ])
    .unwrap();
    let config = &loaded.config;
    let superuser = &config.postgresql.authentication.superuser;
    assert_eq!(superuser.username.as_deref(), Some("admin"));
    assert_eq!(superuser.password, Some("ours".into()));
    assert_eq!(config.bootstrap.superuser, None);
    assert_eq!(config.bootstrap.access, None);
    assert_eq!(config.bootstrap.initdb_words, Vec::<String>::new());
    let pairs = [
        ("POSTGRES_PASSWORD", "PATRONI_SUPERUSER_PASSWORD"),
        ("POSTGRES_USER", "PATRONI_SUPERUSER_USERNAME"),
        ("POSTGRES_HOST_AUTH_METHOD", "PATRONI_BOOTSTRAP_PG_HBA"),
        ("POSTGRES_INITDB_ARGS", "PATRONI_BOOTSTRAP_INITDB"),
    ];
    let expected =
        pairs.map(|(theirs, ours)| format!("{theirs} is not used: {ours} sets the same thing"));
    assert_eq!(loaded.warnings, expected);
    // Entry scripts turn these variables into a configuration file, but still export them.
    let written = load_yaml(FILE, &[("POSTGRES_USER", "me"), ("POSTGRES_PASSWORD", "")]).unwrap();
    assert_eq!(written.config, load_yaml(FILE, &[]).unwrap().config);
}

#[test]
fn an_empty_password_is_refused_for_a_new_cluster_unless_nobody_needs_one() {
    let empty = [("POSTGRES_PASSWORD", "")];
    let faults = load(&[("PATRONI_SCOPE", "s"), empty[0]]).unwrap_err();
    assert!(
        faults
            .to_string()
            .starts_with("POSTGRES_PASSWORD: is empty")
    );
    let trusting = load(&[empty[0], ("POSTGRES_HOST_AUTH_METHOD", "trust")]).unwrap();
    let access = trusting.config.bootstrap.access.unwrap();
    assert_eq!(access.method.as_deref(), Some("trust"));

    let variables = [("PATRONI_SCOPE", "s"), ("PGDATA", "/pg"), empty[0]];
    let mut existing = FakeEnvironment::new(&variables);
    existing
        .files
        .insert("/pg/PG_VERSION".into(), "17\n".to_owned());
    Config::load(None, &existing).unwrap();
}

#[test]
fn an_application_has_a_role_and_a_database() {
    let name = ("PATRONI_APPLICATION_USERNAME", "shop");
    let loaded = load(&[("PATRONI_SCOPE", "s"), name]).unwrap();
    let expected = Application {
        is_password_from_variable: false,
        username: "shop".to_owned(),
        password: None,
        database: "shop".to_owned(),
    };
    assert_eq!(loaded.config.bootstrap.application, Some(expected));
    assert!(loaded.config.postgresql.generate_passwords);
    let shared = [
        ("PATRONI_SCOPE", "s"),
        name,
        ("PATRONI_ETCD3_HOSTS", "h"),
        ("PATRONI_SUPERUSER_PASSWORD", "a"),
        ("PATRONI_REPLICATION_PASSWORD", "b"),
    ];
    let faults = load(&shared).unwrap_err().to_string();
    assert!(
        faults.starts_with("PATRONI_APPLICATION_PASSWORD: is required"),
        "{faults}"
    );
    let nameless = [
        ("PATRONI_SCOPE", "s"),
        ("PATRONI_APPLICATION_DATABASE", "d"),
    ];
    let faults = load(&nameless).unwrap_err().to_string();
    assert!(
        faults.starts_with("PATRONI_APPLICATION_USERNAME: is required"),
        "{faults}"
    );
}

fn derived<'a>(config: &'a Config, name: &str) -> &'a str {
    let mut all = config.derived_parameters.iter();
    &all.find(|(it, _)| *it == name).unwrap().1
}

#[test]
fn a_production_member_is_configured_alike_with_and_without_data() {
    let secret = crate::cluster_secret::ClusterSecret::generate();
    for members in ["db1,db2,db3", "db1"] {
        let mut environment = FakeEnvironment::new(&[
            ("HOWDAH_CONTAINER", "1"),
            ("PATRONI_MEMBERS", members),
            ("PATRONI_NAME", "db1"),
            ("PATRONI_SECRET", &secret),
            ("PGDATA", "/volume/data"),
        ]);
        let new = Config::load(None, &environment).unwrap().config;
        (environment.files).insert("/volume/data/PG_VERSION".into(), "17\n".to_owned());
        assert_eq!(Config::load(None, &environment).unwrap().config, new);
        assert_eq!(new.bootstrap.dcs["keep_user_slots"], true);
        let parameters = &new.bootstrap.dcs["postgresql"]["parameters"];
        assert_eq!(parameters["hot_standby_feedback"], "on");
    }
}

#[test]
fn a_throwaway_database_is_fast_and_alone() {
    let variables = [
        ("PATRONI_SCOPE", "s"),
        ("PATRONI_THROWAWAY", "on"),
        (
            "PATRONI_POSTGRESQL_LOCAL_PARAMETERS",
            "full_page_writes: on",
        ),
    ];
    let config = load(&variables).unwrap().config;
    assert_eq!(derived(&config, "fsync"), "off");
    let parameters = &config.local.0["postgresql"]["parameters"];
    assert_eq!(*parameters, json!({"full_page_writes": true}));
    let others = [
        ("PATRONI_ETCD3_HOSTS", "h"),
        ("PATRONI_SUPERUSER_PASSWORD", "a"),
        ("PATRONI_REPLICATION_PASSWORD", "b"),
    ];
    let faults = load(&[&variables[..], &others].concat()).unwrap_err();
    let faults = faults.to_string();
    assert!(
        faults.starts_with("PATRONI_THROWAWAY: is only for a single-member cluster"),
        "{faults}"
    );
}

#[test]
fn the_memory_sizes_a_server_where_nothing_else_does() {
    let variables = [
        ("PATRONI_SCOPE", "s"),
        ("PATRONI_TUNE_BY_MEMORY", "on"),
        ("PATRONI_POSTGRESQL_PARAMETERS_SHARED_BUFFERS", "99MB"),
    ];
    let mut environment = FakeEnvironment::new(&variables);
    let limit = "/sys/fs/cgroup/memory.max";
    environment
        .files
        .insert(limit.into(), "1073741824\n".to_owned());
    let loaded = Config::load(None, &environment).unwrap();
    assert!(
        loaded.notes[0].starts_with("tuned for 1024 MB"),
        "{:?}",
        loaded.notes
    );
    assert_eq!(derived(&loaded.config, "effective_cache_size"), "768MB");
    let cluster = &loaded.config.bootstrap.dcs["postgresql"]["parameters"];
    assert_eq!(
        *cluster,
        json!({"shared_buffers": "99MB", "max_connections": "102"})
    );
}
