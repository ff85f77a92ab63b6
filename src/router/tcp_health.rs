//! Detects whether a peer's host still answers, from the kernel's state of the connection.
//!
//! `TCP_USER_TIMEOUT` cannot distinguish a dead host from a server that reads nothing for a while, such as during a `COPY` that waits for a lock. It
//! counts data that a full window holds back as unacknowledged (tcp(7)), even if every window probe is answered.

use std::io;
use std::net::TcpStream;
use std::time::Duration;

use nix::sys::socket::getsockopt;
use nix::{getsockopt_impl, libc, sockopt_impl};

/// The number of unanswered retransmissions or probes that indicate a dead host. A single one may still be in flight.
const MAX_UNANSWERED_PROBES: u8 = 2;

/// The state of a TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TcpHealth {
    /// The number of retransmissions or window probes since the host last acknowledged anything.
    unacknowledged_attempts: u8,
    /// The time since the last acknowledgement from the host.
    silence: Duration,
}

// The beginning of `struct tcp_info`, which every kernel knows.
sockopt_impl!(
    Beginning,
    GetOnly,
    libc::IPPROTO_TCP,
    libc::TCP_INFO,
    [u32; 15]
);

impl TcpHealth {
    pub(super) fn of(stream: &TcpStream) -> io::Result<TcpHealth> {
        let info = getsockopt(stream, Beginning)?;
        let [_, _, retransmits, probes] = info[0].to_ne_bytes();
        Ok(TcpHealth {
            unacknowledged_attempts: retransmits.max(probes),
            silence: Duration::from_millis(info[14].into()),
        })
    }

    /// Whether the host has ignored repeated retransmissions or probes, and has been silent for at least `time_limit`.
    pub(super) fn is_lost(self, time_limit: Duration) -> bool {
        self.unacknowledged_attempts >= MAX_UNANSWERED_PROBES && self.silence >= time_limit
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_host_that_answers_is_not_lost_however_long_nobody_reads() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let _reads_nothing = listener.accept().unwrap();
        stream.set_nonblocking(true).unwrap();
        while stream.write(&[0; 65_536]).is_ok() {}
        let tcp_health = TcpHealth::of(&stream).unwrap();
        assert!(!tcp_health.is_lost(Duration::ZERO), "{tcp_health:?}");
    }
}
