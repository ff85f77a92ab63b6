//! Promotes a standby as `pg_ctl promote` does, and waits for the promotion to finish (spec §5).
//!
//! The startup process of a standby that has just lost its primary can miss the wake-up of a promotion, and then sleep for a whole
//! `wal_retrieve_retry_interval` (5 s by default). There are two harmless remedies: [`stop_wal_receiver`] stops the WAL receiver before the promotion, and
//! [`finished`] keeps waking the startup process until the promotion is visible. Neither needs a connection to the server.

use std::fs;
use std::io;
use std::time::Duration;

use rustix::process::Signal;

use crate::Settings;
use crate::control::{self, ControlState};
use crate::directory::promotion;
use crate::files::write::FileError;
use crate::process::{self, Postmaster, Process};

/// How long [`stop_wal_receiver`] waits for the WAL receiver to exit.
pub(crate) const RECEIVER_EXIT_TIMEOUT: Duration = Duration::from_millis(500);

/// The delay before the startup process is first woken. It grows by half each time, up to a second.
const FIRST_WAKEUP_DELAY: Duration = Duration::from_millis(3);

/// The file that tells a signalled postmaster to promote.
const PROMOTE_SIGNAL_FILE: &str = "promote";

/// Why a promotion did not start.
#[derive(Debug, thiserror::Error)]
pub enum PromoteError {
    /// The postmaster has ended.
    #[error("cannot promote: PostgreSQL is not running")]
    NotRunning,
    /// The server is not a standby.
    #[error("cannot promote: PostgreSQL is not in recovery ({0:?})")]
    NotInRecovery(ControlState),
    /// The control file cannot be read.
    #[error("cannot promote: {0}")]
    Control(#[from] control::ControlError),
    /// The promotion marker file cannot be written.
    #[error("cannot promote: {0}")]
    Mark(#[from] FileError),
    /// The trigger file cannot be written, or the postmaster cannot be signalled.
    #[error("cannot promote: {0}")]
    Io(#[from] io::Error),
}

/// How a promotion ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Promoted {
    /// The control file says "in production", so the server accepts writes.
    InProduction,
    /// The postmaster has ended.
    Exited,
}

/// Signals the server to leave recovery, and returns without waiting. From then on the promotion cannot be cancelled, and a marker file records it
/// ([`promotion`]). A second call has no further effect.
///
/// # Errors
/// The server is not a running standby, a file cannot be read or written, or the signal cannot be sent. This call has then not started a promotion.
pub async fn promote(settings: &Settings, postmaster: &Postmaster) -> Result<(), PromoteError> {
    let before = promotion::is_pending(&settings.data_dir);
    match control::read(settings).await?.state {
        ControlState::InArchiveRecovery => {}
        ControlState::InProduction if before => return Ok(()),
        state => return Err(PromoteError::NotInRecovery(state)),
    }
    if !before {
        promotion::write(&settings.data_dir)?;
    }
    let trigger = settings.data_dir.join(PROMOTE_SIGNAL_FILE);
    let triggered = fs::write(&trigger, "").and_then(|()| postmaster.signal(Signal::USR1));
    if !matches!(triggered, Ok(true)) {
        // If the trigger file stayed, it would promote the standby at its next start.
        let _ = fs::remove_file(&trigger);
        if !before {
            promotion::remove(&settings.data_dir);
        }
    }
    match triggered? {
        true => Ok(()),
        false => Err(PromoteError::NotRunning),
    }
}

/// Waits until a promotion that was started has finished. That depends on how much WAL is left to replay, so use a timeout. Dropping the future does
/// not stop the promotion.
pub async fn finished(settings: &Settings, postmaster: &Postmaster) -> Promoted {
    let mut watch = control::watch(settings);
    let (mut pause, mut startup) = (FIRST_WAKEUP_DELAY, Vec::new());
    let mut wakeup = std::pin::pin!(tokio::time::sleep(pause));
    loop {
        let alive = postmaster.is_alive();
        if control::read(settings)
            .await
            .is_ok_and(|control| control.state == ControlState::InProduction)
        {
            promotion::remove(&settings.data_dir);
            return Promoted::InProduction;
        }
        if !alive {
            return Promoted::Exited;
        }
        tokio::select! {
            () = watch.changed() => {}
            () = postmaster.exited() => {}
            () = &mut wakeup => {
                // Looking for the process costs as much as reading the title of every session.
                if !startup.iter().any(Process::is_alive) {
                    startup = titled(postmaster, "startup");
                }
                startup.iter().for_each(|it| drop(it.signal(Signal::HUP)));
                pause = (pause * 3 / 2).min(Duration::from_secs(1));
                wakeup.set(tokio::time::sleep(pause));
            }
        }
    }
}

/// Wakes the startup process if it sleeps between two attempts to get WAL. It sends SIGHUP, which otherwise only makes the process reread its
/// configuration.
pub fn wake_startup(postmaster: &Postmaster) {
    for startup in titled(postmaster, "startup") {
        let _ = startup.signal(Signal::HUP);
    }
}

/// Ends the WAL receiver of a standby that has been told to leave recovery. It starts no other.
pub fn end_receivers(postmaster: &Postmaster) {
    for receiver in receivers(postmaster) {
        let _ = receiver.signal(Signal::TERM);
    }
}

/// Stops a standby's WAL receiver for good. `rewrite` removes `primary_conninfo` from the configuration, the server reloads it, and the receiver
/// exits. Returns whether it has exited within [`RECEIVER_EXIT_TIMEOUT`].
///
/// From 13 on; older servers need a restart for this setting.
///
/// # Errors
/// `rewrite` failed, or signalling the postmaster is not permitted.
pub async fn stop_wal_receiver(
    postmaster: &Postmaster,
    rewrite: impl Future<Output = io::Result<()>>,
) -> io::Result<bool> {
    rewrite.await?;
    if !process::reload(postmaster)? {
        return Ok(true);
    }
    let gone = async {
        let mut quiet = 0;
        // Require two checks without a receiver. One that was already being started with the old setting appears between them.
        loop {
            let receivers = receivers(postmaster);
            quiet = if receivers.is_empty() { quiet + 1 } else { 0 };
            if quiet == 2 {
                return;
            }
            for receiver in receivers {
                receiver.exited().await;
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    Ok(tokio::time::timeout(RECEIVER_EXIT_TIMEOUT, gone)
        .await
        .is_ok())
}

/// The WAL receiver processes. There is more than one only for an instant.
#[must_use]
pub fn receivers(postmaster: &Postmaster) -> Vec<Process> {
    postmaster.children_that(|title| {
        has_part(title, "walreceiver") || has_part(title, "wal receiver process")
    })
}

/// The postmaster's children with this title.
#[must_use]
pub fn titled(postmaster: &Postmaster, name: &str) -> Vec<Process> {
    postmaster.children_that(|title| has_part(title, name))
}

/// Whether a part of a process title begins with this name. The part before it can be `cluster_name`.
fn has_part(title: &str, name: &str) -> bool {
    let Some(rest) = title.strip_prefix("postgres: ") else {
        return false;
    };
    let later = rest.match_indices(": ");
    let mut parts = std::iter::once(rest).chain(later.filter_map(|(at, _)| rest.get(at + 2..)));
    parts.any(|part| {
        part.strip_prefix(name)
            .is_some_and(|more| matches!(more.chars().next(), None | Some(' ' | '\0')))
    })
}
