//! Ports for servers on this machine.

use std::net::TcpListener;
use std::sync::atomic::{AtomicU16, Ordering};

/// Below those that the kernel gives to outgoing connections: a server must find its own free when it begins, and again after a restart.
const FIRST: u16 = 20_000;
const COUNT: u16 = 12_000;

/// A port that nobody uses, on any address, and that nobody else in this process was given.
pub(crate) fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // Another test program may look for its own at the same time, and the factor keeps neighbouring process IDs far apart.
    let begin = u16::try_from(std::process::id().wrapping_mul(4583) % u32::from(COUNT)).unwrap();
    (0..COUNT)
        .map(|_| FIRST + (begin + NEXT.fetch_add(1, Ordering::Relaxed) % COUNT) % COUNT)
        .find(|port| TcpListener::bind(("0.0.0.0", *port)).is_ok())
        .expect("a free port")
}
