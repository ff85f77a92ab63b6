//! Imports and live moves from a server without Howdah.

use super::{LIMIT, PLAIN_SERVER, machine, processor_time, rows, script, seconds, single, timed};
use crate::docker::{Container, Lab, image, wait_until};
use crate::report::Report;

const FROM: &str = "--env=PATRONI_IMPORT_FROM=postgresql://postgres:super-secret@old";

fn source(lab: &Lab, filling: &str) -> Container {
    let old = machine(lab, "old", &image(), &[]);
    let logical = "sed -i '$s/trust/md5/' $PGDATA/pg_hba.conf; psql -qc \"ALTER ROLE postgres PASSWORD '$PGPASSWORD'\"
        psql -qc 'ALTER SYSTEM SET wal_level = logical' -c 'CREATE ROLE app' -c 'GRANT ALL ON SCHEMA public TO app'; pg_ctl -swl /tmp/log restart";
    script(&old, &format!("{PLAIN_SERVER}; {logical}; {filling}"));
    old
}

pub(super) fn measure_import(report: &mut Report, _runs: usize) {
    for tenants in [20, 200] {
        let lab = Lab::new("bench-import");
        let tenant = "RESET ROLE; CREATE ROLE r$n; CREATE SCHEMA AUTHORIZATION r$n; SET ROLE r$n;
            CREATE TABLE users (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, mail text UNIQUE); INSERT INTO users (mail) VALUES ('a'), ('b');";
        let table = "CREATE TABLE t$m (id serial PRIMARY KEY, owner bigint REFERENCES users, at timestamptz DEFAULT now(), body jsonb);
            CREATE INDEX ON t$m (owner); INSERT INTO t$m (owner) SELECT 1 FROM generate_series(1, 50);";
        source(
            &lab,
            &format!(
                "{{ echo 'SET synchronous_commit = off;'; for n in $(seq {tenants}); do echo \"{tenant}\"; for m in $(seq 7); do echo \"{table}\"; done; done; }} | psql -q"
            ),
        );
        let peer = machine(&lab, "peer", &image(), &[]);
        let theirs = timed(
            &peer,
            &format!(
                "{PLAIN_SERVER}; pg_dumpall -h old -r | psql -q; pg_dump -h old -Fd -j$(nproc) -f dump; pg_restore -j$(nproc) -d postgres dump; vacuumdb -aZq -j$(nproc)"
            ),
        );
        let mut new = None;
        let ours = seconds(|| new = Some(single(&lab, "new", &image(), &[FROM]).container));
        let used = [new.as_ref().unwrap(), &peer].map(processor_time);
        let peers = "`pg_dump -j` and `pg_restore -j`";
        report.ratio(
            &format!("an import of {tenants} tenants with a role each"),
            "s",
            peers,
            &[[ours, theirs]],
        );
        report.ratio("its processor time", "s", "the same", &[used]);
    }
}

pub(super) fn measure_moves(report: &mut Report, _runs: usize) {
    let logical = "psql -h old -qc 'CREATE PUBLICATION peer FOR ALL TABLES'; pg_dumpall -h old -r | psql -q; pg_dump -h old -s --no-publications | psql -q
        psql -qc \"CREATE SUBSCRIPTION peer CONNECTION 'host=old user=postgres password=$PGPASSWORD' PUBLICATION peer\"
        while psql -Atc \"SELECT srsubstate <> 'r' FROM pg_subscription_rel\" | grep t; do sleep 0.1; done; vacuumdb -aZq";
    let logical = format!(
        "{PLAIN_SERVER}; {logical}; psql -qc 'DROP SUBSCRIPTION peer'; psql -h old -qc 'DROP PUBLICATION peer'"
    );
    let physical = "pg_basebackup -h old -D $PGDATA -R -c fast; chmod 700 $PGDATA; pg_ctl -swl /tmp/log start; pg_ctl -sw stop";
    for megabytes in [100, 1000] {
        for (route, peer, plain) in [
            ("physical", "`pg_basebackup`", physical),
            ("logical", "`CREATE SUBSCRIPTION`", &logical),
        ] {
            let lab = Lab::new("bench-move");
            source(
                &lab,
                &format!(
                    "export PGOPTIONS=--role=app; {}",
                    rows(megabytes).replace("-c CHECKPOINT", "")
                ),
            );
            let theirs = seconds(|| script(&machine(&lab, "peer", &image(), &[]), plain));
            let follow = format!("--env=PATRONI_IMPORT_FOLLOW={route}");
            let [_, secret, ..] = testkit::containers::production::member_options();
            let options = [
                "--no-healthcheck",
                "--env=PATRONI_MEMBERS=new",
                &secret,
                FROM,
                &follow,
            ];
            let mut new = None;
            let ours = seconds(|| {
                let new = new.insert(lab.run("new", &image(), &options, &[]));
                let status = || {
                    assert!(new.is_running());
                    new.shell("patronictl move status").unwrap_or_default()
                };
                wait_until("the copy follows", LIMIT, || {
                    status().contains("Expected pause")
                });
            });
            report.ratio(
                &format!("a {route} move of {megabytes} MB, until it follows"),
                "s",
                peer,
                &[[ours, theirs]],
            );
            let cutover = timed(
                &new.unwrap(),
                "patronictl move cutover --force --max-pause 30",
            );
            report.ratio(
                "its `move cutover`, with the checks before the pause",
                "s",
                "that tool's copy",
                &[[cutover, theirs]],
            );
        }
    }
}
