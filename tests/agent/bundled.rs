//! `PATRONI_EXTENSIONS`, with the extensions that the image bundles.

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
