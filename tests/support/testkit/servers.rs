//! Servers of the stores, for asynchronous tests.

pub mod api_server;
pub mod disk;
pub mod etcd_server;
pub mod kubernetes_server;
pub mod server;
pub mod tls_proxy;
