//! The messages that the agent sends to init over the guard's socket. Each is one line of text, sent in a single write.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use howdah_core::types::Moment;

use super::process::ProcessId;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Message {
    /// PostgreSQL may be writable until this moment. It is stopped by then unless a later one follows.
    Deadline(Moment),
    /// This member is no longer the primary, so there is nothing to guard.
    Release,
    /// Freeze PostgreSQL from this moment until a later one is sent. `None` lets it run.
    FreezeAt(Option<Moment>),
    /// The postmaster that the deadline is about.
    Postmaster(ProcessId),
    /// Where to look for a postmaster that the agent had no time to announce.
    DataDir(PathBuf),
    /// The watchdog device that the agent has armed, or `None` if it has been disarmed.
    Watchdog(Option<PathBuf>),
    /// Run a router beside the agent, with the settings that have this fingerprint. `None` means no router.
    Router(Option<String>),
    /// A standby's lifeline was added, so drop those of standbys that have left.
    PruneLifelines,
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // After an update of the package, the running init may be that of the last release, which knows the message only by this word.
            Message::Deadline(deadline) => write!(f, "promise {}", deadline.0.as_nanos()),
            Message::Release => f.write_str("release"),
            Message::FreezeAt(Some(at)) => write!(f, "freeze {}", at.0.as_nanos()),
            Message::FreezeAt(None) => f.write_str("thaw"),
            Message::Postmaster(process) => {
                write!(f, "postmaster {} {}", process.pid, process.start)
            }
            Message::DataDir(path) => write!(f, "data {}", path.display()),
            Message::Watchdog(Some(path)) => write!(f, "watchdog {}", path.display()),
            Message::Watchdog(None) => f.write_str("watchdog"),
            Message::Router(Some(settings)) => write!(f, "router {settings}"),
            Message::Router(None) => f.write_str("router"),
            Message::PruneLifelines => f.write_str("lifelines"),
        }
    }
}

impl Message {
    /// Parses one line. Returns `None` if it is not a message. The sender is this same binary, so that is a bug and is only logged.
    pub(super) fn parse(line: &str) -> Option<Message> {
        let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
        match word {
            "promise" => Some(Message::Deadline(Moment(Duration::from_nanos(
                rest.parse().ok()?,
            )))),
            "release" => Some(Message::Release),
            "freeze" => {
                let at = Moment(Duration::from_nanos(rest.parse().ok()?));
                Some(Message::FreezeAt(Some(at)))
            }
            "thaw" => Some(Message::FreezeAt(None)),
            "postmaster" => {
                let (pid, start) = rest.split_once(' ')?;
                let pid = pid.parse().ok().filter(|pid| *pid > 0)?;
                Some(Message::Postmaster(ProcessId {
                    pid,
                    start: start.parse().ok()?,
                }))
            }
            "watchdog" => Some(Message::Watchdog(
                (!rest.is_empty()).then(|| PathBuf::from(rest)),
            )),
            "router" => Some(Message::Router((!rest.is_empty()).then(|| rest.to_owned()))),
            "lifelines" => Some(Message::PruneLifelines),
            "data" => Some(Message::DataDir(PathBuf::from(rest))),
            _ => None,
        }
    }
}

/// Splits the bytes from a pipe into lines, and keeps an unfinished line for the next call.
#[derive(Debug, Default)]
pub(super) struct Lines {
    rest: Vec<u8>,
}

impl Lines {
    /// Appends `bytes` and returns the lines that are complete.
    pub(super) fn feed(&mut self, bytes: &[u8]) -> Vec<String> {
        self.rest.extend_from_slice(bytes);
        let Some(end) = self.rest.iter().rposition(|byte| *byte == b'\n') else {
            return Vec::new();
        };
        let unfinished = self.rest.split_off(end + 1);
        let complete = std::mem::replace(&mut self.rest, unfinished);
        String::from_utf8_lossy(&complete)
            .lines()
            .map(str::to_owned)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_message_reads_back() {
        for message in [
            Message::Deadline(Moment(Duration::new(77, 5))),
            Message::Release,
            Message::FreezeAt(Some(Moment(Duration::new(78, 6)))),
            Message::FreezeAt(None),
            Message::Postmaster(ProcessId { pid: 12, start: 34 }),
            Message::DataDir(PathBuf::from("/var/lib/my data")),
            Message::Watchdog(Some(PathBuf::from("/dev/watchdog"))),
            Message::Watchdog(None),
            Message::Router(Some("5f".to_owned())),
            Message::Router(None),
            Message::PruneLifelines,
        ] {
            assert_eq!(Message::parse(&message.to_string()), Some(message));
        }
        for wrong in [
            "",
            "promise",
            "promise x",
            "postmaster 0 1",
            "postmaster -5 1",
            "postmaster 5",
            "hello",
        ] {
            assert_eq!(Message::parse(wrong), None, "{wrong:?}");
        }
    }

    #[test]
    fn a_line_may_arrive_in_pieces() {
        let mut lines = Lines::default();
        assert!(lines.feed(b"rel").is_empty());
        assert_eq!(
            lines.feed(b"ease\npromise 5\npro"),
            ["release", "promise 5"]
        );
        assert_eq!(lines.feed(b"mise 6\n"), ["promise 6"]);
    }
}
