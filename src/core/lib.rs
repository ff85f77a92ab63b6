//! The core of Howdah: the cluster as plain values, and the decisions about it. It has no runtime, clock, network or file system.

pub mod histogram;
pub mod mutex;
pub mod secret;
pub mod timestamps;
pub mod types;

pub mod backoff;
pub mod cluster;
pub mod declared;
pub mod ha;
pub mod init;
pub mod leader_failure;
pub mod lease;
pub mod member_state;
pub mod moving;
pub mod origin;
pub mod percent;
pub mod slots;
pub mod stanza;
pub mod tunables;
pub mod wal;
