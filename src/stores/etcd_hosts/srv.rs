//! Finds etcd through DNS service records (`srv`, `srv_suffix`; spec/dcs.md §5.2).
//!
//! This is not a full resolver: it has no recursion and no cache. It sends single queries to the system's name servers, in their order.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use howdah_support::clock;
use howdah_tls::client::Tls;
use hyper::Method;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, header_buffer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

use crate::http::{Request, Server};

/// The DNS names under which SRV records are looked up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Srv {
    /// The domain, as in `_etcd-client._tcp.<domain>`.
    pub(crate) domain: String,
    /// Appended to the service's name after a dash.
    pub suffix: Option<String>,
}

/// The services in the order in which they are tried, each with the URL scheme of its targets.
const SERVICES: [(&str, &str); 6] = [
    ("_etcd-client-ssl", "https"),
    ("_etcd-client", "http"),
    ("_etcd-ssl", "https"),
    ("_etcd", "http"),
    ("_etcd-server-ssl", "https"),
    ("_etcd-server", "http"),
];

/// The prefix of the services whose targets are etcd's peer URLs. The peers are then asked for the client URLs.
const PEER_SERVICE_PREFIX: &str = "_etcd-server";

/// The length of the header of a DNS message.
const HEADER_BYTES: usize = 12;

/// The timeout of one query to a name server or an etcd peer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the client URLs of the first service that has any. The result is empty if none has, or if no name server answers.
pub(crate) async fn urls(srv: &Srv) -> Vec<String> {
    let servers = name_servers(
        &tokio::fs::read_to_string("/etc/resolv.conf")
            .await
            .unwrap_or_default(),
    );
    urls_from(srv, &servers).await
}

async fn urls_from(srv: &Srv, servers: &[SocketAddr]) -> Vec<String> {
    let mut servers = servers.to_vec();
    for (service, scheme) in SERVICES {
        let suffix = srv.suffix.as_deref().filter(|suffix| !suffix.is_empty());
        let suffix = suffix
            .map(|suffix| format!("-{suffix}"))
            .unwrap_or_default();
        let name = format!("{service}{suffix}._tcp.{}", srv.domain);
        let urls: Vec<String> = look_up(&name, &mut servers)
            .await
            .iter()
            .map(|target| format!("{scheme}://{}:{}", target.host, target.port))
            .collect();
        let urls = if service.starts_with(PEER_SERVICE_PREFIX) {
            clients(&urls).await
        } else {
            urls
        };
        if !urls.is_empty() {
            return urls;
        }
    }
    Vec::new()
}

/// Looks up the targets of one service, in order of preference. A name server that times out is removed from `servers`.
async fn look_up(name: &str, servers: &mut Vec<SocketAddr>) -> Vec<Target> {
    for server in servers.clone() {
        match tokio::time::timeout(QUERY_TIMEOUT, ask(server, name)).await {
            // An empty answer is final too, because the other servers know no more.
            Ok(Ok(mut targets)) => {
                targets.sort_unstable();
                return targets;
            }
            Ok(Err(error)) => {
                tracing::debug!(%error, %server, name, "no answer to a service lookup")
            }
            Err(_) => {
                tracing::debug!(%server, name, "no answer to a service lookup in time");
                servers.retain(|other| *other != server);
            }
        }
    }
    Vec::new()
}

/// Asks the peers in turn for the cluster's client URLs, and returns the first non-empty list.
async fn clients(peers: &[String]) -> Vec<String> {
    for peer in peers {
        match members(peer).await {
            Ok(urls) if !urls.is_empty() => return urls,
            Ok(_) => tracing::debug!(peer, "it names no address for clients"),
            Err(error) => tracing::debug!(peer, "it does not name its cluster's members: {error}"),
        }
    }
    Vec::new()
}

async fn members(peer: &str) -> anyhow::Result<Vec<String>> {
    // The certificate is not verified, because this only asks for addresses. The servers are verified when those addresses are used.
    let tls = Tls::accepting_any_certificate()?;
    let server = Server::new(peer, 2380, &tls)?;
    let request = Request::new(Method::GET, "/members");
    let answer = server.ask(clock::now() + QUERY_TIMEOUT, &request).await;
    let answer = answer.map_err(|error| anyhow::anyhow!(error.into_text()))?;
    let members = answer.json().unwrap_or_default();
    let members = members.as_array().map_or(&[][..], Vec::as_slice);
    let urls = members
        .iter()
        .filter_map(|member| member["clientURLs"].as_array())
        .flatten()
        .filter_map(|url| url.as_str());
    Ok(urls
        .map(|url| url.trim_end_matches('/').to_owned())
        .collect())
}

fn name_servers(resolv_conf: &str) -> Vec<SocketAddr> {
    let found: Vec<SocketAddr> = resolv_conf
        .lines()
        .filter_map(|line| line.trim().strip_prefix("nameserver"))
        .filter_map(|address| address.trim().parse::<IpAddr>().ok())
        .map(|address| SocketAddr::new(address, 53))
        .collect();
    if found.is_empty() {
        return vec![SocketAddr::from(([127, 0, 0, 1], 53))];
    }
    found
}

/// One SRV record. Records sort in order of preference.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    priority: u16,
    /// Larger is preferred.
    weight: std::cmp::Reverse<u16>,
    host: String,
    port: u16,
}

async fn ask(server: SocketAddr, name: &str) -> io::Result<Vec<Target>> {
    let any: IpAddr = if server.is_ipv4() {
        [0; 4].into()
    } else {
        [0_u16; 8].into()
    };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(server).await?;
    let id: u16 = rand::random();
    let question = question(id, name).map_err(io::Error::other)?;
    socket.send(&question).await?;
    let mut buffer = vec![0; 4096];
    loop {
        let length = socket.recv(&mut buffer).await?;
        let answer = &buffer[..length];
        let has = |flag| header_buffer::has_flags(answer, flag).unwrap_or(false);
        // Ignore any packet that is not the answer to this query, since it may be forged.
        if length >= HEADER_BYTES
            && header_buffer::id(answer) == Ok(id)
            && has(PacketFlag::RESPONSE)
        {
            if has(PacketFlag::TRUNCATION) {
                return targets(&query_over_tcp(server, &question).await?);
            }
            return targets(answer);
        }
    }
}

/// Asks the name server over TCP, for an answer that is too long for one packet.
async fn query_over_tcp(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(question.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes(), question].concat())
        .await?;
    let mut answer = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut answer).await?;
    Ok(answer)
}

/// The targets that an answer names.
///
/// # Errors
/// Fails if the server reports a failure, refuses, or sends a malformed answer. Another server may still succeed.
fn targets(answer: &[u8]) -> io::Result<Vec<Target>> {
    let answer = Packet::parse(answer).map_err(io::Error::other)?;
    if !matches!(answer.rcode(), RCODE::NoError | RCODE::NameError) {
        return Err(io::Error::other(format!(
            "it has failed ({:?})",
            answer.rcode()
        )));
    }
    let found = answer
        .answers
        .iter()
        .filter_map(|record| match &record.rdata {
            RData::SRV(it) => Some(Target {
                priority: it.priority,
                weight: std::cmp::Reverse(it.weight),
                host: it.target.to_string(),
                port: it.port,
            }),
            _ => None,
        });
    // A single dot as target means that the service does not exist there.
    Ok(found.filter(|target| !target.host.is_empty()).collect())
}

fn question(id: u16, name: &str) -> simple_dns::Result<Vec<u8>> {
    let mut query = Packet::new_query(id);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    let question = Question::new(Name::new(name)?, TYPE::SRV.into(), CLASS::IN.into(), false);
    query.questions.push(question);
    query.build_bytes_vec()
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    const TRUNCATED: u8 = 2;
    const NO_SUCH_NAME: u8 = 3;

    /// How a name server answers.
    #[derive(Clone, Copy)]
    enum Behaviour {
        Well,
        /// SERVFAIL.
        Failing,
        /// Whole answers only over TCP.
        Briefly,
    }

    /// Builds an answer with one SRV record for each port and host below "example.org", using compressed names. A query for any name but `known` gets
    /// no records.
    fn answer(question: &[u8], known: &str, targets: &[(u16, &str)]) -> Vec<u8> {
        let mut answer = question.to_vec();
        answer[2] |= 0x80;
        let asked = Packet::parse(question).unwrap().questions[0]
            .qname
            .to_string();
        if asked != known {
            answer[3] = NO_SUCH_NAME;
            return answer;
        }
        answer[7] = u8::try_from(targets.len()).unwrap();
        let domain = u8::try_from(12 + known.find("example").unwrap()).unwrap();
        for (priority, (port, host)) in targets.iter().enumerate() {
            let length = u8::try_from(host.len()).unwrap();
            answer.extend([0xc0, 12, 0, 33, 0, 1, 0, 0, 0, 9, 0, 9 + length]);
            // The last one is preferred.
            answer.extend([0, u8::try_from(targets.len() - priority).unwrap(), 0, 5]);
            answer.extend(port.to_be_bytes());
            answer.push(length);
            answer.extend(host.as_bytes());
            answer.extend([0xc0, domain]);
        }
        answer
    }

    async fn server(manner: Behaviour, known: &'static str) -> SocketAddr {
        const TARGETS: [(u16, &str); 2] = [(1, "far"), (2, "one")];
        // UDP and TCP need the same port, and a free UDP port may be in use for TCP.
        let (socket, listener) = loop {
            let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            if let Ok(listener) = TcpListener::bind(socket.local_addr().unwrap()).await {
                break (socket, listener);
            }
        };
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut question = vec![0; usize::from(stream.read_u16().await.unwrap())];
                stream.read_exact(&mut question).await.unwrap();
                let answer = answer(&question, known, &TARGETS);
                let length = u16::try_from(answer.len()).unwrap();
                stream.write_u16(length).await.unwrap();
                stream.write_all(&answer).await.unwrap();
            }
        });
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            loop {
                let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
                let question = &buffer[..length];
                let answer = match manner {
                    Behaviour::Well => answer(question, known, &TARGETS),
                    Behaviour::Failing => {
                        let mut failure = question.to_vec();
                        (failure[2], failure[3]) = (0x81, 2);
                        failure
                    }
                    Behaviour::Briefly => {
                        let mut beginning = answer(question, known, &TARGETS[..1]);
                        beginning[2] |= TRUNCATED;
                        beginning
                    }
                };
                socket.send_to(b"nonsense", from).await.unwrap();
                socket.send_to(&answer, from).await.unwrap();
            }
        });
        address
    }

    fn example(suffix: Option<&str>) -> Srv {
        Srv {
            domain: "example.org".to_owned(),
            suffix: suffix.map(str::to_owned),
        }
    }

    const BOTH: [&str; 2] = ["http://one.example.org:2", "http://far.example.org:1"];

    #[tokio::test]
    async fn the_first_service_with_targets_wins() {
        let address = server(Behaviour::Well, "_etcd-client-x._tcp.example.org").await;
        assert_eq!(urls_from(&example(Some("x")), &[address]).await, BOTH);
        assert!(urls_from(&example(None), &[address]).await.is_empty());
    }

    #[tokio::test]
    async fn a_name_server_that_fails_is_no_answer() {
        let name = "_etcd._tcp.example.org";
        let failing = server(Behaviour::Failing, name).await;
        let good = server(Behaviour::Well, name).await;
        assert_eq!(urls_from(&example(None), &[failing, good]).await, BOTH);
        assert!(urls_from(&example(None), &[failing]).await.is_empty());
    }

    #[tokio::test]
    async fn an_answer_that_is_cut_short_is_asked_for_again() {
        let address = server(Behaviour::Briefly, "_etcd._tcp.example.org").await;
        assert_eq!(urls_from(&example(None), &[address]).await, BOTH);
    }

    /// The mock answers as etcd does on its peer URL.
    #[tokio::test]
    async fn peers_tell_where_clients_go() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            assert!(request.starts_with(b"GET /members HTTP/1.1\r\n"));
            let body = r#"[{"id":1,"peerURLs":["http://a:2380"],"clientURLs":["http://a:2379/"]},{"id":2}]"#;
            let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len());
            let answer = [head.as_bytes(), body.as_bytes()].concat();
            stream.write_all(&answer).await.unwrap();
        });
        let dead = "http://127.0.0.1:1".to_owned();
        assert_eq!(clients(&[dead, peer]).await, ["http://a:2379"]);
    }

    #[test]
    fn malformed_answers_are_nothing() {
        let mut endless = vec![0, 0, 0x80, 0, 0, 1, 0, 1, 0, 0, 0, 0];
        endless.extend([0xc0, 12]);
        for message in [
            &[][..],
            &[0; 7],
            &endless,
            &[0, 0, 0x80, 0, 0, 0, 0, 9, 0, 0, 0, 0],
        ] {
            assert!(targets(message).is_err());
        }
        let long = "x".repeat(64);
        assert!(question(1, &long).is_err());
        assert!(question(1, "_etcd._tcp.my_cluster.example.org.").is_ok());
    }

    #[test]
    fn name_servers_of_the_system() {
        let text =
            "# comment\nnameserver 10.0.0.2\nsearch x\nnameserver fd00::1\nnameserver nonsense\n";
        let found = name_servers(text);
        assert_eq!(
            found,
            [
                "10.0.0.2:53".parse().unwrap(),
                "[fd00::1]:53".parse().unwrap()
            ]
        );
        assert_eq!(name_servers(""), ["127.0.0.1:53".parse().unwrap()]);
    }
}
