//! Handshakes, directly and through a proxy that records or alters them.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use howdah_core::mutex::lock;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::*;

fn credentials(cluster: &str, secret: Option<&str>) -> Credentials {
    Credentials {
        introduction: Introduction {
            cluster: cluster.into(),
            node: Some(7),
            address: "me:1".into(),
            ..Introduction::default()
        },
        secret: secret.map(Into::into),
        ..Credentials::default()
    }
}

async fn meet(
    caller: Credentials,
    callee: Credentials,
    wanted: Option<NodeId>,
) -> (io::Result<Connection>, io::Result<Connection>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let accept = async {
        callee
            .accept(
                Arrival::read(listener.accept().await.unwrap().0)
                    .await
                    .unwrap(),
            )
            .await
    };
    let connect = async {
        let stream = TcpStream::connect(address).await.unwrap();
        caller.connect(stream, wanted).await
    };
    tokio::join!(connect, accept)
}

#[tokio::test]
async fn frames_travel_both_ways() {
    for secret in [None, Some("s3cret")] {
        let (caller, callee) = meet(
            credentials("/a", secret),
            credentials("/a", secret),
            Some(7),
        )
        .await;
        let (mut caller, mut callee) = (caller.unwrap(), callee.unwrap());
        for text in ["one", "two"] {
            caller.writer.send(text.as_bytes()).await.unwrap();
            assert_eq!(
                callee.reader.next().await.unwrap().unwrap(),
                text.as_bytes()
            );
        }
        callee.writer.send(b"three").await.unwrap();
        assert_eq!(caller.reader.next().await.unwrap().unwrap(), b"three");
        drop(callee);
        assert!(caller.reader.next().await.unwrap().is_none());
    }
}

#[tokio::test]
async fn strangers_are_refused_on_both_sides_with_the_reason() {
    let plain = |cluster: &str| credentials(cluster, None);
    let stale = |formation: &str| {
        let mut it = credentials("/a", None);
        it.introduction.formation = Some(formation.into());
        it
    };
    let cases = [
        (
            credentials("/a", Some("x")),
            credentials("/a", Some("y")),
            None,
            "another one",
        ),
        (
            credentials("/a", Some("x")),
            plain("/a"),
            None,
            "has a secret",
        ),
        (
            plain("/a"),
            credentials("/a", Some("x")),
            None,
            "has no secret",
        ),
        (plain("/a"), plain("/b"), None, "another cluster"),
        (stale("1"), stale("2"), None, "another Raft cluster"),
        (plain("/a"), plain("/a"), Some(8), "another node"),
    ];
    for (caller, callee, wanted, reason) in cases {
        let (caller, callee) = meet(caller, callee, wanted).await;
        for side in [caller, callee] {
            let error = side.err().unwrap();
            assert_eq!(error.kind(), io::ErrorKind::PermissionDenied, "{error}");
            assert!(error.to_string().contains(reason), "{error} / {reason}");
        }
    }
}

#[tokio::test]
async fn a_witness_serves_any_cluster() {
    let (caller, callee) = meet(credentials("/a", None), credentials("", None), None).await;
    assert!(caller.is_ok() && callee.is_ok());
}

#[tokio::test]
async fn garbage_is_refused_before_it_takes_memory() {
    for garbage in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0, 0, 0, 2, b'h', b'i']] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut stream = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        stream.write_all(garbage).await.unwrap();
        let accepted = Arrival::read(listener.accept().await.unwrap().0).await;
        assert_eq!(accepted.err().unwrap().kind(), io::ErrorKind::InvalidData);
    }
}

/// Starts a proxy to `callee` that records each frame and forwards it as altered by `change`. Returns its address and the recording.
async fn way(callee: SocketAddr, change: fn(String) -> String) -> (SocketAddr, Recording) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let entrance = listener.local_addr().unwrap();
    let recording = Recording::default();
    let noted = recording.clone();
    tokio::spawn(async move {
        let (caller, _) = listener.accept().await.unwrap();
        let callee = TcpStream::connect(callee).await.unwrap();
        let (asks, hears) = caller.into_split();
        let (answers, asked) = callee.into_split();
        for (mut from, mut to) in [(asks, asked), (answers, hears)] {
            let noted = noted.clone();
            tokio::spawn(async move {
                while let Ok(length) = from.read_u32().await {
                    let mut frame = vec![0; length as usize];
                    from.read_exact(&mut frame).await.unwrap();
                    lock(&noted).push(frame.clone());
                    let frame = match String::from_utf8(frame) {
                        Ok(text) => change(text).into_bytes(),
                        Err(encrypted) => encrypted.into_bytes(),
                    };
                    to.write_u32(frame.len().try_into().unwrap()).await.unwrap();
                    to.write_all(&frame).await.unwrap();
                }
            });
        }
    });
    (entrance, recording)
}

/// Frames in the order in which they were sent.
type Recording = Arc<Mutex<Vec<Vec<u8>>>>;

async fn meet_on_the_way(
    secret: &str,
    change: fn(String) -> String,
) -> (io::Result<Connection>, io::Result<Connection>, Recording) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, recording) = way(listener.local_addr().unwrap(), change).await;
    let accept = async {
        let stream = listener.accept().await.unwrap().0;
        credentials("/a", Some(secret))
            .accept(Arrival::read(stream).await?)
            .await
    };
    let connect = async {
        let stream = TcpStream::connect(address).await.unwrap();
        credentials("/a", Some(secret)).connect(stream, None).await
    };
    let (caller, callee) = tokio::join!(connect, accept);
    (caller, callee, recording)
}

#[tokio::test]
async fn a_peer_without_a_key_agreement_is_told_the_way_and_gets_no_proof() {
    fn without_offer(frame: String) -> String {
        match frame.split_once(",\"agreement\"") {
            Some((before, offer)) => format!("{before}{}", &offer[offer.find('}').unwrap()..]),
            None => frame,
        }
    }
    let only_of_callee = |frame: String| match frame.starts_with("{\"Introduction\"") {
        true => without_offer(frame),
        false => frame,
    };
    let (caller, callee, recording) = meet_on_the_way("s3cret", without_offer).await;
    assert_eq!(lock(&recording).len(), 2);
    for side in [caller, callee] {
        let error = side.err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::PermissionDenied, "{error}");
        assert!(error.to_string().ends_with(FIRST_PROTOCOL), "{error}");
    }
    let (caller, _, recording) = meet_on_the_way("s3cret", only_of_callee).await;
    assert_eq!(caller.err().unwrap().to_string(), FIRST_PROTOCOL);
    assert_eq!(lock(&recording).len(), 2);
    let (caller, callee, _) = meet_on_the_way("s3cret", |frame| frame).await;
    assert!(caller.is_ok() && callee.is_ok());
}

#[tokio::test]
async fn an_offer_that_is_none_is_refused() {
    for offer in ["", "no digits", "00", &"00".repeat(48), &"00".repeat(1800)] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut stream = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let introduction = Introduction {
            agreement: Some(offer.to_owned()),
            ..credentials("/a", Some("s3cret")).introduction()
        };
        let introduction = serde_json::to_string(&introduction).unwrap();
        stream
            .write_u32(introduction.len().try_into().unwrap())
            .await
            .unwrap();
        stream.write_all(introduction.as_bytes()).await.unwrap();
        let accepted = credentials("/a", Some("s3cret"))
            .accept(
                Arrival::read(listener.accept().await.unwrap().0)
                    .await
                    .unwrap(),
            )
            .await;
        assert_eq!(accepted.err().unwrap().kind(), io::ErrorKind::InvalidData);
    }
}

#[tokio::test]
async fn two_secrets_work_with_a_node_that_has_either() {
    let rotating = Credentials {
        other_secret: Some("other".into()),
        ..credentials("/a", Some("first"))
    };
    for (secret, is_known) in [("first", true), ("other", true), ("third", false)] {
        let (caller, callee) = meet(credentials("/a", Some(secret)), rotating.clone(), None).await;
        assert_eq!((caller.is_ok(), callee.is_ok()), (is_known, is_known));
    }
    let call = async |caller| meet(caller, credentials("/a", Some("other")), None).await.0;
    let refusal = call(rotating.clone()).await.err().unwrap();
    assert!(call(rotating.fallback(&refusal).unwrap()).await.is_ok());
    assert!(rotating.fallback(&io::ErrorKind::TimedOut.into()).is_none());
}
