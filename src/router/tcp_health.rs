//! Whether a server's host still answers, by what the kernel has seen of the connection.
//!
//! The kernel's own limit, `TCP_USER_TIMEOUT`, does not tell a host that is gone from a server that reads nothing for a while, because the
//! `COPY` that it is sent waits for a lock: what a full window holds back counts as unanswered (tcp(7)), although each probe of that window
//! is answered.

use std::io;
use std::net::TcpStream;
use std::time::Duration;

use nix::sys::socket::getsockopt;
use nix::{getsockopt_impl, libc, sockopt_impl};

/// Questions without an answer that show a host to be gone: one may be on its way.
const IN_VAIN: u8 = 2;

/// How a connection is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TcpHealth {
    /// Data that was sent again, or questions whether the window is still full, since the host has last acknowledged anything.
    in_vain: u8,
    /// Time since anything was heard.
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
            in_vain: retransmits.max(probes),
            silence: Duration::from_millis(info[14].into()),
        })
    }

    /// It has been asked again and again for that long, and nothing has come.
    pub(super) fn is_lost(self, patience: Duration) -> bool {
        self.in_vain >= IN_VAIN && self.silence >= patience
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
