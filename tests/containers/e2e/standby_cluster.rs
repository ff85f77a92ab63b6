//! The logical slots of a standby cluster's leader, which can have consumers from PostgreSQL 16.

use crate::cluster::TIMEOUT;
use crate::docker::{Container, Lab, image, wait_until};

fn sql(server: &Container, statement: &str) -> Result<String, String> {
    server.exec(&["psql", "-U", "postgres", "-XAtqc", statement])
}

fn start(lab: &Lab, name: &str, more: &[&str]) -> Container {
    let scope = format!("-ePATRONI_SCOPE={name}");
    let options = [
        "-ePATRONI_SUPERUSER_PASSWORD=word",
        "-ePATRONI_REPLICATION_PASSWORD=other",
        "-ePATRONI_POSTGRESQL_PARAMETERS={wal_level: logical}",
        "-ePATRONI_LOOP_WAIT=1",
        &scope,
    ];
    let server = lab.run(name, &image(), &[&options, more].concat(), &[]);
    wait_until(&format!("{name} leads"), TIMEOUT, || {
        server.exec(&["howdah", "healthcheck", "leader"]).is_ok()
    });
    server
}

#[test]
fn a_standby_leader_keeps_a_users_slot_but_not_one_that_came_with_its_data() {
    let lab = Lab::new("standby-slots");
    let source = start(&lab, "source", &[]);
    let standby = start(&lab, "standby", &["-ePATRONI_STANDBY_CLUSTER_HOST=source"]);
    let create = |name| format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')");
    let slots = || sql(&standby, "SELECT slot_name FROM pg_replication_slots");
    let keeps = || {
        let configuration = standby.exec(&["patronictl", "show-config"]).unwrap();
        configuration.contains("keep_user_slots: true")
    };

    sql(&source, &create("brought")).unwrap();
    let folder = r#"cd "$(psql -U postgres -XAtc 'SHOW data_directory')/pg_replslot""#;
    let packed = source.shell(&format!("{folder} && tar c brought | base64 -w0"));
    let unpack = format!("{folder} && echo {} | base64 -d | tar x", packed.unwrap());
    standby.shell(&unpack).unwrap();
    standby.restart();
    wait_until("the other cluster's slot is dropped", TIMEOUT, || {
        slots().is_ok_and(|it| it.is_empty())
    });
    assert!(standby.logs().contains("slot brought") && !keeps());

    std::thread::scope(|scope| {
        let creating = scope.spawn(|| sql(&standby, &create("made")).unwrap());
        wait_until("the slot is created", TIMEOUT, || {
            sql(&source, "SELECT pg_log_standby_snapshot()").unwrap();
            creating.is_finished()
        });
    });
    wait_until("the choice is written", TIMEOUT, keeps);
    assert_eq!(slots().unwrap(), "made");
}
