//! The cluster-wide variables that a member has dealt with. The file is in a directory that clones and backups leave out, so it is this member's.

use std::io;
use std::path::{Path, PathBuf};

use howdah_config::Config;
use howdah_config::changes::Untried;
use howdah_config::secrets::COPY_DIR;
use howdah_config::superusers::is_password;
use howdah_core::secret::Secret;
use postgres_protocol::password::scram_sha_256;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct VariablesRecord {
    /// A disk may have been copied from another member.
    member: String,
    pub(super) settings: Map<String, Value>,
    pub(super) login: Option<Login>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) untried: Vec<Untried>,
    /// `bootstrap.dcs` of the configuration files. A record of 0.4.0 lacks it.
    pub(super) in_files: Option<Map<String, Value>>,
}

/// The application's role, and what recognises its password without revealing it.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Login {
    pub(super) role: String,
    verifier: Option<String>,
}

/// Released versions have recorded a password in this form.
fn as_ascii(password: &Secret) -> String {
    hex::encode(password.expose().as_bytes())
}

impl Login {
    pub(super) fn has(&self, password: &Secret) -> bool {
        self.verifier
            .as_ref()
            .is_some_and(|it| is_password(it, &as_ascii(password)) == Some(true))
    }
}

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join(COPY_DIR).join("howdah.variables")
}

impl VariablesRecord {
    pub(super) fn of(config: &Config) -> VariablesRecord {
        let bootstrap = &config.bootstrap;
        VariablesRecord {
            member: config.name.to_string(),
            settings: bootstrap.dynamic_without_server_options(),
            untried: Vec::new(),
            in_files: Some(bootstrap.from_files.clone()),
            login: bootstrap.application.as_ref().map(|it| Login {
                role: it.username.clone(),
                verifier: it
                    .password_variable()
                    .map(|it| scram_sha_256(as_ascii(it).as_bytes())),
            }),
        }
    }

    /// Blocking.
    pub(super) fn read(config: &Config) -> Option<VariablesRecord> {
        let bytes = std::fs::read(path(&config.postgresql.data_dir)).ok()?;
        serde_json::from_slice(&bytes)
            .ok()
            .filter(|it: &VariablesRecord| it.member == config.name.as_str())
    }

    /// Blocking.
    pub(super) fn write(&self, data_dir: &Path) -> io::Result<()> {
        let (path, bytes) = (path(data_dir), serde_json::to_vec(self)?);
        if std::fs::read(&path).is_ok_and(|it| it == bytes) {
            return Ok(());
        }
        howdah_support::durable::replace(
            &path,
            &path.with_extension("variables-new"),
            0o600,
            &bytes,
        )
    }
}
