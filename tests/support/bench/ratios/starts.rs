//! A container's first start, from `docker run` on.

use testkit::members::Member as _;

use super::{LIMIT, PLAIN_SERVER, await_writes, seconds};
use crate::cluster::SUPERUSER;
use crate::docker::{Lab, image, wait_until};
use crate::report::Report;

pub(super) fn measure(report: &mut Report, runs: usize) {
    let password = format!("--env=POSTGRES_PASSWORD={SUPERUSER}");
    let replicas = "for n in 1 2; do pg_basebackup -U postgres -D /tmp/r$n -R -c fast; pg_ctl -swD /tmp/r$n -l /tmp/log -o \"-p 544$n\" start; done";
    for (what, peer, command, more, standbys) in [
        (
            "a container's first start",
            "`initdb` and `pg_ctl`",
            &[][..],
            ":",
            "0",
        ),
        (
            "`howdah cluster`, until two replicas stream",
            "the same and `pg_basebackup`",
            &["cluster"],
            replicas,
            "2",
        ),
    ] {
        let plain =
            format!("mkdir -p /dev/shm/postgresql; {PLAIN_SERVER}; {more}; exec sleep infinity");
        let start = |options: &[&str], command: &[&str]| {
            let lab = Lab::new("bench-starts");
            seconds(|| {
                let db = await_writes(lab.run("db", &image(), options, command));
                let streaming = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND application_name <> 'pg_basebackup'";
                wait_until("the replicas stream", LIMIT, || {
                    standbys == "0" || db.sql(streaming).is_ok_and(|it| it == standbys)
                });
            })
        };
        let pair = |_| {
            [
                start(&[&password], command),
                start(&["--entrypoint=bash"], &["-ec", &plain]),
            ]
        };
        report.ratio(what, "s", peer, &Vec::from_iter((0..runs.max(5)).map(pair)));
    }
}
