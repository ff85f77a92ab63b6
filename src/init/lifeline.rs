//! Connections that end when the last process of this container has ended, and not before. A standby learns from that end that nobody here
//! writes any more (`ha::death`).
//!
//! The agent passes such a connection on and closes its own copy. It then lies unread in the queue of a socket, the *anchor*, which this
//! process keeps open and so does a child that only sleeps. When PID 1 ends, for whatever reason, the kernel kills every other process of its
//! namespace; it closes what lies in the queue when nobody has the anchor any more. An agent that crashes or hangs changes nothing.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::process::{Command, Stdio};

use rustix::cmsg_space;
use rustix::io::{Errno, ioctl_fionread};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recv, recvmsg, sendmsg, socketpair,
};
use rustix::process::Pid;

use super::restart::Ended;
use super::{in_words, say};

/// Longer than any container runs; not every `sleep` knows `infinity`.
const FOREVER: &str = "2147483647";

/// Init's end of the lifelines.
#[derive(Debug)]
pub(super) struct Anchor {
    anchor: OwnedFd,
    /// What is sent here arrives in the anchor's queue.
    entry: OwnedFd,
    sleeper: Option<Pid>,
}

impl Anchor {
    /// Only for PID 1: the others' children outlive them.
    pub(super) fn new() -> io::Result<Anchor> {
        let (anchor, entry) = pair(SocketType::STREAM)?;
        let mut anchor = Anchor {
            anchor,
            entry,
            sleeper: None,
        };
        anchor.start_sleeper()?;
        Ok(anchor)
    }

    /// Its standard input is the anchor, from which it never reads.
    fn start_sleeper(&mut self) -> io::Result<()> {
        let sleeper = Command::new("/bin/sleep")
            .arg(FOREVER)
            .env_clear()
            .stdin(Stdio::from(self.anchor.try_clone()?))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        self.sleeper = Some(Pid::from_child(&sleeper));
        Ok(())
    }

    /// Whether it was the sleeping child that ended. One that was killed is replaced.
    pub(super) fn ended(&mut self, pid: Pid, ended: Ended) -> bool {
        if self.sleeper != Some(pid) {
            return false;
        }
        self.sleeper = None;
        let again = match ended {
            Ended::Signal(_) => self.start_sleeper(),
            Ended::Status(_) => Err(io::Error::other(format!("/bin/sleep {}", in_words(ended)))),
        };
        if let Err(error) = again {
            say(
                "WARNING",
                &format!("no process but PID 1 keeps the standbys' lifelines open: {error}"),
            );
        }
        true
    }

    /// Gives the entry to the agent whose guard's socket this is.
    pub(super) fn admit(&self, agent: impl AsFd) -> io::Result<()> {
        send(agent.as_fd(), self.entry.as_fd())
    }

    /// Drops the lines that the standbys have closed. Those that live go to the end of the queue before they are taken from its beginning:
    /// whatever happens in between, they are in it.
    pub(super) fn sort_out(&self) -> io::Result<()> {
        for _ in 0..ioctl_fionread(&self.anchor)? {
            let Some(line) = receive(self.anchor.as_fd(), RecvFlags::PEEK)? else {
                return Ok(());
            };
            if is_open(&line) {
                send(self.entry.as_fd(), line.as_fd())?;
            }
            receive(self.anchor.as_fd(), RecvFlags::empty())?;
        }
        Ok(())
    }
}

/// The two ends of a connection between processes of this container.
pub(super) fn pair(kind: SocketType) -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(socketpair(
        AddressFamily::UNIX,
        kind,
        SocketFlags::CLOEXEC,
        None,
    )?)
}

/// Sends a descriptor along with one byte.
pub(super) fn send(to: BorrowedFd<'_>, what: BorrowedFd<'_>) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let what = [what];
    control.push(SendAncillaryMessage::ScmRights(&what));
    let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    sendmsg(to, &[IoSlice::new(b"\n")], &mut control, flags)?;
    Ok(())
}

/// The next descriptor in the queue; `None`: there is none.
pub(super) fn receive(from: BorrowedFd<'_>, how: RecvFlags) -> io::Result<Option<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0];
    let flags = how | RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
    match recvmsg(from, &mut [IoSliceMut::new(&mut byte)], &mut control, flags) {
        Ok(_) => {}
        Err(Errno::AGAIN) => return Ok(None),
        Err(error) => return Err(error.into()),
    }
    Ok(control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    }))
}

/// The standby has neither closed it nor sent anything, which it must not.
fn is_open(line: &OwnedFd) -> bool {
    let mut byte = [0];
    let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
    matches!(recv(line, &mut byte, flags), Err(Errno::AGAIN))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::os::unix::net::UnixStream;

    use super::*;

    fn queued(anchor: &Anchor) -> u64 {
        ioctl_fionread(&anchor.anchor).unwrap()
    }

    #[test]
    fn lines_stay_open_until_nobody_has_the_anchor() {
        let anchor = Anchor::new().unwrap();
        let (mut standby, line) = UnixStream::pair().unwrap();
        standby.set_nonblocking(true).unwrap();
        send(anchor.entry.as_fd(), line.as_fd()).unwrap();
        drop(line);
        let (gone, line) = UnixStream::pair().unwrap();
        send(anchor.entry.as_fd(), line.as_fd()).unwrap();
        drop((gone, line));
        assert_eq!(queued(&anchor), 2);
        anchor.sort_out().unwrap();
        assert_eq!(queued(&anchor), 1, "one standby has left");
        let open = |standby: &mut UnixStream| {
            standby.read(&mut [0]).unwrap_err().kind() == io::ErrorKind::WouldBlock
        };
        assert!(open(&mut standby));
        let sleeper = anchor.sleeper.unwrap();
        drop(anchor);
        assert!(open(&mut standby), "the sleeping child has it");
        rustix::process::kill_process(sleeper, rustix::process::Signal::KILL).unwrap();
        standby.set_nonblocking(false).unwrap();
        assert_eq!(standby.read(&mut [0]).unwrap(), 0, "an end, no error");
        let options = rustix::process::WaitOptions::empty();
        rustix::process::waitpid(Some(sleeper), options).unwrap();
    }

    #[test]
    fn a_sleeper_that_is_killed_is_replaced() {
        let mut anchor = Anchor::new().unwrap();
        let first = anchor.sleeper.unwrap();
        assert!(!anchor.ended(Pid::INIT, Ended::Signal(9)));
        let end = |pid| {
            rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
            let options = rustix::process::WaitOptions::empty();
            rustix::process::waitpid(Some(pid), options).unwrap();
        };
        end(first);
        assert!(anchor.ended(first, Ended::Signal(9)));
        let second = anchor.sleeper.unwrap();
        assert_ne!(first, second);
        end(second);
        assert!(anchor.ended(second, Ended::Status(1)));
        assert_eq!(anchor.sleeper, None, "one that cannot sleep is not");
    }
}
