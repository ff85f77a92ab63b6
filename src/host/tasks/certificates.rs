//! Reloads PostgreSQL when its certificate, key, authorities or revocations have been replaced. It reads those files only at a start or a reload.

use std::path::PathBuf;
use std::time::Duration;

use howdah_config::server_files;
use howdah_config::value::parse_bool_text;
use howdah_member::task::{Next, Task};
use howdah_postgres::Settings;
use howdah_postgres::process::{self, pidfile};
use howdah_support::clock;
use howdah_tls::pem::Fingerprint;

use super::Context;
use crate::host::FILE_IO_TIMEOUT;
use crate::host::blocking_worker::BlockingWorker;

const CHECK_INTERVAL: Duration = clock::BEAT.saturating_mul(8);

/// The settings that name the files, with their defaults.
const FILE_SETTINGS: [(&str, &str); 5] = [
    ("ssl_cert_file", "server.crt"),
    ("ssl_key_file", "server.key"),
    ("ssl_ca_file", ""),
    ("ssl_crl_file", ""),
    ("ssl_crl_dir", ""),
];

/// What the last check has found.
#[derive(Default)]
struct Seen {
    /// The state of the configuration files from which `files` was read.
    configuration: Option<Fingerprint>,
    files: Vec<PathBuf>,
    state: Option<Fingerprint>,
}

impl Seen {
    /// Looks at the files again, and returns whether one has changed. Files that are seen for the first time count as changed, because the server may
    /// have read them long ago.
    fn has_changed(&mut self, settings: &Settings) -> bool {
        let sources = [
            settings.config_file(),
            settings
                .config_dir
                .join(format!("{}.base.conf", settings.config_base_name)),
            settings.data_dir.join("postgresql.auto.conf"),
        ];
        let configuration = Some(Fingerprint::take(&sources));
        if self.configuration != configuration {
            let statements = [&sources[0], &sources[2]]
                .map(|file| server_files::read(file))
                .concat();
            let value = |name: &str| {
                Some(
                    statements
                        .iter()
                        .rfind(|it| it.name == name)?
                        .value
                        .as_str(),
                )
            };
            let has_tls = value("ssl").and_then(parse_bool_text);
            let named = FILE_SETTINGS.map(|(name, default)| value(name).unwrap_or(default));
            let named = named
                .into_iter()
                .filter(|it| has_tls == Some(true) && !it.is_empty());
            self.files = named.map(|it| settings.data_dir.join(it)).collect();
            self.configuration = configuration;
        }
        let state = Some(Fingerprint::take(&self.files));
        std::mem::replace(&mut self.state, state) != self.state && !self.files.is_empty()
    }
}

/// A server that finds a renewal half written keeps its certificate, and is reloaded again when the rest arrives.
pub(in crate::host) fn start(context: &Context) {
    let (worker, mut last) = (BlockingWorker::default(), Seen::default());
    context.start(
        Task::CERTIFICATES,
        |_| Some(()),
        async move |context| {
            tokio::time::sleep_until(clock::beat(CHECK_INTERVAL)).await;
            // A server that is starting may already have read the files.
            if context.view.borrow().postgres.is_none() {
                return Ok(Next::Now);
            }
            let (settings, mut seen) = (context.settings(), std::mem::take(&mut last));
            let checking = move || {
                if seen.has_changed(&settings)
                    && let pidfile::Found::Postmaster(server) = pidfile::find(&settings)
                {
                    match process::reload(&server) {
                        Ok(_) => tracing::info!(
                            "PostgreSQL is reloaded, so that it uses its current TLS files"
                        ),
                        Err(error) => tracing::warn!(
                            "cannot reload PostgreSQL for its current TLS files: {error}"
                        ),
                    }
                }
                seen
            };
            last = worker
                .run(FILE_IO_TIMEOUT, checking)
                .await
                .unwrap_or_default();
            Ok(Next::Now)
        },
    );
}
