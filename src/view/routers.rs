//! What members and routers tell each other.

pub mod clients;
pub mod counters;
pub mod pooler;
pub mod report;
