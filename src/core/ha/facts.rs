//! Facts that the concerns share: about the lease, the other members, elections, histories and upstreams. These modules use the observation and the
//! memory, and depend on none of the concerns.

pub(super) mod election;
pub(super) mod histories;
pub(super) mod lease;
pub(super) mod peers;
pub(super) mod sites;
pub(super) mod upstream;
