//! Who is at the other end of a connection between nodes and clients: introductions, then proofs of the shared secret on both sides. From
//! there on everything is encrypted with keys of this connection. Without a secret all is plain.
//!
//! # Two protocols
//!
//! In the first one the keys come from the secret and what was said in the open, so whoever has recorded a connection can guess at a weak
//! secret. It is all that the released version b649a89 knows. In the second one they also come from a key agreement ([`noise`]). Each side offers
//! that in its introduction, where the first protocol overlooks it, and two that offer it use it: no peer is dialled twice to find out.
//!
//! Nobody on the way can make two nodes fall back unnoticed, so none has to remember who spoke what, and a peer that was downgraded is
//! understood at once. In both protocols the proofs cover both introductions byte for byte: if an offer was struck out, they do not fit, and
//! there is no connection. Whoever does that learns what a caller says to prove himself, and can guess at the secret with it; he could have
//! had as much by answering in the node's place, in either protocol. Against that only a secret helps that cannot be guessed.
//!
//! Nothing is believed before the handshake is complete; sizes and times are bounded throughout.

mod frames;
mod noise;
mod proofs;
#[cfg(test)]
mod tests;

use std::io;

use rand::RngCore as _;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

use self::frames::{FrameReader, FrameWriter, split};
use self::noise::Agreement;
use self::proofs::{Matter, hex, unhex};
use super::disk::NodeId;
use crate::config::Secret;

/// The first word of a connection, in both protocols.
const PROTOCOL: &str = "howdah-raft/1";
/// Why a proof is refused.
const ANOTHER_SECRET: &str = "its secret (raft.password) is another one";

/// What one side says about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Introduction {
    /// [`PROTOCOL`].
    pub(crate) protocol: String,
    /// Base path of the PostgreSQL cluster; empty = serves any (a witness).
    pub(crate) cluster: String,
    /// Identity of the cluster of nodes, once known.
    pub(crate) formation: Option<String>,
    /// Raft node id; `None`: a client, or a node that has none yet.
    pub(crate) node: Option<NodeId>,
    /// Its `self_addr`, or a word for a client.
    pub(crate) address: String,
    /// The node the caller wants to speak to, where it must be that one.
    pub(crate) wanted: Option<NodeId>,
    /// Whether it has a secret.
    pub(crate) secured: bool,
    /// Random, fresh.
    pub(crate) nonce: String,
    /// This side's first message of the key agreement: the second protocol. Only with a secret, and from the callee only if the caller had one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) agreement: Option<String>,
}

impl Introduction {
    /// Whether the secret was proven in the first protocol, because this side knows no other.
    pub(crate) fn is_outdated(&self) -> bool {
        self.secured && self.agreement.is_none()
    }
}

/// The second and fourth message of the handshake.
#[derive(Debug, Serialize, Deserialize)]
enum Answer {
    Introduction(Introduction),
    Proof(String),
    Refused(String),
}

/// Who this side is and what it insists on.
#[derive(Clone, Default)]
pub(crate) struct Credentials {
    /// As said to the other side; nonce and protocol are filled in.
    pub(crate) introduction: Introduction,
    /// The shared secret.
    pub(crate) secret: Option<Secret>,
}

/// The other side refused, or is not who it should be.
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
    pub(crate) reader: FrameReader,
    pub(crate) writer: FrameWriter,
    /// Who is at the other end.
    pub(crate) peer: Introduction,
}

impl Credentials {
    fn introduction(&self) -> Introduction {
        let mut nonce = [0; 32];
        rand::rng().fill_bytes(&mut nonce);
        Introduction {
            protocol: PROTOCOL.to_owned(),
            secured: self.secret.is_some(),
            nonce: hex(&nonce),
            ..self.introduction.clone()
        }
    }

    /// Why the other side is not one of ours.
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
                return Some("it has a secret (raft.password) and this side has none".to_owned());
            }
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
            _ => None,
        }
    }

    /// The caller's side of the handshake. `wanted`: the node that must answer.
    ///
    /// # Errors
    /// `PermissionDenied` when one side refuses the other; the text says which and why.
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
            let (begun, message) = Agreement::call()?;
            mine.agreement = Some(hex(&message));
            agreement = Some(begun);
        }
        let first = writer.greet(&mine).await?;
        let (answer, second) = reader.greeting::<Answer>().await?;
        let peer = match answer {
            Answer::Introduction(peer) => peer,
            Answer::Refused(why) => return Err(refused_by_peer(&why)),
            Answer::Proof(_) => return Err(invalid("out of order")),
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
        if let Some(secret) = &self.secret {
            let (first, second) = (&first, &second);
            let matter = Matter {
                secret,
                first,
                second,
            };
            let (begun, proof) = matter.prove(agreement.zip(peer.agreement.as_deref()))?;
            writer.greet(&proof).await?;
            match reader.greeting::<Answer>().await?.0 {
                Answer::Proof(proof) => begun.check("callee's proof", &proof)?,
                Answer::Refused(why) => return Err(refused_by_peer(&why)),
                Answer::Introduction(_) => return Err(invalid("out of order")),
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
    /// As [`Credentials::connect`]; the caller has been told why.
    pub(crate) async fn accept(&self, stream: TcpStream) -> io::Result<Connection> {
        let (mut reader, mut writer) = split(stream)?;
        let (peer, first) = reader.greeting::<Introduction>().await?;
        let mut mine = self.introduction();
        let mut why = self.objection(&peer);
        if why.is_none() && peer.wanted.is_some() && peer.wanted != mine.node {
            why = Some("it looks for another node at this address".to_owned());
        }
        if let Some(why) = why {
            // The text speaks about the other side; for its reader "it" is this node's view of it.
            writer.greet(&Answer::Refused(why.clone())).await?;
            return Err(refused(format!("{:?}: {why}", printable(&peer.address))));
        }
        let mut agreement = None;
        if self.secret.is_some()
            && let Some(call) = &peer.agreement
        {
            let (begun, message) = Agreement::answer(&unhex(call)?)?;
            mine.agreement = Some(hex(&message));
            agreement = Some(begun);
        }
        let second = writer.greet(&Answer::Introduction(mine)).await?;
        let mut session = None;
        if let Some(secret) = &self.secret {
            let (first, second) = (&first, &second);
            let matter = Matter {
                secret,
                first,
                second,
            };
            let (proof, _) = reader.greeting::<String>().await?;
            let begun = match matter.examine(agreement, &proof) {
                Ok(begun) => begun,
                Err(error) => {
                    let told = Answer::Refused(ANOTHER_SECRET.to_owned());
                    writer.greet(&told).await?;
                    return Err(refused(format!("{:?}: {error}", printable(&peer.address))));
                }
            };
            let proof = begun.proof("callee's proof")?;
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

/// Text from the other side, fit for a log line.
fn printable(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(200).collect()
}
