//! A connection to a peer that is kept, to hear every second that somebody is there: connecting each time (and with TLS shaking hands)
//! would cost more than asking.
//!
//! The answer is not taken apart. An idle leader does little else, and a whole HTTP client is a task of its own that wakes the runtime
//! again for each answer. Who can say by itself that it is there is not even asked.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::clock;
use crate::types::Moment;

use super::{Client, Stream, Target};

/// Where the head of an answer ends, and with it the whole answer to HEAD (RFC 9110 section 9.3.2). So does an answer that comes in chunks
/// (RFC 9112 section 7.1).
const END: &[u8] = b"\r\n\r\n";

/// Time for whoever has the peer's address to say who it is. One that does not say it in time, as Patroni's members while their PostgreSQL
/// hangs, is only asked whether it is there.
const INTRODUCTION: Duration = Duration::from_millis(200);
/// Who closes the connection after each answer, and answers all the time, says so often who it is.
const ACQUAINTED: Duration = Duration::from_secs(10);

/// A peer that is listened to.
pub(crate) struct Kept {
    client: Client,
    api_url: String,
    target: Option<Target>,
    /// When it last said that it is the peer; `None`: it has not answered since.
    met: Option<Moment>,
    /// Somebody else has the address.
    is_taken: bool,
    line: Line,
    /// It answers questions, and does nothing else.
    must_be_asked: bool,
    /// Between its signs of life, if not [`BEAT`](crate::clock::BEAT).
    every: Option<Duration>,
}

#[derive(Default)]
enum Line {
    #[default]
    Closed,
    /// The next question can be asked on it.
    Free(Box<dyn Stream>),
    /// The peer says every second that it is there.
    Beating(Box<dyn Stream>),
}

impl Kept {
    /// Connects with the first question. An `api_url` that is none never answers.
    pub(crate) fn new(client: Client, api_url: &str) -> Kept {
        Kept {
            client,
            api_url: api_url.to_owned(),
            target: Target::parse(api_url),
            met: None,
            is_taken: false,
            line: Line::Closed,
            must_be_asked: false,
            every: None,
        }
    }

    /// Like [`Kept::new`], and asks the peer for a heartbeat at this interval. A peer that cannot do that keeps its usual one.
    pub(crate) fn beating(client: Client, api_url: &str, every: Duration) -> Kept {
        Kept {
            every: Some(every),
            ..Kept::new(client, api_url)
        }
    }

    /// Whether the peer answers, whatever it says; how long to wait is the caller's. A kept connection that the peer has closed meanwhile
    /// is replaced. Only an answer keeps it: when this is dropped half-way, the next question takes a new one, and asks who is there.
    pub(crate) async fn answers(&mut self) -> bool {
        self.is_taken = false;
        let met = self.met.take();
        // What was said on one that beats may have been said long ago.
        if let Line::Free(stream) = std::mem::take(&mut self.line)
            && self.exchange(stream).await
        {
            self.met = met;
            return true;
        }
        let Some(target) = &self.target else {
            return false;
        };
        let mut met = met.filter(|at| clock::now().since(*at) < ACQUAINTED);
        if met.is_none() {
            match self.client.stranger(&self.api_url, INTRODUCTION).await {
                Ok(None) => met = Some(clock::now()),
                Ok(Some(_)) => {
                    self.is_taken = true;
                    return false;
                }
                Err(_) => {}
            }
        }
        let answered = match self.client.connect(target).await {
            Ok(stream) => self.exchange(stream).await,
            Err(_) => false,
        };
        self.met = met.filter(|_| answered);
        answered
    }

    /// Whether the last question found somebody else at the peer's address.
    pub(crate) fn is_taken(&self) -> bool {
        self.is_taken
    }

    async fn exchange(&mut self, mut stream: Box<dyn Stream>) -> bool {
        let question = self.question("HEAD", "");
        let answer = ask(&mut stream, &question).await;
        // More than was asked for: the next answer could not be told from the rest of this one.
        if answer.ends_with(END) {
            self.line = Line::Free(stream);
        }
        !answer.is_empty()
    }

    /// Waits for the next sign of life from a peer that has just answered, and gives one every [`BEAT`](crate::clock::BEAT) by itself.
    /// `false`: it does not do so, or not any more.
    pub(crate) async fn beats(&mut self) -> bool {
        match std::mem::take(&mut self.line) {
            Line::Beating(mut stream) => {
                let mut said = Vec::with_capacity(64);
                let _ = stream.read_buf(&mut said).await;
                if said.ends_with(END) {
                    self.line = Line::Free(stream);
                } else if !said.is_empty() {
                    self.line = Line::Beating(stream);
                } else {
                    self.met = None;
                }
                !said.is_empty()
            }
            Line::Free(mut stream) if !self.must_be_asked => {
                let question = self.question("GET", "Accept: text/event-stream\r\n");
                let answer = ask(&mut stream, &question).await;
                let beats = String::from_utf8_lossy(&answer).contains(": text/event-stream\r\n");
                if beats {
                    self.line = Line::Beating(stream);
                }
                // Who has closed the connection has not said so.
                self.must_be_asked = !beats && !answer.is_empty();
                beats
            }
            line => {
                self.line = line;
                false
            }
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

/// The answer up to the end of its head at least; less: the connection was closed, which whoever has answered may do.
async fn ask(stream: &mut Box<dyn Stream>, question: &str) -> Vec<u8> {
    let mut answer = Vec::with_capacity(256);
    if stream.write_all(question.as_bytes()).await.is_ok() {
        while !answer.windows(END.len()).any(|part| part == END)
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

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::peers::ClientSettings;

    /// Answers so many requests on each connection, then closes it; after so many connections it says nothing any more.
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

    fn kept(url: &str) -> Kept {
        let client = Client::new(&ClientSettings::default()).unwrap();
        Kept::new(client, url)
    }

    /// Within the time that the leader gives its members.
    async fn answers(kept: &mut Kept) -> bool {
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
