//! Opens a port that others connect to, and lists the addresses at which they can.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, ToSocketAddrs};
use std::time::Duration;

use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};

use crate::network::Network;

/// The address and the mask of each interface.
fn interfaces() -> io::Result<impl Iterator<Item = (IpAddr, Option<IpAddr>)>> {
    let ip = |address: Option<nix::sys::socket::SockaddrStorage>| {
        let address = address?;
        let v6 = address.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip()));
        v6.or(address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip())))
    };
    Ok(nix::ifaddrs::getifaddrs()?.filter_map(move |it| Some((ip(it.address)?, ip(it.netmask)))))
}

/// This host's addresses, except those that work only on the host or on one link.
pub fn own_addresses() -> io::Result<Vec<IpAddr>> {
    let is_of_link = |it: &IpAddr| matches!(it, IpAddr::V6(it) if it.is_unicast_link_local());
    let addresses = interfaces()?.map(|(address, _)| address);
    Ok(addresses
        .filter(|it| !it.is_loopback() && !is_of_link(it))
        .collect())
}

/// The networks that this host is directly connected to, including loopback.
pub fn own_networks() -> io::Result<Vec<Network>> {
    let networks = interfaces()?.filter_map(|(address, mask)| Network::with_mask(address, mask?));
    Ok(networks.collect())
}

/// Binds `host:port`. An empty host or `*` means all addresses, dual-stack if the kernel supports it.
pub fn bind(listen: &str, queue: u32) -> anyhow::Result<TcpListener> {
    let (host, port) = listen
        .rsplit_once(':')
        .ok_or_else(|| anyhow::anyhow!("{listen:?} is not host:port"))?;
    let port: u16 = port
        .parse()
        .map_err(|_| anyhow::anyhow!("{port:?} in {listen:?} is not a port"))?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let candidates: Vec<SocketAddr> = if host.is_empty() || host == "*" {
        vec![
            SocketAddr::from(([0_u16; 8], port)),
            SocketAddr::from(([0_u8; 4], port)),
        ]
    } else {
        (host, port).to_socket_addrs()?.collect()
    };
    let mut failure = anyhow::anyhow!("{host} has no address");
    for address in candidates {
        match bind_one(address, queue) {
            Ok(listener) => return Ok(listener),
            Err(error) => failure = anyhow::Error::new(error).context(format!("{address}")),
        }
    }
    Err(failure)
}

/// Binds one address and listens on it. Accepted sockets inherit its keep-alive settings.
pub fn bind_one(address: SocketAddr, queue: u32) -> io::Result<TcpListener> {
    let family = if address.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let socket = net::socket_with(
        family,
        SocketType::STREAM,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        None,
    )?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, !address.ip().is_unspecified())?;
    }
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, Duration::from_secs(3))?;
    sockopt::set_tcp_keepcnt(&socket, 3)?;
    sockopt::set_tcp_user_timeout(&socket, 10_000)?;
    net::bind(&socket, &address)?;
    // Patroni's default backlog of 5 drops bursts of health checks, which then wait a second for the retransmission.
    let queue = i32::try_from(queue).unwrap_or(i32::MAX).max(4096);
    net::listen(&socket, queue)?;
    Ok(TcpListener::from(socket))
}
