//! Depends on the libraries of the whole workspace, and has no code.
//!
//! Cargo compiles a library once for each set of features that a command selects. The tests of every crate depend on this one, so `cargo test -p`
//! selects the same sets as `make test`. `tests/rust/tidy/crates.rs` checks that.
