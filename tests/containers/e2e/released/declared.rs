//! The cluster of `a0f41f4a`, which has declared roles, a restore in place, a repository that is left out, and a presumed copy.

use testkit::members::{Member as _, Members as _};

use super::{VOLUME, assert_kept, assert_whole, configuration, production_volumes, sql, volumes};
use crate::cluster::{Node, TIMEOUT};
use crate::docker::{Container, Lab, docker, image, wait_until};

const NAMES: [&str; 3] = ["db1", "db2", "db3"];
const SYSTEM: &str = "7727044740684800047";
const KEPT: &str = "20270104-200009F";
const GRANTS: &str = "select string_agg(member::regrole || ':' || roleid::regrole, ' ' order by member::regrole::text) \
                      from pg_auth_members where member in ('reports'::regrole, 'auditor'::regrole)";

/// The members' variables, with this password for `shop` and this group for `reports` and `auditor`.
fn variables(password: &str, group: &str) -> Vec<String> {
    let fixed = [
        "PGBACKREST_REPO2_TYPE=posix",
        "PGBACKREST_REPO2_PATH=/backups/offsite",
        "PATRONI_APPLICATION_USERNAME=app",
        "PATRONI_APPLICATION_PASSWORD=app-password",
        "PATRONI_DATABASES={app: {extensions: [pg_trgm]}, shop: {owner: shop}}",
    ];
    let roles = format!(
        "PATRONI_ROLES={{shop: {{password: {password}, connection_limit: 10}}, reports: {{member_of: [{group}]}}, auditor: {{member_of: [{group}]}}}}"
    );
    fixed
        .map(str::to_owned)
        .into_iter()
        .chain([roles])
        .collect()
}

fn admits_shop(node: &Node, password: &str) -> bool {
    let url = format!("postgresql://shop:{password}@{}:5000/shop", node.name());
    node.container.exec(&["psql", &url, "-Xwc", ""]).is_ok()
}

#[track_caller]
fn await_orders(server: &Container, count: u32) {
    let query = "select count(*) from orders where not pg_is_in_recovery()";
    wait_until(
        &format!("{} has {count} rows", server.name),
        TIMEOUT,
        || server.exec(&["psql", "-U", "postgres", "app", "-XAtc", query]) == Ok(count.to_string()),
    );
}

/// What `patronictl` prints, whatever its exit status.
fn said(member: &Container, arguments: &str) -> String {
    let command = format!("patronictl {arguments} 2>&1 || true");
    member.shell(&command).unwrap()
}

#[test]
fn the_members_open_and_apply_only_what_has_changed() {
    let lab = Lab::new("three-a0f41f4a");
    let start = production_volumes(&lab, "a0f41f4a", NAMES);
    let unchanged = variables("second-word", "pg_read_all_data");
    let mut nodes: Vec<Node> = (0..3).map(|at| start(at, &image(), &unchanged)).collect();
    assert_whole(&nodes, SYSTEM, (1, "before the mistake"));
    let leader = nodes.leader().clone();
    assert_eq!(configuration(&leader)["rehearsal"], true);
    assert!(admits_shop(&leader, "second-word") && !admits_shop(&leader, "first-word"));
    assert_eq!(
        sql(&leader, GRANTS),
        "auditor:pg_read_all_data reports:pg_read_all_data"
    );
    assert!(said(&leader.container, "apply --force").contains("nothing to apply"));
    assert_kept(&leader.container, KEPT);
    let findings = said(&leader.container, "check");
    assert!(
        findings.contains("Repository 2 is left out") && !findings.contains("\narchive-"),
        "{findings}"
    );

    let at = nodes.iter().position(|it| !it.is_primary()).unwrap();
    nodes[at].container.stop();
    docker(&["rm", &nodes[at].container.full]);
    nodes[at] = start(at, &image(), &variables("third-word", ""));
    // The membership of `auditor` was imported, and not granted by the list.
    wait_until("the changes are applied", TIMEOUT, || {
        admits_shop(&leader, "third-word") && sql(&leader, GRANTS) == "auditor:pg_read_all_data"
    });
    nodes.await_healthy();
    nodes.await_quorum();

    let repository = format!("{}-backups:/backups:ro", lab.network());
    for (name, choice, rows) in [
        ("kept", format!("PATRONI_RESTORE_BACKUP={KEPT}"), 1000),
        (
            "early",
            format!("PATRONI_RESTORE_STANZA=postgres-move-{SYSTEM}"),
            800,
        ),
    ] {
        let variables = [
            "PATRONI_SCOPE=copy",
            "PATRONI_RESTORE_FROM=/backups",
            "PATRONI_RESTORE_STANZA=postgres",
            &choice,
        ];
        let mut options = vec!["--memory", "1g", "-v", &repository];
        options.extend(variables.iter().flat_map(|it| ["-e", it]));
        let copy = lab.run(name, &image(), &options, &[]);
        await_orders(&copy, rows);
        copy.kill();
    }

    let undo = ["patronictl", "restore", "--force", "--undo"];
    leader.container.exec(&undo).unwrap();
    await_orders(&leader.container, 500);
    wait_until("the present password stays", TIMEOUT, || {
        admits_shop(&leader, "third-word")
    });
}

#[test]
fn the_presumed_copy_keeps_its_wal_until_it_replaces_the_original() {
    let lab = Lab::new("copy-a0f41f4a");
    let archive = "a0f41f4a/three.tar.xz";
    let unpack = "tar -xJOf /tmp/archive $volume.tar | tar -x";
    let mounts = volumes(&lab, archive, &["staging", "backups"], unpack);
    let secrets = volumes(&lab, archive, &["secrets"], "tar -xJf /tmp/archive secret");
    let repository = mounts[1].replace(VOLUME, "/backups");
    let secrets = secrets[0].replace(VOLUME, "/etc/howdah");
    let variables = [
        "PATRONI_MEMBERS=staging",
        "PATRONI_SECRET_FILE=/etc/howdah/secret",
        "PATRONI_BACKUP_REPOSITORY=/backups",
    ];
    let mut options = vec![
        "--memory",
        "1g",
        "-v",
        &mounts[0],
        "-v",
        &repository,
        "-v",
        &secrets,
    ];
    options.extend(variables.iter().flat_map(|it| ["-e", it]));
    let copy = lab.run("staging", &image(), &options, &[]);
    await_orders(&copy, 1001);
    // Its last start had failed with this parameter.
    assert!(!said(&copy, "show-config").contains("min_wal_size"));
    wait_until("the copy is reported", TIMEOUT, || {
        said(&copy, "check").contains("presumed-copy")
    });
    let is_archived = || {
        let find = "find /backups/archive/postgres -name '00000005000000000000000F-*'";
        !copy.shell(find).unwrap().is_empty()
    };
    assert!(!is_archived());
    let replace = ["patronictl", "continue-alone", "--replaces", "--force"];
    copy.exec(&replace).unwrap();
    wait_until("the kept WAL is archived", TIMEOUT, is_archived);
}
