//! Howdah: PostgreSQL high availability as one binary that is a container's PID 1. The modules are in reading order, and ARCHITECTURE.md is the map.
//!
//! Without the feature `node`, only the decision logic is built. It needs no runtime, network or PostgreSQL, and it is all that the simulator needs.

#![cfg_attr(
    not(feature = "all-stores"),
    allow(
        dead_code,
        unused_imports,
        unused_macros,
        reason = "one store alone does not need all that stores share"
    )
)]

/// The limit on threads for blocking calls, which are created on demand. The C library resolves names on them, and a silent name server blocks
/// one for up to 20 s. Several lookups a second of a lost member's name must leave threads for disk access and for other names.
#[cfg(feature = "node")]
pub const BLOCKING_THREADS: usize = 512;

pub mod types;

pub mod cluster;
pub mod ha;
pub mod lease;
pub mod slots;

#[cfg(feature = "node")]
pub mod causes;
#[cfg(feature = "node")]
pub mod clock;
#[cfg(feature = "node")]
pub mod histogram;
#[cfg(feature = "node")]
pub mod printable;
#[cfg(feature = "node")]
mod private_directory;
#[cfg(feature = "node")]
pub mod systemd;
#[cfg(feature = "node")]
pub mod telemetry;

#[cfg(feature = "node")]
pub mod init;
#[cfg(feature = "node")]
pub mod killed;

#[cfg(feature = "node")]
pub mod agent;
#[cfg(feature = "node")]
pub mod obstacle;

#[cfg(feature = "node")]
pub mod citus;

#[cfg(feature = "node")]
pub mod config;

#[cfg(feature = "node")]
pub mod dcs;
#[cfg(feature = "node")]
pub mod witness;

#[cfg(feature = "node")]
pub mod postgres;
#[cfg(feature = "node")]
pub mod watchdog;

#[cfg(feature = "node")]
pub mod backup;

#[cfg(feature = "node")]
pub mod node;
#[cfg(feature = "node")]
pub mod readings;
#[cfg(feature = "node")]
pub mod resident;

#[cfg(feature = "node")]
pub mod api;
#[cfg(feature = "node")]
mod dial;
#[cfg(feature = "node")]
pub mod json_text;
#[cfg(feature = "node")]
mod listen;
#[cfg(feature = "node")]
mod mutex;
#[cfg(feature = "node")]
mod page;
#[cfg(feature = "node")]
pub mod peers;
#[cfg(feature = "node")]
mod percent;
#[cfg(feature = "node")]
pub mod prewarm;
#[cfg(feature = "node")]
pub mod production;
#[cfg(feature = "node")]
pub mod restart;
#[cfg(feature = "node")]
pub mod timestamps;
#[cfg(feature = "node")]
mod tls;
#[cfg(feature = "node")]
pub mod topology;
#[cfg(feature = "node")]
pub mod upgrade;

#[cfg(feature = "node")]
pub mod pooler;
#[cfg(feature = "node")]
pub mod router;

#[cfg(feature = "node")]
pub mod ctl;
#[cfg(feature = "node")]
pub mod daemon;
#[cfg(feature = "node")]
pub mod entrypoint;
#[cfg(feature = "node")]
pub mod healthcheck;
#[cfg(feature = "node")]
pub mod helpers;
#[cfg(feature = "node")]
pub mod test_cluster;

#[cfg(all(test, feature = "node"))]
mod tests {
    use std::sync::mpsc::channel;
    use std::time::Duration;

    #[test]
    fn name_servers_that_say_nothing_hold_up_no_disk() {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder
            .enable_all()
            .max_blocking_threads(super::BLOCKING_THREADS);
        let runtime = builder.build().unwrap();
        let (answer, silence) = channel::<()>();
        let silence = std::sync::Arc::new(std::sync::Mutex::new(silence));
        // Two members are asked twice a second, and each lookup takes 20 s.
        for _ in 0..80 {
            let silence = silence.clone();
            runtime.spawn_blocking(move || silence.lock().unwrap().recv());
        }
        let write = runtime.spawn_blocking(|| "written");
        let written =
            runtime.block_on(async { tokio::time::timeout(Duration::from_secs(10), write).await });
        drop(answer);
        assert_eq!(written.expect("a thread is free").unwrap(), "written");
    }
}

#[cfg(all(test, feature = "node"))]
mod properties;
