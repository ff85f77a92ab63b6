//! Length-prefixed frames over TCP. Once there is a key, they are encrypted and authenticated with ChaCha20-Poly1305.

use std::io;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use super::invalid;
use super::proofs::Session;

/// The limit on a frame's size during the handshake.
const MAX_HANDSHAKE_FRAME_BYTES: usize = 4096;
/// The limit on a frame's size after the handshake.
const MAX_FRAME_BYTES: usize = 16 << 20;

fn key(session: Option<&Session>, sender: &str) -> io::Result<Option<LessSafeKey>> {
    let Some(session) = session else {
        return Ok(None);
    };
    let key = UnboundKey::new(&CHACHA20_POLY1305, &session.key(sender)?).map_err(invalid)?;
    Ok(Some(LessSafeKey::new(key)))
}

/// Makes the nonce from the frame's number, so that frames cannot be repeated, dropped or reordered unnoticed.
fn nonce(count: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[NONCE_LEN - 8..].copy_from_slice(&count.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Splits a new connection into its two halves for the handshake. They do not encrypt yet, and the reader accepts only small frames.
pub(super) fn split(stream: TcpStream) -> io::Result<(FrameReader, FrameWriter)> {
    stream.set_nodelay(true)?;
    let (reader, writer) = stream.into_split();
    Ok((
        FrameReader {
            stream: reader,
            buffer: Vec::new(),
            key: None,
            count: 0,
            limit: MAX_HANDSHAKE_FRAME_BYTES,
        },
        FrameWriter {
            stream: writer,
            key: None,
            count: 0,
        },
    ))
}

/// The receiving half. `next` may be cancelled and called again.
pub(crate) struct FrameReader {
    stream: OwnedReadHalf,
    buffer: Vec<u8>,
    key: Option<LessSafeKey>,
    count: u64,
    limit: usize,
}

pub(crate) struct FrameWriter {
    stream: OwnedWriteHalf,
    key: Option<LessSafeKey>,
    count: u64,
}

impl FrameReader {
    /// Ends the handshake. Later frames may be large. If there is a session, they are decrypted with the key of `sender`.
    pub(super) fn open(&mut self, session: Option<&Session>, sender: &str) -> io::Result<()> {
        (self.key, self.count) = (key(session, sender)?, 0);
        self.limit = MAX_FRAME_BYTES;
        Ok(())
    }

    /// Reads the next frame. Returns `None` if the other side has closed the connection.
    pub(crate) async fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        loop {
            if let Some(frame) = self.take()? {
                return Ok(Some(frame));
            }
            self.buffer.reserve(4096);
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                if self.buffer.is_empty() {
                    return Ok(None);
                }
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    fn take(&mut self) -> io::Result<Option<Vec<u8>>> {
        let Some(header) = self.buffer.first_chunk::<4>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*header) as usize;
        if length > self.limit {
            return Err(invalid(format!(
                "a frame of {length} bytes; not a Raft node, or another version"
            )));
        }
        if self.buffer.len() < 4 + length {
            return Ok(None);
        }
        let mut frame = self.buffer[4..4 + length].to_vec();
        self.buffer.drain(..4 + length);
        if self.buffer.is_empty() && self.buffer.capacity() > 1 << 16 {
            self.buffer = Vec::new();
        }
        if let Some(key) = &self.key {
            let length = key
                .open_in_place(nonce(self.count), Aad::empty(), &mut frame)
                .map_err(|_| invalid("a frame that was not made with the keys of this connection"))?
                .len();
            frame.truncate(length);
        }
        self.count += 1;
        Ok(Some(frame))
    }

    /// Reads a message of the handshake. Returns it with its raw bytes.
    pub(super) async fn greeting<T: DeserializeOwned>(&mut self) -> io::Result<(T, Vec<u8>)> {
        let bytes = self
            .next()
            .await?
            .ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?;
        let value = serde_json::from_slice(&bytes)
            .map_err(|_| invalid("not a Raft node, or another version"))?;
        Ok((value, bytes))
    }
}

impl FrameWriter {
    /// Ends the handshake. If there is a session, later frames are encrypted with the key of `sender`, which is this side.
    pub(super) fn open(&mut self, session: Option<&Session>, sender: &str) -> io::Result<()> {
        (self.key, self.count) = (key(session, sender)?, 0);
        Ok(())
    }

    pub(crate) async fn send(&mut self, payload: &[u8]) -> io::Result<()> {
        let mut frame = vec![0; 4];
        match &self.key {
            Some(key) => {
                let mut sealed = payload.to_vec();
                key.seal_in_place_append_tag(nonce(self.count), Aad::empty(), &mut sealed)
                    .map_err(invalid)?;
                frame.append(&mut sealed);
            }
            None => frame.extend_from_slice(payload),
        }
        let length = frame.len() - 4;
        if length > MAX_FRAME_BYTES {
            return Err(invalid(format!("a message of {length} bytes is too large")));
        }
        frame[..4].copy_from_slice(&u32::try_from(length).map_err(invalid)?.to_be_bytes());
        self.count += 1;
        self.stream.write_all(&frame).await
    }

    /// Sends a message of the handshake and returns its raw bytes.
    pub(super) async fn greet<T: Serialize>(&mut self, value: &T) -> io::Result<Vec<u8>> {
        let bytes = serde_json::to_vec(value)?;
        self.send(&bytes).await?;
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn changed_and_repeated_frames_are_noticed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await;
        let (_, mut writer) = split(stream.unwrap()).unwrap();
        let (mut reader, _) = split(listener.accept().await.unwrap().0).unwrap();
        let session = Session::for_tests();
        writer.open(Some(&session), "caller").unwrap();
        reader.open(Some(&session), "caller").unwrap();
        writer.send(b"one").await.unwrap();
        assert_eq!(reader.next().await.unwrap().unwrap(), b"one");
        writer.count -= 1;
        writer.send(b"one").await.unwrap();
        let error = reader.next().await.unwrap_err();
        assert!(error.to_string().contains("keys of this"), "{error}");
    }
}
