//! The host's part of `howdah_member::agent::leadership`: processes, sockets and configuration.

pub(super) mod duplicate_name;
pub(super) mod failsafe;
pub(super) mod frozen_commits;
pub(super) mod leftover;
pub(super) mod unleased;
pub(super) mod watchdog;
