//! The volumes of `48fa97d0`, which have block backups, the key of the REST API, a store without a password, and marks about collations.

use testkit::members::{Member as _, Members as _};

use super::{
    ORDERS, SYSTEM, VOLUME, assert_kept, assert_whole, configuration, production_volumes, sql,
    volumes,
};
use crate::cluster::{Node, TIMEOUT};
use crate::docker::{Container, Lab, docker, image, wait_for, wait_until};

pub(super) const NAMES: [&str; 3] = ["db1", "db2", "db3"];
const UNPACK: &str = "tar -xJOf /tmp/archive $volume.tar | tar -x";
const LAST_BACKUP: &str = "20270109-192403F_20270109-193924I";

/// The members' variables, with this password for `shop` and this group for `reports`.
pub(super) fn variables(password: &str, group: &str) -> Vec<String> {
    let fixed = [
        // The stored backups are old, so a scheduled one would be due at once.
        "PATRONI_BACKUP_SCHEDULE=off",
        "PGBACKREST_REPO2_TYPE=posix",
        "PGBACKREST_REPO2_PATH=/backups/offsite",
        "PATRONI_APPLICATION_USERNAME=app",
        "PATRONI_APPLICATION_PASSWORD=app-password",
        "PATRONI_DATABASES={app: {extensions: [pg_trgm]}, shop: {owner: shop, icu_locale: \"de@collation=phonebook\"}}",
    ];
    let roles = format!(
        "PATRONI_ROLES={{shop: {{password: {password}, connection_limit: 10}}, reports: {{member_of: [{group}]}}, auditor: {{member_of: [pg_read_all_data]}}}}"
    );
    Vec::from_iter(fixed.map(str::to_owned).into_iter().chain([roles]))
}

fn findings(member: &Container) -> String {
    member.shell("patronictl check 2>&1 || true").unwrap()
}

fn query(server: &Container, database: &str, statement: &str) -> Result<String, String> {
    server.exec(&["psql", "-U", "postgres", database, "-XAtqc", statement])
}

/// Starts a container on the volume `mount`.
fn start(lab: &Lab, name: &str, mount: &str, options: &[&str], command: &[&str]) -> Container {
    lab.run(name, &image(), &[&["-v", mount], options].concat(), command)
}

#[test]
fn an_older_list_reverts_nothing_and_stored_blocks_restore() {
    let lab = Lab::new("three-48fa97d0");
    let start = production_volumes(&lab, "48fa97d0", NAMES);
    let lists = [
        ("second-word", "pg_read_all_data"),
        ("second-word", "pg_read_all_data"),
        ("first-word", "pg_monitor"),
    ];
    let nodes =
        Vec::from_iter((0..3).map(|at| start(at, &image(), &variables(lists[at].0, lists[at].1))));
    // The cluster has never changed its leader, so its history names nobody.
    assert_whole(&nodes, "7728890792947486761", (1, ""));
    let leader = &nodes.leader().container;
    let login = "postgresql://shop:second-word@db1:5000/shop";
    leader.exec(&["psql", login, "-Xwc", ""]).unwrap();
    let groups = "select string_agg(roleid::regrole::text, ' ') from pg_auth_members where member = 'reports'::regrole";
    assert_eq!(query(leader, "app", groups).unwrap(), "pg_read_all_data");
    assert_kept(leader, "20270109-192403F");
    let found = findings(leader);
    assert!(
        found.contains("Repository 2 is left out") && !found.contains("locale"),
        "{found}"
    );

    query(leader, "app", "update ledger set n = 2 where id = 1").unwrap();
    leader.shell("patronictl backup now --type incr").unwrap();
    nodes.iter().for_each(|node| node.container.kill());
    let repository = format!("--volume={}-backups:/backups:ro", lab.network());
    let stored = format!("--env=PATRONI_RESTORE_TARGET_BACKUP={LAST_BACKUP}");
    for (name, target, sum) in [
        ("stored", &[stored.as_str()][..], "4"),
        ("latest", &[], "6"),
    ] {
        let options = [
            "--memory=1g",
            &repository,
            "--env=PATRONI_SCOPE=copy",
            "--env=PATRONI_RESTORE_FROM=/backups",
            "--env=PATRONI_RESTORE_STANZA=postgres",
        ];
        let copy = lab.run(name, &image(), &[&options, target].concat(), &[]);
        wait_until(&format!("the {name} backup restores"), TIMEOUT, || {
            let total = "select sum(n) from ledger where not pg_is_in_recovery()";
            query(&copy, "app", total).as_deref() == Ok(sum)
        });
        copy.kill();
    }
}

#[test]
fn a_store_that_is_getting_its_password_keeps_its_key_and_slots() {
    let lab = Lab::new("open-48fa97d0");
    let mounts = volumes(&lab, "48fa97d0/open.tar.xz", &["pg1", "pg2", "pg3"], UNPACK);
    let member = |at: usize, password: &str| {
        let name = format!("pg{}", at + 1);
        let variables = [
            "PATRONI_SCOPE=shop3".to_owned(),
            format!("PATRONI_NAME={name}"),
            "PATRONI_SUPERUSER_PASSWORD=one".to_owned(),
            "PATRONI_REPLICATION_PASSWORD=two".to_owned(),
            format!("PATRONI_RAFT_PASSWORD={password}"),
            format!("PATRONI_RAFT_SELF_ADDR={name}:2222"),
            "PATRONI_RAFT_BIND_ADDR=0.0.0.0:2222".to_owned(),
            "PATRONI_RAFT_PARTNER_ADDRS=pg1:2222,pg2:2222,pg3:2222".to_owned(),
        ];
        let options = Vec::from_iter(variables.iter().flat_map(|it| ["-e", it]));
        Node {
            container: start(&lab, &name, &mounts[at], &options, &[]),
            password: "one".to_owned(),
        }
    };
    let mut nodes = [member(0, ""), member(1, ""), member(2, "three")];
    nodes.await_healthy();
    nodes.await_quorum();
    let leader = nodes.leader();
    assert_eq!(sql(leader, SYSTEM), "7728878040990593064");
    assert_eq!(sql(leader, ORDERS), "1000|1|1000");
    assert_eq!(configuration(leader)["keep_user_slots"], true);
    let changes = "select count(*) from pg_logical_slot_peek_changes('feed', null, null) where data ~ 'INSERT'";
    wait_until("the slot has its rows", TIMEOUT, || {
        leader.sql(changes).as_deref() == Ok("100")
    });
    let key = "tar -xJOf /tmp/archive pg1.tar | tar -xO --wildcards '*/howdah.api-key' >key";
    let kept = volumes(&lab, "48fa97d0/open.tar.xz", &["key"], key).remove(0);
    let stranger = start(&lab, "stranger", &kept, &["--entrypoint=sleep"], &["600"]);
    let reload = |key: &str| {
        stranger.shell(&format!(
            "curl -fsS --noproxy '*' -XPOST -H \"x-howdah-key: {key}\" pg1:8008/reload"
        ))
    };
    assert!(reload("another").unwrap_err().contains("401"));
    reload(&format!("$(grep -oP '\"key\":\"\\K\\w+' {VOLUME}/key)")).unwrap();

    let list = |password: &str| {
        stranger.shell(&format!(
            "PATRONI_SCOPE=shop3 PATRONI_RAFT_PARTNER_ADDRS=pg1,pg2,pg3 PATRONI_RAFT_PASSWORD={password} patronictl list"
        ))
    };
    list("").unwrap_err();
    for at in [0, 1] {
        nodes[at].container.stop();
        docker(&["rm", &nodes[at].container.full]);
        nodes[at] = member(at, "three");
        nodes.await_healthy();
    }
    let is_closed = format!("test ! -e {VOLUME}/raft/howdah.raft/ran-without-password");
    wait_until("every node needs the password", TIMEOUT, || {
        nodes
            .iter()
            .all(|it| it.container.shell(&is_closed).is_ok())
    });
    list("three").unwrap();
}

#[test]
fn marks_about_collations_still_count() {
    let lab = Lab::new("marks-48fa97d0");
    let mounts = volumes(&lab, "48fa97d0/one.tar.xz", &["unchecked", "left"], UNPACK);
    // Their host name was `db`.
    let [unchecked, left] = [("unchecked", 0), ("left", 1)].map(|(name, at)| Node {
        container: start(
            &lab,
            name,
            &mounts[at],
            &["--env=POSTGRES_PASSWORD=one"],
            &[],
        ),
        password: "one".to_owned(),
    });
    let is_current = "select datcollversion = pg_database_collation_actual_version(oid) from pg_database where datname = current_database()";
    let first_answer = wait_for("the first start ends", TIMEOUT, || {
        unchecked.sql(is_current).ok()
    });
    assert_eq!(first_answer, "t", "a client came before the rebuild");
    for node in [&unchecked, &left] {
        node.await_writable();
        assert_eq!(sql(node, ORDERS), "1000|1|1000");
    }
    wait_until("the database that was left is named", TIMEOUT, || {
        let found = findings(&left.container);
        (found.lines()).any(|it| it.starts_with("collation") && it.contains("ranges"))
    });
    let file = "select pg_relation_filenode('early_names')";
    assert_eq!(query(&left.container, "ranges", file).unwrap(), "16412");
}

#[test]
fn controllers_admit_the_member_that_was_their_client() {
    let lab = Lab::new("guest-48fa97d0");
    let names = ["store1", "store2", "store3", "guest"];
    let mounts = volumes(&lab, "48fa97d0/one.tar.xz", &names, UNPACK);
    let nodes = "--env=PATRONI_RAFT_PARTNER_ADDRS=store1:2222,store2:2222,store3:2222";
    for (name, mount) in names.iter().zip(&mounts).take(3) {
        start(&lab, name, mount, &[nodes], &["howdah", "raft-controller"]);
    }
    let options = [
        nodes,
        "--env=PATRONI_SCOPE=shop",
        "--env=PATRONI_NAME=guest",
        "--env=PATRONI_SUPERUSER_PASSWORD=one",
        "--env=PATRONI_REPLICATION_PASSWORD=two",
    ];
    let guest = Node {
        container: start(&lab, "guest", &mounts[3], &options, &[]),
        password: "one".to_owned(),
    };
    guest.await_writable();
    assert_eq!(sql(&guest, ORDERS), "1000|1|1000");
    assert_eq!(configuration(&guest)["ttl"], 21);
}
