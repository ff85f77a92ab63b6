//! The process that carries clients to the right server: the router, and PgBouncer as its child.

mod hba;
pub mod pooler;
pub mod router;
