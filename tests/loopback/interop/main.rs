//! Tests Howdah against the real Patroni, which `tests/support/install/python.sh` installs under `target/`. The tests run each command line against the
//! other's members, mix both in one cluster, and migrate between them while clients write.
//!
//! Members are processes on loopback with a real PostgreSQL, using the harness of the suite `loopback-agent`.
//! The store is a real etcd, or a real Kubernetes API server as in the suite `containers-dcs`.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test may panic, and prints what it measured"
)]

mod beside;
mod commands;
mod kubernetes;
mod members;
mod migration;
mod mixed;
mod other_store;
mod picture;
mod proxies;
mod tools;

use testkit::port;
use testkit::processes::{cluster, etcd, network};
use testkit::servers::kubernetes_server;
