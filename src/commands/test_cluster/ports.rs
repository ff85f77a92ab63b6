//! Reserves loopback ports, and finds out which process has connected from which port.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;

use howdah_init::ProcessId;
use procfs::process::{FDTarget, Process};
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
    let inodes: BTreeSet<u64> = (processes.iter())
        .filter_map(|process| Process::new(process.pid).ok()?.fd().ok())
        .flatten()
        .filter_map(|descriptor| match descriptor.ok()?.target {
            FDTarget::Socket(inode) => Some(inode),
            _ => None,
        })
        .collect();
    let connections = procfs::net::tcp().unwrap_or_default().into_iter();
    let held = connections.filter(|it| inodes.contains(&it.inode));
    held.map(|it| Endpoints {
        from: it.local_address.port(),
        to: it.remote_address.port(),
    })
    .collect()
}
