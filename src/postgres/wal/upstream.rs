//! Reads stretches of another server's WAL over a replication connection, which every standby is allowed to open. It confirms nothing, so it
//! never counts as a synchronous standby.

use std::io;
use std::ops::Range;
use std::time::Duration;

use howdah_core::types::{Lsn, Timeline};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufStream};

use crate::protocol::wire::{Stream, error_code};
use crate::sql::{Session, SqlError, quote_identifier};

const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// A server sends at most 16 pages in one message, and a page has at most 64 kB.
const MAX_MESSAGE_BYTES: usize = 2 << 20;
/// The header of a message with WAL: its type, its position, the end of the server's WAL, and a time.
const WAL_HEADER_BYTES: usize = 25;
/// A message of hot standby feedback: its type, a time, and two transaction IDs with their epochs. Zeros mean that there are none.
const FEEDBACK_BYTES: usize = 25;
const FEEDBACK_TIMEOUT: Duration = Duration::from_secs(2);
/// The SQLSTATE of "requested WAL segment has already been removed".
const UNDEFINED_FILE: &str = "58P01";

pub(crate) struct UpstreamWal(BufStream<Box<dyn Stream>>);

impl UpstreamWal {
    /// Takes over a replication connection.
    pub(crate) async fn over(session: Session) -> Result<UpstreamWal, SqlError> {
        Ok(UpstreamWal(BufStream::new(session.into_stream().await?)))
    }

    /// The bytes of a stretch that the server has written, or `None` if it has removed them.
    pub(crate) async fn read(
        &mut self,
        timeline: Timeline,
        stretch: &Range<Lsn>,
    ) -> Result<Option<Vec<u8>>, SqlError> {
        let reading = tokio::time::timeout(READ_TIMEOUT, self.stream(timeline, stretch));
        reading
            .await
            .map_err(|_| SqlError::Timeout("reading WAL"))?
    }

    /// Tells a physical slot that its standby needs no rows kept. `end` is the end of the server's WAL, so that little or none of it is sent.
    pub(crate) async fn withdraw_feedback(&mut self, slot: &str, end: Lsn) -> Result<(), SqlError> {
        let command = format!(
            "START_REPLICATION SLOT {} PHYSICAL {end}\0",
            quote_identifier(slot)
        );
        let exchange = async {
            self.send(b'Q', command.as_bytes()).await?;
            let mut result = Ok(());
            loop {
                match self.receive().await? {
                    (b'W', _) => {
                        let mut feedback = [0; FEEDBACK_BYTES];
                        feedback[0] = b'h';
                        self.send(b'd', &feedback).await?;
                        self.send(b'c', &[]).await?;
                    }
                    (b'E', error) => {
                        let code = error_code(&error).unwrap_or_default();
                        result = Err(SqlError::Unexpected(format!("SQLSTATE {code}")));
                    }
                    (b'Z', _) => return result,
                    _ => {}
                }
            }
        };
        tokio::time::timeout(FEEDBACK_TIMEOUT, exchange)
            .await
            .map_err(|_| SqlError::Timeout("sending feedback"))?
    }

    /// Ends the connection without an error in the server's log.
    pub(crate) async fn close(mut self) {
        let _ = self.send(b'X', &[]).await;
    }

    async fn stream(
        &mut self,
        timeline: Timeline,
        stretch: &Range<Lsn>,
    ) -> Result<Option<Vec<u8>>, SqlError> {
        let command = format!(
            "START_REPLICATION PHYSICAL {} TIMELINE {timeline}\0",
            stretch.start
        );
        self.send(b'Q', command.as_bytes()).await?;
        let wanted = usize::try_from(stretch.end.0 - stretch.start.0).unwrap_or(usize::MAX);
        let (mut bytes, mut error, mut is_copying) = (Vec::new(), None, false);
        loop {
            let (kind, body) = self.receive().await?;
            match (kind, body.first()) {
                (b'W', _) => is_copying = true,
                (b'd', Some(b'w')) if is_copying => {
                    bytes.extend(body.iter().skip(WAL_HEADER_BYTES))
                }
                (b'E', _) => (error, is_copying) = (Some(body), false),
                (b'Z', _) => break,
                _ => {}
            }
            if is_copying && (bytes.len() >= wanted || kind == b'c') {
                is_copying = false;
                self.send(b'c', &[]).await?;
            }
        }
        if bytes.len() >= wanted {
            bytes.truncate(wanted);
            return Ok(Some(bytes));
        }
        match error {
            Some(error) if error_code(&error) == Some(UNDEFINED_FILE) => Ok(None),
            error => {
                let error = error.unwrap_or_default();
                let mut fields = error.split(|byte| *byte == 0);
                let message = fields.find_map(|field| field.strip_prefix(b"M"));
                let message =
                    String::from_utf8_lossy(message.unwrap_or(b"the timeline ends earlier"));
                Err(SqlError::Unexpected(format!(
                    "no WAL at {}: {message}",
                    stretch.start
                )))
            }
        }
    }

    async fn send(&mut self, kind: u8, body: &[u8]) -> io::Result<()> {
        self.0.write_u8(kind).await?;
        self.0
            .write_u32(u32::try_from(body.len() + 4).map_err(io::Error::other)?)
            .await?;
        self.0.write_all(body).await?;
        self.0.flush().await
    }

    async fn receive(&mut self) -> io::Result<(u8, Vec<u8>)> {
        let kind = self.0.read_u8().await?;
        let length = usize::try_from(self.0.read_u32().await?).ok();
        let length = length.and_then(|length| length.checked_sub(4));
        let length = length.filter(|length| *length <= MAX_MESSAGE_BYTES);
        let mut body = vec![0; length.ok_or(io::ErrorKind::InvalidData)?];
        self.0.read_exact(&mut body).await?;
        Ok((kind, body))
    }
}
