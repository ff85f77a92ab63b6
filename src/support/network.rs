//! A range of IP addresses.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// A CIDR network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Network {
    address: IpAddr,
    prefix: u8,
}

impl Network {
    /// Parses a network such as `10.0.0.0/8`. Host bits are tolerated, and a plain address is a network of one host.
    pub fn parse(text: &str) -> Option<Network> {
        let (address, prefix) = match text.split_once('/') {
            Some((address, prefix)) => (address, Some(prefix)),
            None => (text, None),
        };
        let address: IpAddr = address.trim().trim_matches(['[', ']']).parse().ok()?;
        let bits: u8 = if address.is_ipv4() { 32 } else { 128 };
        let prefix = prefix
            .map_or(Some(bits), |prefix| prefix.trim().parse().ok())
            .filter(|prefix| *prefix <= bits)?;
        // IPv4 peers are compared as IPv4, so a network written with IPv4-mapped addresses is converted to match them (D2).
        Some(match address.to_canonical() {
            IpAddr::V4(mapped) if bits == 128 && prefix >= 96 => Network {
                address: mapped.into(),
                prefix: prefix - 96,
            },
            _ => Network { address, prefix },
        })
    }

    /// Returns `None` for a mask with holes.
    pub fn with_mask(address: IpAddr, mask: IpAddr) -> Option<Network> {
        let bits = match mask {
            IpAddr::V4(it) => u128::from(it.to_bits()) << 96,
            IpAddr::V6(it) => it.to_bits(),
        };
        let prefix = Some(bits.leading_ones()).filter(|it| *it == bits.count_ones())?;
        Network::parse(&format!("{address}/{prefix}"))
    }

    pub fn contains(&self, peer: IpAddr) -> bool {
        let common = |a: u128, b: u128, width: u8| {
            let drop = u32::from(width - self.prefix);
            a.checked_shr(drop).unwrap_or(0) == b.checked_shr(drop).unwrap_or(0)
        };
        match (self.address, peer) {
            (IpAddr::V4(a), IpAddr::V4(b)) => {
                common(u128::from(a.to_bits()), u128::from(b.to_bits()), 32)
            }
            (IpAddr::V6(a), IpAddr::V6(b)) => common(a.to_bits(), b.to_bits(), 128),
            _ => false,
        }
    }
}

/// Writes the network without host bits.
impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mask = !u128::MAX.checked_shr(self.prefix.into()).unwrap_or(0);
        let first: IpAddr = match self.address {
            IpAddr::V4(it) => Ipv4Addr::from_bits(it.to_bits() & (mask >> 96) as u32).into(),
            IpAddr::V6(it) => Ipv6Addr::from_bits(it.to_bits() & mask).into(),
        };
        write!(f, "{first}/{}", self.prefix)
    }
}
