//! Judgements about the content of WAL: whether two histories agree, and which segments still have to reach the archive.

pub mod comparison;
pub mod custody;
pub mod history;
pub mod replayed;
