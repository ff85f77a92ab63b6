//! Overloads a leader's processor, disk and link, in turn and together. Nothing has failed, so it must stay the leader, and no commit may go without a
//! standby.

use std::time::Duration;

use howdah_support::clock;
use testkit::containers::production::PASSWORD;
use testkit::containers::production::application::{Application, query};
use testkit::containers::production::machines::Machines;
use testkit::judge;

use crate::docker::{docker, image};

type Load<'a> = &'a (dyn Fn() -> Result<String, String> + Sync);

pub(crate) fn run(minutes: f64) {
    let limits = |device: &str| {
        vec![
            format!("--device-write-bps={device}:20mb"),
            "--env=PATRONI_POSTGRESQL_PARAMETERS_MAX_WAL_SIZE=128MB".to_owned(),
            "--env=PATRONI_BACKUP_REPOSITORY=/var/lib/postgresql/backups".to_owned(),
        ]
    };
    let application = Application::on(Machines::start_with(&image(), limits));
    let at = application.leader();
    let (leader, client) = (
        application.machines.members()[at],
        &application.machines.client,
    );
    let earlier = leader.logs().len();
    query(
        leader,
        "CREATE TABLE bulk AS SELECT n, repeat('x', 500) AS x FROM generate_series(1, 150000) n",
    )
    .unwrap();
    docker(&["update", "--cpus=0.5", &leader.full]);
    let narrow = "tc qdisc add dev $(ip -o link | grep -o 'wire[0-9n]*') root tbf rate 100mbit burst 64k latency 50ms";
    assert!(
        std::process::Command::new("nsenter")
            .args(["-t", &leader.pid(), "-n", "sh", "-c", narrow])
            .status()
            .unwrap()
            .success()
    );

    let crowd = |sessions: u32, sql: &str| {
        let url = &application.url;
        client.shell(&format!("cd /tmp; echo \"{sql}\" | PGPASSWORD={PASSWORD} /usr/lib/postgresql/*/bin/pgbench -n -f - -c {sessions} -T 25 '{url}'"))
    };
    let loads: [(&str, Load<'_>); 5] = [
        ("reports", &|| {
            crowd(
                60,
                "SELECT count(*) FROM (SELECT generate_series(1, 1000000)) n",
            )
        }),
        ("exports", &|| {
            crowd(12, "SELECT repeat('x', 100000) FROM generate_series(1, 50)")
        }),
        ("CREATE INDEX", &|| {
            query(leader, "CREATE INDEX wide ON bulk (n, x); DROP INDEX wide")
        }),
        ("VACUUM FULL", &|| query(leader, "VACUUM FULL bulk")),
        ("a backup", &|| {
            leader.exec(&["patronictl", "backup", "now"])
        }),
    ];
    let end = clock::now() + Duration::from_secs_f64(minutes * 60.0);
    for round in [&loads[..], &loads[2..]]
        .into_iter()
        .chain(loads.chunks(1))
        .cycle()
        .take_while(|_| clock::now() < end)
    {
        let began = clock::now();
        std::thread::scope(|scope| {
            for (name, load) in round {
                scope.spawn(move || load().unwrap_or_else(|error| panic!("{name}: {error}")));
            }
        });
        assert_eq!(
            application.await_commit(clock::now()),
            1,
            "another member leads"
        );
        assert!(
            !leader.logs()[earlier..].contains("synchronous_standby_names to None"),
            "commits have gone without a standby"
        );
        let names: Vec<&str> = round.iter().map(|(name, _)| *name).collect();
        let (took, longest) = (
            clock::now().since(began),
            judge::outage(&application.recorder.acks(), began, clock::now()),
        );
        println!(
            "chaos: {} for {took:.0?}: at most {longest:.1?} without a commit",
            names.join(", ")
        );
    }
    application.assert_kept_by((at + 1) % 3);
}
