//! Tests the `postgres` module against a real server.

#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "tests")]

mod archiver;
mod cluster;
mod create;
mod drain;
mod failover;
mod life;
mod queries;
mod tls;

use testkit::port;
