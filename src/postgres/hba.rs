//! The rules of pg_hba.conf.

pub mod exposure;
