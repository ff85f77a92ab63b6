//! As much of PostgreSQL's protocol as a router has to know: what the first packet of a client asks for, where one message of the server
//! ends and the next begins, and how to say no. Pure.

/// Codes in the place of the protocol's version.
const CANCEL: u32 = 80_877_102;
const TLS: u32 = 80_877_103;
const GSSAPI: u32 = 80_877_104;
/// PostgreSQL takes no longer ones.
const PACKET_LIMIT: usize = 10_000;
/// A TLS handshake that was not asked for first.
const HANDSHAKE: u8 = 0x16;

/// What the beginning of a conversation is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Opening {
    /// More of it is to come.
    Unfinished,
    /// To end what another session does.
    Cancel,
    /// Whether the server speaks TLS; it answers with one byte.
    AsksTls,
    /// The client asks whether the server speaks GSSAPI encryption. The server answers with one byte.
    AsksGssapi,
    /// User, database and options, in the clear.
    Startup,
    /// TLS at once, or nothing that PostgreSQL knows.
    Other,
}

pub(super) fn opening(bytes: &[u8]) -> Opening {
    match bytes {
        [] => Opening::Unfinished,
        [HANDSHAKE, ..] => Opening::Other,
        [a, b, c, d, e, f, g, h, ..] => {
            let length = u32::from_be_bytes([*a, *b, *c, *d]) as usize;
            if !(8..=PACKET_LIMIT).contains(&length) {
                return Opening::Other;
            }
            if bytes.len() < length {
                return Opening::Unfinished;
            }
            match u32::from_be_bytes([*e, *f, *g, *h]) {
                CANCEL => Opening::Cancel,
                TLS => Opening::AsksTls,
                GSSAPI => Opening::AsksGssapi,
                _ => Opening::Startup,
            }
        }
        _ => Opening::Unfinished,
    }
}

/// Why a router ends a session or begins none, as PostgreSQL would say it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    /// `cannot_connect_now`.
    NoServer,
    /// `too_many_connections`.
    TooMany,
    /// `admin_shutdown`.
    Deposed,
    /// `connection_failure`.
    Lost,
}

impl Refusal {
    /// The message that ends a conversation.
    pub(super) fn message(self, text: &str) -> Vec<u8> {
        let code = match self {
            Refusal::NoServer => "57P03",
            Refusal::TooMany => "53300",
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

/// The server's first answer says that it takes no connections now.
pub(super) fn is_not_now(answer: &[u8]) -> bool {
    answer.first() == Some(&b'E') && answer.windows(7).any(|part| part == b"C57P03\0")
}

/// Where a conversation is, by what went through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Dialogue {
    /// The client says what it wants.
    Opening,
    /// The server will answer with one byte whether it encrypts.
    Asked,
    /// The connection is not encrypted.
    Clear(Clear),
    /// Encrypted, or not understood.
    Opaque,
}

/// Messages in both directions, and what the server has yet to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Clear {
    client: Message,
    server: Message,
    /// Requests after each of which the server says that it is ready. Too many at worst: it ignores some during a `COPY`.
    owed: u32,
    /// What it said last about its transaction; 0: nothing yet.
    status: u8,
}

/// How much of a message has passed: its head, and what is left after that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Message {
    head: [u8; 5],
    seen: usize,
    left: usize,
}

impl Dialogue {
    /// What the client says passes.
    pub(super) fn client_says(&mut self, bytes: &[u8]) {
        match self {
            Dialogue::Opening => {
                *self = match opening(bytes) {
                    Opening::AsksTls | Opening::AsksGssapi if bytes.len() == 8 => Dialogue::Asked,
                    Opening::Startup => Dialogue::Clear(Clear::default()),
                    _ => Dialogue::Opaque,
                };
            }
            Dialogue::Clear(Clear { client, owed, .. }) => client.pass(bytes, |kind, _| {
                // A query, a function call, and the end of a series of others.
                if matches!(kind, b'Q' | b'F' | b'S') {
                    *owed = owed.saturating_add(1);
                }
            }),
            Dialogue::Asked | Dialogue::Opaque => {}
        }
    }

    /// What the server says passes.
    pub(super) fn server_says(&mut self, bytes: &[u8]) {
        match self {
            Dialogue::Clear(Clear {
                server,
                owed,
                status,
                ..
            }) => server.pass(bytes, |kind, last| {
                if kind == b'Z' {
                    *owed = owed.saturating_sub(1);
                    *status = last;
                }
            }),
            Dialogue::Asked => {
                *self = match bytes {
                    b"N" => Dialogue::Opening,
                    _ => Dialogue::Opaque,
                };
            }
            Dialogue::Opening => *self = Dialogue::Opaque,
            Dialogue::Opaque => {}
        }
    }

    /// Whether something that the server has not said would be understood.
    pub(super) fn takes_a_message(&self) -> bool {
        matches!(self, Dialogue::Clear(clear) if clear.server.seen == 0)
    }

    /// Whether it can be followed.
    pub(super) fn is_in_clear(&self) -> bool {
        matches!(self, Dialogue::Clear(_))
    }

    /// Whether the server has said that it takes statements.
    pub(super) fn has_begun(&self) -> bool {
        matches!(self, Dialogue::Clear(clear) if clear.status != 0)
    }

    /// Whether the server is known to have nothing to do, and no transaction.
    pub(super) fn is_at_rest(&self) -> bool {
        let Dialogue::Clear(clear) = self else {
            return false;
        };
        let is_whole = clear.client.seen == 0 && clear.server.seen == 0;
        is_whole && clear.owed == 0 && clear.status == b'I'
    }
}

impl Message {
    /// Tells `ended` of each message that ends here: its kind and its last byte.
    fn pass(&mut self, mut bytes: &[u8], mut ended: impl FnMut(u8, u8)) {
        while let [first, ..] = *bytes {
            let mut last = first;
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
            if let Some(byte) = bytes[..count].last() {
                last = *byte;
            }
            self.left -= count;
            bytes = &bytes[count..];
            if self.left == 0 {
                self.seen = 0;
                ended(self.head[0], last);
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
        assert_eq!(opening(&packet(CANCEL, &[0; 8])), Opening::Cancel);
        assert_eq!(opening(&packet(TLS, b"")), Opening::AsksTls);
        assert_eq!(opening(&packet(GSSAPI, b"")), Opening::AsksGssapi);
        let startup = packet(3 << 16, b"user\0me\0\0");
        assert_eq!(opening(&startup), Opening::Startup);
        for end in 0..startup.len() {
            assert_eq!(opening(&startup[..end]), Opening::Unfinished, "{end}");
        }
        assert_eq!(opening(&[HANDSHAKE, 3, 1]), Opening::Other);
        assert_eq!(opening(b"GET / HTTP/1.1\r\n"), Opening::Other);
        assert_eq!(opening(&[0; 8]), Opening::Other);
    }

    #[test]
    fn the_end_of_a_message_is_found_however_it_is_cut() {
        let ready = [b'Z', 0, 0, 0, 5, b'I'];
        let stream = [Refusal::NoServer.message("x"), ready.to_vec()].concat();
        let ends = [stream.len() - ready.len(), stream.len()];
        for piece in 1..=stream.len() {
            let mut dialogue = Dialogue::Opening;
            dialogue.client_says(&packet(3 << 16, b"\0"));
            let mut passed = 0;
            for part in stream.chunks(piece) {
                dialogue.server_says(part);
                passed += part.len();
                assert_eq!(dialogue.takes_a_message(), ends.contains(&passed));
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
        let mut dialogue = Dialogue::Opening;
        dialogue.client_says(&packet(3 << 16, b"\0"));
        dialogue.server_says(&say(b'R', &[0; 4]));
        assert!(!dialogue.is_at_rest(), "it has not said so");
        dialogue.server_says(&ready(b'I'));
        assert!(dialogue.is_at_rest());
        dialogue.server_says(&say(b'N', b"a notice\0"));
        assert!(dialogue.is_at_rest());

        // Two at once: the first answer is not the last.
        let query = say(b'Q', b"SELECT 1\0");
        let both = [&query[..], &say(b'P', b"\0\0\0\0"), &say(b'S', b"")].concat();
        for part in both.chunks(3) {
            dialogue.client_says(part);
            assert!(!dialogue.is_at_rest());
        }
        dialogue.server_says(&[say(b'C', b"SELECT 1\0"), ready(b'I')].concat());
        assert!(!dialogue.is_at_rest());
        dialogue.server_says(&ready(b'T'));
        assert!(!dialogue.is_at_rest(), "in a transaction");
        dialogue.client_says(&query);
        for part in ready(b'I').chunks(1) {
            assert!(!dialogue.is_at_rest());
            dialogue.server_says(part);
        }
        assert!(dialogue.is_at_rest());
    }

    #[test]
    fn nothing_is_said_into_an_encrypted_conversation() {
        let mut dialogue = Dialogue::Opening;
        dialogue.client_says(&packet(TLS, b""));
        let mut encrypted = dialogue;
        encrypted.server_says(b"S");
        encrypted.client_says(&packet(3 << 16, b"\0"));
        assert_eq!(encrypted, Dialogue::Opaque);
        dialogue.server_says(b"N");
        assert!(!dialogue.takes_a_message(), "the client speaks first");
        dialogue.client_says(&packet(3 << 16, b"\0"));
        assert!(dialogue.takes_a_message());
    }

    #[test]
    fn a_server_that_starts_or_stops_is_told_from_one_that_refuses_for_good() {
        assert!(is_not_now(&Refusal::NoServer.message("starting up")));
        assert!(!is_not_now(&Refusal::TooMany.message("57P03")));
        assert!(!is_not_now(b"R\0\0\0\x08\0\0\0\0"));
    }
}
