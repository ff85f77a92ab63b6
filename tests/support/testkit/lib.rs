//! The harness for tests with real members and stores. [`members`] has what every cluster can do, and [`processes`] and [`containers`] start one.
//!
//! It depends on the core alone, so that a change to the program does not compile it again.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test may panic, and prints the logs of what failed"
)]

mod clock;
pub mod containers;
pub mod http;
pub mod judge;
pub mod members;
pub mod port;
pub mod processes;
pub mod recorder;
pub mod releases;
pub mod safety;
pub mod servers;
pub mod shell;
pub mod wait;

use std::path::{Path, PathBuf};

/// The root of the repository.
fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(3)
        .unwrap()
}

/// The `howdah` that cargo built for the running test, which is in a folder above it.
fn program() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let mut places = test.ancestors().map(|it| it.join("howdah"));
    places
        .find(|it| it.is_file())
        .expect("cargo has built howdah")
}
