//! What any release has stored opens whole. `tests/support/released/README.md` says what is in each archive.

mod declared;
mod marks;
mod updates;

use howdah_config::cluster_secret::ClusterSecret;
use serde_json::Value;
use testkit::members::{Member as _, Members as _};
use testkit::releases::stored;

use crate::cluster::{Node, TIMEOUT};
use crate::docker::{Container, Lab, docker, image, wait_until};

const VOLUME: &str = "/var/lib/postgresql";

/// Creates a volume for each name and returns the mount options. The script `unpack` fills each from `archive`, with the name in `$volume`.
pub(crate) fn volumes(lab: &Lab, archive: &str, names: &[&str], unpack: &str) -> Vec<String> {
    names
        .iter()
        .map(|name| {
            let mount = format!("{}:{VOLUME}", lab.volume(name));
            let options = ["-v", &mount, "--entrypoint", "sleep"];
            let helper = lab.run(&format!("unpack-{name}"), &image(), &options, &["infinity"]);
            let to = format!("{}:/tmp/archive", helper.full);
            docker(&["cp", &stored(archive), &to]);
            helper
                .shell(&format!("cd {VOLUME} && volume={name} && {unpack}"))
                .unwrap();
            docker(&["rm", "-f", &helper.full]);
            mount
        })
        .collect()
}

fn configuration(node: &Node) -> Value {
    serde_json::from_str(&node.get("/config").unwrap().1).unwrap()
}

/// Runs SQL as the superuser inside the container, where no password is needed.
fn sql(node: &Node, text: &str) -> String {
    let psql = ["psql", "-U", "postgres", "-XAtqc", text];
    node.container.exec(&psql).unwrap().trim().to_owned()
}

const ORDERS: &str = "select count(*), min(id), max(id) from orders o \
                      where o::text = format('(%s,\"order %s\")', id, id)";
const SYSTEM: &str = "select system_identifier from pg_control_system()";
const SLOTS: &str = "select string_agg(slot_name, ',' order by slot_name) from pg_replication_slots where slot_name = 'audit'";

#[test]
fn a_single_node_opens_under_another_host_name() {
    let lab = Lab::new("released-one");
    let mount = volumes(
        &lab,
        "b649a89/one.tar.xz",
        &["one"],
        "tar -xJf /tmp/archive",
    )
    .remove(0);
    // The released version ignored the variables of the `postgres` image. They may be set anyway, because other containers need them.
    let variables = ["PATRONI_SCOPE=shop", "POSTGRES_USER=app"];
    let options = ["-v", &mount, "-e", variables[0], "-e", variables[1]];
    let node = Node {
        container: lab.run("elsewhere", &image(), &options, &[]),
        password: String::new(),
    };
    node.await_writable();
    assert_eq!(sql(&node, ORDERS), "1000|1|1000");
    assert_eq!(sql(&node, SYSTEM), "7721759476822016032");
    assert_eq!(sql(&node, "show work_mem"), "5MB");
    wait_until("the slot is there", TIMEOUT, || {
        sql(&node, SLOTS) == "audit"
    });
    assert_eq!(configuration(&node)["ttl"], 21);
}

/// Starts the single member of a release that made backups, and checks its rows, its backups and that its archive goes on. `check` adds to that.
/// The container gets the name `host`, `more` options and the `arguments`.
fn opens_with_its_backups(
    release: &str,
    system: &str,
    (rows, backups): (u32, usize),
    (host, more, arguments): (&str, &[&str], &[&str]),
    check: fn(&Node),
) {
    let lab = Lab::new(&format!("one-{release}"));
    let unpack = "tar -xJf /tmp/archive --strip-components 1 $volume";
    let mounts = volumes(&lab, &format!("{release}/one.tar.xz"), &["a", "b"], unpack);
    let repository = mounts[1].replace(VOLUME, "/backups");
    let options = [
        "-v",
        &mounts[0],
        "-v",
        &repository,
        "-e",
        "PATRONI_SCOPE=shop",
        "-e",
        "PATRONI_BACKUP_REPOSITORY=/backups",
    ];
    let node = Node {
        container: lab.run(host, &image(), &[&options, more].concat(), arguments),
        password: String::new(),
    };
    node.await_writable();
    assert_eq!(sql(&node, "select count(*) from orders"), rows.to_string());
    assert_eq!(sql(&node, SYSTEM), system);
    assert_eq!(configuration(&node)["ttl"], 21);
    wait_until("the backups are listed", TIMEOUT, || {
        node.get("/backups")
            .is_some_and(|(_, body)| body.matches("\"label\"").count() >= backups)
    });
    the_archive_goes_on(&node);
    check(&node);
}

fn the_archive_goes_on(node: &Node) {
    sql(node, "create table later ()");
    let segment = sql(node, "select pg_walfile_name(pg_switch_wal())");
    wait_until("the archive goes on", TIMEOUT, || {
        sql(node, "select last_archived_wal from pg_stat_archiver") >= segment
    });
}

fn assert_kept(member: &Container, label: &str) {
    let list = member.exec(&["patronictl", "backup", "list"]).unwrap();
    let is_kept = |line: &str| line.contains(&format!("{label} ")) && line.contains("kept");
    assert!(list.lines().any(is_kept), "{list}");
}

#[test]
fn a_single_node_of_a2119ff_opens_with_its_backups() {
    opens_with_its_backups(
        "a2119ff",
        "7722218180949446706",
        (1001, 2),
        ("elsewhere", &[], &[]),
        |_| {},
    );
}

#[test]
fn a_single_node_of_f936d37_opens_with_its_backups() {
    opens_with_its_backups(
        "f936d37",
        "7723749045967204391",
        (1002, 3),
        ("elsewhere", &[], &[]),
        |_| {},
    );
}

#[test]
fn a_single_node_of_1b3dd43_opens_with_its_backups() {
    let arguments = ["-c", "max_connections=50"];
    opens_with_its_backups(
        "1b3dd43",
        "7724922129273081911",
        (1001, 2),
        ("elsewhere", &[], &arguments),
        |node| {
            assert_eq!(sql(node, "show max_connections"), "120");
            assert_eq!(sql(node, SLOTS), "audit");
            assert_kept(&node.container, "20261230-024316F");
        },
    );
}

#[test]
fn a_single_node_of_d313282_opens_with_its_backups() {
    let options = [
        "-e",
        "PATRONI_POOLER_LISTEN=0.0.0.0:6432",
        "-e",
        "PATRONI_POSTGRESQL_PARAMETERS_WAL_LEVEL=logical",
        "-e",
        "PATRONI_POOLER_PARAMETERS={pool_mode: transaction}",
    ];
    let start = ("bee08ccc6002", &options[..], &[][..]);
    opens_with_its_backups("d313282", "7725280703148101696", (1001, 2), start, |node| {
        assert_eq!(sql(node, "select count(*) from cache"), "10");
        assert_eq!(sql(node, SLOTS), "audit");
        assert_kept(&node.container, "20261231-015455F");
        sql(node, "create role reader login password 'reader'");
        let pooler = "host=127.0.0.1 port=6432 user=reader password=reader dbname=postgres";
        let psql = [
            "psql",
            pooler,
            "-XwAtq",
            "-c",
            "set work_mem = '9MB'",
            "-c",
            "show work_mem",
        ];
        wait_until("the pooler answers and resets", TIMEOUT, || {
            node.container
                .exec(&psql)
                .is_ok_and(|it| it.trim() == "5MB")
        });
        wait_until("the lost slot is reported", TIMEOUT, || {
            let findings = node.container.shell("patronictl check || true");
            findings.is_ok_and(|it| it.contains("slot-lost"))
        });
        let usable = "select count(*) from pg_replication_slots where slot_name = 'gone' and wal_status <> 'lost'";
        assert_eq!(sql(node, usable), "0");
    });
}

#[test]
fn a_single_node_of_8a725f0b_opens_and_knows_the_foreign_timeline() {
    let options = [
        "-e",
        "PATRONI_POOLER_LISTEN=0.0.0.0:6432",
        "-e",
        "PATRONI_EXTENSIONS=pg_cron",
    ];
    let start = ("db", &options[..], &[][..]);
    opens_with_its_backups(
        "8a725f0b",
        "7726376990302351413",
        (1001, 3),
        start,
        |node| {
            assert_eq!(sql(node, ORDERS), "1001|1|1001");
            assert_eq!(sql(node, SLOTS), "audit");
            assert!(
                configuration(node)["x-notes"]
                    .to_string()
                    .contains("note-2000,")
            );
            assert_kept(&node.container, "20270103-004857F");
            let list = node
                .container
                .exec(&["patronictl", "backup", "list"])
                .unwrap();
            let is_row = |line: &str| line.starts_with('|') && line.contains("_20270103-010003I");
            assert!(!list.lines().any(is_row), "{list}");
            let check = node.container.shell("patronictl check || true").unwrap();
            let foreign: Vec<&str> = check
                .lines()
                .filter(|it| it.contains("archive-foreign"))
                .collect();
            assert!(
                matches!(foreign[..], [one] if one.contains("timeline 3")),
                "{check}"
            );
        },
    );
}

#[test]
fn a_copy_that_8a725f0b_has_set_apart_stays_quiet() {
    let lab = Lab::new("copy-8a725f0b");
    let unpack = "tar -xJf /tmp/archive --strip-components 1 $volume";
    let mount = volumes(&lab, "8a725f0b/one.tar.xz", &["c"], unpack).remove(0);
    let secret = format!("PATRONI_SECRET={}", ClusterSecret::generate());
    let variables = [
        "PATRONI_SCOPE=shop",
        "PATRONI_EXTENSIONS=pg_cron",
        "PATRONI_MEMBERS=staging",
        &secret,
    ];
    let mut options = vec!["--memory", "1g", "-v", &mount];
    options.extend(variables.iter().flat_map(|it| ["-e", it]));
    let node = Node {
        container: lab.run("staging", &image(), &options, &[]),
        password: String::new(),
    };
    node.await_writable();
    assert_eq!(sql(&node, ORDERS), "1000|1|1000");
    assert_eq!(sql(&node, "select subenabled from pg_subscription"), "f");
    assert_eq!(sql(&node, "select active from cron.job"), "f");
    assert!(!sql(&node, "show archive_command").contains("/tmp/"));
}

/// Starts the three members of a release with `more` options, and checks that they are the cluster that they were.
fn three_members(lab: &Lab, release: &str, system: &str, more: &[&str]) -> Vec<Node> {
    let names = ["pg1", "pg2", "pg3"];
    let unpack = "tar -xJOf /tmp/archive $volume.tar | tar -x";
    let mounts = volumes(lab, &format!("{release}/three.tar.xz"), &names, unpack);
    let nodes: Vec<Node> = names
        .iter()
        .zip(&mounts)
        .map(|(name, mount)| {
            let others: Vec<_> = names.iter().filter(|other| *other != name).collect();
            let settings = [
                "PATRONI_SCOPE=shop3".to_owned(),
                format!("PATRONI_NAME={name}"),
                "PATRONI_SUPERUSER_PASSWORD=one".to_owned(),
                "PATRONI_REPLICATION_PASSWORD=two".to_owned(),
                "PATRONI_RAFT_PASSWORD=three".to_owned(),
                format!("PATRONI_POSTGRESQL_CONNECT_ADDRESS={name}:5432"),
                format!("PATRONI_RESTAPI_CONNECT_ADDRESS={name}:8008"),
                format!("PATRONI_RAFT_SELF_ADDR={name}:2222"),
                "PATRONI_RAFT_BIND_ADDR=0.0.0.0:2222".to_owned(),
                format!(
                    "PATRONI_RAFT_PARTNER_ADDRS={}:2222,{}:2222",
                    others[0], others[1]
                ),
            ];
            let mut options = [&["-v", mount], more].concat();
            for setting in &settings {
                options.extend(["-e", setting]);
            }
            Node {
                container: lab.run(name, &image(), &options, &[]),
                password: "one".to_owned(),
            }
        })
        .collect();
    nodes.await_healthy();
    for node in &nodes {
        assert_eq!(node.sql(SYSTEM).as_deref(), Ok(system));
        let log = node.container.logs();
        assert!(
            !log.contains("basebackup"),
            "{} was copied: {log}",
            node.name()
        );
    }
    let leader = nodes.leader();
    assert_eq!(sql(leader, ORDERS), "1000|1|1000");
    let configuration = configuration(leader);
    assert_eq!(configuration["ttl"], 21);
    wait_until("the slot is there", TIMEOUT, || {
        sql(leader, SLOTS) == "audit"
    });
    assert!(
        configuration["slots"]["feed"].is_object(),
        "{configuration}"
    );
    nodes
}

#[test]
fn three_members_open_as_the_cluster_that_they_were() {
    let lab = Lab::new("released-three");
    let nodes = three_members(&lab, "b649a89", "7721759681021419541", &[]);
    let history = nodes.leader().get("/history").unwrap().1;
    assert!(history.contains("pg2"), "{history}");
    nodes.await_quorum();
}

#[test]
fn three_members_of_a2119ff_open() {
    let lab = Lab::new("three-a2119ff");
    three_members(&lab, "a2119ff", "7722218288615497765", &[]).await_quorum();
}

#[test]
fn three_members_of_f936d37_open() {
    let lab = Lab::new("three-f936d37");
    let unpack = "tar -xJOf /tmp/archive $volume.tar | tar -x";
    let repository =
        volumes(&lab, "f936d37/three.tar.xz", &["backups"], unpack)[0].replace(VOLUME, "/backups");
    let more = [
        "-v",
        &repository,
        "-e",
        "PATRONI_BACKUP_REPOSITORY=/backups",
        "-e",
        "PATRONI_POSTGRESQL_PARAMETERS_WAL_LEVEL=logical",
    ];
    let nodes = three_members(&lab, "f936d37", "7723749146200399937", &more);
    let history = nodes.leader().get("/history").unwrap().1;
    assert!(history.contains("pg2"), "{history}");
}

/// Unpacks the volumes of a release's three members in the production mode. Returns what starts one of them from an image, with more variables.
fn production_volumes(
    lab: &Lab,
    release: &str,
    names: [&str; 3],
) -> impl Fn(usize, &str, &[String]) -> Node {
    let archive = &format!("{release}/three.tar.xz");
    let unpack = "tar -xJOf /tmp/archive $volume.tar | tar -x";
    let repository = volumes(lab, archive, &["backups"], unpack)[0].replace(VOLUME, "/backups");
    let secrets = volumes(
        lab,
        archive,
        &["secrets"],
        "tar -xJf /tmp/archive secret root.crt",
    )[0]
    .replace(VOLUME, "/etc/howdah");
    let mounts = volumes(lab, archive, &names, unpack);
    let members = format!("PATRONI_MEMBERS={}", names.join(","));
    move |at, image, more| {
        let variables = [
            members.as_str(),
            "PATRONI_SECRET_FILE=/etc/howdah/secret",
            "PATRONI_BACKUP_REPOSITORY=/backups",
        ];
        let mut options = vec![
            "--memory",
            "1g",
            "-v",
            &mounts[at],
            "-v",
            &repository,
            "-v",
            &secrets,
        ];
        let more = more.iter().map(String::as_str);
        options.extend(variables.into_iter().chain(more).flat_map(|it| ["-e", it]));
        Node {
            container: lab.run(names[at], image, &options, &[]),
            password: String::new(),
        }
    }
}

/// Like [`three_members`], in the production mode and with `more` variables. The cluster has `slots` of the slots `audit` and `feed`, and
/// `successor` has taken over once.
fn three_in_production(
    lab: &Lab,
    (release, system): (&str, &str),
    names: [&str; 3],
    more: &[&str],
    (slots, successor): (usize, &str),
) -> Vec<Node> {
    let start = production_volumes(lab, release, names);
    let more: Vec<String> = more.iter().map(ToString::to_string).collect();
    let nodes: Vec<Node> = (0..3).map(|at| start(at, &image(), &more)).collect();
    assert_whole(&nodes, system, (slots, successor));
    nodes
}

/// The checks of [`three_in_production`].
fn assert_whole(nodes: &[Node], system: &str, (slots, successor): (usize, &str)) {
    nodes.await_healthy();
    nodes.await_quorum();
    for node in nodes {
        assert_eq!(sql(node, SYSTEM), system);
        let log = node.container.logs();
        assert!(
            !log.contains("basebackup"),
            "{} was copied: {log}",
            node.name()
        );
        wait_until("the slots are there", TIMEOUT, || {
            sql(
                node,
                "select count(*) from pg_replication_slots where slot_name in ('audit', 'feed')",
            ) == slots.to_string()
        });
        for port in [5432, 5000, 6432] {
            let address = format!(
                "host={} port={port} user=app password=app-password sslmode=verify-full sslrootcert=/etc/howdah/root.crt connect_timeout=5",
                node.name()
            );
            wait_until(
                &format!("the application reads at {address}"),
                TIMEOUT,
                || {
                    let rows = nodes[0].container.exec(&[
                        "psql",
                        &address,
                        "-XwAtc",
                        "select count(*) from orders",
                    ]);
                    rows.is_ok_and(|rows| rows.trim() == "1000")
                },
            );
        }
    }
    let leader = nodes.leader();
    assert_eq!(configuration(leader)["ttl"], 21);
    assert_eq!(sql(leader, "show work_mem"), "5MB");
    let history = leader.get("/history").unwrap().1;
    assert!(history.contains(successor), "{history}");
    let voters = leader
        .container
        .exec(&["patronictl", "voters", "list"])
        .unwrap();
    for name in ["db1", "db2", "db3", "db4"] {
        assert_eq!(
            voters.contains(&format!("{name}:2222")),
            nodes.iter().any(|it| it.name() == name),
            "{voters}"
        );
    }
    the_archive_goes_on(leader);
}

#[test]
fn three_members_of_1b3dd43_open_in_the_production_mode() {
    let lab = Lab::new("three-1b3dd43");
    let more = [
        "PATRONI_APPLICATION_USERNAME=app",
        "PATRONI_APPLICATION_PASSWORD=app-password",
        "PATRONI_POSTGRESQL_PARAMETERS_WAL_LEVEL=logical",
    ];
    let names = ["db1", "db3", "db4"];
    let nodes = three_in_production(
        &lab,
        ("1b3dd43", "7724918381131395113"),
        names,
        &more,
        (2, "db1"),
    );
    assert_kept(&nodes.leader().container, "20261230-022901F");
}

#[test]
fn three_members_of_d313282_open_and_archive_what_was_left() {
    let lab = Lab::new("three-d313282");
    let names = ["db1", "db2", "db3"];
    let nodes = three_in_production(
        &lab,
        ("d313282", "7725277482391896100"),
        names,
        &[],
        (2, "db1"),
    );
    let leader = nodes.leader();
    assert_kept(&leader.container, "20261231-014222F");
    let feed =
        "select failover, confirmed_flush_lsn from pg_replication_slots where slot_name = 'feed'";
    assert_eq!(sql(leader, feed), "t|0/8000098");
    for file in [
        "00000001000000000000000C",
        "00000002.history",
        "00000002000000000000000D",
    ] {
        let find = format!("find /backups/archive -name '{file}' -o -name '{file}-*'");
        wait_until(&format!("{file} is archived"), TIMEOUT, || {
            leader
                .container
                .shell(&find)
                .is_ok_and(|it| it.contains(file))
        });
    }
}

#[test]
fn three_members_of_8a725f0b_open_with_their_variables_and_their_move() {
    let lab = Lab::new("three-8a725f0b");
    let (release, names) = (("8a725f0b", "7726371039505350689"), ["db1", "db2", "db3"]);
    // The variables with which the members were started, apart from the source of their move.
    let more = [
        "PATRONI_APPLICATION_USERNAME=app",
        "PATRONI_APPLICATION_PASSWORD=app-password",
        "PATRONI_TTL=25",
        "PATRONI_POSTGRESQL_PARAMETERS_WORK_MEM=5MB",
    ];
    let nodes = three_in_production(&lab, release, names, &more, (1, "db2"));
    let leader = nodes.leader();
    assert_kept(&leader.container, "20270103-002554F");
    assert_eq!(configuration(leader)["adopted_defaults"], "0.2.0");
    let status = leader.container.shell("patronictl move status").unwrap();
    assert!(status.contains("guarding"), "{status}");
}
