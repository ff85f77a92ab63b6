//! Backups in an S3 bucket, served by a small local server behind TLS. The tests use valid and wrong keys, and valid and expired certificates.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use testkit::members::{Member as _, Members as _};
use testkit::servers::tls_proxy;

use crate::backups::repository;
use crate::cluster::{Cluster, TIMEOUT, short_lease, wait_until};
use crate::port::free_port;

/// The path of the S3 server, which `tests/support/install/python.sh s3` installs.
fn program() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    root.join("target/interop/s3/bin/moto_server")
}

/// An S3 server with an empty bucket `shop`, behind a TLS proxy at `port`.
pub(crate) struct Bucket {
    server: Child,
    /// The server's own port, without TLS.
    plain: u16,
    port: u16,
    _dir: tempfile::TempDir,
    authorities: PathBuf,
}

impl Bucket {
    /// Starts a server whose certificate expires in the year `until`. If `open`, it accepts any key. Otherwise it rejects every key.
    pub(crate) fn start(until: i32, open: bool) -> Bucket {
        // The first request creates the bucket, so it must pass without a valid key.
        Bucket::start_after(until, (!open).then_some(1))
    }

    /// Like `start`, but the server checks keys after the first `free` requests, or never for `None`.
    fn start_after(until: i32, free: Option<u32>) -> Bucket {
        let port = free_port();
        let program = program();
        assert!(
            program.exists(),
            "NOT TESTED: there is no server that speaks S3; tests/support/install/python.sh s3 installs one"
        );
        let mut command = Command::new(program);
        command.args(["-H", "127.0.0.1", "-p", &port.to_string()]);
        if let Some(free) = free {
            command.env("INITIAL_NO_AUTH_ACTION_COUNT", free.to_string());
        }
        let quiet = command.stdout(Stdio::null()).stderr(Stdio::null());
        let server = quiet.spawn().unwrap();
        let dir = repository();
        let authorities = dir.path().join("ca.pem");
        let mut bucket = Bucket {
            server,
            plain: port,
            port: 0,
            _dir: dir,
            authorities,
        };
        wait_until("the server has a bucket", TIMEOUT, || {
            make(port).is_ok_and(|answer| answer.contains(" 200 "))
        });
        bucket.port = tls_proxy::start(port, until, &bucket.authorities);
        bucket
    }

    /// The variables that make a member use this bucket.
    fn variables(&self) -> Vec<(&'static str, String)> {
        vec![
            ("PATRONI_BACKUP_REPOSITORY", "s3://shop/pg".to_owned()),
            (
                "PATRONI_BACKUP_S3_ENDPOINT",
                format!("localhost:{}", self.port),
            ),
            ("PATRONI_BACKUP_S3_ACCESS_KEY", "me".to_owned()),
            ("PATRONI_BACKUP_S3_SECRET_KEY", "secret".to_owned()),
            (
                "PATRONI_BACKUP_CAFILE",
                self.authorities.display().to_string(),
            ),
        ]
    }

    fn cluster(&self, more: &[(&'static str, &str)]) -> Cluster {
        self.members(1, more)
    }

    pub(crate) fn members(&self, count: usize, more: &[(&'static str, &str)]) -> Cluster {
        let mut variables = self.variables();
        variables.extend(
            more.iter()
                .map(|(name, value)| (*name, (*value).to_owned())),
        );
        let variables: Vec<(&str, &str)> = variables
            .iter()
            .map(|(name, value)| (*name, value.as_str()))
            .collect();
        Cluster::start_with(count, &variables)
    }
}

impl Bucket {
    /// Freezes the server. Connections are still accepted, but no request is answered.
    fn hang(&self) {
        let server = rustix::process::Pid::from_child(&self.server);
        rustix::process::kill_process(server, rustix::process::Signal::STOP).unwrap();
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

/// Creates the bucket and returns the HTTP response.
fn make(port: u16) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.write_all(
        b"PUT /shop HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: 0\r\n\r\n",
    )?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

#[test]
fn a_bucket_takes_backups_and_gives_them_back() {
    let bucket = Bucket::start(2100, true);
    let source = bucket.cluster(&[("PATRONI_BACKUP_PASSPHRASE", "correct horse")]);
    let node = &source.nodes[0];
    node.await_backups(&["full"]);
    node.query("CREATE TABLE sales AS SELECT 1 AS v");
    let last = node.query("SELECT pg_walfile_name(pg_switch_wal())");
    let archived = format!("SELECT last_archived_wal >= '{last}' FROM pg_stat_archiver");
    wait_until("everything is archived", TIMEOUT, || {
        node.query(&archived) == "t"
    });
    let copy = bucket.cluster(&[
        ("PATRONI_SCOPE", "copy"),
        ("PATRONI_BACKUP_PASSPHRASE", "correct horse"),
        ("PATRONI_RESTORE_FROM", "s3://shop/pg"),
        ("PATRONI_RESTORE_STANZA", "demo"),
    ]);
    assert_eq!(copy.nodes[0].query("SELECT v FROM sales"), "1");
}

#[test]
fn wrong_keys_and_an_expired_certificate_are_told_and_stop_nobody() {
    for (until, open, reason) in [
        (2100, false, "403"),
        (2020, true, "certificate has expired"),
    ] {
        let bucket = Bucket::start(until, open);
        let cluster = bucket.cluster(&[("PATRONI_BACKUP_START_ANEW", "on")]);
        let node = &cluster.nodes[0];
        node.await_trouble(reason);
        node.query("CREATE TABLE t (v int)");
    }
}

/// A single outage takes down both the leader and the archive.
#[test]
fn a_standby_is_promoted_although_the_bucket_hangs() {
    short_lease();
    let bucket = Bucket::start(2100, true);
    let mut cluster = bucket.members(3, &[]);
    let leader = cluster.await_primary();
    cluster.nodes[leader].await_backups(&["full"]);
    bucket.hang();
    cluster.nodes[leader].kill();
    // The failover takes the rest of the lease, an election, and a few seconds for the archive.
    // Waiting for each archive request to time out would take more than a minute.
    let next = cluster.await_other(leader, TIMEOUT);
    wait_until("it takes writes", Duration::from_secs(20), || {
        cluster.nodes[next].sql("CREATE TABLE goes_on ()").is_ok()
    });
}

/// A script that creates a user with two access keys. When the file `rotate` appears, it uses the second key to delete the first.
const KEYS: &str = r#"
import boto3, json, os, sys, time
port, place = sys.argv[1:]
def iam(key="any", secret="any"):
    return boto3.client("iam", region_name="us-east-1", endpoint_url=f"http://127.0.0.1:{port}", aws_access_key_id=key, aws_secret_access_key=secret)
iam().create_user(UserName="me")
every = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "*", "Resource": "*"}]}
iam().put_user_policy(UserName="me", PolicyName="every", PolicyDocument=json.dumps(every))
keys = [iam().create_access_key(UserName="me")["AccessKey"] for _ in range(2)]
keys = [(key["AccessKeyId"], key["SecretAccessKey"]) for key in keys]
with open(f"{place}/draft", "w") as file:
    file.write("\n".join(f"{key} {secret}" for key, secret in keys))
os.rename(f"{place}/draft", f"{place}/keys")
while not os.path.exists(f"{place}/rotate"):
    time.sleep(0.1)
iam(*keys[1]).delete_access_key(UserName="me", AccessKeyId=keys[0][0])
"#;

#[test]
fn keys_that_are_replaced_in_the_configuration_file_are_used_after_a_reload() {
    let bucket = Bucket::start_after(2100, Some(5));
    let place = tempfile::tempdir().unwrap();
    let mut python = Command::new(program().with_file_name("python"));
    python.args(["-c", KEYS, &bucket.plain.to_string()]);
    let mut keeper = python.arg(place.path()).spawn().unwrap();
    let keys = place.path().join("keys");
    wait_until("there are keys", TIMEOUT, || keys.exists());
    let keys = fs::read_to_string(keys).unwrap();
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    let file = node.dir.join("local.yml");
    let write = |pair: usize| {
        let (access, secret) = keys.lines().nth(pair).unwrap().split_once(' ').unwrap();
        let text = format!("backup: {{s3_access_key: '{access}', s3_secret_key: '{secret}'}}\n");
        fs::write(&file, text).unwrap();
    };
    write(0);
    node.file = Some(file.clone());
    let others = bucket.variables().into_iter();
    for (name, value) in others.filter(|(name, _)| !name.ends_with("_KEY")) {
        node.environment.insert(name.to_owned(), value);
    }
    node.start();
    cluster.await_healthy();
    let node = &cluster.nodes[0];
    node.await_backups(&["full"]);

    fs::write(place.path().join("rotate"), "").unwrap();
    assert!(keeper.wait().unwrap().success());
    let (status, text) = node.ask("POST", "/backup", "").unwrap();
    assert_eq!(status, 500, "{text}");
    node.await_trouble("403");
    write(1);
    node.signal(rustix::process::Signal::HUP);
    wait_until("the new keys are used", TIMEOUT, || {
        node.backups()["trouble"].is_null()
    });
    let (status, text) = node.ask("POST", "/backup", "").unwrap();
    assert_eq!(status, 202, "{text}");
    node.await_backups(&["full", "incr"]);
}

#[test]
fn a_new_member_streams_although_the_bucket_hangs() {
    let bucket = Bucket::start(2100, true);
    let mut cluster = bucket.members(3, &[]);
    let leader = cluster.await_primary();
    cluster.nodes[leader].await_backups(&["full"]);
    bucket.hang();
    let new = cluster.others(leader)[0];
    let node = &mut cluster.nodes[new];
    node.kill();
    std::fs::remove_dir_all(node.data()).unwrap();
    node.start();
    // Each of several requests to the archive would take 30 s.
    wait_until("it streams", TIMEOUT, || {
        node.sql("SELECT status FROM pg_stat_wal_receiver")
            .is_ok_and(|it| it == "streaming")
    });
}
