//! Tracks the postmaster that runs here, even if its lock file is missing.
//!
//! A server writes its lock file only shortly after its start, and loses it if its directory is removed or moved. It still accepts writes, so the
//! code that stops it must not depend on the file.

use std::sync::{Arc, Mutex};

use howdah_core::mutex::lock;
use howdah_postgres::Settings;
use howdah_postgres::process::Postmaster;
use howdah_postgres::process::pidfile::{self, Found};

/// The last postmaster that was started or found here; the loop and its jobs share it.
#[derive(Debug, Clone, Default)]
pub(in crate::host) struct Server(Arc<Mutex<Option<Postmaster>>>);

impl Server {
    /// Records a postmaster that has just been started.
    pub(in crate::host) fn started(&self, postmaster: &Postmaster) {
        *lock(&self.0) = Some(postmaster.clone());
    }

    /// The last postmaster that was started or found, running or not. Only jobs start one here, so this needs no disk access.
    pub(in crate::host) fn last(&self) -> Option<Postmaster> {
        let known = lock(&self.0);
        known.clone()
    }

    /// Whether the last known postmaster is running.
    pub(in crate::host) fn runs(&self) -> bool {
        self.last().is_some_and(|last| last.is_alive())
    }

    /// Returns the postmaster that the lock file names, or else the last known one if it still runs.
    pub(in crate::host) fn find(&self, settings: &Settings) -> Option<Postmaster> {
        match pidfile::find(settings) {
            Found::Postmaster(postmaster) => {
                self.started(&postmaster);
                Some(postmaster)
            }
            Found::None | Found::Stale { .. } | Found::SingleUser(_) => {
                let known = lock(&self.0);
                known.clone().filter(Postmaster::is_alive)
            }
        }
    }
}
