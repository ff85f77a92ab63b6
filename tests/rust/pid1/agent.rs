//! Fake agents for the tests, run as `agent DIR MODE…`. Each writes files in DIR to report its progress.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use howdah_init::{Guard, Init as _, ProcessId};
use howdah_support::clock;
use rustix::process::{Signal, getpid, kill_process};
use signal_hook::iterator::Signals;

use crate::stage::wait_until;

/// A fake postmaster that exits with its child when it is signalled.
const OBEDIENT: &str = "trap 'kill $!; exit' QUIT INT TERM; sleep 60 & wait";
/// A fake postmaster that ignores the shutdown signals, as does its child.
const STUBBORN: &str = "trap '' QUIT INT TERM; sh -c \"while :; do sleep 1; done; : $PWD\" & while :; do sleep 1; done";

pub(crate) fn play(args: &[String]) -> ExitCode {
    let dir = Path::new(&args[0]);
    let guard = Guard::from_env().unwrap();
    assert!(guard.is_active(), "the agent is guarded");
    // A test may send SIGTERM as soon as it sees any sign of this agent.
    let mut terminations = Signals::new([15]).unwrap();
    note(dir, "starts", "start");
    let number = |at: usize| args.get(at).map_or(0, |text| text.parse::<u64>().unwrap());
    match args[1].as_str() {
        "exit" => return ExitCode::from(u8::try_from(number(2)).unwrap()),
        // The first agent exits with this status while PostgreSQL runs. The second keeps running.
        "fail-once" => {
            if starts(dir) == 1 {
                start_postgres(dir, &guard, OBEDIENT);
                return ExitCode::from(u8::try_from(number(2)).unwrap());
            }
        }
        "kill-once" => {
            if starts(dir) == 1 {
                start_postgres(dir, &guard, OBEDIENT);
                kill_process(getpid(), Signal::KILL).unwrap();
            }
        }
        "kill-always" => {
            if starts(dir) == 1 {
                start_postgres(dir, &guard, OBEDIENT);
            }
            kill_process(getpid(), Signal::KILL).unwrap();
        }
        "orphan" => {
            let script = "(sleep 0.05; exit 3) & (sleep 0.05; kill -9 $BASHPID) & true";
            Command::new("bash")
                .args(["-c", script])
                .stdin(Stdio::null())
                .status()
                .unwrap();
        }
        "signals" => {
            let mut signals = Signals::new([1, 2, 10, 12, 15]).unwrap();
            note(dir, "ready", "");
            for signal in signals.forever() {
                note(dir, "signals", &signal.to_string());
                if signal == 15 {
                    return ExitCode::from(0);
                }
            }
        }
        "end-with-postgres" => {
            start_postgres(dir, &guard, OBEDIENT);
            return ExitCode::from(u8::try_from(number(2)).unwrap());
        }
        "end-with-primary" => {
            start_postgres(dir, &guard, OBEDIENT);
            let deadline = clock::now() + Duration::from_secs(60);
            guard.set_deadline(deadline).unwrap();
            return ExitCode::from(0);
        }
        // A primary that promises a deadline this many milliseconds ahead, and never renews it.
        "promise" => {
            start_postgres(dir, &guard, OBEDIENT);
            guard
                .set_deadline(clock::now() + Duration::from_millis(number(2)))
                .unwrap();
        }
        // Like "promise", but PostgreSQL and its child ignore the shutdown signals.
        "promise-stubborn" => {
            start_postgres(dir, &guard, STUBBORN);
            guard
                .set_deadline(clock::now() + Duration::from_millis(number(2)))
                .unwrap();
        }
        // The agent never announces the postmaster, so init must find it by its lock file.
        "promise-unannounced" => {
            start_postgres(dir, &Guard::none(), OBEDIENT);
            guard
                .set_deadline(clock::now() + Duration::from_millis(number(2)))
                .unwrap();
        }
        // The agent waits until the guard has stopped PostgreSQL, and then crashes at every start.
        "fenced" => {
            if starts(dir) == 1 {
                start_postgres(dir, &guard, OBEDIENT);
                guard
                    .set_deadline(clock::now() + Duration::from_millis(number(2)))
                    .unwrap();
                wait_until("the guard has fired", 10, || {
                    ProcessId::of(postmaster(dir)).is_none()
                });
            }
            kill_process(getpid(), Signal::KILL).unwrap();
        }
        // A primary with an armed watchdog, simulated by a file. The next agent reports which device was left armed.
        "watchdog" => {
            if starts(dir) == 1 {
                start_postgres(dir, &guard, OBEDIENT);
                let device = dir.join("device");
                fs::write(&device, "").unwrap();
                guard.watchdog(Some(&device)).unwrap();
                guard
                    .set_deadline(clock::now() + Duration::from_millis(number(2)))
                    .unwrap();
            } else {
                let left = howdah_init::watchdog_left_armed();
                let left = left.map_or("nothing".to_owned(), |path| path.display().to_string());
                note(dir, "left", &left);
            }
        }
        // A start of PostgreSQL that begins before the deadline and finishes after it.
        "late-start" => {
            guard
                .set_deadline(clock::now() + Duration::from_millis(number(2)))
                .unwrap();
            let log = dir.join("log");
            wait_until("the promised time has come", 10, || {
                fs::read_to_string(&log).is_ok_and(|log| log.contains("PostgreSQL is not running"))
            });
            start_postgres(dir, &Guard::none(), OBEDIENT);
            // This can fail, because init may have found and stopped the postmaster already.
            let _ = guard.watch(postmaster(dir));
        }
        "release" => {
            start_postgres(dir, &guard, OBEDIENT);
            guard
                .set_deadline(clock::now() + Duration::from_millis(number(2)))
                .unwrap();
            guard.release().unwrap();
        }
        "renew" => {
            start_postgres(dir, &guard, OBEDIENT);
            note(dir, "ready", "");
            while terminations.pending().next().is_none() {
                guard
                    .set_deadline(clock::now() + Duration::from_millis(number(2)))
                    .unwrap();
                std::thread::sleep(Duration::from_millis(50));
            }
            return ExitCode::from(0);
        }
        other => panic!("no such agent: {other}"),
    }
    note(dir, "ready", "");
    terminations.forever().next();
    ExitCode::from(0)
}

/// Starts a fake postmaster: an orphan process that runs in the data directory, with a lock file and a child.
fn start_postgres(dir: &Path, guard: &Guard, script: &str) {
    let data = dir.join("data");
    // The final command is never reached. Its path lets the test find the process by its command line.
    let script = format!(
        "echo $$ > postmaster.new; mv postmaster.new postmaster.pid; {script}; : {}",
        data.display()
    );
    let mut setsid = Command::new("setsid");
    setsid
        .args(["--fork", "sh", "-c", &script])
        .current_dir(&data)
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    setsid.status().unwrap();
    let lock = data.join("postmaster.pid");
    wait_until("the fake postmaster is up", 10, || lock.exists());
    guard.watch(postmaster(dir)).unwrap();
}

fn postmaster(dir: &Path) -> i32 {
    fs::read_to_string(dir.join("data/postmaster.pid"))
        .unwrap()
        .trim()
        .parse()
        .unwrap()
}

fn note(dir: &Path, file: &str, line: &str) {
    let mut file = OpenOptions::new()
        .create(true)
        .append(true)
        .open(dir.join(file))
        .unwrap();
    writeln!(file, "{line}").unwrap();
}

fn starts(dir: &Path) -> usize {
    fs::read_to_string(dir.join("starts"))
        .unwrap_or_default()
        .lines()
        .count()
}
