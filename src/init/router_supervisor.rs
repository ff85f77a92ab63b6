//! Supervises the router beside the agent. The router is a separate process that keeps running while the agent restarts. It is restarted for as long
//! as the agent wants one.

use std::process::Command;
use std::time::Duration;

use howdah_core::init::{Crashes, Ended};
use howdah_core::types::Moment;
use rustix::process::{Pid, Signal};

use super::{describe_exit, say};

/// Repeated exits within this time increase the restart delay.
const CRASH_WINDOW: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct RouterSupervisor {
    /// The fingerprint of the settings that the router should have, or `None` if no router is wanted.
    wanted: Option<String>,
    running: Option<Pid>,
    due: Option<Moment>,
    ends: Crashes,
    /// Until when init's exit waits for the router, which is letting its clients finish.
    awaited_until: Option<Moment>,
}

impl RouterSupervisor {
    pub(super) fn new() -> RouterSupervisor {
        RouterSupervisor {
            wanted: None,
            running: None,
            due: None,
            // Never give up on the router, because its restarts affect nothing else.
            ends: Crashes::new(usize::MAX, CRASH_WINDOW),
            awaited_until: None,
        }
    }

    /// When the router must next be started.
    pub(super) fn due(&self) -> Option<Moment> {
        self.due
    }

    /// Records which router the agent wants. A router that already runs with these settings is left alone.
    pub(super) fn want(&mut self, settings: Option<String>, now: Moment) {
        if self.wanted == settings {
            return;
        }
        let signal = match is_same_router(self.wanted.as_deref(), settings.as_deref()) {
            true => Signal::HUP,
            false => Signal::TERM,
        };
        self.wanted = settings;
        match self.running {
            Some(pid) => {
                // The router is not reaped yet, so the pid is still its own. Its exit schedules the next start.
                let _ = rustix::process::kill_process(pid, signal);
            }
            None => self.due = self.wanted.as_ref().map(|_| now),
        }
    }

    pub(super) fn start(&mut self, mut command: Command, now: Moment) {
        self.due = None;
        match command.spawn() {
            Ok(child) => self.running = Some(Pid::from_child(&child)),
            Err(error) => {
                say("ERROR", &format!("cannot start the router: {error}"));
                self.due = self
                    .ends
                    .count(now)
                    .map(|wait| now + wait.max(CRASH_WINDOW / 60));
            }
        }
    }

    /// Tells the router to let its clients finish and then to exit. It is waited for until `until`.
    pub(super) fn drain(&mut self, until: Moment) {
        (self.wanted, self.due) = (None, None);
        if let Some(pid) = self.running {
            // The router is not reaped yet, so the pid is still its own.
            let _ = rustix::process::kill_process(pid, Signal::TERM);
            self.awaited_until = Some(until);
        }
    }

    /// Stops waiting for the router. It ends at once when init does.
    pub(super) fn abandon(&mut self) {
        self.awaited_until = None;
    }

    /// Until when init must wait for the router before it exits.
    pub(super) fn awaited_until(&self, now: Moment) -> Option<Moment> {
        self.awaited_until.filter(|until| now < *until)
    }

    /// Returns whether `pid` was the router, and if so schedules a restart if one is wanted.
    pub(super) fn ended(&mut self, pid: Pid, ended: Ended, now: Moment) -> bool {
        if self.running != Some(pid) {
            return false;
        }
        self.running = None;
        if self.awaited_until.take().is_some() && ended == Ended::Status(0) {
            return true;
        }
        // SIGHUP ends only a router that has not begun to serve, and the next one reads the new settings.
        if ended == Ended::Signal(Signal::HUP.as_raw()) {
            self.due = self.wanted.as_ref().map(|_| now);
            return true;
        }
        let wait = self.ends.count(now).filter(|_| self.wanted.is_some());
        self.due = wait.map(|wait| now + wait);
        let next = match wait {
            Some(wait) => format!(": starting it again in {} ms", wait.as_millis()),
            None => String::new(),
        };
        say(
            "WARNING",
            &format!("the router {}{next}", describe_exit(ended)),
        );
        true
    }
}

/// Whether two fingerprints are equal up to the space. The rest covers the pooler, whose settings the router reloads without closing connections.
fn is_same_router(before: Option<&str>, after: Option<&str>) -> bool {
    let own = |settings: &str| settings.split(' ').next().map(str::to_owned);
    match (before, after) {
        (Some(before), Some(after)) => own(before) == own(after),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Moment {
        Moment(Duration::from_secs(seconds))
    }

    fn started(supervisor: &mut RouterSupervisor, seconds: u64) -> Pid {
        assert!(supervisor.due().is_some_and(|due| due <= at(seconds)));
        supervisor.start(Command::new("/bin/true"), at(seconds));
        supervisor.running.unwrap()
    }

    #[test]
    fn it_runs_for_as_long_as_it_is_wanted() {
        let mut supervisor = RouterSupervisor::new();
        assert_eq!(supervisor.due(), None);
        let settings = |text: &str| Some(text.to_owned());
        supervisor.want(settings("a"), at(0));
        let first = started(&mut supervisor, 0);
        supervisor.want(settings("a"), at(1));
        assert_eq!(supervisor.due(), None, "a new agent asks for the same");
        assert!(supervisor.ended(first, Ended::Signal(9), at(2)));
        let second = started(&mut supervisor, 2);
        assert!(!supervisor.ended(first, Ended::Status(0), at(3)));
        assert!(supervisor.ended(second, Ended::Status(1), at(3)));
        assert_eq!(supervisor.due(), Some(at(3) + Duration::from_millis(500)));
        let third = started(&mut supervisor, 4);
        supervisor.want(None, at(5));
        assert!(supervisor.ended(third, Ended::Status(0), at(6)));
        assert_eq!(supervisor.due(), None);
    }

    #[test]
    fn for_its_pooler_alone_it_is_not_started_anew() {
        for (after, signal) in [("a 2", Signal::HUP), ("b 2", Signal::TERM)] {
            let mut supervisor = RouterSupervisor::new();
            supervisor.want(Some("a 1".to_owned()), at(0));
            let mut sleeper = Command::new("/bin/sleep");
            sleeper.arg("600");
            supervisor.start(sleeper, at(0));
            supervisor.want(Some(after.to_owned()), at(1));
            let options = rustix::process::WaitOptions::empty();
            let ended = rustix::process::waitpid(supervisor.running, options);
            let ended = ended.unwrap().unwrap().1.terminating_signal();
            assert_eq!(ended, Some(signal.as_raw()), "{after}");
        }
    }
}
