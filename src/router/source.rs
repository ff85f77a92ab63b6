//! The address from which the router reaches a server on its own host.
//!
//! The kernel would choose a loopback address for a server that has one, as a host's own name does on Debian. A client from another machine would
//! then match the rules of pg_hba.conf that are meant for this machine, which often ask for no password.

use std::io;
use std::net::{IpAddr, SocketAddr};

use howdah_support::listen::own_addresses;

/// Who a session is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    ThisHost,
    /// Another machine, which has reached the router at this address.
    Remote(IpAddr),
    /// The same, and a rule would trust it if it arrived from that address.
    Untrusted(IpAddr),
    /// Whoever reaches the pooler.
    Pooler,
}

/// The address to bind before connecting to `server`, or `None` if the kernel's choice will do.
pub(super) fn source(origin: Origin, server: SocketAddr) -> io::Result<Option<IpAddr>> {
    let host = server.ip().to_canonical();
    if matches!(origin, Origin::Untrusted(_))
        && server.is_ipv4()
        && (host.is_loopback() || own_addresses()?.contains(&host))
    {
        return Ok(Some(super::client_rules::UNTRUSTED_SOURCE));
    }
    if origin == Origin::ThisHost || !(host.is_loopback() || host.is_unspecified()) {
        return Ok(None);
    }
    let fits = |address: &IpAddr| address.is_ipv4() == server.is_ipv4() && !address.is_loopback();
    let reached = match origin {
        Origin::Remote(reached) | Origin::Untrusted(reached) => Some(reached).filter(fits),
        Origin::ThisHost | Origin::Pooler => None,
    };
    if reached.is_some() {
        return Ok(reached);
    }
    let own = own_addresses()?;
    match own.iter().copied().find(fits) {
        // A host without a network has only clients of its own.
        None if own.is_empty() && origin == Origin::Pooler => Ok(None),
        None => Err(io::ErrorKind::AddrNotAvailable.into()),
        found => Ok(found),
    }
}
