//! `howdah cluster` on a host: it says how to connect, keeps other users out, and leaves nothing behind.

use std::fs;
use std::path::Path;
use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::cluster::{PROGRAMS, TIMEOUT, as_database_user, give, wait_until};
use crate::port::free_port;

struct TestCluster {
    process: Child,
    ports: [u16; 3],
    root: TempDir,
}

fn howdah(root: &Path, ports: [u16; 3]) -> Command {
    let mut command = Command::new(root.join("howdah"));
    let names = [
        "PATRONI_RESTAPI_LISTEN",
        "PATRONI_ROUTER_LISTEN",
        "PATRONI_ROUTER_REPLICA_LISTEN",
    ];
    as_database_user(&mut command)
        .current_dir(root)
        .env_clear()
        .env("PATH", format!("{PROGRAMS}:/usr/bin:/bin"))
        .env("TMPDIR", root)
        .envs(
            names
                .into_iter()
                .zip(ports.map(|port| format!("127.0.0.1:{port}"))),
        );
    command
}

fn psql(url: &str, sql: &str) -> Result<String, String> {
    said(
        Command::new(format!("{PROGRAMS}/psql"))
            .env_clear()
            .args(["-wXAtc", sql, url]),
    )
}

fn said(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(text(&output.stderr)),
    }
}

impl TestCluster {
    fn start() -> TestCluster {
        let root = tempfile::tempdir().unwrap();
        give(root.path());
        // Copy with `cp`. If this process wrote the file, a child forked meanwhile would keep it open for writing, and it could not be executed.
        said(
            Command::new("cp")
                .arg(env!("CARGO_BIN_EXE_howdah"))
                .arg(root.path()),
        )
        .unwrap();
        let ports = [(); 3].map(|()| free_port());
        let output = fs::File::create(root.path().join("output")).unwrap();
        let process = howdah(root.path(), ports)
            .arg("cluster")
            .stdout(output)
            .spawn()
            .unwrap();
        let cluster = TestCluster {
            process,
            ports,
            root,
        };
        wait_until("it is ready", TIMEOUT * 2, || {
            cluster.printed("log").is_some()
        });
        cluster
    }

    /// The rest of the line in the startup message that begins with `word`.
    fn printed(&self, word: &str) -> Option<String> {
        let output = fs::read_to_string(self.root.path().join("output")).unwrap();
        output
            .lines()
            .find_map(|line| Some(line.trim().strip_prefix(word)?.trim().to_owned()))
    }

    /// Runs the command that the startup message shows after `word`.
    fn run(&self, word: &str) -> String {
        let line = self.printed(word).unwrap();
        said(howdah(self.root.path(), self.ports).args(line.split(' ').skip(1))).unwrap()
    }

    /// How many processes have their working directory in the cluster's directory.
    fn processes(&self) -> usize {
        let places = fs::read_dir("/proc")
            .unwrap()
            .filter_map(|it| fs::read_link(it.ok()?.path().join("cwd")).ok());
        places
            .filter(|place| place.starts_with(self.root.path()))
            .count()
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if let Ok(None) = self.process.try_wait() {
            let log = self
                .printed("log")
                .and_then(|path| fs::read_to_string(path).ok());
            println!("{}", log.unwrap_or_default());
            kill_process(Pid::from_child(&self.process), Signal::TERM).unwrap();
            self.process.wait().unwrap();
        }
    }
}

#[test]
fn what_it_prints_works_and_ctrl_c_cleans_up() {
    let mut cluster = TestCluster::start();
    let url = cluster.printed("writes").unwrap();
    let port = psql(&url, "SHOW port").unwrap();
    let stranger = psql(
        &format!("host=127.0.0.1 port={port} user=postgres"),
        "SELECT 1",
    );
    assert!(stranger.unwrap_err().contains("password"));
    assert!(cluster.run("members").contains("Quorum Standby"));

    cluster.run("faults");
    assert_ne!(psql(&url, "SHOW port").unwrap(), port);
    let log = cluster.printed("log").unwrap();
    kill_process(Pid::from_child(&cluster.process), Signal::INT).unwrap();
    assert!(cluster.process.wait().unwrap().success());
    assert!(!Path::new(&log).parent().unwrap().exists());
    assert_eq!(cluster.processes(), 0);
}

#[test]
fn the_members_end_when_it_is_killed() {
    let mut cluster = TestCluster::start();
    assert!(cluster.processes() > 8);
    cluster.process.kill().unwrap();
    cluster.process.wait().unwrap();
    wait_until("no process is left", TIMEOUT, || cluster.processes() == 0);
}
