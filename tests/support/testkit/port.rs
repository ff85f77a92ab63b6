//! Ports for servers on this machine.

use std::net::TcpListener;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Mutex;

/// The range is below the kernel's ephemeral ports, so that no outgoing connection takes a server's port before it starts or during a restart.
const FIRST: u16 = 20_000;
const BLOCKS: u16 = 375;
/// Ports are reserved in blocks, because each reservation takes a file descriptor.
const BLOCK: u16 = 32;

/// A port that is free on all addresses, and that no running test has been given.
pub fn free_port() -> u16 {
    static RESERVED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut reserved = RESERVED.lock().unwrap();
    loop {
        match reserved.find(|port| TcpListener::bind(("0.0.0.0", *port)).is_ok()) {
            Some(port) => return port,
            None => *reserved = reserve(),
        }
    }
}

/// Tests run in separate processes. Each holds its blocks as names of abstract sockets, which the kernel releases when the process ends.
fn reserve() -> Range<u16> {
    let begin = u16::try_from(std::process::id() % u32::from(BLOCKS)).unwrap();
    let mut blocks = (0..BLOCKS).map(|block| FIRST + (begin + block) % BLOCKS * BLOCK);
    let first = blocks.find(|first| {
        let name = SocketAddr::from_abstract_name(format!("howdah-test-ports-{first}")).unwrap();
        UnixDatagram::bind_addr(&name).map(std::mem::forget).is_ok()
    });
    let first = first.expect("a free block of ports");
    first..first + BLOCK
}
