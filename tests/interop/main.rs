//! Tests Howdah against the real Patroni, which `tests/interop/fetch.sh` installs under `target/`. The tests run each command line against the
//! other's members, mix both in one cluster, and migrate between them while clients write.
//!
//! Members are processes on loopback with a real PostgreSQL, using the harness of the `agent` tier.
//! The store is a real etcd, or a real Kubernetes API server as in the `dcs` tier.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test may panic, and prints what it measured"
)]
#![allow(
    dead_code,
    reason = "shares the harness of the tier `agent`, not all of it"
)]

#[path = "../agent/cluster.rs"]
mod cluster;
#[path = "../dcs/disk.rs"]
mod disk;
#[path = "../agent/etcd.rs"]
mod etcd;
#[path = "../dcs/etcd_server.rs"]
mod etcd_server;
#[path = "../dcs/kubernetes_server.rs"]
mod kubernetes_server;
#[path = "../agent/network.rs"]
mod network;
#[path = "../agent/port.rs"]
mod port;
#[path = "../dcs/server.rs"]
mod server;
#[path = "../agent/writer.rs"]
mod writer;

mod beside;
mod commands;
mod kubernetes;
mod members;
mod migration;
mod mixed;
mod picture;
mod proxies;
mod tools;
