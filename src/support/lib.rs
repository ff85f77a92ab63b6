//! Small tools that know nothing about clusters: files, sockets, text and the log. They use no other module.

pub mod build;
pub mod causes;
pub mod clock;
pub mod control_groups;
pub mod dial;
pub mod durable;
pub mod http;
pub mod json_text;
pub mod listen;
pub mod mounts;
pub mod network;
pub mod obstacle;
pub mod prewarm;
pub mod printable;
pub mod private_directory;
pub mod remedies;
pub mod resident;
pub mod signals;
pub mod silent_peers;
pub mod socket_owner;
pub mod stop_signals;
pub mod systemd;
pub mod telemetry;
pub mod threads;
pub mod url;
