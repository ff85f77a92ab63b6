//! Takes the host and the port out of a URL.

/// Splits `host:port`, `[v6]:port`, a bare IPv6 address included.
pub fn split_authority(authority: &str) -> Option<(String, Option<u16>)> {
    if let Some(rest) = authority.strip_prefix('[') {
        let (host, rest) = rest.split_once(']')?;
        let port = match rest.strip_prefix(':') {
            Some(port) => Some(port.parse().ok()?),
            None => None,
        };
        return Some((host.to_owned(), port));
    }
    match authority.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') => {
            Some((host.to_owned(), Some(port.parse().ok()?)))
        }
        _ if authority.is_empty() => None,
        _ => Some((authority.to_owned(), None)),
    }
}

/// The host part of a URL, without brackets.
#[must_use]
pub fn host_of(url: &str) -> Option<String> {
    address_of(url).map(|(host, _)| host)
}

/// Host, without brackets, and port of a URL.
#[must_use]
pub fn address_of(url: &str) -> Option<(String, Option<u16>)> {
    split_authority(authority_of(url)?)
}

/// The host and port of a URL as they are written. Unlike `http::Uri`, it takes bare IPv6 addresses and unescaped passwords, as Patroni does.
#[must_use]
pub fn authority_of(url: &str) -> Option<&str> {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.split(['/', '?', '#']).next()?.rsplit('@').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_any_kind() {
        for (url, host, port) in [
            ("postgres://[fd00::1]:5432/postgres", "fd00::1", Some(5432)),
            ("http://fd00::1/patroni", "fd00::1", None),
            ("postgres://me:p@s s@db1:5432/postgres", "db1", Some(5432)),
        ] {
            assert_eq!(address_of(url), Some((host.to_owned(), port)));
        }
    }
}
