//! Proves that both members hold the two ends of one TCP connection. A transparent proxy, such as rootless Podman's pasta, keeps addresses and
//! ports, and closes its own connection when it dies.
//!
//! TCP stamps each segment with a clock that the sender's kernel starts at a random value. A proxy's own connection has another clock, or none.
//! The caller reports its clock, and the listener compares that with the stamp on the segment that opened the connection.

use std::io;
use std::os::fd::AsFd;

use nix::libc::{TCP_SAVE_SYN, TCP_SAVED_SYN, TCP_TIMESTAMP};

/// How far the clock may have advanced since the connection was opened. It counts milliseconds.
const MAX_TICKS: u32 = 10_000;
const TCP_HEADER_BYTES: usize = 20;

/// Makes the kernel keep the opening segment of each connection that this listener accepts.
pub fn keep_openings(listener: impl AsFd) -> io::Result<()> {
    option::set(listener.as_fd(), TCP_SAVE_SYN, 1)
}

/// The present value of the clock with which this end stamps its segments.
pub fn clock(connection: impl AsFd) -> io::Result<u32> {
    let mut bytes = [0; 4];
    option::get(connection.as_fd(), TCP_TIMESTAMP, &mut bytes)?;
    Ok(u32::from_ne_bytes(bytes))
}

/// Whether an accepted connection was opened by the end that reports this [`clock`].
pub fn is_opened_by(connection: impl AsFd, clock: u32) -> bool {
    let mut bytes = [0; 512];
    let length = option::get(connection.as_fd(), TCP_SAVED_SYN, &mut bytes).unwrap_or(0);
    // The kernel uses the lowest bit of the reported value as a flag.
    stamp(&bytes[..length])
        .is_some_and(|stamp| clock.wrapping_add(1).wrapping_sub(stamp) <= MAX_TICKS)
}

/// The value of the timestamp option (RFC 7323) in a segment that begins with its IP header.
fn stamp(packet: &[u8]) -> Option<u32> {
    let first = *packet.first()?;
    let ip_header = match first >> 4 {
        4 => usize::from(first & 0xF) * 4,
        _ => 40,
    };
    let mut options = packet.get(ip_header + TCP_HEADER_BYTES..)?;
    loop {
        options = match *options {
            [8, 10, a, b, c, d, ..] => return Some(u32::from_be_bytes([a, b, c, d])),
            [1, ..] => &options[1..],
            [2..=255, length @ 2..=255, ..] => options.get(usize::from(length)..)?,
            _ => return None,
        };
    }
}

#[allow(
    unsafe_code,
    reason = "no crate that we use wraps these socket options"
)]
mod option {
    use std::io;
    use std::os::fd::{AsRawFd as _, BorrowedFd};

    use nix::errno::Errno;
    use nix::libc::{IPPROTO_TCP, c_int, getsockopt, setsockopt, socklen_t};

    pub(super) fn set(socket: BorrowedFd<'_>, name: c_int, value: c_int) -> io::Result<()> {
        let length = size_of::<c_int>() as socklen_t;
        // SAFETY: the kernel reads `length` bytes, which is the size of `value`.
        let result = unsafe {
            setsockopt(
                socket.as_raw_fd(),
                IPPROTO_TCP,
                name,
                (&raw const value).cast(),
                length,
            )
        };
        Ok(Errno::result(result).map(drop)?)
    }

    /// Returns how many bytes were written.
    pub(super) fn get(socket: BorrowedFd<'_>, name: c_int, bytes: &mut [u8]) -> io::Result<usize> {
        let mut length = socklen_t::try_from(bytes.len()).map_err(io::Error::other)?;
        // SAFETY: the kernel writes at most `length` bytes, which is the size of `bytes`.
        let result = unsafe {
            getsockopt(
                socket.as_raw_fd(),
                IPPROTO_TCP,
                name,
                bytes.as_mut_ptr().cast(),
                &raw mut length,
            )
        };
        Errno::result(result)?;
        Ok(bytes.len().min(length as usize))
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_the_end_that_opened_a_connection_knows_its_clock() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        keep_openings(&listener).unwrap();
        for (offset, is_its_own) in [(0, true), (1 << 20, false), (u32::MAX - 5000, false)] {
            let caller = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (accepted, _) = listener.accept().unwrap();
            let clock = clock(&caller).unwrap().wrapping_add(offset);
            assert_eq!(is_opened_by(&accepted, clock), is_its_own, "{offset}");
        }
    }

    #[test]
    fn an_opening_without_a_stamp_proves_nothing() {
        let mut packet = vec![0x45; 40];
        // pasta offers only the segment size and the window scale.
        packet.extend([2, 4, 255, 200, 1, 3, 3, 8]);
        assert_eq!(stamp(&packet), None);
        packet.extend([8, 10, 0, 0, 1, 2, 0, 0, 0, 0]);
        assert_eq!(stamp(&packet), Some(258));
        assert_eq!(stamp(&[]), None);
    }
}
