//! The frontend protocol below the driver: TLS, replication connections, and the moment at which a server accepts clients.

pub mod ready;
pub(crate) mod tls;
pub mod wire;
