//! The section `router`.

use super::rest_api::STATUS_PORT;
use crate::reader::Reader;
use crate::{HostPort, value};
use std::time::Duration;

/// Section `router`.
#[derive(Debug, Clone, PartialEq)]
pub struct Router {
    /// The address that accepts connections for the primary.
    pub listen: Option<HostPort>,
    /// The address that accepts connections for replicas.
    pub replica_listen: Option<HostPort>,
    /// How long a connection waits for a server.
    pub wait: Duration,
    /// The bytes that a replica may lag and still get connections, or `None` for no limit.
    pub maximum_lag: Option<u64>,
    /// Whether connections for replicas go to the primary when no replica is available.
    pub read_from_primary: bool,
    /// Whether the encrypted connections of one host all go to the same replica.
    pub replica_affinity: bool,
    /// The most clients that may be connected at once.
    pub max_connections: usize,
    /// The REST addresses of members, for a router that runs without a member.
    pub members: Vec<String>,
    /// The address at which a router without a member reports its status.
    pub status_listen: Option<HostPort>,
}

impl Router {
    /// Whether the router has any address to listen on.
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        self.listen.is_some() || self.replica_listen.is_some()
    }

    /// The address at which a router without a member reports its status. The default is reachable only from this machine.
    #[must_use]
    pub fn status_address(&self) -> HostPort {
        let own = HostPort {
            host: "127.0.0.1".to_owned(),
            port: Some(STATUS_PORT),
        };
        self.status_listen.clone().unwrap_or(own)
    }
}

pub(super) fn router(reader: &mut Reader<'_>) -> Router {
    let maximum_lag = reader.get("router.maximum_lag").and_then(|given| {
        let bytes = value::parse_int(given, Some("B")).and_then(|bytes| u64::try_from(bytes).ok());
        if bytes.is_none() {
            reader.fault("router.maximum_lag", "is not a number of bytes");
        }
        bytes
    });
    let listen = reader.address("router.listen");
    let replica_listen = reader.address("router.replica_listen");
    let status_listen = reader.address("router.status_listen");
    Router {
        listen: listen.map(|address| address.or_port(5000)),
        replica_listen: replica_listen.map(|address| address.or_port(5001)),
        wait: reader.seconds("router.wait").unwrap_or_default(),
        maximum_lag,
        read_from_primary: reader.boolean("router.read_from_primary").unwrap_or(true),
        replica_affinity: reader.boolean("router.replica_affinity").unwrap_or(false),
        max_connections: reader
            .positive("router.max_connections", 100_000)
            .unwrap_or(1),
        members: reader.texts("router.members").unwrap_or_default(),
        status_listen: status_listen.map(|address| address.or_port(STATUS_PORT)),
    }
}
