//! A persistent connection to a peer, for checking every second that it is alive. Connecting each time, perhaps with a TLS handshake, would cost
//! more than the check itself.
//!
//! The response is not parsed. An idle leader does little else, and a full HTTP client is a separate task that wakes the runtime again for each
//! response. A peer that can send heartbeats by itself is not polled at all.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use howdah_core::leader_failure::{LeaderFailure, THROTTLED};
use howdah_core::types::Moment;
use howdah_support::clock;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{Client, Stream, Target};

/// Ends the head of a response, and so the whole response to HEAD (RFC 9110 section 9.3.2). It also ends a chunked response (RFC 9112 section 7.1).
const RESPONSE_TERMINATOR: &[u8] = b"\r\n\r\n";

/// The timeout for checking the identity of the server at the peer's address. A server that is slower, as Patroni is while its PostgreSQL hangs,
/// is only checked for liveness.
const IDENTITY_CHECK_TIMEOUT: Duration = Duration::from_millis(200);
/// How often the identity is checked again for a peer that always answers, but closes the connection after each response.
const IDENTITY_RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A peer whose liveness is monitored.
pub struct MonitoredPeer {
    client: Client,
    api_url: String,
    target: Option<Target>,
    /// When the peer's identity was last confirmed, or `None` if it has failed to answer since.
    met: Option<Moment>,
    /// Another server has the peer's address.
    is_taken: bool,
    line: ConnectionState,
    /// The peer sends no heartbeats, so it must be polled.
    must_be_asked: bool,
    /// The interval between heartbeats, if it is not [`BEAT`](howdah_support::clock::BEAT).
    every: Option<Duration>,
    /// What the last heartbeat has said.
    pub failure: Option<LeaderFailure>,
    pub is_throttled: bool,
}

/// Who answers at the peer's address.
enum Identity {
    Confirmed,
    Stranger,
    Unknown,
}

#[derive(Default)]
enum ConnectionState {
    #[default]
    Closed,
    /// The connection is ready for the next request.
    Free(Box<dyn Stream>),
    /// The peer is sending heartbeats on the connection.
    Beating(Box<dyn Stream>),
}

impl MonitoredPeer {
    /// Creates the monitor, which connects on the first check. With an invalid `api_url`, every check fails.
    pub fn new(client: Client, api_url: &str) -> MonitoredPeer {
        MonitoredPeer {
            client,
            api_url: api_url.to_owned(),
            target: Target::parse(api_url),
            met: None,
            is_taken: false,
            line: ConnectionState::Closed,
            must_be_asked: false,
            every: None,
            failure: None,
            is_throttled: false,
        }
    }

    /// Like [`MonitoredPeer::new`], and asks the peer for a heartbeat at this interval. A peer that cannot do that keeps its usual one.
    pub fn with_heartbeat_interval(
        client: Client,
        api_url: &str,
        every: Duration,
    ) -> MonitoredPeer {
        MonitoredPeer {
            every: Some(every),
            ..MonitoredPeer::new(client, api_url)
        }
    }

    /// Returns whether the peer answers, with any status. The caller must apply a timeout. A connection that the peer has closed is replaced. If
    /// this future is dropped half-way, the next call opens a new connection and checks the peer's identity again.
    pub async fn answers(&mut self) -> bool {
        (self.is_taken, self.failure) = (false, None);
        let met = self.met.take();
        // A connection with heartbeats is not reused, because the data waiting on it may be old.
        if let ConnectionState::Free(stream) = std::mem::take(&mut self.line)
            && self.exchange(stream).await
        {
            self.met = met;
            return true;
        }
        let Some(target) = &self.target else {
            return false;
        };
        let mut met = met.filter(|at| clock::now().since(*at) < IDENTITY_RECHECK_INTERVAL);
        let (stream, identity) = self.connect(target, met.is_none()).await;
        match identity {
            Identity::Confirmed => met = Some(clock::now()),
            Identity::Stranger => {
                self.is_taken = true;
                return false;
            }
            Identity::Unknown => {}
        }
        let answered = match stream {
            Some(stream) => self.exchange(stream).await,
            None => false,
        };
        self.met = met.filter(|_| answered);
        answered
    }

    /// Connects, and checks the server's identity meanwhile. The check may take as much longer as connecting took, which covers the peer's distance.
    async fn connect(&self, target: &Target, checks: bool) -> (Option<Box<dyn Stream>>, Identity) {
        let began = clock::now();
        let checking = async {
            if !checks {
                return Identity::Unknown;
            }
            match self
                .client
                .stranger(&self.api_url, super::IDENTITY_CHECK_TIMEOUT)
                .await
            {
                Ok(None) => Identity::Confirmed,
                Ok(Some(_)) => Identity::Stranger,
                Err(_) => Identity::Unknown,
            }
        };
        let (checking, connecting) = (pin!(checking), pin!(self.client.connect(target)));
        match select(checking, connecting).await {
            Either::Left((identity, connecting)) => (connecting.await.ok(), identity),
            Either::Right((Err(_), _)) => (None, Identity::Unknown),
            Either::Right((Ok(stream), checking)) => {
                let limit = IDENTITY_CHECK_TIMEOUT + clock::now().since(began);
                let identity = tokio::time::timeout(limit, checking).await;
                (Some(stream), identity.unwrap_or(Identity::Unknown))
            }
        }
    }

    /// Whether the last check found another server at the peer's address.
    pub fn is_taken(&self) -> bool {
        self.is_taken
    }

    async fn exchange(&mut self, mut stream: Box<dyn Stream>) -> bool {
        let question = self.question("HEAD", "");
        let answer = ask(&mut stream, &question).await;
        // If more than the head arrived, drop the connection: the next response could not be distinguished from the rest of this one.
        if answer.ends_with(RESPONSE_TERMINATOR) {
            self.line = ConnectionState::Free(stream);
        }
        !answer.is_empty()
    }

    /// Waits for the next heartbeat of a peer that has just answered. The peer sends one every [`BEAT`](howdah_support::clock::BEAT) by itself.
    /// Returns `false` if it does not send heartbeats, or has stopped.
    pub async fn beats(&mut self) -> bool {
        match std::mem::take(&mut self.line) {
            ConnectionState::Beating(mut stream) => {
                let mut received = Vec::with_capacity(1024);
                let _ = stream.read_buf(&mut received).await;
                self.note_heartbeats(&received);
                if received.ends_with(RESPONSE_TERMINATOR) {
                    self.line = ConnectionState::Free(stream);
                } else if !received.is_empty() {
                    self.line = ConnectionState::Beating(stream);
                } else {
                    self.met = None;
                }
                !received.is_empty()
            }
            ConnectionState::Free(mut stream) if !self.must_be_asked => {
                let question = self.question("GET", "Accept: text/event-stream\r\n");
                let answer = ask(&mut stream, &question).await;
                let beats = String::from_utf8_lossy(&answer).contains(": text/event-stream\r\n");
                if beats {
                    self.note_heartbeats(&answer);
                    self.line = ConnectionState::Beating(stream);
                }
                // A closed connection does not prove that the peer cannot send heartbeats.
                self.must_be_asked = !beats && !answer.is_empty();
                beats
            }
            line => {
                self.line = line;
                false
            }
        }
    }

    /// Each heartbeat is one chunk with one line.
    fn note_heartbeats(&mut self, received: &[u8]) {
        if let Some(last) = String::from_utf8_lossy(received)
            .rsplit("\r\n")
            .find_map(|it| it.strip_suffix('\n'))
        {
            self.failure = last.strip_prefix(':').and_then(LeaderFailure::parse);
            self.is_throttled = last.strip_prefix(':') == Some(THROTTLED);
        }
    }

    fn question(&self, method: &str, headers: &str) -> String {
        let host = self.target.as_ref().map_or("", |target| &target.authority);
        let beat = self
            .every
            .map(|every| format!("?beat={}", every.as_millis()));
        let beat = beat.unwrap_or_default();
        format!("{method} /liveness{beat} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n")
    }
}

/// Sends a request and reads at least the head of the response. The result is shorter if the connection was closed, which a server may do after
/// any response.
async fn ask(stream: &mut Box<dyn Stream>, question: &str) -> Vec<u8> {
    let mut answer = Vec::with_capacity(256);
    if stream.write_all(question.as_bytes()).await.is_ok() {
        while !answer
            .windows(RESPONSE_TERMINATOR.len())
            .any(|part| part == RESPONSE_TERMINATOR)
            && matches!(stream.read_buf(&mut answer).await, Ok(1..))
        {}
    }
    answer
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use tokio::net::TcpListener;

    use super::*;
    use crate::ClientSettings;

    #[tokio::test]
    async fn requests_share_a_kept_connection_and_survive_its_end() {
        let (url, connections) = peer(3, 2).await;
        let client = Client::new(&ClientSettings::default())
            .unwrap()
            .keeping_connections();
        for expected in [1, 1, 1, 2] {
            assert!(client.ping(&url, Duration::from_secs(10)).await);
            assert_eq!(connections.load(Ordering::SeqCst), expected);
        }
    }

    /// Starts a peer that answers `answers` requests on each connection and then closes it. After `connections` connections it stays silent.
    async fn peer(answers: usize, connections: usize) -> (String, Arc<AtomicUsize>) {
        peer_with(
            answers,
            connections,
            "HTTP/1.1 503 No\r\nContent-Length: 2\r\n\r\n",
        )
        .await
    }

    async fn peer_with(
        answers: usize,
        connections: usize,
        answer: &'static str,
    ) -> (String, Arc<AtomicUsize>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/patroni", listener.local_addr().unwrap());
        let count = Arc::new(AtomicUsize::new(0));
        let counted = count.clone();
        tokio::spawn(async move {
            let mut mute = Vec::new();
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                if counted.fetch_add(1, Ordering::SeqCst) >= connections {
                    mute.push(stream);
                    continue;
                }
                for _ in 0..answers {
                    let mut request = [0; 1024];
                    if stream.read(&mut request).await.unwrap_or(0) == 0 {
                        break;
                    }
                    stream.write_all(answer.as_bytes()).await.unwrap();
                }
            }
        });
        (url, count)
    }

    fn kept(url: &str) -> MonitoredPeer {
        let client = Client::new(&ClientSettings::default()).unwrap();
        MonitoredPeer::new(client, url)
    }

    /// Whether the peer answers within the time that the leader allows its members.
    async fn answers(kept: &mut MonitoredPeer) -> bool {
        let limit = Duration::from_millis(800);
        let answered = tokio::time::timeout(limit, kept.answers()).await;
        answered.unwrap_or(false)
    }

    #[tokio::test]
    async fn one_connection_carries_all_questions() {
        let (url, connections) = peer(10, 1).await;
        let mut kept = kept(&url);
        for _ in 0..10 {
            assert!(answers(&mut kept).await);
        }
        assert_eq!(connections.load(Ordering::SeqCst), 1);
    }

    #[tokio::test]
    async fn a_connection_that_the_peer_closes_after_each_answer_is_replaced() {
        let (url, connections) = peer(1, 10).await;
        let mut kept = kept(&url);
        for _ in 0..5 {
            assert!(answers(&mut kept).await);
        }
        assert_eq!(connections.load(Ordering::SeqCst), 5);
    }

    #[tokio::test]
    async fn a_body_that_nobody_asked_for_is_not_taken_for_the_next_answer() {
        let (url, connections) = peer_with(10, 10, "HTTP/1.0 200 OK\r\n\r\nsurprise").await;
        let mut kept = kept(&url);
        for _ in 0..3 {
            assert!(answers(&mut kept).await);
        }
        assert_eq!(connections.load(Ordering::SeqCst), 3);
    }

    #[tokio::test]
    async fn silence_and_nobody_are_no_answers() {
        let (url, _) = peer(1, 1).await;
        let mut one = kept(&url);
        assert!(answers(&mut one).await);
        assert!(!answers(&mut one).await);
        assert!(!answers(&mut kept("http://127.0.0.1:1/patroni")).await);
        assert!(!answers(&mut kept("nonsense")).await);
    }

    #[tokio::test]
    async fn who_speaks_by_itself_is_asked_again_when_it_has_ended() {
        const BEGINS: &str = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n";
        const BEAT: &str = "1\r\n\n\r\n";
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/patroni", listener.local_addr().unwrap());
        let (beat, mut beats) = tokio::sync::mpsc::unbounded_channel::<()>();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            for answer in ["HTTP/1.1 200 OK\r\n\r\n", BEGINS, BEGINS] {
                assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
                stream.write_all(answer.as_bytes()).await.unwrap();
                if answer == BEGINS {
                    for part in [BEAT, BEAT, "0\r\n\r\n"] {
                        beats.recv().await;
                        stream.write_all(part.as_bytes()).await.unwrap();
                    }
                }
            }
        });
        let mut kept = kept(&url);
        assert!(answers(&mut kept).await);
        for _ in 0..2 {
            assert!(kept.beats().await, "it is asked");
            for _ in 0..3 {
                beat.send(()).unwrap();
                assert!(kept.beats().await);
            }
        }
        assert!(!kept.beats().await, "it has gone");
    }

    #[tokio::test]
    async fn who_only_answers_is_asked_to_speak_once() {
        let (url, connections) = peer(10, 10).await;
        let mut kept = kept(&url);
        for _ in 0..5 {
            assert!(answers(&mut kept).await);
            assert!(!kept.beats().await);
        }
        assert_eq!(connections.load(Ordering::SeqCst), 2);
    }
}
