//! Connections that close when the last process of this container has ended, and not before. The close tells a standby that this container can no
//! longer write (`ha::writing::death`).
//!
//! The agent passes such a connection on and closes its own copy. The descriptor then stays unread in the queue of a socket, the *anchor*. Both init
//! and a child that only sleeps keep the anchor open. When PID 1 ends for any reason, the kernel kills every other process of its namespace. It
//! closes the queued descriptors once no process has the anchor. A crashed or hung agent has no effect on them.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::process::{Command, Stdio};
use std::time::Duration;

use howdah_core::init::Ended;
use rustix::cmsg_space;
use rustix::io::{Errno, ioctl_fionread};
use rustix::net::sockopt::set_socket_linger;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recv, recvmsg, sendmsg, socketpair,
};
use rustix::process::Pid;

use super::{describe_exit, say};

/// The sleeping child's argument, longer than any container runs. Not every `sleep` supports `infinity`.
const FOREVER: &str = "2147483647";

/// Far more than a cluster has standbys, and less than the anchor's queue holds.
const MAX_LINES: u64 = 128;

/// Init's end of the lifelines.
#[derive(Debug)]
pub(super) struct Anchor {
    anchor: OwnedFd,
    /// The other end of the anchor. Descriptors that are sent here arrive in the anchor's queue.
    entry: OwnedFd,
    sleeper: Option<Pid>,
}

impl Anchor {
    /// Creates the anchor. Only PID 1 may use one, because the children of any other process outlive it.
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

    /// Starts the sleeping child. Its standard input is the anchor, which it never reads.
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

    /// Returns whether `pid` was the sleeping child. The child is replaced if a signal killed it.
    pub(super) fn ended(&mut self, pid: Pid, ended: Ended) -> bool {
        if self.sleeper != Some(pid) {
            return false;
        }
        self.sleeper = None;
        let again = match ended {
            Ended::Signal(_) => self.start_sleeper(),
            Ended::Status(_) => Err(io::Error::other(format!(
                "/bin/sleep {}",
                describe_exit(ended)
            ))),
        };
        if let Err(error) = again {
            say(
                "WARNING",
                &format!("no process but PID 1 keeps the standbys' lifelines open: {error}"),
            );
        }
        true
    }

    /// Sends the `entry` socket to an agent over its guard socket.
    pub(super) fn admit(&self, agent: impl AsFd) -> io::Result<()> {
        send(agent.as_fd(), self.entry.as_fd())
    }

    /// Drops the lines that the standbys have closed. An open line is appended to the queue before it is removed from the front, so it stays queued
    /// whatever happens in between.
    pub(super) fn drop_closed(&self) -> io::Result<()> {
        for left in (0..ioctl_fionread(&self.anchor)?).rev() {
            let Some(line) = receive(self.anchor.as_fd(), RecvFlags::PEEK)? else {
                return Ok(());
            };
            // No timer ends the line of a standby whose host has vanished, so the oldest make room. A reset is not taken for the container's end.
            let is_reset =
                left >= MAX_LINES && set_socket_linger(&line, Some(Duration::ZERO)).is_ok();
            if !is_reset && is_open(&line) {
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

/// Receives the next descriptor in the queue. Returns `None` if there is none.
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

/// Whether the standby has neither closed the line nor sent anything on it, which is not allowed.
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
        anchor.drop_closed().unwrap();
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
