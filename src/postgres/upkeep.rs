//! Changes a running server: its roles, sessions, subscriptions, indexes and statistics.

pub mod application;
pub mod collations;
pub mod copies;
pub mod drain;
pub mod idle;
pub mod pooler;
pub mod statements;
pub mod statistics;
pub mod subscriptions;
