//! Encodes the few ZooKeeper requests that Howdah sends, and decodes their answers. It does no I/O.
//!
//! The layout follows ZooKeeper's `zookeeper.jute`: integers are big-endian, and strings and byte strings are prefixed with their length.

use std::fmt;

use howdah_core::secret::Secret;

/// The error codes that this backend distinguishes (`KeeperException.Code`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Code {
    NoNode,
    NodeExists,
    BadVersion,
    NotEmpty,
    SessionExpired,
    /// The session has moved to another connection.
    SessionMoved,
    NoAuth,
    AuthFailed,
    Other(i32),
}

impl Code {
    fn of(number: i32) -> Option<Code> {
        Some(match number {
            0 => return None,
            -101 => Code::NoNode,
            -102 => Code::NoAuth,
            -103 => Code::BadVersion,
            -110 => Code::NodeExists,
            -111 => Code::NotEmpty,
            -112 => Code::SessionExpired,
            -115 => Code::AuthFailed,
            -118 => Code::SessionMoved,
            other => Code::Other(other),
        })
    }
}

/// The error code of a transaction step that was rolled back because another step failed.
const ROLLED_BACK: i32 = -2;

/// The version that matches any version of a node.
pub(super) const ANY_VERSION: i32 = -1;

/// One entry of a node's access control list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Acl {
    pub(super) permissions: i32,
    pub(super) scheme: String,
    pub(super) id: String,
}

impl Acl {
    /// An ACL that grants every permission to everyone.
    pub(super) fn open() -> Vec<Acl> {
        vec![Acl {
            permissions: 31,
            scheme: "world".to_owned(),
            id: "anyone".to_owned(),
        }]
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Request {
    Create {
        path: String,
        data: String,
        ephemeral: bool,
        acl: Vec<Acl>,
    },
    Delete {
        path: String,
        version: i32,
    },
    /// Checks whether a node exists. Its watch also fires when the node is created.
    Exists {
        path: String,
        watch: bool,
    },
    Get {
        path: String,
        watch: bool,
    },
    Set {
        path: String,
        data: String,
        version: i32,
    },
    Children {
        path: String,
        watch: bool,
    },
    /// A transaction step that requires the node to exist with this version.
    Check {
        path: String,
        version: i32,
    },
    /// Makes the server catch up with its leader before it answers later requests.
    Sync {
        path: String,
    },
    /// Requests that succeed or fail together.
    Multi(Vec<Request>),
    Ping,
    Auth {
        scheme: String,
        credential: Secret,
    },
}

/// A node's metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Stat {
    /// The zxid of the change that created or last wrote the node. It is unique across all nodes and never reused.
    pub(super) changed: i64,
    /// The data version. It starts at 0 for every node, including a recreated one.
    pub(super) version: i32,
    /// The session that owns an ephemeral node, or 0 for a persistent node.
    pub(super) owner: i64,
}

/// The reply to a successful request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Reply {
    Data(String, Stat),
    Stat(Stat),
    Children(Vec<String>),
    Nothing,
}

impl Request {
    pub(super) fn delete(path: &str, version: i32) -> Request {
        let path = path.to_owned();
        Request::Delete { path, version }
    }

    fn opcode(&self) -> i32 {
        match self {
            Request::Create { .. } => 1,
            Request::Delete { .. } => 2,
            Request::Exists { .. } => 3,
            Request::Get { .. } => 4,
            Request::Set { .. } => 5,
            Request::Children { .. } => 8,
            Request::Sync { .. } => 9,
            Request::Ping => 11,
            Request::Check { .. } => 13,
            Request::Multi(_) => 14,
            Request::Auth { .. } => 100,
        }
    }

    /// The ID (xid) that matches the answer to this request. Pings and authentication have fixed IDs, and other requests use `next`.
    pub(super) fn number(&self, next: i32) -> i32 {
        match self {
            Request::Ping => -2,
            Request::Auth { .. } => -4,
            _ => next,
        }
    }

    pub(super) fn frame(&self, number: i32) -> Vec<u8> {
        let mut out = Encoder::default();
        out.int(number);
        out.int(self.opcode());
        self.body(&mut out);
        out.frame()
    }

    fn body(&self, out: &mut Encoder) {
        match self {
            Request::Create {
                path,
                data,
                ephemeral,
                acl,
            } => {
                out.text(path);
                out.text(data);
                out.int(i32::try_from(acl.len()).unwrap_or(0));
                for entry in acl {
                    out.int(entry.permissions);
                    out.text(&entry.scheme);
                    out.text(&entry.id);
                }
                out.int(i32::from(*ephemeral));
            }
            Request::Delete { path, version } | Request::Check { path, version } => {
                out.text(path);
                out.int(*version);
            }
            Request::Exists { path, watch }
            | Request::Get { path, watch }
            | Request::Children { path, watch } => {
                out.text(path);
                out.flag(*watch);
            }
            Request::Set {
                path,
                data,
                version,
            } => {
                out.text(path);
                out.text(data);
                out.int(*version);
            }
            Request::Sync { path } => out.text(path),
            Request::Multi(steps) => {
                for step in steps {
                    out.int(step.opcode());
                    out.flag(false);
                    out.int(-1);
                    step.body(out);
                }
                out.int(-1);
                out.flag(true);
                out.int(-1);
            }
            Request::Auth { scheme, credential } => {
                out.int(0);
                out.text(scheme);
                out.text(credential.expose());
            }
            Request::Ping => {}
        }
    }

    /// Decodes the body of a successful answer to this request. Returns `None` if it is truncated.
    pub(super) fn answer(&self, bytes: &[u8]) -> Option<Result<Reply, Code>> {
        let mut input = Decoder(bytes);
        Some(Ok(match self {
            Request::Get { .. } => {
                let data = input.text()?;
                Reply::Data(data, input.stat()?)
            }
            Request::Set { .. } | Request::Exists { .. } => Reply::Stat(input.stat()?),
            Request::Children { .. } => {
                let count = input.int()?;
                let names = (0..count.max(0)).map(|_| input.text());
                Reply::Children(names.collect::<Option<_>>()?)
            }
            Request::Multi(_) => return input.steps(),
            _ => Reply::Nothing,
        }))
    }
}

/// The beginning of every answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) number: i32,
    /// The zxid that the answering server has reached, or that of the change that the request made.
    pub(super) zxid: i64,
    pub(super) failure: Option<Code>,
}

/// The ID (xid) of a watch notification, which the server sends unasked.
pub(super) const NOTIFICATION_XID: i32 = -1;

/// Splits a frame's bytes into header and body.
pub(super) fn header(bytes: &[u8]) -> Option<(Header, &[u8])> {
    let mut input = Decoder(bytes);
    let header = Header {
        number: input.int()?,
        zxid: input.long()?,
        failure: Code::of(input.int()?),
    };
    Some((header, input.0))
}

/// A session as the server knows it.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Session {
    pub(super) id: i64,
    pub(super) password: Vec<u8>,
    /// The negotiated session timeout in milliseconds.
    pub(super) timeout: i32,
}

impl fmt::Debug for Session {
    /// Omits the password, because it is enough to take over the session.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session")
            .field("id", &self.id)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

impl Session {
    /// The value that requests a new session with a timeout of this many milliseconds.
    pub(super) fn fresh(timeout: i32) -> Self {
        Session {
            id: 0,
            password: vec![0; 16],
            timeout,
        }
    }

    /// Builds the frame that opens a connection on this session. `seen` is the newest zxid that this client has seen.
    pub(super) fn connect(&self, seen: i64) -> Vec<u8> {
        let mut out = Encoder::default();
        out.int(0);
        out.long(seen);
        out.int(self.timeout);
        out.long(self.id);
        out.bytes(&self.password);
        out.flag(false);
        out.frame()
    }

    /// Decodes the answer to [`Session::connect`]. Returns `Some(None)` if the session has expired, and `None` if the answer is truncated.
    pub(super) fn connected(bytes: &[u8]) -> Option<Option<Session>> {
        let mut input = Decoder(bytes);
        input.int()?;
        let timeout = input.int()?;
        let id = input.long()?;
        let password = input.bytes()?.to_vec();
        Some((timeout > 0 && id != 0).then_some(Session {
            id,
            password,
            timeout,
        }))
    }
}

#[derive(Default)]
struct Encoder(Vec<u8>);

impl Encoder {
    fn int(&mut self, value: i32) {
        self.0.extend(value.to_be_bytes());
    }

    fn long(&mut self, value: i64) {
        self.0.extend(value.to_be_bytes());
    }

    fn flag(&mut self, value: bool) {
        self.0.push(u8::from(value));
    }

    fn bytes(&mut self, value: &[u8]) {
        self.int(i32::try_from(value.len()).unwrap_or(i32::MAX));
        self.0.extend(value);
    }

    fn text(&mut self, value: &str) {
        self.bytes(value.as_bytes());
    }

    fn frame(self) -> Vec<u8> {
        let mut frame = Encoder(Vec::with_capacity(self.0.len() + 4));
        frame.bytes(&self.0);
        frame.0
    }
}

struct Decoder<'a>(&'a [u8]);

impl<'a> Decoder<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    fn int(&mut self) -> Option<i32> {
        Some(i32::from_be_bytes(self.take(4)?.try_into().ok()?))
    }

    fn long(&mut self) -> Option<i64> {
        Some(i64::from_be_bytes(self.take(8)?.try_into().ok()?))
    }

    /// A missing byte string counts as an empty one.
    fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.int()?;
        self.take(usize::try_from(length).unwrap_or(0))
    }

    fn text(&mut self) -> Option<String> {
        Some(String::from_utf8_lossy(self.bytes()?).into_owned())
    }

    fn stat(&mut self) -> Option<Stat> {
        // czxid
        self.take(8)?;
        let changed = self.long()?;
        // ctime, mtime
        self.take(16)?;
        let version = self.int()?;
        // cversion, aversion
        self.take(8)?;
        let owner = self.long()?;
        // dataLength, numChildren, pzxid
        self.take(16)?;
        Some(Stat {
            changed,
            version,
            owner,
        })
    }

    /// Decodes the answers to a transaction's steps. If one step failed, its error is the result of the whole transaction.
    fn steps(&mut self) -> Option<Result<Reply, Code>> {
        let mut failure = None;
        loop {
            let kind = self.int()?;
            let done = self.take(1)? != [0];
            self.int()?;
            match kind {
                _ if done => break,
                -1 => {
                    let number = self.int()?;
                    if number != ROLLED_BACK {
                        failure = failure.or(Code::of(number));
                    }
                }
                1 => {
                    self.bytes()?;
                }
                5 => {
                    self.stat()?;
                }
                _ => {}
            }
        }
        Some(match failure {
            Some(code) => Err(code),
            None => Ok(Reply::Nothing),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_framed() {
        let request = Request::Delete {
            path: "/a".to_owned(),
            version: 3,
        };
        let bytes = [
            0, 0, 0, 18, 0, 0, 0, 7, 0, 0, 0, 2, 0, 0, 0, 2, b'/', b'a', 0, 0, 0, 3,
        ];
        assert_eq!(request.frame(7), bytes);
        assert_eq!((Request::Ping.number(7), request.number(7)), (-2, 7));
    }

    #[test]
    fn a_failed_transaction_tells_the_step_that_failed() {
        let mut out = Encoder::default();
        for error in [0, -110, ROLLED_BACK] {
            out.int(-1);
            out.flag(false);
            out.int(error);
            out.int(error);
        }
        out.int(-1);
        out.flag(true);
        out.int(-1);
        let answer = Request::Multi(Vec::new()).answer(&out.0);
        assert_eq!(answer, Some(Err(Code::NodeExists)));
    }

    #[test]
    fn an_expired_session_is_told() {
        let mut out = Encoder::default();
        out.int(0);
        out.int(0);
        out.long(0);
        out.bytes(&[0; 16]);
        assert_eq!(Session::connected(&out.0), Some(None));
        assert_eq!(Session::connected(&out.0[..10]), None);
    }

    #[test]
    fn truncated_answers_are_no_answers() {
        let request = Request::Get {
            path: "/a".to_owned(),
            watch: false,
        };
        assert_eq!(request.answer(&[0, 0, 0, 9, 1]), None);
        assert_eq!(header(&[0; 15]), None);
    }
}
