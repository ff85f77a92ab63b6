//! Runs the same commands with `patronictl` and `howdah ctl` and compares the results.

use std::cell::RefCell;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use howdah_core::types::Lsn;
use howdah_support::clock;
use serde::Deserialize;
use serde_json::json;

use crate::cluster::TIMEOUT;
use crate::members::{Kind, upstream};

/// The exit status and output of a command.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct CommandResult {
    pub(crate) status: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl CommandResult {
    #[track_caller]
    pub(crate) fn must_contain(&self, text: &str) {
        assert!(self.out.contains(text), "no {text:?} in {self:#?}");
    }

    /// The output with times and WAL positions masked, and without the column widths that depend on them.
    fn shape(&self) -> CommandResult {
        CommandResult {
            out: shape(&self.out),
            err: shape(&self.err),
            status: self.status,
        }
    }
}

fn shape(text: &str) -> String {
    let mut lines = Vec::new();
    for line in text.lines() {
        let words = line.split_whitespace().map(|word| {
            if word.contains('/') && word.parse::<Lsn>().is_ok() {
                "<lsn>".to_owned()
            } else if word.starts_with("20") && word[2..].contains('-') && word.contains(':') {
                "<time>".to_owned()
            } else if word.starts_with("20") && word.matches('-').count() == 2 {
                "<date>".to_owned()
            } else if word.matches(':').count() == 2
                && word.starts_with(|c: char| c.is_ascii_digit())
            {
                "<clock>".to_owned()
            } else if word.contains("--") && !word.starts_with("--") {
                "+-".to_owned()
            } else {
                word.to_owned()
            }
        });
        lines.push(words.collect::<Vec<_>>().join(" "));
    }
    lines.join("\n")
}

/// A long-running process that executes `patronictl` commands; see `patronictl.py`.
struct Patronictl {
    process: Child,
    answers: BufReader<ChildStdout>,
}

impl Patronictl {
    fn start() -> Patronictl {
        let mut command = Command::new(upstream("python3"));
        command.arg(
            Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/loopback/interop/patronictl.py"),
        );
        let mut process = surroundings(&mut command)
            .stderr(Stdio::inherit())
            .spawn()
            .unwrap();
        let answers = BufReader::new(process.stdout.take().unwrap());
        Patronictl { process, answers }
    }

    fn call(&mut self, arguments: &[&str], input: &str) -> CommandResult {
        let call = json!({ "arguments": arguments, "input": input });
        writeln!(self.process.stdin.as_mut().unwrap(), "{call}").unwrap();
        let mut answer = String::new();
        self.answers.read_line(&mut answer).unwrap();
        serde_json::from_str(&answer).unwrap()
    }
}

impl Drop for Patronictl {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Sets up the same environment for both tools.
fn surroundings(command: &mut Command) -> &mut Command {
    command
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .env("LANG", "C.UTF-8")
        .env("PGUSER", "postgres")
        .env("PGPASSWORD", "super")
        .current_dir(std::env::temp_dir())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
}

/// Both command lines, using one member's configuration file.
pub(crate) struct Tools {
    config: PathBuf,
    patronictl: RefCell<Patronictl>,
    /// The commands whose results differed.
    differences: RefCell<Vec<String>>,
}

impl Tools {
    pub(crate) fn new(config: &Path) -> Tools {
        Tools {
            config: config.to_owned(),
            patronictl: RefCell::new(Patronictl::start()),
            differences: RefCell::default(),
        }
    }

    /// Runs one of the tools, with `input` on its standard input.
    pub(crate) fn run(&self, whose: Kind, arguments: &[&str], input: &str) -> CommandResult {
        let arguments = [&["-c", self.config.to_str().unwrap()], arguments].concat();
        if whose == Kind::Patroni {
            return self.patronictl.borrow_mut().call(&arguments, input);
        }
        let mut command = Command::new(env!("CARGO_BIN_EXE_howdah"));
        command.arg("ctl").args(arguments);
        let mut child = surroundings(&mut command).spawn().unwrap();
        // The command may exit without reading its input.
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
        let output = child.wait_with_output().unwrap();
        let err = String::from_utf8(output.stderr).unwrap();
        // Patroni does not say what a failover may lose (docs/spec/differences.md).
        let is_shared = |line: &&str| !line.contains("may lack commits that were acknowledged");
        CommandResult {
            status: output.status.code(),
            out: String::from_utf8(output.stdout).unwrap(),
            err: err.split_inclusive('\n').filter(is_shared).collect(),
        }
    }

    /// Checks that both tools give identical results on an unchanging cluster. Returns Patroni's result.
    #[track_caller]
    pub(crate) fn same(&self, arguments: &[&str]) -> CommandResult {
        self.same_when(arguments, "", Clone::clone)
    }

    /// Like `same`, but ignores times, WAL positions and column widths.
    #[track_caller]
    pub(crate) fn same_shape(&self, arguments: &[&str]) -> CommandResult {
        self.same_when(arguments, "", CommandResult::shape)
    }

    /// Like `same_shape`, with `input` on standard input.
    #[track_caller]
    pub(crate) fn same_asked(&self, arguments: &[&str], input: &str) -> CommandResult {
        self.same_when(arguments, input, CommandResult::shape)
    }

    /// Retries for up to 30 seconds before it records a difference, because members may write to the store between the two runs.
    fn same_when(
        &self,
        arguments: &[&str],
        input: &str,
        look: impl Fn(&CommandResult) -> CommandResult,
    ) -> CommandResult {
        let began = clock::now();
        loop {
            let theirs = self.run(Kind::Patroni, arguments, input);
            let ours = self.run(Kind::Howdah, arguments, input);
            if look(&theirs) == look(&ours) {
                return theirs;
            }
            if clock::now().since(began) > Duration::from_secs(30) {
                self.differ(arguments, &look(&theirs), &look(&ours));
                return theirs;
            }
        }
    }

    /// Runs a command with each tool, calling `restore` after each to undo it. The results must have the same shape. Returns Patroni's result.
    #[track_caller]
    pub(crate) fn alike(
        &self,
        arguments: &[&str],
        input: &str,
        restore: impl Fn(&CommandResult),
    ) -> CommandResult {
        let said = [Kind::Patroni, Kind::Howdah].map(|whose| {
            let said = self.run(whose, arguments, input);
            restore(&said);
            said
        });
        if said[0].shape() != said[1].shape() {
            self.differ(arguments, &said[0].shape(), &said[1].shape());
        }
        let [theirs, _] = said;
        theirs
    }

    /// Repeats a command until its output contains `text`.
    #[track_caller]
    pub(crate) fn until(&self, whose: Kind, arguments: &[&str], text: &str) {
        let began = clock::now();
        loop {
            let said = self.run(whose, arguments, "");
            if said.out.contains(text) {
                return;
            }
            assert!(
                clock::now().since(began) < TIMEOUT,
                "{whose:?} {arguments:?} never says {text:?}: {said:#?}"
            );
        }
    }

    fn differ(&self, arguments: &[&str], theirs: &CommandResult, ours: &CommandResult) {
        self.differences.borrow_mut().push(format!(
            "patronictl {}\n--- Patroni's: {:?}\n{}\n{}\n--- ours: {:?}\n{}\n{}\n",
            arguments.join(" "),
            theirs.status,
            theirs.out,
            theirs.err,
            ours.status,
            ours.out,
            ours.err
        ));
    }
}

/// Reports all differences together at the end of the test.
impl Drop for Tools {
    fn drop(&mut self) {
        let found = self.differences.borrow();
        if std::thread::panicking() {
            println!("{}", found.join("\n"));
        } else {
            assert!(found.is_empty(), "{}", found.join("\n"));
        }
    }
}
