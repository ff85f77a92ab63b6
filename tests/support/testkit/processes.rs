//! Members as processes on this machine.

pub mod backups;
pub mod cluster;
pub mod etcd;
pub mod network;
pub mod small;
pub mod template;
