//! Archives WAL in an S3 bucket that is 50 ms away, and recovers from it.

use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use testkit::containers::slow_network::DelayProxy;

use super::{LIMIT, PLAIN_SERVER, machine, script, seconds, single, timed};
use crate::docker::{Lab, image, wait_until};
use crate::report::Report;

const ROUND_TRIP: Duration = Duration::from_millis(50);

/// The server that `tests/support/install/python.sh s3` installs.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _has_ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// A script that fills this many segments a little, and waits until they are archived.
fn segments(count: u32) -> String {
    format!(
        "for n in $(seq {count}); do echo 'INSERT INTO log SELECT md5(random()::text) FROM generate_series(1, 5000); SELECT pg_switch_wal();'; done | psql -q >/dev/null
         while ls $PGDATA/pg_wal/archive_status | grep ready >/dev/null; do sleep 0.05; done"
    )
}

pub(super) fn measure(report: &mut Report, _runs: usize) {
    for count in [10, 100] {
        let (lab, port) = (Lab::new("bench-bucket"), testkit::port::free_port());
        let mut server = Command::new(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/target/interop/s3/bin/moto_server"
        ));
        server.args(["-H", "127.0.0.1", "-p", &port.to_string()]);
        let _server = Server(
            server
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .unwrap(),
        );
        wait_until("the server listens", LIMIT, || {
            TcpStream::connect(("127.0.0.1", port)).is_ok()
        });
        let certificate = tempfile::NamedTempFile::new().unwrap();
        let port = testkit::servers::tls_proxy::start(port, 2100, certificate.path());
        let proxy = DelayProxy::to_address(&lab, move || Some(([127, 0, 0, 1], port).into()));
        proxy.delay(ROUND_TRIP / 2);
        let endpoint = proxy.address();

        let peer = machine(&lab, "peer", &image(), &[]);
        let configuration = format!(
            "[global] repo1-type=s3 repo1-s3-bucket=shop repo1-path=/peer repo1-s3-endpoint={endpoint} repo1-s3-region=us-east-1 repo1-s3-uri-style=path \
             repo1-s3-key=me repo1-s3-key-secret=secret repo1-storage-verify-tls=n repo1-bundle=y repo1-retention-full=9 compress-type=zst start-fast=y \
             log-level-file=off process-max=$(nproc) [peer] pg1-path=$PGDATA"
        );
        let pgbackrest = "pgbackrest --config=$HOME/peer.conf --stanza=peer";
        script(&peer, &format!(
            "curl -fksX PUT https://{endpoint}/shop; set -f; printf '%s\\n' {configuration} >peer.conf; {PLAIN_SERVER}
             psql -qc 'ALTER SYSTEM SET archive_mode = on' -c \"ALTER SYSTEM SET archive_command = '{pgbackrest} archive-push %p'\" -c 'CREATE TABLE log (x text)'
             pg_ctl -swl /tmp/log restart; {pgbackrest} stanza-create; {pgbackrest} backup"
        ));
        let access = [
            &format!("--env=PATRONI_BACKUP_S3_ENDPOINT={endpoint}"),
            "--env=PATRONI_BACKUP_S3_ACCESS_KEY=me",
            "--env=PATRONI_BACKUP_S3_SECRET_KEY=secret",
            "--env=PGBACKREST_REPO1_STORAGE_VERIFY_TLS=n",
        ];
        let to = [
            "--env=PATRONI_BACKUP_REPOSITORY=s3://shop/pg",
            "--env=PATRONI_BACKUP_SCHEDULE=off",
        ];
        let db = single(&lab, "db", &image(), &[&access[..], &to].concat()).container;
        script(&db, "psql -qc 'CREATE TABLE log (x text)'");
        wait_until("there is a backup", LIMIT, || {
            db.shell("patronictl backup now").is_ok()
        });
        let archived = [&db, &peer].map(|it| timed(it, &segments(count)));
        report.ratio(
            &format!("archiving {count} segments in a bucket 50 ms away"),
            "s",
            "pgBackRest",
            &[archived],
        );

        db.stop();
        let from = [&access[..], &["--env=PATRONI_RESTORE_FROM=s3://shop/pg"]].concat();
        let ours = seconds(|| single(&lab, "new", &image(), &from));
        script(&peer, "pg_ctl -swm immediate stop; rm -r $PGDATA/*");
        let theirs = timed(
            &peer,
            &format!(
                "{pgbackrest} --archive-mode=off restore; pg_ctl -swl /tmp/log start; until psql -qc 'SELECT txid_current()'; do sleep 0.05; done"
            ),
        );
        report.ratio(
            "a new cluster from them",
            "s",
            "pgBackRest and `pg_ctl`",
            &[[ours, theirs]],
        );
    }
}
