//! Connections on which nothing has arrived yet. Each has a descriptor and a few bytes, but no task, timer or buffers, so even many of them cost
//! almost nothing (spec/rest-api.md D3). A connection leaves when data arrives. If there are too many, the oldest is closed.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use howdah_core::types::Moment;
use howdah_support::clock;
use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The maximum number of events that are returned in one batch.
const MAX_BATCH_SIZE: usize = 64;

/// The pending connections, in order of arrival.
pub(super) struct PendingConnections {
    poll: AsyncFd<OwnedFd>,
    waiting: BTreeMap<u64, PendingConnection>,
    came: u64,
}

struct PendingConnection {
    stream: TcpStream,
    peer: IpAddr,
    since: Moment,
}

impl PendingConnections {
    /// Must be called within a Tokio runtime.
    pub(super) fn open() -> io::Result<PendingConnections> {
        let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        Ok(PendingConnections {
            poll: watched(poll)?,
            waiting: BTreeMap::new(),
            came: 0,
        })
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn admit(&mut self, stream: TcpStream, peer: IpAddr) -> io::Result<()> {
        self.came += 1;
        let readable =
            epoll::EventFlags::IN | epoll::EventFlags::RDHUP | epoll::EventFlags::ONESHOT;
        let number = epoll::EventData::new_u64(self.came);
        epoll::add(self.poll.get_ref(), &stream, number, readable)?;
        let since = clock::now();
        let silent = PendingConnection {
            stream,
            peer,
            since,
        };
        self.waiting.insert(self.came, silent);
        Ok(())
    }

    /// Waits until connections have data or are closed, removes them, and returns those with data. It is cancel safe.
    pub(super) async fn next_readable(&mut self) -> io::Result<Vec<(TcpStream, IpAddr)>> {
        let events = next_events(&self.poll).await?;
        let readable = |event: &epoll::Event| {
            let silent = self.waiting.remove(&event.data.u64())?;
            let flags = event.flags;
            let has_left = flags.contains(epoll::EventFlags::RDHUP)
                && !matches!(silent.stream.peek(&mut [0]), Ok(1));
            (!has_left).then_some((silent.stream, silent.peer))
        };
        Ok(events.iter().filter_map(readable).collect())
    }

    /// Closes the connection that has been silent for longest. Returns `false` if there is none.
    pub(super) fn close_first(&mut self) -> bool {
        self.waiting.pop_first().is_some()
    }

    /// How long the oldest connection has been silent.
    pub(super) fn longest_silence(&self) -> Option<Duration> {
        let (_, first) = self.waiting.first_key_value()?;
        Some(clock::now().since(first.since))
    }

    /// Closes the connections that have been silent for at least `limit`.
    pub(super) fn close_silent_for(&mut self, limit: Duration) {
        let now = clock::now();
        while let Some(first) = self.waiting.first_entry()
            && now.since(first.get().since) >= limit
        {
            first.remove();
        }
    }
}

/// Waits for the next batch of events. It is cancel safe.
pub(super) async fn next_events(poll: &AsyncFd<OwnedFd>) -> io::Result<Vec<epoll::Event>> {
    loop {
        let mut ready = poll.readable().await?;
        let mut events = Vec::with_capacity(MAX_BATCH_SIZE);
        let at_once = Timespec::default();
        epoll::wait(poll.get_ref(), spare_capacity(&mut events), Some(&at_once))?;
        if !events.is_empty() {
            return Ok(events);
        }
        ready.clear_ready();
    }
}

/// Lets the runtime wait for a descriptor that becomes readable.
#[expect(
    deprecated,
    reason = "the safe constructor is only unsound for types that do not own their descriptor; these do"
)]
pub(super) fn watched<T: AsRawFd + Into<OwnedFd>>(owner: T) -> io::Result<AsyncFd<T>> {
    AsyncFd::with_interest(owner, Interest::READABLE)
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;

    use super::*;

    fn guest(pending: &mut PendingConnections) -> TcpStream {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let outside = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (inside, peer) = listener.accept().unwrap();
        pending.admit(inside, peer.ip()).unwrap();
        outside
    }

    fn is_closed(mut outside: &TcpStream) -> bool {
        outside.set_nonblocking(true).unwrap();
        matches!(outside.read(&mut [0]), Ok(0))
    }

    #[tokio::test]
    async fn who_speaks_comes_out_and_who_has_left_is_forgotten() {
        let mut pending = PendingConnections::open().unwrap();
        let _silent = guest(&mut pending);
        drop(guest(&mut pending));
        let mut sender = guest(&mut pending);
        sender.write_all(b"x").unwrap();
        // A client may close its sending side right after the request.
        let mut says_all = guest(&mut pending);
        says_all.write_all(b"y").unwrap();
        says_all.shutdown(std::net::Shutdown::Write).unwrap();
        let mut heard = Vec::new();
        while heard.len() < 2 || pending.len() > 1 {
            let out = tokio::time::timeout(Duration::from_secs(10), pending.next_readable());
            for (mut stream, _) in out.await.expect("somebody speaks").unwrap() {
                let mut received = [0];
                stream.read_exact(&mut received).unwrap();
                heard.push(received[0]);
            }
        }
        heard.sort_unstable();
        assert_eq!(heard, *b"xy");
    }

    #[tokio::test]
    async fn the_first_to_come_goes_first() {
        let mut pending = PendingConnections::open().unwrap();
        let guests = [(); 3].map(|()| guest(&mut pending));
        assert!(pending.close_first());
        assert_eq!(
            [0, 1, 2].map(|at| is_closed(&guests[at])),
            [true, false, false]
        );
        pending.close_silent_for(Duration::from_secs(60));
        assert_eq!(pending.len(), 2);
        pending.close_silent_for(Duration::ZERO);
        assert!(guests.iter().all(is_closed) && !pending.close_first());
    }
}
