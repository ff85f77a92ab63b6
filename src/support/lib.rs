//! Small tools that know nothing about clusters: files, sockets, text and the log. They use no other module.

pub mod build;
pub mod causes;
pub mod control_groups;
pub(crate) mod dial;
pub(crate) mod durable;
pub mod json_text;
pub mod killed;
pub(crate) mod listen;
pub mod obstacle;
pub mod prewarm;
pub mod printable;
pub(crate) mod private_directory;
pub mod resident;
pub(crate) mod silent_peers;
pub mod systemd;
pub mod telemetry;
pub mod url;
