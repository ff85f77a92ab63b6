//! The binary's other programs, started as a user would: `ctl` on a terminal, and the voter of the embedded store.

use std::fs;
use std::io::{Read as _, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use rustix::process::{Pid, Signal, kill_process};

use crate::cluster::{TIMEOUT, wait_until};
use crate::port::free_port;

const HOWDAH: &str = env!("CARGO_BIN_EXE_howdah");

/// A child process that is killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn ctrl_c_at_a_hidden_question_aborts_and_leaves_a_terminal_that_shows_what_is_typed() {
    // Ctrl-C signals every program on the terminal. The shell survives it, and prints the exit status and the terminal's settings.
    let story = format!(
        "trap : INT; {HOWDAH} ctl query demo --command x --password; echo status $?; stty -a"
    );
    let child = Command::new("script")
        .args(["--quiet", "--command", &story, "/dev/null"])
        .env("SHELL", "/bin/sh")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn();
    let mut terminal = Running(child.unwrap());
    let mut screen = terminal.0.stdout.take().unwrap();
    let seen = Arc::new(Mutex::new(String::new()));
    let shown = seen.clone();
    let reader = std::thread::spawn(move || {
        let mut bytes = [0; 1024];
        while let Ok(count @ 1..) = screen.read(&mut bytes) {
            let text = String::from_utf8_lossy(&bytes[..count]);
            shown.lock().unwrap().push_str(&text);
        }
    });
    wait_until("the password is asked for", TIMEOUT, || {
        seen.lock().unwrap().contains("Password: ")
    });
    let mut keyboard = terminal.0.stdin.take().unwrap();
    keyboard.write_all(b"\x03").unwrap();
    wait_until("the terminal is described", TIMEOUT, || {
        seen.lock().unwrap().contains("echoe")
    });
    drop(keyboard);
    drop(terminal);
    reader.join().unwrap();
    let seen = seen.lock().unwrap();
    assert!(seen.contains("Aborted!\r\nstatus 1\r\n"), "{seen}");
    let words: Vec<&str> = seen.split_whitespace().collect();
    assert!(
        words.contains(&"echo") && !words.contains(&"-echo"),
        "{seen}"
    );
}

#[test]
fn a_voter_is_told_to_reload_and_goes_on() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let local = |port: u16| format!("127.0.0.1:{port}");
    let child = Command::new(HOWDAH)
        .arg("raft-controller")
        .env_clear()
        .env("PATRONI_RAFT_SELF_ADDR", local(free_port()))
        .env("PATRONI_RAFT_PARTNER_ADDRS", local(free_port()))
        .env("PATRONI_RAFT_DATA_DIR", dir.path())
        .stdin(Stdio::null())
        .stderr(fs::File::create(&log).unwrap())
        .spawn();
    let mut voter = Running(child.unwrap());
    let pid = Pid::from_child(&voter.0);
    let says = |text: &str| fs::read_to_string(&log).unwrap().contains(text);
    wait_until("it runs", TIMEOUT, || says("INFO"));
    wait_until("it has reloaded", TIMEOUT, || {
        kill_process(pid, Signal::HUP).unwrap();
        says("the log settings were reloaded")
    });
    assert!(voter.0.try_wait().unwrap().is_none(), "it has ended");
    kill_process(pid, Signal::TERM).unwrap();
    assert!(voter.0.wait().unwrap().success());
}
