//! `PATRONI_EXTENSIONS`, with the extensions that the image bundles.

use testkit::members::Member as _;

use crate::cluster::{Cluster, TIMEOUT, wait_until};
use crate::restore::ctl;

#[test]
fn one_variable_makes_jobs_run_and_keeps_the_users_libraries() {
    let cluster = Cluster::start_with(
        1,
        &[
            ("PATRONI_EXTENSIONS", "pg_cron,pg_stat_statements,vector"),
            (
                "PATRONI_POSTGRESQL_PG_HBA",
                "local all all trust\nlocal replication all trust\nhost all all all scram-sha-256\nhost replication all all scram-sha-256",
            ),
        ],
    );
    let node = &cluster.nodes[0];
    node.query(
        "CREATE EXTENSION pg_cron; CREATE EXTENSION pg_stat_statements; CREATE TABLE ran ()",
    );
    assert_eq!(
        node.query("SELECT count(*) >= 0 FROM pg_stat_statements"),
        "t"
    );
    // An ordinary role's job, whose password no file of the member has.
    node.query("CREATE ROLE app LOGIN; GRANT ALL ON ran TO app");
    node.query("SELECT cron.schedule_in_database('job', '@reboot', 'INSERT INTO ran DEFAULT VALUES', 'postgres', 'app')");
    let file = node.data().join("postgresql.base.conf");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text + "shared_preload_libraries = 'auto_explain'\n").unwrap();
    ctl(node, &["restart", "demo", "--force"]).unwrap();
    wait_until("the job has run", TIMEOUT, || {
        node.sql("SELECT count(*) > 0 FROM ran")
            .is_ok_and(|ran| ran == "t")
    });
    assert_eq!(
        node.query("SHOW shared_preload_libraries"),
        "auto_explain,pg_cron,pg_stat_statements"
    );
    assert!(node.about().get("pending_restart").is_none());
}

#[test]
fn a_new_cluster_creates_the_named_extensions_for_the_application() {
    let cluster = Cluster::start_with(
        1,
        &[
            (
                "PATRONI_EXTENSIONS",
                "pg_cron,pg_stat_statements,auto_explain",
            ),
            ("PATRONI_POSTGRESQL_PARAMETERS_CRON__DATABASE_NAME", "app"),
            ("PATRONI_APPLICATION_USERNAME", "app"),
            ("PATRONI_APPLICATION_PASSWORD", "app"),
        ],
    );
    let as_application = "SET ROLE app; CREATE EXTENSION IF NOT EXISTS pg_stat_statements; \
        SELECT count(*) >= 0 FROM public.pg_stat_statements; SELECT cron.schedule('@daily', 'SELECT 1')";
    let node = &cluster.nodes[0];
    assert_eq!(node.sql_in("app", as_application).unwrap(), "t\n1");
    assert!(!node.log().contains("cannot create the extension"));
}

#[test]
fn the_creation_can_be_left_to_a_migration() {
    let cluster = Cluster::start_with(
        1,
        &[
            ("PATRONI_EXTENSIONS", "pg_stat_statements"),
            ("PATRONI_CREATE_EXTENSIONS", "off"),
            ("PATRONI_APPLICATION_USERNAME", "app"),
            ("PATRONI_APPLICATION_PASSWORD", "app"),
        ],
    );
    let migration =
        "CREATE EXTENSION pg_stat_statements; SELECT count(*) > 0 FROM pg_stat_statements";
    assert_eq!(cluster.nodes[0].sql_in("app", migration).unwrap(), "t");
}

#[test]
fn jobs_run_when_pg_cron_is_preloaded_the_ordinary_way() {
    let rules = "local all,replication all trust\nhost all,replication all all scram-sha-256";
    let cluster = Cluster::start_with(1, &[("PATRONI_POSTGRESQL_PG_HBA", rules)]);
    let node = &cluster.nodes[0];
    node.query("ALTER SYSTEM SET shared_preload_libraries = 'pg_cron'");
    ctl(node, &["restart", "demo", "--force"]).unwrap();
    node.query("CREATE EXTENSION pg_cron; CREATE TABLE ran ()");
    node.query("SELECT cron.schedule('@reboot', 'INSERT INTO ran DEFAULT VALUES')");
    ctl(node, &["restart", "demo", "--force"]).unwrap();
    wait_until("the job has run", TIMEOUT, || {
        node.sql("SELECT count(*) > 0 FROM ran")
            .is_ok_and(|ran| ran == "t")
    });
    assert!(node.about().get("pending_restart").is_none());
}
