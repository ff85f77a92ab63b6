//! The postmaster that runs here, whatever its lock file says.
//!
//! A server writes its lock file only a moment after its start, and has none any more once its directory was removed or moved away. It
//! takes writes all the same, so whoever stops it must not depend on the file.

use std::sync::{Arc, Mutex};

use crate::mutex::lock;
use crate::postgres::Settings;
use crate::postgres::process::Postmaster;
use crate::postgres::process::pidfile::{self, Found};

/// The last postmaster that was started or found here; the loop and its jobs share it.
#[derive(Debug, Clone, Default)]
pub(in crate::agent) struct Server(Arc<Mutex<Option<Postmaster>>>);

impl Server {
    /// One that has just been started.
    pub(in crate::agent) fn started(&self, postmaster: &Postmaster) {
        *lock(&self.0) = Some(postmaster.clone());
    }

    /// The last one that was started or found, running or not. Nobody but the jobs starts one here, so this needs no disk.
    pub(in crate::agent) fn last(&self) -> Option<Postmaster> {
        let known = lock(&self.0);
        known.clone()
    }

    /// Whether that one runs.
    pub(in crate::agent) fn runs(&self) -> bool {
        self.last().is_some_and(|last| last.is_alive())
    }

    /// The one that the lock file names, else the last one known, if it still runs.
    pub(in crate::agent) fn find(&self, settings: &Settings) -> Option<Postmaster> {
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
