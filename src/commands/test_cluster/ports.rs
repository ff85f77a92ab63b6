//! Reserves loopback ports, and finds out which process has connected from which port.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::{fs, io};

use howdah_init::ProcessId;
use tokio::net::TcpSocket;

/// Keeps the kernel from giving a port away while the member that listens on it is down.
///
/// The socket is bound and never listens. With `SO_REUSEADDR` on both sides a server can listen on the same port.
pub(super) struct Reservation {
    pub(super) port: u16,
    _socket: TcpSocket,
}

impl Reservation {
    /// Reserves `port`, or any free one for 0.
    pub(super) fn of(port: u16) -> io::Result<Reservation> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, port).into())?;
        Ok(Reservation {
            port: socket.local_addr()?.port(),
            _socket: socket,
        })
    }
}

/// A connection on the loopback address, as the side that opened it sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Endpoints {
    pub(super) from: u16,
    pub(super) to: u16,
}

/// The IPv4 connections that these processes hold.
pub(super) fn held_by(processes: &[ProcessId]) -> BTreeSet<Endpoints> {
    let descriptors = processes
        .iter()
        .filter_map(|process| fs::read_dir(format!("/proc/{}/fd", process.pid)).ok())
        .flatten();
    let inode = |descriptor: io::Result<fs::DirEntry>| {
        let link = fs::read_link(descriptor.ok()?.path()).ok()?;
        let number = link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?;
        Some(number.to_owned())
    };
    let inodes: BTreeSet<String> = descriptors.filter_map(inode).collect();
    let port = |address: &str| u16::from_str_radix(address.split_once(':')?.1, 16).ok();
    let row = |line: &str| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        inodes.get(*columns.get(9)?)?;
        Some(Endpoints {
            from: port(columns[1])?,
            to: port(columns[2])?,
        })
    };
    let table = fs::read_to_string("/proc/net/tcp").unwrap_or_default();
    table.lines().filter_map(row).collect()
}
