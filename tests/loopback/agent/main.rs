//! Tests of real daemons on one machine: `howdah` with the embedded store or etcd and a real PostgreSQL, on loopback.
//!
//! These tests cover the agent and PostgreSQL. The suite `containers-e2e` covers what containers add, such as init as PID 1 and network partitions.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test may panic, and prints what it measured"
)]

mod activity;
mod addresses;
mod alerts;
mod archive;
mod availability;
mod backups;
mod bad_input;
mod best_copy;
mod bucket;
mod bundled;
mod busy;
mod check;
mod citus;
mod client_addresses;
mod collations;
mod command_line;
mod commits;
mod configuration;
mod consumers;
mod copies;
mod damage;
mod declared;
mod defaults;
mod disk;
mod drivers;
mod extraction;
mod failsafe;
mod failures;
mod first_start;
mod forks;
mod gaps;
mod hazards;
mod hooks;
mod identity;
mod imports;
mod isolation;
mod judged;
mod last_release;
mod limits;
mod loading;
mod log_lines;
mod lone;
mod lost;
mod maintenance;
mod masking;
mod missing;
mod official;
mod old_repositories;
mod operations;
mod other_store;
mod owners;
mod pgbench;
mod pooler;
mod pooler_defaults;
mod pooler_sessions;
mod pooler_tls;
mod pools;
mod production;
mod promotions;
mod read_only;
mod readings;
mod reasons;
mod rejoining;
mod reload;
mod replica_backups;
mod restarts;
mod restore;
mod restored_limits;
mod resume;
mod router;
mod second_copy;
mod secrets;
mod serving;
mod shutdown;
mod sites;
mod slots;
mod standby_cluster;
mod stanzas;
mod subscribers;
mod synchronous;
mod tags;
mod takeover;
mod test_cluster;
mod unconfirmed;
mod variables;
mod versions;
mod volumes;
mod voters;
mod watchdog;

use testkit::port;
use testkit::processes::{cluster, etcd, network, small};
