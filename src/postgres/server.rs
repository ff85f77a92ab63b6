//! Stops a server, prepares its promotion, and runs servers that take no clients.

pub mod conflicts;
pub mod majors;
pub mod needs;
pub mod scratch;
pub mod single_user;
pub mod skipped_history;
pub mod stop;
