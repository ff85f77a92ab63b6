//! Ports for servers on this machine.

use std::net::TcpListener;
use std::sync::atomic::{AtomicU16, Ordering};

/// The range is below the kernel's ephemeral ports, so that no outgoing connection takes a server's port before it starts or during a restart.
const FIRST: u16 = 20_000;
const COUNT: u16 = 12_000;

/// A port that is free on all addresses and was not handed out before in this process.
pub(crate) fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // Other test programs may look for ports at the same time. The factor puts the starting points of neighbouring process IDs far apart.
    let begin = u16::try_from(std::process::id().wrapping_mul(4583) % u32::from(COUNT)).unwrap();
    (0..COUNT)
        .map(|_| FIRST + (begin + NEXT.fetch_add(1, Ordering::Relaxed) % COUNT) % COUNT)
        .find(|port| TcpListener::bind(("0.0.0.0", *port)).is_ok())
        .expect("a free port")
}
