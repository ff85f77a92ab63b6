//! `patronictl voters`, in the order of docs/operations.md.

use std::fs;
use std::process::{Child, Command, Stdio};

use crate::cluster::{TIMEOUT, wait_until};
use crate::port::free_port;

/// Four addresses for `howdah raft-controller`, and the processes that run there.
struct Witnesses {
    dir: tempfile::TempDir,
    addresses: [String; 4],
    running: [Option<Child>; 4],
}

impl Witnesses {
    fn command(&self, listed: [usize; 3]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_howdah"));
        let listed = listed.map(|at| self.addresses[at].as_str()).join(",");
        command
            .env_clear()
            .env("PATRONI_RAFT_PARTNER_ADDRS", listed)
            .stdin(Stdio::null());
        command
    }

    fn start(&mut self, at: usize, listed: [usize; 3], passwords: &[(&str, &str)]) {
        let dir = self.dir.path().join(at.to_string());
        fs::create_dir_all(&dir).unwrap();
        let mut command = self.command(listed);
        command
            .arg("raft-controller")
            .env("PATRONI_RAFT_SELF_ADDR", &self.addresses[at])
            .env("PATRONI_RAFT_DATA_DIR", &dir)
            .envs(passwords.iter().copied())
            .stderr(fs::File::create(dir.join("log")).unwrap());
        self.running[at] = Some(command.spawn().unwrap());
    }

    fn kill(&mut self, at: usize) {
        if let Some(mut child) = self.running[at].take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    /// Runs `patronictl`, which has the first password and the second. Returns whether it succeeded, and what it printed.
    fn ctl(&self, arguments: &[&str]) -> (bool, String) {
        let mut command = self.command([2, 0, 1]);
        command
            .arg("ctl")
            .args(arguments)
            .env("PATRONI_SCOPE", "demo")
            .envs(BOTH);
        let output = command.output().unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (output.status.success(), said)
    }

    fn await_running(&self, count: &str) {
        wait_until(count, TIMEOUT, || {
            let said = self.ctl(&["voters"]).1;
            said.contains(count) && said.contains("leader")
        });
    }
}

impl Drop for Witnesses {
    fn drop(&mut self) {
        (0..4).for_each(|at| self.kill(at));
    }
}

const OLD: [(&str, &str); 1] = [("PATRONI_RAFT_PASSWORD", "old")];
const BOTH: [(&str, &str); 2] = [
    ("PATRONI_RAFT_PASSWORD", "new"),
    ("PATRONI_RAFT_OTHER_PASSWORD", "old"),
];

#[test]
fn a_dead_node_is_replaced_as_the_page_says() {
    let mut nodes = Witnesses {
        dir: tempfile::tempdir().unwrap(),
        addresses: [(); 4].map(|()| format!("127.0.0.1:{}", free_port())),
        running: Default::default(),
    };
    for at in 0..3 {
        nodes.start(at, [0, 1, 2], &OLD);
    }
    nodes.await_running("3 of 3");
    nodes.kill(2);
    nodes.await_running("2 of 3");
    let (done, said) = nodes.ctl(&["voters", "remove", &nodes.addresses[0]]);
    assert!(!done && said.contains("would lose its majority"), "{said}");
    nodes.start(3, [0, 1, 3], &BOTH);
    let (done, said) = nodes.ctl(&["voters", "add", &nodes.addresses[3]]);
    assert!(done && said.contains("3 of 4"), "{said}");
    let (done, said) = nodes.ctl(&["voters", "remove", &nodes.addresses[2]]);
    println!("{said}");
    assert!(
        done && said.contains("3 of 3") && !said.contains("unreachable"),
        "{said}"
    );
    for at in [0, 1] {
        nodes.kill(at);
        let (answers, said) = nodes.ctl(&["list"]);
        assert!(answers, "{said}");
        nodes.start(at, [0, 1, 3], &BOTH);
        nodes.await_running("3 of 3");
    }
}
