//! The handshake of a connection between nodes and clients. Both sides introduce themselves, then prove that they know the shared secret. After that,
//! everything is encrypted with keys of this connection. Without a secret, nothing is encrypted.
//!
//! The keys come from a key agreement ([`noise`]), so a recorded connection does not allow guessing the secret. Whoever impersonates a node gets a
//! caller's proof, and can guess with that. Only a secret that cannot be guessed protects against it.
//!
//! # Two secrets
//!
//! A callee with two secrets checks the caller's proof against both. A caller whose first secret is refused connects again with the other
//! ([`Credentials::fallback`]). The messages are the same as with one secret.
//!
//! # No secret
//!
//! A node without a secret decides by itself whom it admits (`node::callers`). For that it may ask another node whether a caller's token is that
//! node's ([`dial_back`]).
//!
//! Nothing is trusted before the handshake is complete. All sizes and times are limited.

mod frames;
mod noise;
mod proofs;
#[cfg(test)]
mod tests;

use std::io;

use howdah_core::member_state::LogHistory;
use howdah_core::secret::Secret;
use rand::Rng as _;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

use self::frames::{FrameReader, FrameWriter, split};
use self::noise::KeyAgreement;
use self::proofs::{ProofInput, unhex};
use super::disk::NodeId;

/// The protocol name that opens a connection.
const PROTOCOL: &str = "howdah-raft/1";
/// Why a proof is refused.
const SECRET_MISMATCH: &str = "its secret (raft.password) is another one";
/// Why a side without a secret refuses one that has a secret.
const UNEXPECTED_SECRET: &str = "it has a secret (raft.password) and this side has none";
/// Why a peer with a secret and without a key agreement is refused.
const FIRST_PROTOCOL: &str = "the store's first protocol is refused, because it lets an eavesdropper guess raft.password; stop all members, and update them together";

/// What one side says about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Introduction {
    /// [`PROTOCOL`].
    pub protocol: String,
    /// The base path of the PostgreSQL cluster. Empty for a witness, which serves any cluster.
    pub cluster: String,
    /// Identity of the cluster of nodes, once known.
    pub(crate) formation: Option<String>,
    /// The fields of the node's [`LogHistory`], or `None` if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<(u64, Vec<(u64, u64)>)>,
    /// The Raft node id, or `None` for a client or a node that has no id yet.
    pub node: Option<NodeId>,
    /// The node's `self_addr`, or a fixed label for a client.
    pub address: String,
    /// The node that the caller expects to answer, or `None` for any node.
    pub wanted: Option<NodeId>,
    /// Whether the sender has a secret.
    pub(crate) secured: bool,
    /// A random value that is new for each connection.
    pub(crate) nonce: String,
    /// The sender's first message of the key agreement. It is sent only with a secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agreement: Option<String>,
    /// Always sent as true. A node of the last release admits everybody while a peer omits it.
    #[serde(skip_deserializing)]
    pub vouches: bool,
    /// A random value of the calling member's or node's process. It is sent only without a secret, and never to a caller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Token>,
    /// The caller only asks whether this is the callee's token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asks_about: Option<Token>,
    /// The caller is this member, and only a client of the store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<ClientMember>,
}

/// What a member that is only a client says about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClientMember {
    /// The key of its document.
    pub key: String,
    /// The URL of its REST API, if the address is configured. One that the member has found on its host changes with the container.
    pub api_url: Option<String>,
}

/// What a node without a secret is recognised by.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Token(String);

impl Token {
    pub(crate) fn random() -> Token {
        Token(howdah_config::secrets::password())
    }

    /// What anybody may see of it.
    pub(crate) fn digest(&self) -> String {
        hex::encode(<sha2::Sha256 as sha2::Digest>::digest(&self.0))
    }
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("***")
    }
}

impl Introduction {
    pub(super) fn history(&self) -> LogHistory {
        let (applied, marks) = self.history.clone().unwrap_or_default();
        LogHistory { applied, marks }
    }
}

/// The second and fourth message of the handshake.
#[derive(Debug, Serialize, Deserialize)]
enum Answer {
    Introduction(Box<Introduction>),
    Proof(String),
    Refused(String),
    /// Answers [`dial_back`].
    IsMine(bool),
}

/// This side's identity and secret, against which it also checks the other side.
#[derive(Clone, Default)]
pub(crate) struct Credentials {
    /// The introduction to send. The handshake fills in the nonce and the protocol.
    pub introduction: Introduction,
    /// The shared secret.
    pub secret: Option<Secret>,
    /// A second secret, for the time of a rotation. It counts only beside `secret`.
    pub(crate) other_secret: Option<Secret>,
    /// A callee that has no secret is called without one.
    pub(crate) may_omit_secret: bool,
}

/// The error for a peer that refuses this side, or that this side refuses.
fn refused(text: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, text.into())
}

fn refused_by_peer(why: &str) -> io::Error {
    refused(format!("it refuses this node, saying: {}", printable(why)))
}

fn invalid(text: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text.to_string())
}

/// One connection after the handshake.
pub(crate) struct Connection {
    pub reader: FrameReader,
    pub writer: FrameWriter,
    /// The introduction of the other side.
    pub peer: Introduction,
}

/// Asks the node at the other end whether `token` is its own.
///
/// # Errors
/// Fails if no node answers.
pub(crate) async fn dial_back(stream: TcpStream, token: Token) -> io::Result<bool> {
    let (mut reader, mut writer) = split(stream)?;
    let question = Introduction {
        address: "dial-back".to_owned(),
        asks_about: Some(token),
        ..Credentials::default().introduction()
    };
    writer.greet(&question).await?;
    match reader.greeting::<Answer>().await?.0 {
        Answer::IsMine(is_mine) => Ok(is_mine),
        Answer::Refused(why) => Err(refused_by_peer(&why)),
        Answer::Introduction(_) | Answer::Proof(_) => Err(invalid("out of order")),
    }
}

/// A caller that has introduced itself, and waits for the answer.
pub(crate) struct Arrival {
    reader: FrameReader,
    writer: FrameWriter,
    pub peer: Introduction,
    first: Vec<u8>,
}

impl Arrival {
    pub(crate) async fn read(stream: TcpStream) -> io::Result<Arrival> {
        let (mut reader, writer) = split(stream)?;
        let (peer, first) = reader.greeting::<Introduction>().await?;
        Ok(Arrival {
            reader,
            writer,
            peer,
            first,
        })
    }

    /// Answers [`dial_back`].
    pub(crate) async fn vouch(mut self, is_mine: bool) -> io::Result<()> {
        self.writer.greet(&Answer::IsMine(is_mine)).await.map(drop)
    }

    /// Sends the reason, and returns the error to log. The reason is worded from this node's point of view, so "it" means the caller.
    pub(crate) async fn refuse(mut self, why: &str) -> io::Error {
        let sent = self.writer.greet(&Answer::Refused(why.to_owned())).await;
        sent.err()
            .unwrap_or_else(|| refused(format!("{:?}: {why}", printable(&self.peer.address))))
    }
}

impl Credentials {
    /// The credentials to try after [`Credentials::connect`] has failed with `error`, if the other secret or none could help.
    pub(crate) fn fallback(&self, error: &io::Error) -> Option<Credentials> {
        let why = error.to_string();
        let secret = match &self.other_secret {
            Some(other) if why.ends_with(SECRET_MISMATCH) => Some(other.clone()),
            _ if self.may_omit_secret && why.ends_with(UNEXPECTED_SECRET) => None,
            _ => return None,
        };
        Some(Credentials {
            introduction: self.introduction.clone(),
            secret,
            ..Credentials::default()
        })
    }

    fn introduction(&self) -> Introduction {
        let mut nonce = [0; 32];
        rand::rng().fill_bytes(&mut nonce);
        Introduction {
            protocol: PROTOCOL.to_owned(),
            secured: self.secret.is_some(),
            nonce: hex::encode(nonce),
            vouches: true,
            token: (self.introduction.token.clone()).filter(|_| self.secret.is_none()),
            ..self.introduction.clone()
        }
    }

    /// Returns why the other side must be refused, or `None` if it is acceptable.
    fn objection(&self, peer: &Introduction) -> Option<String> {
        let mine = &self.introduction;
        if peer.protocol != PROTOCOL {
            return Some(format!("it speaks {:?}, not {PROTOCOL:?}", peer.protocol));
        }
        match (self.secret.is_some(), peer.secured) {
            (true, false) => {
                return Some("it has no secret (raft.password) and this side has one".to_owned());
            }
            (false, true) => {
                return Some(UNEXPECTED_SECRET.to_owned());
            }
            (true, true) if peer.agreement.is_none() => return Some(FIRST_PROTOCOL.to_owned()),
            _ => {}
        }
        if !mine.cluster.is_empty() && !peer.cluster.is_empty() && mine.cluster != peer.cluster {
            return Some(format!(
                "it belongs to another cluster, {:?}; this is {:?}",
                peer.cluster, mine.cluster
            ));
        }
        match (&mine.formation, &peer.formation) {
            (Some(a), Some(b)) if a != b => Some(
                "it belongs to another Raft cluster (formed separately); one of the two data directories is stale"
                    .to_owned(),
            ),
            // Raft would leave each side with its own state.
            (Some(_), Some(_)) if mine.history().has_forked_from(&peer.history()) => Some(
                "its Raft log has another history, because most disks were restored without the others; move the Raft directory of the minority away"
                    .to_owned(),
            ),
            _ => None,
        }
    }

    /// Performs the caller's side of the handshake. `wanted` is the node that must answer.
    ///
    /// # Errors
    /// Returns `PermissionDenied` if one side refuses the other. The message says which side and why.
    pub(crate) async fn connect(
        &self,
        stream: TcpStream,
        wanted: Option<NodeId>,
    ) -> io::Result<Connection> {
        let (mut reader, mut writer) = split(stream)?;
        let mut mine = self.introduction();
        mine.wanted = wanted;
        let mut agreement = None;
        if self.secret.is_some() {
            let (begun, message) = KeyAgreement::call()?;
            mine.agreement = Some(hex::encode(message));
            agreement = Some(begun);
        }
        let first = writer.greet(&mine).await?;
        let (answer, second) = reader.greeting::<Answer>().await?;
        let peer = match answer {
            Answer::Introduction(peer) => *peer,
            Answer::Refused(why) => return Err(refused_by_peer(&why)),
            Answer::Proof(_) | Answer::IsMine(_) => return Err(invalid("out of order")),
        };
        if let Some(why) = self.objection(&peer) {
            return Err(refused(why));
        }
        if let Some(wanted) = wanted
            && peer.node != Some(wanted)
        {
            return Err(refused(format!(
                "another node answers at this address (expected id {wanted:x})"
            )));
        }
        let mut session = None;
        if let Some((secret, agreement)) = self.secret.as_ref().zip(agreement) {
            let (first, second) = (&first, &second);
            let proof_input = ProofInput {
                secret,
                first,
                second,
            };
            let answer = peer.agreement.as_deref().unwrap_or_default();
            let (begun, proof) = proof_input.prove(agreement, answer)?;
            writer.greet(&proof).await?;
            match reader.greeting::<Answer>().await?.0 {
                Answer::Proof(proof) => begun.check(&proof)?,
                Answer::Refused(why) => return Err(refused_by_peer(&why)),
                Answer::Introduction(_) | Answer::IsMine(_) => return Err(invalid("out of order")),
            }
            session = Some(begun);
        }
        reader.open(session.as_ref(), "callee")?;
        writer.open(session.as_ref(), "caller")?;
        Ok(Connection {
            reader,
            writer,
            peer,
        })
    }

    /// The accepting side of the handshake.
    ///
    /// # Errors
    /// Fails like [`Credentials::connect`]. A caller that is refused is sent the reason.
    pub(crate) async fn accept(&self, arrival: Arrival) -> io::Result<Connection> {
        let mut mine = self.introduction();
        mine.token = None;
        let mut why = self.objection(&arrival.peer);
        if why.is_none() && arrival.peer.wanted.is_some() && arrival.peer.wanted != mine.node {
            why = Some("it looks for another node at this address".to_owned());
        }
        if let Some(why) = why {
            return Err(arrival.refuse(&why).await);
        }
        let Arrival {
            mut reader,
            mut writer,
            peer,
            first,
        } = arrival;
        // Each secret has an agreement of its own, and both answer with the same message.
        let mut candidates = Vec::new();
        if let Some((secret, call)) = self.secret.as_ref().zip(peer.agreement.as_ref()) {
            let call = unhex(call)?;
            let message = match &self.other_secret {
                Some(other) => {
                    let (agreements, message) = KeyAgreement::answer_twice(&call)?;
                    candidates.extend([secret, other].into_iter().zip(agreements));
                    message
                }
                None => {
                    let (agreement, message) = KeyAgreement::answer(&call)?;
                    candidates.push((secret, agreement));
                    message
                }
            };
            mine.agreement = Some(hex::encode(message));
        }
        let second = writer.greet(&Answer::Introduction(Box::new(mine))).await?;
        let mut session = None;
        if self.secret.is_some() {
            let (first, second) = (&first, &second);
            let (proof, _) = reader.greeting::<String>().await?;
            let mut examined = Err(refused(SECRET_MISMATCH));
            for (secret, agreement) in candidates {
                let proof_input = ProofInput {
                    secret,
                    first,
                    second,
                };
                examined = examined.or_else(|_| proof_input.examine(agreement, &proof));
            }
            let begun = match examined {
                Ok(begun) => begun,
                Err(error) => {
                    let refusal = Answer::Refused(SECRET_MISMATCH.to_owned());
                    writer.greet(&refusal).await?;
                    return Err(refused(format!("{:?}: {error}", printable(&peer.address))));
                }
            };
            let proof = begun.proof()?;
            writer.greet(&Answer::Proof(proof)).await?;
            session = Some(begun);
        }
        reader.open(session.as_ref(), "caller")?;
        writer.open(session.as_ref(), "callee")?;
        Ok(Connection {
            reader,
            writer,
            peer,
        })
    }
}

/// Makes text from the other side safe for a log line.
fn printable(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(200).collect()
}
