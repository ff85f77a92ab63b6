//! The parts of PostgreSQL's protocol that the router needs: a client's first packet, the boundaries of messages, and error responses. This module is
//! pure.

use howdah_postgres::access::Login;

/// The request codes that a first packet has in place of the protocol version.
const CANCEL_REQUEST_CODE: u32 = 80_877_102;
const SSL_REQUEST_CODE: u32 = 80_877_103;
const GSSENC_REQUEST_CODE: u32 = 80_877_104;
/// The longest first packet that PostgreSQL accepts.
const MAX_STARTUP_PACKET_LENGTH: usize = 10_000;
/// The first byte of a direct TLS handshake, which has no request before it.
const TLS_HANDSHAKE_BYTE: u8 = 0x16;

/// The kind of a client's first packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Opening {
    /// The packet is incomplete.
    Unfinished,
    /// A request to cancel another session's query.
    Cancel,
    /// The client asks whether the server speaks TLS. The server answers with one byte.
    AsksTls,
    /// The client asks whether the server speaks GSSAPI encryption. The server answers with one byte.
    AsksGssapi,
    /// An unencrypted startup packet with user, database and options.
    Startup,
    /// A direct TLS handshake, or something that PostgreSQL does not know.
    Other,
}

pub(super) fn opening(bytes: &[u8]) -> Opening {
    match bytes {
        [] => Opening::Unfinished,
        [TLS_HANDSHAKE_BYTE, ..] => Opening::Other,
        [a, b, c, d, e, f, g, h, ..] => {
            let length = u32::from_be_bytes([*a, *b, *c, *d]) as usize;
            if !(8..=MAX_STARTUP_PACKET_LENGTH).contains(&length) {
                return Opening::Other;
            }
            if bytes.len() < length {
                return Opening::Unfinished;
            }
            match u32::from_be_bytes([*e, *f, *g, *h]) {
                CANCEL_REQUEST_CODE => Opening::Cancel,
                SSL_REQUEST_CODE => Opening::AsksTls,
                GSSENC_REQUEST_CODE => Opening::AsksGssapi,
                _ => Opening::Startup,
            }
        }
        _ => Opening::Unfinished,
    }
}

/// Reads the names as PostgreSQL does: the last of each counts, up to the length of an identifier, and the database defaults to the user's.
pub(super) fn login(packet: &[u8]) -> Option<Login> {
    const MAX_NAME_BYTES: usize = 63;
    (opening(packet) == Opening::Startup).then_some(())?;
    let length = u32::from_be_bytes(*packet.first_chunk()?) as usize;
    let words = Vec::from_iter(packet.get(8..length)?.split(|byte| *byte == 0));
    let value = |name: &[u8]| {
        let value = words
            .as_chunks::<2>()
            .0
            .iter()
            .rfind(|pair| pair[0] == name)?[1];
        let value = String::from_utf8_lossy(&value[..value.len().min(MAX_NAME_BYTES)]);
        Some(value.into_owned()).filter(|it| !it.is_empty())
    };
    let user = value(b"user").unwrap_or_default();
    let database = value(b"database").unwrap_or_else(|| user.clone());
    // The server refuses a value that is neither a Boolean nor `database`.
    let replication = value(b"replication")
        .unwrap_or_default()
        .to_ascii_lowercase();
    let is_replication = replication == "on" || replication.starts_with(['t', 'y', '1']);
    Some(Login {
        user,
        database,
        is_replication,
    })
}

/// Why the router ends or refuses a session. Each reason maps to a PostgreSQL error code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    /// `cannot_connect_now`.
    NoServer,
    /// `too_many_connections`.
    TooMany,
    /// `invalid_authorization_specification`.
    Rejected,
    /// `admin_shutdown`.
    Deposed,
    /// `connection_failure`.
    Lost,
}

impl Refusal {
    /// Builds the FATAL error message that ends a session.
    pub(super) fn message(self, text: &str) -> Vec<u8> {
        let code = match self {
            Refusal::NoServer => "57P03",
            Refusal::TooMany => "53300",
            Refusal::Rejected => "28000",
            Refusal::Deposed => "57P01",
            Refusal::Lost => "08006",
        };
        let mut fields = Vec::with_capacity(64 + text.len());
        for (field, value) in [(b'S', "FATAL"), (b'V', "FATAL"), (b'C', code), (b'M', text)] {
            fields.push(field);
            fields.extend_from_slice(value.as_bytes());
            fields.push(0);
        }
        fields.push(0);
        let length = u32::try_from(fields.len() + 4).unwrap_or(u32::MAX);
        let mut message = vec![b'E'];
        message.extend_from_slice(&length.to_be_bytes());
        message.append(&mut fields);
        message
    }
}

/// Whether the server's first answer is the error `cannot_connect_now`.
pub(super) fn is_temporary_refusal(answer: &[u8]) -> bool {
    answer.first() == Some(&b'E') && answer.windows(7).any(|part| part == b"C57P03\0")
}

/// The protocol state of a session, as inferred from the forwarded bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProtocolState {
    /// The client's first packet is expected.
    Opening,
    /// The server will answer with one byte whether it encrypts.
    Asked,
    /// The connection is not encrypted.
    Plaintext(PlaintextSession),
    /// Encrypted, or not understood.
    Opaque,
}

/// The state of an unencrypted session: the current message in each direction, and the server's outstanding work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct PlaintextSession {
    client: Message,
    server: Message,
    /// The number of requests that still await a ReadyForQuery. It may be too high, because the server ignores some during a `COPY`.
    owed: u32,
    /// The client has begun an extended query and not sent its Sync, so the server may be executing it.
    awaits_sync: bool,
    /// The transaction status in the last ReadyForQuery, or 0 if there was none yet.
    status: u8,
    /// What the session has done since it was last outside a transaction, and what it had done up to then.
    doing: Use,
    done: Use,
}

/// What a client has done with its session, judging by the tags of the completed commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Use {
    /// It has logged in, or changed nothing and read at most one row. It may have checked the connection, and be about to rely on it.
    #[default]
    MayBeCheck,
    Work,
    /// It has prepared a transaction, which it has yet to commit.
    Prepared,
}

impl Use {
    /// Adds a completed command, of whose tag `tag` has the beginning.
    fn after(self, tag: &[u8]) -> Use {
        const HARMLESS: [&[u8]; 7] = [
            b"SELECT 1\0",
            b"BEGIN",
            b"ROLLBACK\0",
            b"SET",
            b"SHOW",
            b"RESET",
            b"DISCARD",
        ];
        match tag {
            _ if tag.starts_with(b"PREPARE T") => Use::Prepared,
            _ if HARMLESS.iter().any(|it| tag.starts_with(it)) => self,
            _ => Use::Work,
        }
    }
}

/// The progress through one message: its header, and the number of bytes that remain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Message {
    head: [u8; 5],
    /// The first bytes of the body, and how many of them have arrived.
    body: [u8; 10],
    kept: usize,
    seen: usize,
    left: usize,
}

impl ProtocolState {
    /// Updates the state with bytes from the client.
    pub(super) fn on_client_bytes(&mut self, bytes: &[u8]) {
        match self {
            ProtocolState::Opening => {
                *self = match opening(bytes) {
                    Opening::AsksTls | Opening::AsksGssapi if bytes.len() == 8 => {
                        ProtocolState::Asked
                    }
                    Opening::Startup => ProtocolState::Plaintext(PlaintextSession::default()),
                    _ => ProtocolState::Opaque,
                };
            }
            ProtocolState::Plaintext(session) => session.client.pass(bytes, |kind, _| match kind {
                // Query, FunctionCall and Sync are each answered with a ReadyForQuery.
                b'Q' | b'F' | b'S' => {
                    session.owed = session.owed.saturating_add(1);
                    session.awaits_sync = false;
                }
                // Parse, Bind, Describe, Execute and Close.
                b'P' | b'B' | b'D' | b'E' | b'C' => session.awaits_sync = true,
                _ => {}
            }),
            ProtocolState::Asked | ProtocolState::Opaque => {}
        }
    }

    /// Updates the state with bytes from the server.
    pub(super) fn on_server_bytes(&mut self, bytes: &[u8]) {
        match self {
            ProtocolState::Plaintext(session) => {
                session.server.pass(bytes, |kind, body| match kind {
                    b'C' => session.doing = session.doing.after(body),
                    b'Z' => {
                        session.owed = session.owed.saturating_sub(1);
                        session.status = body.first().copied().unwrap_or_default();
                        if session.status == b'I' {
                            session.done = std::mem::take(&mut session.doing);
                        }
                    }
                    _ => {}
                })
            }
            ProtocolState::Asked => {
                *self = match bytes {
                    b"N" => ProtocolState::Opening,
                    _ => ProtocolState::Opaque,
                };
            }
            ProtocolState::Opening => *self = ProtocolState::Opaque,
            ProtocolState::Opaque => {}
        }
    }

    /// Whether the router can insert its own message: the session is unencrypted, and the server is between two messages.
    pub(super) fn can_insert_message(&self) -> bool {
        matches!(self, ProtocolState::Plaintext(session) if session.server.seen == 0)
    }

    /// Whether the session is unencrypted, so that its messages can be followed.
    pub(super) fn is_in_clear(&self) -> bool {
        matches!(self, ProtocolState::Plaintext(_))
    }

    /// Whether the server has sent its first ReadyForQuery.
    pub(super) fn has_begun(&self) -> bool {
        matches!(self, ProtocolState::Plaintext(session) if session.status != 0)
    }

    /// What an idle session was last used for, or `None` unless it [is idle](Self::is_idle).
    pub(super) fn last_use(&self) -> Option<Use> {
        match self {
            ProtocolState::Plaintext(session) if self.is_idle() => Some(session.done),
            _ => None,
        }
    }

    /// Whether the session is known to be idle and outside a transaction.
    pub(super) fn is_idle(&self) -> bool {
        let ProtocolState::Plaintext(session) = self else {
            return false;
        };
        let is_whole = session.client.seen == 0 && session.server.seen == 0;
        is_whole && session.owed == 0 && !session.awaits_sync && session.status == b'I'
    }
}

impl Message {
    /// Consumes `bytes`, and calls `ended` with the type and the first bytes of each message that ends in them.
    fn pass(&mut self, mut bytes: &[u8], mut ended: impl FnMut(u8, &[u8])) {
        while !bytes.is_empty() {
            if self.seen < self.head.len() {
                let count = bytes.len().min(self.head.len() - self.seen);
                self.head[self.seen..self.seen + count].copy_from_slice(&bytes[..count]);
                self.seen += count;
                bytes = &bytes[count..];
                if self.seen < self.head.len() {
                    return;
                }
                let [_, a, b, c, d] = self.head;
                self.left = (u32::from_be_bytes([a, b, c, d]) as usize).saturating_sub(4);
            }
            let count = bytes.len().min(self.left);
            let kept = count.min(self.body.len() - self.kept);
            self.body[self.kept..self.kept + kept].copy_from_slice(&bytes[..kept]);
            self.kept += kept;
            self.left -= count;
            bytes = &bytes[count..];
            if self.left == 0 {
                self.seen = 0;
                ended(self.head[0], &self.body[..std::mem::take(&mut self.kept)]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(code: u32, rest: &[u8]) -> Vec<u8> {
        let length = u32::try_from(8 + rest.len()).unwrap();
        [&length.to_be_bytes(), &code.to_be_bytes(), rest].concat()
    }

    #[test]
    fn a_first_packet_says_what_it_is() {
        assert_eq!(
            opening(&packet(CANCEL_REQUEST_CODE, &[0; 8])),
            Opening::Cancel
        );
        assert_eq!(opening(&packet(SSL_REQUEST_CODE, b"")), Opening::AsksTls);
        assert_eq!(
            opening(&packet(GSSENC_REQUEST_CODE, b"")),
            Opening::AsksGssapi
        );
        let startup = packet(3 << 16, b"user\0me\0\0");
        assert_eq!(opening(&startup), Opening::Startup);
        for end in 0..startup.len() {
            assert_eq!(opening(&startup[..end]), Opening::Unfinished, "{end}");
        }
        assert_eq!(opening(&[TLS_HANDSHAKE_BYTE, 3, 1]), Opening::Other);
        assert_eq!(opening(b"GET / HTTP/1.1\r\n"), Opening::Other);
        assert_eq!(opening(&[0; 8]), Opening::Other);
    }

    #[test]
    fn a_decision_on_a_first_packet_stands_whatever_follows() {
        use rand::{RngExt as _, SeedableRng as _};
        (0..3000)
            .map(rand::rngs::SmallRng::seed_from_u64)
            .for_each(|mut rng| {
                let codes = [
                    CANCEL_REQUEST_CODE,
                    SSL_REQUEST_CODE,
                    GSSENC_REQUEST_CODE,
                    3 << 16,
                ];
                let rest: Vec<u8> = (0..rng.random_range(0..40)).map(|_| rng.random()).collect();
                let mut bytes = [packet(codes[rng.random_range(0..4)], &rest), rest].concat();
                let at = rng.random_range(0..bytes.len());
                bytes[at] = rng.random();
                let decisions = (0..=bytes.len()).map(|end| opening(&bytes[..end]));
                let mut decided = decisions.skip_while(|it| *it == Opening::Unfinished);
                assert!(decided.all(|it| it == opening(&bytes)), "{bytes:?}");

                let mut dialogue = ProtocolState::Opening;
                dialogue.on_client_bytes(&bytes);
                dialogue.on_server_bytes(&bytes[at..]);
                dialogue.on_client_bytes(&bytes[at..]);
                assert!(
                    !dialogue.is_in_clear()
                        || opening(&bytes) == Opening::Startup
                        || bytes[at..] == *b"N"
                );
            });
    }

    #[test]
    fn the_end_of_a_message_is_found_however_it_is_cut() {
        let ready = [b'Z', 0, 0, 0, 5, b'I'];
        let stream = [Refusal::NoServer.message("x"), ready.to_vec()].concat();
        let ends = [stream.len() - ready.len(), stream.len()];
        for piece in 1..=stream.len() {
            let mut dialogue = ProtocolState::Opening;
            dialogue.on_client_bytes(&packet(3 << 16, b"\0"));
            let mut passed = 0;
            for part in stream.chunks(piece) {
                dialogue.on_server_bytes(part);
                passed += part.len();
                assert_eq!(dialogue.can_insert_message(), ends.contains(&passed));
            }
        }
    }

    #[test]
    fn a_server_is_at_rest_between_transactions_and_not_between_statements() {
        let say = |kind: u8, body: &[u8]| {
            let length = u32::try_from(4 + body.len()).unwrap().to_be_bytes();
            [&[kind], &length[..], body].concat()
        };
        let ready = |status: u8| say(b'Z', &[status]);
        let mut dialogue = ProtocolState::Opening;
        dialogue.on_client_bytes(&packet(3 << 16, b"\0"));
        dialogue.on_server_bytes(&say(b'R', &[0; 4]));
        assert!(!dialogue.is_idle(), "it has not said so");
        dialogue.on_server_bytes(&ready(b'I'));
        assert!(dialogue.is_idle());
        dialogue.on_server_bytes(&say(b'N', b"a notice\0"));
        assert!(dialogue.is_idle());

        // Two pipelined requests: the session is not idle after the first answer.
        let query = say(b'Q', b"SELECT 1\0");
        let both = [&query[..], &say(b'P', b"\0\0\0\0"), &say(b'S', b"")].concat();
        for part in both.chunks(3) {
            dialogue.on_client_bytes(part);
            assert!(!dialogue.is_idle());
        }
        dialogue.on_server_bytes(&[say(b'C', b"SELECT 1\0"), ready(b'I')].concat());
        assert!(!dialogue.is_idle());
        dialogue.on_server_bytes(&ready(b'T'));
        assert!(!dialogue.is_idle(), "in a transaction");
        dialogue.on_client_bytes(&query);
        for part in ready(b'I').chunks(1) {
            assert!(!dialogue.is_idle());
            dialogue.on_server_bytes(part);
        }
        assert!(dialogue.is_idle());

        // A statement of a pipeline runs before its Sync is sent.
        for kind in *b"PBEH" {
            dialogue.on_client_bytes(&say(kind, b""));
            assert!(!dialogue.is_idle());
        }
        dialogue.on_client_bytes(&say(b'S', b""));
        dialogue.on_server_bytes(&ready(b'I'));
        assert!(dialogue.is_idle());
    }

    #[test]
    fn nothing_is_said_into_an_encrypted_conversation() {
        let mut dialogue = ProtocolState::Opening;
        dialogue.on_client_bytes(&packet(SSL_REQUEST_CODE, b""));
        let mut encrypted = dialogue;
        encrypted.on_server_bytes(b"S");
        encrypted.on_client_bytes(&packet(3 << 16, b"\0"));
        assert_eq!(encrypted, ProtocolState::Opaque);
        dialogue.on_server_bytes(b"N");
        assert!(!dialogue.can_insert_message(), "the client speaks first");
        dialogue.on_client_bytes(&packet(3 << 16, b"\0"));
        assert!(dialogue.can_insert_message());
    }

    #[test]
    fn a_server_that_starts_or_stops_is_told_from_one_that_refuses_for_good() {
        assert!(is_temporary_refusal(
            &Refusal::NoServer.message("starting up")
        ));
        assert!(!is_temporary_refusal(&Refusal::TooMany.message("57P03")));
        assert!(!is_temporary_refusal(b"R\0\0\0\x08\0\0\0\0"));
    }
}
