//! A leader that does not serve is replaced within seconds, and one that only seems not to is left alone. `make bench` has the exact times.

use std::process::Command;
use std::time::Duration;

use howdah_support::clock;
use testkit::containers::production::application::{Application, query};
use testkit::containers::production::machines::{Machine, Machines};
use testkit::judge;

use crate::docker::{docker, image, wait_until};

/// Every other way of replacing such a leader takes longer.
const LIMIT: Duration = Duration::from_secs(12);

fn is_replaced(application: &Application, because: &str, fault: fn(&Machine)) {
    let (leader, began) = (application.leader(), clock::now());
    let timeline = application.await_commit(began);
    fault(&application.machines.all[leader]);
    application.await_timeline_after(timeline);
    let outage = judge::outage(&application.recorder.acks(), began, clock::now());
    assert!(outage < LIMIT, "{outage:?}");
    let said = format!("which does not serve, because {because}");
    assert!(
        application
            .machines
            .members()
            .iter()
            .any(|it| it.logs().contains(&said))
    );
    application.assert_kept_by((leader + 1) % 3);
}

fn stall(machines: &[Machine], how: fn(&Machine), time: Duration) {
    machines.iter().for_each(how);
    let end = clock::now() + time;
    wait_until("the stall has lasted", time * 2, || clock::now() >= end);
    machines.iter().for_each(Machine::repair_disk);
}

fn assert_first_leader_stays(application: &Application, time: Duration) {
    assert_eq!(application.await_commit(clock::now() + time), 1);
}

/// The command that fills a member's volume except for so much.
fn leave(megabytes: u32) -> String {
    format!(
        "cd /var/lib/postgresql; fallocate -l $(($(df -m --output=avail . | tail -n 1) - {megabytes}))M junk"
    )
}

#[test]
fn a_hung_disk_counts_unless_it_is_brief_or_everywhere() {
    let application = Application::on(Machines::start());
    let (leader, all) = (application.leader(), &application.machines.all);
    stall(
        &all[leader..=leader],
        Machine::hang_disk,
        Duration::from_secs(1),
    );
    assert_first_leader_stays(&application, Duration::from_secs(1));

    is_replaced(
        &application,
        "its disk completes no writes",
        Machine::hang_disk,
    );
    all[leader].repair_disk();
    application.leader();
    application.assert_kept_by(leader);
    // This comes last, because the store stalls too, and the failsafe promises that follow bar a take-over for one `ttl`.
    let timeline = application.await_commit(clock::now());
    stall(all, Machine::hang_disk, Duration::from_secs(10));
    assert_eq!(
        application.await_commit(clock::now() + Duration::from_secs(5)),
        timeline
    );
}

#[test]
fn a_freeze_for_a_snapshot_counts_only_after_disk_timeout() {
    let application = Application::on(Machines::start());
    let (leader, all) = (application.leader(), &application.machines.all);
    // An empty tablespace has no file with which the device could be tried.
    for machine in all {
        machine
            .member
            .shell("mkdir /var/lib/postgresql/spill")
            .unwrap();
    }
    let tablespace = "CREATE TABLESPACE spill LOCATION '/var/lib/postgresql/spill'";
    (all[leader]
        .member
        .exec(&["psql", "-U", "postgres", "-c", tablespace]))
    .unwrap();
    stall(
        &all[leader..=leader],
        Machine::freeze_disk,
        Duration::from_secs(8),
    );
    assert_first_leader_stays(&application, Duration::from_secs(2));
    assert!(!all[leader].member.logs().contains("does not serve"));
    all[leader].freeze_disk();
    application.await_timeline_after(1);
    application.assert_kept_by((leader + 1) % 3);
}

#[test]
fn all_volumes_may_freeze_or_hang_for_40_s() {
    let application = Application::on(Machines::start());
    for how in [Machine::freeze_disk, Machine::hang_disk] {
        application.leader();
        stall(&application.machines.all, how, Duration::from_secs(40));
        assert_first_leader_stays(&application, Duration::from_secs(12));
    }
}

#[test]
fn a_disk_that_fails_in_a_quiet_hour_counts_too() {
    for fault in [Machine::hang_disk, Machine::abort_disk] {
        let mut application = Application::on(Machines::start());
        application.fall_quiet();
        fault(&application.machines.all[application.leader()]);
        let waited = application.resume_at(clock::now() + Duration::from_secs(17));
        assert!(waited < LIMIT, "{waited:?}");
    }
}

/// The file stands for that of a query which neither fails nor ends.
#[test]
fn temporary_files_excuse_a_full_disk_briefly_and_keep_no_member_down() {
    let application = Application::on(Machines::start());
    let at = application.leader();
    let leader = application.machines.members()[at];
    let file = "/var/lib/postgresql/data/base/pgsql_tmp/pgsql_tmp1.0";
    let spill = |megabytes| {
        let directory = format!("install -d -o postgres $(dirname {file})");
        leader
            .shell(&format!(
                "{directory}; {}",
                leave(megabytes).replace("junk", file)
            ))
            .unwrap()
    };
    spill(14);
    assert_first_leader_stays(&application, Duration::from_secs(5));
    leader.exec(&["rm", file]).unwrap();
    assert_first_leader_stays(&application, Duration::from_secs(8));
    spill(2);
    application.await_timeline_after(1);
    application.leader();
    application.assert_kept_by(at);
}

#[test]
fn temporary_files_that_nobody_writes_excuse_nothing() {
    let application = Application::on(Machines::start());
    let (leader, began) = (application.leader(), clock::now());
    let idle = "cd /var/lib/postgresql/data/base; mkdir -p pgsql_tmp; cd pgsql_tmp; fallocate -l 20M pgsql_tmp1.0; touch -d -1min *";
    application.machines.members()[leader]
        .shell(&format!("{idle}; {}", leave(14)))
        .unwrap();
    application.await_timeline_after(1);
    assert!(clock::now().since(began) < Duration::from_secs(9));
}

/// A primary flushes each segment as it fills. The former leader always has the start of the load's last record, and the standbys mostly do.
#[test]
fn the_members_follow_without_a_crash_when_the_wal_ends_within_a_record() {
    let application = Application::on(Machines::start());
    let (at, members) = (application.leader(), application.machines.members());
    let (load, began) = (
        "psql -U postgres -c \"SELECT pg_logical_emit_message(true, '', repeat('x', 100000000))\"",
        clock::now(),
    );
    assert!(
        members[at]
            .shell(&format!("{}; {load}", leave(40)))
            .is_err()
    );
    application.await_timeline_after(1);
    application.await_commit(clock::now() + Duration::from_secs(8));
    assert!(judge::outage(&application.recorder.acks(), began, clock::now()) < LIMIT);
    members[at].shell("rm /var/lib/postgresql/junk").unwrap();
    application.leader();
    application.assert_kept_by(at);
    let said: String = members.iter().map(|it| it.logs()).collect();
    assert!(said.contains("ends within a record") && !said.contains("PANIC:  could not open"));
}

#[test]
fn a_locked_database_holds_one_login_of_the_agent() {
    let application = Application::on(Machines::start());
    let leader = application.machines.members()[application.leader()];
    for sql in [
        "ALTER SYSTEM SET autovacuum = off",
        "SELECT pg_reload_conf()",
    ] {
        query(leader, sql).unwrap();
    }
    let lock = "BEGIN; LOCK pg_class; SELECT pg_sleep(300)";
    docker(&[
        "exec",
        "-d",
        &leader.full,
        "psql",
        "-U",
        "postgres",
        "app",
        "-c",
        lock,
    ]);
    let logins = "SELECT count(*) FROM pg_locks WHERE NOT granted AND pid NOT IN (SELECT pid FROM pg_stat_activity)";
    let waiting = || {
        leader
            .exec(&["psql", "-U", "postgres", "-Atc", logins])
            .unwrap()
            .trim()
            .parse::<u32>()
            .unwrap()
    };
    wait_until("a login waits", LIMIT, || waiting() > 0);
    let end = clock::now() + Duration::from_secs(25);
    wait_until("several checks were due", LIMIT * 3, || clock::now() >= end);
    assert_eq!(waiting(), 1);
}

#[test]
fn a_full_disk_counts_if_a_standby_has_room() {
    let application = Application::on(Machines::start());
    let members = application.machines.members();
    let leader = members[application.leader()];
    for member in members.iter().filter(|it| it.name != leader.name) {
        member.shell(&leave(60)).unwrap();
    }
    leader.shell(&leave(14)).unwrap();
    wait_until("the standbys decline", LIMIT, || {
        members.iter().any(|it| it.logs().contains("no better off"))
    });
    assert_first_leader_stays(&application, Duration::from_secs(1));
    let roomy = members.iter().find(|it| it.name != leader.name).unwrap();
    for member in [leader, roomy] {
        member.shell("rm -f /var/lib/postgresql/junk").unwrap();
    }
    assert_first_leader_stays(&application, Duration::from_secs(2));
    is_replaced(&application, "its volume is full", Machine::fill_disk);
}

#[test]
fn a_leader_that_does_not_learn_of_its_successor_acknowledges_no_cancelled_commit() {
    let application = Application::on(Machines::start());
    let leader = application.machines.members()[application.leader()];
    is_replaced(&application, "its volume is full", |it| {
        it.member.shell(&leave(14)).unwrap();
        // A full volume stops the store's node only once the last block of its log is used up.
        let block = "ip rule add ipproto tcp dport 2222 blackhole && ip rule add ipproto tcp sport 2222 blackhole";
        let blocked = Command::new("nsenter")
            .args(["-t", &it.member.pid(), "-n", "sh", "-c", block])
            .status();
        assert!(blocked.unwrap().success());
    });
    let cancelled = "timeout -s INT -k 2 2 psql -U postgres -c 'CREATE TABLE lost ()' 2>&1 || true";
    let said = leader.shell(cancelled).unwrap();
    assert!(
        said.contains("Cancel request sent") && !said.contains("CREATE TABLE"),
        "{said}"
    );
}

#[test]
fn a_read_only_volume_counts() {
    is_replaced(
        &Application::on(Machines::start()),
        "its volume refuses writes",
        Machine::abort_disk,
    );
}

#[test]
fn a_hung_server_counts_unlike_one_hung_session() {
    let application = Application::on(Machines::start());
    let leader = application.machines.members()[application.leader()];
    let pid = query(
        leader,
        "SELECT pid FROM pg_stat_activity WHERE application_name = 'Patroni pulse'",
    )
    .unwrap();
    leader.shell(&format!("kill -STOP {pid}")).unwrap();
    assert_first_leader_stays(&application, Duration::from_secs(4));
    assert!(!leader.logs().contains("does not serve"));
    is_replaced(&application, "its PostgreSQL stands still", |it| {
        it.signal_postgres("STOP")
    });
}

#[test]
fn a_broken_database_counts_unlike_a_closed_one() {
    let application = Application::on(Machines::start());
    let leader = application.machines.members()[application.leader()];
    let allow = |is_open: bool| {
        leader
            .shell(&format!(
                "psql -U postgres -c 'ALTER DATABASE app ALLOW_CONNECTIONS {is_open}'"
            ))
            .unwrap()
    };
    let audit = "CREATE TABLE logins AS SELECT 0 AS n; CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS \
        'BEGIN IF session_user = ''postgres'' THEN UPDATE public.logins SET n = n + 1; END IF; END'; CREATE EVENT TRIGGER audit ON login EXECUTE FUNCTION audit()";
    let in_app = |sql| {
        leader
            .exec(&[
                "psql",
                "-qAt",
                "user=postgres dbname=app options=--event_triggers=off",
                "-c",
                sql,
            ])
            .unwrap()
    };
    in_app(audit);
    assert_first_leader_stays(&application, Duration::from_secs(6));
    assert_eq!(in_app("DROP EVENT TRIGGER audit; TABLE logins").trim(), "0");
    allow(false);
    assert_first_leader_stays(&application, Duration::from_secs(8));
    assert!(!leader.logs().contains("does not serve"));
    allow(true);
    is_replaced(&application, "the application's database", |it| {
        let file = "SELECT format('%s/base/%s/PG_VERSION', current_setting('data_directory'), oid) FROM pg_database WHERE datname = 'app'";
        it.member
            .exec(&["rm", &query(&it.member, file).unwrap()])
            .unwrap();
    });
}

/// The limit holds a whole WAL segment back for three seconds.
#[test]
fn a_limit_on_the_write_rate_is_no_hang() {
    let application = Application::on(Machines::start_with(&image(), |device| {
        vec![format!("--device-write-bps={device}:5mb")]
    }));
    let leader = application.machines.members()[application.leader()];
    for _ in 0..2 {
        leader
            .exec(&["psql", "-U", "postgres", "-c", "SELECT pg_switch_wal()"])
            .unwrap();
        assert_first_leader_stays(&application, Duration::from_secs(1));
    }
    // Every other write queues behind this one for longer than `disk_timeout`.
    leader
        .shell("dd if=/dev/zero of=/var/lib/postgresql/junk bs=200M count=1 oflag=direct")
        .unwrap();
    assert_first_leader_stays(&application, Duration::from_secs(1));
    assert!(!leader.logs().contains("does not serve") && !leader.logs().contains("cannot serve"));
}

/// A pause stands for the seconds in which the kernel gives a throttled agent no processor.
#[test]
fn a_throttled_leader_may_be_late_but_not_for_long() {
    let application = Application::on(Machines::start());
    let leader = application.machines.members()[application.leader()];
    docker(&["update", "--cpus=0.3", &leader.full]);
    docker(&[
        "exec",
        "-d",
        &leader.full,
        "nice",
        "sh",
        "-c",
        "while :; do :; done",
    ]);
    assert_first_leader_stays(&application, Duration::from_secs(2));
    leader.pause();
    let end = clock::now() + Duration::from_secs(3);
    wait_until("the pause has lasted", LIMIT, || clock::now() >= end);
    docker(&["unpause", &leader.full]);
    assert_first_leader_stays(&application, Duration::from_secs(2));
    leader.pause();
    let began = clock::now();
    application.await_timeline_after(1);
    assert!(clock::now().since(began) < LIMIT);
}

#[test]
fn list_tells_a_standby_that_is_out_of_reach_from_one_that_is_dead() {
    let application = Application::on(Machines::start());
    let (leader, all) = (application.leader(), &application.machines.all);
    let (asking, other) = (&all[(leader + 1) % 3].member, (leader + 2) % 3);
    let block = format!(
        "ip route add blackhole {}",
        testkit::containers::production::wires::address(other)
    );
    assert!(
        Command::new("nsenter")
            .args(["-t", &asking.pid(), "-n", "sh", "-c", &block])
            .status()
            .unwrap()
            .success()
    );
    let list = || asking.exec(&["patronictl", "list"]).unwrap_or_default();
    wait_until("both stream", LIMIT * 3, || {
        list().matches("streaming").count() == 2
    });
    assert!(list().contains("does not answer from here"));
    application
        .machines
        .weather
        .lock()
        .unwrap()
        .unplugged
        .insert(other);
    wait_until("one is unknown", LIMIT, || list().contains("| unknown"));
}
