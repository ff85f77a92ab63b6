//! End-to-end tests with real containers and PostgreSQL, one file per operator scenario. They need Docker and the images `howdah:pg17` and
//! `howdah-etcd` (`make images`). `HOWDAH_IMAGE` selects another image, and `make test` sets it.
//!
//! Everything that a test starts has the label `howdah.test=<run>`, and is removed when the test ends, whether or not it passes.

#![allow(clippy::unwrap_used, reason = "a failed expectation is a failed story")]
#![allow(
    clippy::print_stdout,
    reason = "the log of a failing story goes to standard output, as the harness expects"
)]

mod applications;
mod backups;
mod bad_input;
mod bootstrap_single;
mod brought_along;
mod busy;
mod compose;
mod container;
mod debian_package;
mod demos;
mod dynamic_settings;
mod failover;
mod frozen_agent;
mod full_disk;
mod majors;
mod manual;
mod moving;
mod newest;
mod official;
mod one_volume;
mod ordinary_day;
mod other_images;
mod outages;
mod overlay;
mod pools;
mod production;
mod released;
mod root_image;
mod services;
mod silent_hosts;
mod sorting;
mod standby_cluster;
mod start_pages;
mod store_trouble;
mod strangers;
mod switchover;
mod takeover;
mod test_cluster;
mod upgrade;
mod wrong_owner;

use testkit::containers::{client, cluster, docker, hosts};
use testkit::port;
