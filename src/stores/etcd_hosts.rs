//! Finds the nodes of an etcd cluster. Both versions of the API share this code.

pub(crate) mod address;
pub(crate) mod preferred;
pub(crate) mod schedule;
pub(crate) mod settings;
pub(crate) mod srv;
