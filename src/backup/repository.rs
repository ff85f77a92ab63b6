//! Reads what a stanza's repositories hold, and the files that Howdah keeps there.

pub(crate) mod commits;
pub(crate) mod gaps;
pub(crate) mod history_cache;
pub(crate) mod places;
pub(crate) mod restore_dates;
pub(crate) mod saved_configuration;
pub mod scan;
pub mod unmounted;
pub(crate) mod wal_archive;
