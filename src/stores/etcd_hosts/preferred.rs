//! Chooses the etcd node that a member uses first.
//!
//! If all members started with the first node, a hanging disk on that node would stall them all. So a member's name determines its node, which is the
//! same after every start. Names usually differ in a trailing number, and consecutive numbers get consecutive nodes.

use std::net::{IpAddr, UdpSocket};

use howdah_core::types::MemberName;
use hyper::Uri;

/// The index of the node that this member asks first. A client without a name (ctl) gets the first node.
pub(crate) fn index(me: Option<&MemberName>, urls: &[String]) -> usize {
    let Some(me) = me.filter(|_| !urls.is_empty()) else {
        return 0;
    };
    // Prefer the only node on this machine. It is close, and with one node per machine this spreads the members too.
    let mut here = (0..urls.len()).filter(|at| is_here(&urls[*at]));
    if let (Some(at), None) = (here.next(), here.next()) {
        return at;
    }
    me.as_str().bytes().map(usize::from).sum::<usize>() % urls.len()
}

/// Whether a URL names `localhost` or an address of this machine. An address is local if a socket can be bound to it.
fn is_here(url: &str) -> bool {
    let uri: Option<Uri> = url.parse().ok();
    let host = uri.as_ref().and_then(Uri::host).unwrap_or_default();
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| UdpSocket::bind((address, 0)).is_ok())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn places(names: [&str; 3], hosts: [&str; 3]) -> Vec<usize> {
        let urls = hosts.map(|host| format!("http://{host}:2379"));
        let names = names.map(|name| MemberName::new(name).ok());
        names
            .iter()
            .map(|name| index(name.as_ref(), &urls))
            .collect()
    }

    #[test]
    fn neighbours_begin_with_different_nodes() {
        let hosts = ["203.0.113.1", "203.0.113.2", "203.0.113.3"];
        for names in [
            ["n1", "n2", "n3"],
            ["pg-0", "pg-1", "pg-2"],
            ["db-a", "db-b", "db-c"],
        ] {
            let places = places(names, hosts);
            assert_eq!(places, self::places(names, hosts));
            assert_eq!(BTreeSet::from_iter(places).len(), 3, "{names:?}");
        }
        assert_eq!(index(None, &["http://a:1".to_owned()]), 0);
    }

    #[test]
    fn the_only_node_on_this_machine_comes_first() {
        let names = ["n1", "n2", "n3"];
        assert_eq!(
            places(names, ["203.0.113.1", "127.0.0.1", "203.0.113.3"]),
            [1; 3]
        );
        assert_eq!(places(names, ["etcd1", "etcd2", "localhost"]), [2; 3]);
    }
}
