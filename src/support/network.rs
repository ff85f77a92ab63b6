//! A range of IP addresses.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;

/// A CIDR network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Network(IpNet);

impl Network {
    /// Parses a network such as `10.0.0.0/8`. Host bits are tolerated, and a plain address is a network of one host.
    pub fn parse(text: &str) -> Option<Network> {
        let (address, prefix) = text.split_once('/').unzip();
        let address = address.unwrap_or(text).trim().trim_matches(['[', ']']);
        let address: IpAddr = address.parse().ok()?;
        let network = match prefix {
            Some(prefix) => IpNet::new(address, prefix.trim().parse().ok()?).ok()?,
            None => address.into(),
        };
        // IPv4 peers are compared as IPv4, so a network written with IPv4-mapped addresses is converted to match them (D2).
        let mapped = address.to_canonical();
        match network.prefix_len().checked_sub(96) {
            Some(prefix) if mapped != address => IpNet::new(mapped, prefix).ok().map(Network),
            _ => Some(Network(network)),
        }
    }

    /// Returns `None` for a mask with holes.
    pub fn with_mask(address: IpAddr, mask: IpAddr) -> Option<Network> {
        let prefix = ipnet::ip_mask_to_prefix(mask).ok()?;
        Network::parse(&format!("{address}/{prefix}"))
    }

    pub fn contains(&self, peer: IpAddr) -> bool {
        self.0.contains(&peer)
    }

    /// The first and the last address, and their neighbours outside the network.
    pub fn edges(&self) -> [IpAddr; 4] {
        let step = |address, by: i8| match address {
            IpAddr::V4(it) => IpAddr::V4(it.to_bits().saturating_add_signed(by.into()).into()),
            IpAddr::V6(it) => IpAddr::V6(it.to_bits().saturating_add_signed(by.into()).into()),
        };
        let (first, last) = (self.0.network(), self.0.broadcast());
        [step(first, -1), first, last, step(last, 1)]
    }
}

impl From<IpAddr> for Network {
    fn from(address: IpAddr) -> Network {
        Network(address.into())
    }
}

/// Writes the network without host bits.
impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.trunc().fmt(f)
    }
}
