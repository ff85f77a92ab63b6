//! Finds two servers that were primaries at the same time, from the writes that they acknowledged.
//!
//! A primary can only become a standby through a restart, which ends its sessions. So a server was a primary for the whole time between the first
//! and the last write of one session.

use std::collections::BTreeMap;

use howdah_core::types::Moment;

/// One acknowledged write, or the time that the writes of one session span.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Span<Server> {
    pub(crate) server: Server,
    /// Distinguishes the sessions on one server.
    pub(crate) session: u64,
    /// When the first write was acknowledged.
    pub(crate) acknowledged: Moment,
    /// When the last write was sent.
    pub(crate) sent: Moment,
}

/// Returns two sessions on different servers, each of which had a write acknowledged that was sent after the other's first acknowledgement.
/// Delays in the network or the client cannot cause that.
pub(crate) fn two_primaries<Server: Ord + Copy>(
    writes: impl Iterator<Item = Span<Server>>,
) -> Option<[Span<Server>; 2]> {
    let mut sessions: BTreeMap<(Server, u64), Span<Server>> = BTreeMap::new();
    for write in writes {
        let span = sessions
            .entry((write.server, write.session))
            .or_insert(write);
        span.acknowledged = span.acknowledged.min(write.acknowledged);
        span.sent = span.sent.max(write.sent);
    }
    let pairs = sessions
        .values()
        .flat_map(|one| sessions.values().map(|other| [*one, *other]));
    pairs.into_iter().find(|[one, other]| {
        one.server != other.server && one.acknowledged < other.sent && other.acknowledged < one.sent
    })
}
