//! Backups, the trial and a restore, with a repository on the same disk.

use super::{LIMIT, machine, rows, script, seconds, single, timed};
use crate::docker::{Container, Lab, image, wait_until};
use crate::report::Report;

const PEER: &str = "pgBackRest";
/// pgBackRest as an expert would run it. It has the member's configuration, because it needs the member's archive.
pub(super) const PGBACKREST: &str =
    "pgbackrest --config=$PGDATA.pgbackrest/pgbackrest.conf --stanza=demo";
const BACKUP: &str = "--process-max=$(nproc) --repo1-block --repo1-retention-full=99 --pg1-socket-path=/var/run/postgresql backup";
/// Restores into `$PGDATA` of a container without Howdah, and waits until the recovery has ended.
const RESTORE: &str = "printf '%s\\n' [global] repo1-path=/backups log-level-file=off [demo] pg1-path=$PGDATA >peer.conf; mkdir -pm 700 $PGDATA
    pgbackrest --config=$PWD/peer.conf --stanza=demo --process-max=$(nproc) --archive-mode=off restore
    pg_ctl -swt 900 -l /tmp/log -o \"--hba_file=$PGDATA/pg_hba.conf --ident_file=$PGDATA/pg_ident.conf\" start
    until psql -qc 'SELECT txid_current()'; do sleep 0.05; done";

pub(super) fn measure(report: &mut Report, runs: usize) {
    for megabytes in [200, 2000] {
        let lab = Lab::new("bench-backups");
        let mount = format!("--volume={}:/backups", lab.volume("backups"));
        let options = [
            &mount,
            "--env=PATRONI_BACKUP_REPOSITORY=/backups",
            "--env=PATRONI_BACKUP_SCHEDULE=off",
        ];
        let db = single(&lab, "db", &image(), &options).container;
        script(&db, &rows(megabytes));
        // The first backup waits until the load's WAL is archived.
        wait_until("there is a backup", LIMIT, || {
            db.shell("patronictl backup now").is_ok()
        });
        let backups = |kind| {
            [
                format!("patronictl backup now --type {kind}"),
                format!("{PGBACKREST} --type={kind} {BACKUP}"),
            ]
        };
        let full = Vec::from_iter((0..runs).map(|_| backups("full").map(|it| timed(&db, &it))));
        report.ratio(
            &format!("a full backup of {megabytes} MB"),
            "s",
            PEER,
            &full,
        );

        let stored = [0, 1].map(|side| {
            script(&db, &backups("full")[side]);
            script(&db, "for n in 1 2 3 4; do psql -qc \"UPDATE orders$n SET price = random() WHERE id IN (7, 70000)\"; done");
            script(&db, &backups("incr")[side]);
            script(&db, "du -sb /backups/backup/demo/latest/ | cut -f 1").parse::<f64>().unwrap() / 1e6
        });
        report.ratio(
            "an incremental one after eight changed rows",
            "MB",
            "pgBackRest with `repo-block`",
            &[stored],
        );

        let (mut restores, mut trials) = (Vec::new(), Vec::new());
        for run in 0..runs {
            let from = [&mount, "--env=PATRONI_RESTORE_FROM=/backups"];
            let ours = seconds(|| single(&lab, &format!("new{run}"), &image(), &from));
            let name = format!("peer{run}");
            let mut peer = None;
            let theirs = seconds(|| {
                script(
                    peer.insert(machine(&lab, &name, &image(), &[&mount])),
                    RESTORE,
                )
            });
            restores.push([ours, theirs]);
            trials.extend(
                peer.filter(|_| run == 0)
                    .map(|it| theirs + timed(&it, "pg_dumpall >/dev/null")),
            );
        }
        report.ratio(
            "a new cluster from it, until the first write",
            "s",
            "pgBackRest and `pg_ctl`",
            &restores,
        );
        report.ratio(
            "its trial restore",
            "s",
            "the same and `pg_dumpall`",
            &[[trial(&lab, &db, &options), trials[0]]],
        );
    }
}

/// Replaces the member with one that tries the newest backup at once. Returns the seconds from its first write.
fn trial(lab: &Lab, db: &Container, options: &[&str]) -> f64 {
    db.stop();
    let more = [
        &format!("--volumes-from={}", db.full),
        "--env=PATRONI_NAME=db",
        "--env=PATRONI_BACKUP_TRIAL_AT_ONCE=true",
    ];
    let again = single(lab, "again", &image(), &[options, &more].concat()).container;
    seconds(|| {
        wait_until("the trial has ended", LIMIT, || {
            again.logs().contains("trial restore succeeded")
        })
    })
}
