//! The files that PgBouncer is started with.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use howdah_config::env::SPARE_SOCKET_DIR;
use howdah_support::durable;

use super::servers::Listeners;
use super::settings::{self, PgBouncerSettings};

/// The private directory for PgBouncer's files and socket. It is deleted on drop.
pub(super) struct RuntimeDir(PathBuf);

impl RuntimeDir {
    /// Creates the directory in the first usable location. That is usually in memory, and its path must be short enough for a socket.
    pub(super) fn prepare(settings: &PgBouncerSettings) -> anyhow::Result<RuntimeDir> {
        let listen = settings.listen();
        let port = listen.port.unwrap_or_default();
        let name = match listen.host.as_str() {
            "" | "*" | "0.0.0.0" | "::" => format!("pooler-{port}"),
            host => format!("pooler-{host}-{port}"),
        };
        RuntimeDir::create(&name)
    }

    /// Like [`RuntimeDir::prepare`], for a PgBouncer that is only tried. Members of one host may try theirs at the same time.
    pub(super) fn for_trial() -> anyhow::Result<RuntimeDir> {
        RuntimeDir::create(&format!("pooler-trial-{:08x}", rand::random::<u32>()))
    }

    fn create(name: &str) -> anyhow::Result<RuntimeDir> {
        let places = [
            PathBuf::from(SPARE_SOCKET_DIR),
            PathBuf::from("/var/run/postgresql"),
            std::env::temp_dir(),
            PathBuf::from("/dev/shm"),
        ];
        let mut refused = Vec::new();
        for place in places {
            let path = place.join(name);
            match howdah_support::private_directory::create(&path) {
                Ok(()) => return Ok(RuntimeDir(path)),
                Err(error) => refused.push(format!("{}: {error}", path.display())),
            }
        }
        bail!(
            "cannot create a directory for the pooler: {}",
            refused.join("; ")
        )
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn configuration(&self) -> PathBuf {
        self.0.join("pgbouncer.ini")
    }

    pub(super) fn write(
        &self,
        settings: &PgBouncerSettings,
        server: Listeners,
    ) -> anyhow::Result<()> {
        let users = self.0.join(settings::AUTH_FILE);
        place(&users, &settings.users())?;
        if let Some(key) = settings.key() {
            place(&self.0.join(settings::KEY_FILE), key.expose())?;
        }
        if let Some(rules) = &settings.rules().text {
            place(&self.0.join(settings::RULES_FILE), rules)?;
        }
        let text = settings.configuration(&self.0, server);
        place(&self.configuration(), &text)
    }
}

impl Drop for RuntimeDir {
    fn drop(&mut self) {
        // The directory contains a password.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Replaces a file in one step. Only this user can read it.
pub(super) fn place(path: &Path, text: &str) -> anyhow::Result<()> {
    let draft = path.with_extension("new");
    durable::replace(path, &draft, 0o600, text.as_bytes())
        .with_context(|| format!("write {}", path.display()))
}
