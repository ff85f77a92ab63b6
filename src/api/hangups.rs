//! Detects clients that hang up while their request waits. The kernel reports this even if there is unread data on the connection.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::event::epoll;
use tokio::io::unix::AsyncFd;

use super::pending::{next_events, watched};

/// The watched connections. One that is closed on this side is removed automatically.
pub(super) struct Hangups(AsyncFd<OwnedFd>);

impl Hangups {
    /// Must be called within a Tokio runtime.
    pub(super) fn open() -> io::Result<Hangups> {
        let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        watched(poll).map(Hangups)
    }

    /// Watches a connection. Its hang-up is reported once, with this number.
    pub(super) fn watch(&self, stream: impl AsFd, number: u64) -> io::Result<()> {
        let hangs_up = epoll::EventFlags::RDHUP | epoll::EventFlags::ONESHOT;
        let number = epoll::EventData::new_u64(number);
        Ok(epoll::add(self.0.get_ref(), stream, number, hangs_up)?)
    }

    /// Waits for clients to hang up and returns their numbers. It is cancel safe.
    pub(super) async fn next(&self) -> io::Result<Vec<u64>> {
        let events = next_events(&self.0).await?;
        Ok(events.iter().map(|event| event.data.u64()).collect())
    }
}
