//! Howdah: PostgreSQL high availability as one binary that is a container's PID 1. This crate wires the others together, and
//! ARCHITECTURE.md is the map.

pub mod commands;
pub mod host;
