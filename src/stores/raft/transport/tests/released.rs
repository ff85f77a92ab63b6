//! A separate implementation of the handshake of the released version b649a89, so that it does not change with the current code.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::hmac;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

pub(super) const INTRODUCTION: &str = r#"{"protocol":"howdah-raft/1","cluster":"/a","formation":null,"node":7,"address":"old:1","wanted":null,"secured":true,"nonce":"0011"}"#;

fn mac(key: &[u8], parts: &[&[u8]]) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    hmac::sign(&key, &parts.concat()).as_ref().to_vec()
}

fn proof(session: &[u8], whose: &str) -> String {
    let proof = mac(session, &[whose.as_bytes(), b"'s proof"]);
    proof.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn session(secret: &str, first: &[u8], second: &[u8]) -> Vec<u8> {
    mac(secret.as_bytes(), &[b"session", first, second])
}

/// Whether a guess at the secret reproduces one of the proofs in a recorded connection. Nothing else in the recording can be compared.
pub(super) fn fits(recording: &[Vec<u8>], guess: &str) -> bool {
    let session = session(guess, &recording[0], &recording[1]);
    recording[2] == format!("\"{}\"", proof(&session, "caller")).as_bytes()
        || recording[3] == format!("{{\"Proof\":\"{}\"}}", proof(&session, "callee")).as_bytes()
}

/// One direction after the handshake.
struct Way {
    key: LessSafeKey,
    count: u64,
}

impl Way {
    fn new(session: &[u8], sender: &str) -> Way {
        let key = mac(session, &[sender.as_bytes()]);
        let key = UnboundKey::new(&CHACHA20_POLY1305, &key).unwrap();
        Way {
            key: LessSafeKey::new(key),
            count: 0,
        }
    }

    fn nonce(&mut self) -> Nonce {
        let mut nonce = [0; 12];
        nonce[4..].copy_from_slice(&self.count.to_be_bytes());
        self.count += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

/// A connected node of the released version.
pub(super) struct Released {
    stream: TcpStream,
    sends: Way,
    hears: Way,
}

impl Released {
    /// Performs the handshake as the caller. The error is the other node's last message.
    pub(super) async fn call(mut stream: TcpStream, secret: &str) -> Result<Released, String> {
        write(&mut stream, INTRODUCTION.as_bytes()).await;
        let answer = read(&mut stream).await;
        assert!(answer.starts_with(b"{\"Introduction\":{\"protocol\":\"howdah-raft/1\","));
        let session = session(secret, INTRODUCTION.as_bytes(), &answer);
        let own = format!("\"{}\"", proof(&session, "caller"));
        write(&mut stream, own.as_bytes()).await;
        let answer = String::from_utf8(read(&mut stream).await).unwrap();
        if answer != format!("{{\"Proof\":\"{}\"}}", proof(&session, "callee")) {
            return Err(answer);
        }
        Ok(Released {
            stream,
            sends: Way::new(&session, "caller"),
            hears: Way::new(&session, "callee"),
        })
    }

    /// Performs the handshake as the callee. The error is the reason that the other node is sent.
    pub(super) async fn answer(mut stream: TcpStream, secret: &str) -> Result<Released, String> {
        let first = read(&mut stream).await;
        assert!(first.starts_with(b"{\"protocol\":\"howdah-raft/1\","));
        let second = format!("{{\"Introduction\":{INTRODUCTION}}}");
        write(&mut stream, second.as_bytes()).await;
        let session = session(secret, &first, second.as_bytes());
        let proven = read(&mut stream).await;
        if proven != format!("\"{}\"", proof(&session, "caller")).as_bytes() {
            let why = "its secret (raft.password) is another one";
            write(&mut stream, format!("{{\"Refused\":\"{why}\"}}").as_bytes()).await;
            return Err(why.to_owned());
        }
        let own = format!("{{\"Proof\":\"{}\"}}", proof(&session, "callee"));
        write(&mut stream, own.as_bytes()).await;
        Ok(Released {
            stream,
            sends: Way::new(&session, "callee"),
            hears: Way::new(&session, "caller"),
        })
    }

    pub(super) async fn send(&mut self, text: &str) {
        let mut frame = text.as_bytes().to_vec();
        let nonce = self.sends.nonce();
        let key = &self.sends.key;
        key.seal_in_place_append_tag(nonce, Aad::empty(), &mut frame)
            .unwrap();
        write(&mut self.stream, &frame).await;
    }

    pub(super) async fn receive(&mut self) -> String {
        let mut frame = read(&mut self.stream).await;
        let nonce = self.hears.nonce();
        let text = self
            .hears
            .key
            .open_in_place(nonce, Aad::empty(), &mut frame);
        String::from_utf8(text.unwrap().to_vec()).unwrap()
    }
}

async fn write(stream: &mut TcpStream, frame: &[u8]) {
    let length = frame.len().try_into().unwrap();
    stream.write_u32(length).await.unwrap();
    stream.write_all(frame).await.unwrap();
}

async fn read(stream: &mut TcpStream) -> Vec<u8> {
    let mut frame = vec![0; stream.read_u32().await.unwrap() as usize];
    stream.read_exact(&mut frame).await.unwrap();
    frame
}
