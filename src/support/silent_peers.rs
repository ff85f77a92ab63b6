//! Finds the clients of another process whose hosts have stopped answering, from the kernel's table of connections.
//!
//! Keepalives find such a host only on a connection with nothing in flight. Once an answer has been sent to it, the kernel retransmits for a quarter
//! of an hour. `TCP_USER_TIMEOUT` would shorten that, but it also ends the connection of a healthy client that reads nothing for a while.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use howdah_core::types::Moment;

use crate::clock;

/// How often to look.
pub const LOOK_INTERVAL: Duration = clock::BEAT.saturating_mul(4);
/// The fewest unanswered retransmissions or probes of a silent host. One or two may be lost on a working link.
const MIN_ATTEMPTS: u32 = 3;

/// TCP keepalive settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Keepalive {
    pub idle: Duration,
    pub interval: Duration,
    pub count: u32,
}

impl Keepalive {
    /// What the router, the pooler and the server behind them use for their clients.
    pub const OF_CLIENTS: Keepalive = Keepalive {
        idle: Duration::from_secs(10),
        interval: Duration::from_secs(5),
        count: 4,
    };

    /// PostgreSQL's names for the three settings.
    pub const PARAMETERS: [&str; 3] = [
        "tcp_keepalives_idle",
        "tcp_keepalives_interval",
        "tcp_keepalives_count",
    ];

    /// The three settings as text, each in seconds or as a count.
    pub fn values(self) -> [String; 3] {
        [
            self.idle.as_secs(),
            self.interval.as_secs(),
            self.count.into(),
        ]
        .map(|it| it.to_string())
    }

    /// How long a host may be silent.
    pub const fn limit(self) -> Duration {
        (self.idle).saturating_add(self.interval.saturating_mul(self.count))
    }

    /// Reads the three settings, each in seconds or as a count. Returns `None` if one is left to the operating system.
    pub fn read(idle: i64, interval: i64, count: i64) -> Option<Keepalive> {
        let positive = |number: i64| u32::try_from(number).ok().filter(|it| *it > 0);
        Some(Keepalive {
            idle: Duration::from_secs(positive(idle)?.into()),
            interval: Duration::from_secs(positive(interval)?.into()),
            count: positive(count)?,
        })
    }
}

/// The clients that have left something unanswered in every look since some moment.
#[derive(Debug, Default)]
pub struct SilentPeers {
    silent: BTreeMap<SocketAddr, Silence>,
    /// When the table was last read, and the [`repetitions`] until then.
    last_read: Option<(Moment, u64)>,
}

#[derive(Debug, Clone, Copy)]
struct Silence {
    since: Moment,
    attempts: u32,
}

impl SilentPeers {
    /// Returns the clients of this local port that have been silent for as long as `keepalive` allows.
    pub async fn look(&mut self, port: u16, keepalive: Keepalive) -> Vec<SocketAddr> {
        let (now, repetitions) = (clock::now(), repetitions());
        if !self.is_due(now, repetitions, keepalive) {
            return Vec::new();
        }
        self.last_read = repetitions.map(|it| (now, it));
        // A kernel without IPv6 lacks the second file.
        let read = || ["tcp", "tcp6"].map(|it| std::fs::read_to_string(format!("/proc/net/{it}")));
        let tables = tokio::task::spawn_blocking(read).await.into_iter();
        let tables: Vec<String> = tables.flatten().flatten().collect();
        let lines = tables.iter().flat_map(|table| table.lines());
        let connections = lines.filter_map(|line| connection(line, port));
        self.update(&connections.collect(), clock::now(), keepalive.limit())
    }

    /// Whether the table may have news. To read it, the kernel walks a hash table that grows with the machine's memory, which takes milliseconds.
    ///
    /// No counter tells unanswered keepalives from answered ones. So one reading must fall between the first of them and the end of the connection.
    fn is_due(&self, now: Moment, repetitions: Option<u64>, keepalive: Keepalive) -> bool {
        let probing = keepalive.interval.saturating_mul(keepalive.count);
        let is_known =
            |(at, before)| repetitions == Some(before) && now.since(at) + LOOK_INTERVAL < probing;
        !self.silent.is_empty() || !self.last_read.is_some_and(is_known)
    }

    fn update(
        &mut self,
        connections: &BTreeMap<SocketAddr, u32>,
        now: Moment,
        limit: Duration,
    ) -> Vec<SocketAddr> {
        let before = std::mem::take(&mut self.silent);
        for (peer, attempts) in connections.iter().filter(|(_, attempts)| **attempts > 0) {
            // An acknowledgement sets the count back.
            let earlier = before.get(peer).filter(|it| it.attempts <= *attempts);
            let since = earlier.map_or(now, |it| it.since);
            let attempts = *attempts;
            self.silent.insert(*peer, Silence { since, attempts });
        }
        let is_lost = |it: &Silence| it.attempts >= MIN_ATTEMPTS;
        let overdue =
            (self.silent.iter()).filter(|(_, it)| is_lost(it) && now.since(it.since) >= limit);
        // The kernel has given these up, which a process notices only when it next uses the socket.
        let given_up =
            (before.iter()).filter(|(peer, it)| is_lost(it) && !connections.contains_key(peer));
        overdue.chain(given_up).map(|(peer, _)| *peer).collect()
    }
}

/// How many retransmissions and window probes this network namespace has sent.
fn repetitions() -> Option<u64> {
    let counter = |file: &str, name: &str| {
        // Each line of names is followed by one of values.
        let text = std::fs::read_to_string(file).ok()?;
        let pairs = text.lines().zip(text.lines().skip(1));
        let mut all = pairs.flat_map(|(names, values)| names.split(' ').zip(values.split(' ')));
        all.find(|it| it.0 == name)?.1.parse::<u64>().ok()
    };
    Some(counter("/proc/net/snmp", "RetransSegs")? + counter("/proc/net/netstat", "TCPWinProbe")?)
}

/// Parses a line of `/proc/net/tcp`. Returns the peer of a connection to `port`, and its unanswered retransmissions and probes.
fn connection(line: &str, port: u16) -> Option<(SocketAddr, u32)> {
    let mut fields = line.split_whitespace();
    address(fields.nth(1)?).filter(|local| local.port() == port)?;
    let peer = address(fields.next()?)?;
    let retransmissions = u32::from_str_radix(fields.nth(3)?, 16).ok()?;
    let probes: u32 = fields.nth(1)?.parse().ok()?;
    Some((peer, retransmissions.saturating_add(probes)))
}

/// Parses an address that the kernel has printed as 32-bit words in the machine's byte order.
fn address(text: &str) -> Option<SocketAddr> {
    let (host, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for word in host.as_bytes().chunks(8) {
        bytes.extend(
            u32::from_str_radix(str::from_utf8(word).ok()?, 16)
                .ok()?
                .to_ne_bytes(),
        );
    }
    let host = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(bytes) => IpAddr::from(bytes),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(host, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_kernels_table_names_the_clients_of_a_port() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let client = TcpStream::connect(server).unwrap();
        let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
        let found = table.lines().filter_map(|it| connection(it, server.port()));
        let found: BTreeMap<_, _> = found.collect();
        assert_eq!(found.get(&client.local_addr().unwrap()), Some(&0));
        let line =
            "0: 00000000:1538 00000000:C000 01 00000010:00000000 01:00000100 0000000A 999 2 4711";
        assert_eq!(connection(line, 5432).unwrap().1, 12);
    }

    /// Returns the seconds at which a peer counts as lost, given its count in each look. `None` is a connection that is gone.
    fn lost_at(counts: &[Option<u32>]) -> Vec<u64> {
        let (peer, mut peers) = ("10.0.0.1:1".parse().unwrap(), SilentPeers::default());
        let looks = (0..).step_by(10).zip(counts).filter(|(second, count)| {
            let table = count.map(|count| (peer, count)).into_iter().collect();
            let now = Moment(Duration::from_secs(*second));
            peers.update(&table, now, Duration::from_secs(30)) == [peer]
        });
        looks.map(|(second, _)| second).collect()
    }

    #[test]
    fn the_table_is_read_less_often_while_nothing_is_sent_twice() {
        let at = |second| Moment(Duration::from_secs(second));
        let mut peers = SilentPeers {
            last_read: Some((at(0), 7)),
            ..SilentPeers::default()
        };
        let is_due =
            |it: &SilentPeers, second, count| it.is_due(at(second), count, Keepalive::OF_CLIENTS);
        assert!(!is_due(&peers, 12, Some(7)));
        assert!(is_due(&peers, 16, Some(7)), "keepalives may be unanswered");
        assert!(is_due(&peers, 4, Some(8)) && is_due(&peers, 4, None));
        let unanswered = BTreeMap::from([("10.0.0.1:1".parse().unwrap(), 1)]);
        peers.update(&unanswered, at(0), Duration::from_secs(30));
        assert!(is_due(&peers, 4, Some(7)));
        assert!(repetitions().is_some());
    }

    #[test]
    fn only_a_silence_without_a_break_counts() {
        assert_eq!(lost_at(&[1, 5, 6, 7].map(Some)), [30]);
        assert_eq!(lost_at(&[4, 6, 0, 5, 6, 7].map(Some)), [0; 0]);
        assert_eq!(lost_at(&[4, 6, 2, 5, 6, 7].map(Some)), [50]);
        assert_eq!(lost_at(&[1, 1, 2, 2, 2].map(Some)), [0; 0], "a lossy link");
        assert_eq!(lost_at(&[Some(1), Some(3), None, None]), [20]);
        assert_eq!(lost_at(&[Some(1), None]), [0; 0]);
    }
}
