//! Decrypts the server's private key for PgBouncer, which cannot ask for a passphrase.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use howdah_core::secret::Secret;
use howdah_postgres::process::binaries::{self, ChildKind};
use howdah_tls::pem::Fingerprint;

/// How long the passphrase command may take.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// What PostgreSQL puts in place of `%p`.
const PROMPT: &str = "Enter PEM pass phrase:";

/// A key that has a passphrase.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LockedKey {
    file: PathBuf,
    /// `ssl_passphrase_command`, and the directory in which PostgreSQL runs it.
    command: String,
    data_dir: PathBuf,
    /// The key is renewed in place.
    fingerprint: Fingerprint,
}

impl LockedKey {
    /// Returns `None` if the file has no passphrase.
    pub(super) fn find(file: &Path, command: &str, data_dir: &Path) -> Option<LockedKey> {
        let fingerprint = Fingerprint::take([&file]);
        // Both PKCS #8 and OpenSSL's older format have this word in their heading.
        let is_locked = std::fs::read_to_string(file).ok()?.contains("ENCRYPTED");
        is_locked.then(|| LockedKey {
            file: file.to_owned(),
            command: command.to_owned(),
            data_dir: data_dir.to_owned(),
            fingerprint,
        })
    }

    /// Returns the key in PEM. OpenSSL decrypts it, so that every cipher works that works for the server.
    pub(super) async fn unlock(&self) -> anyhow::Result<Secret> {
        let parts = self.command.split("%%").map(|it| it.replace("%p", PROMPT));
        let mut shell = binaries::command("/bin/sh", ChildKind::Server);
        shell
            .args([
                "-c",
                r#"/bin/sh -c "$1" | openssl pkey -in "$2" -passin stdin"#,
                "sh",
            ])
            .arg(parts.collect::<Vec<_>>().join("%"))
            .arg(&self.file)
            .current_dir(&self.data_dir);
        let failed = || {
            let file = self.file.display();
            format!(
                "cannot decrypt {file} with ssl_passphrase_command and the program openssl; or set client_tls_cert_file and client_tls_key_file in pooler.parameters"
            )
        };
        let key = tokio::time::timeout(COMMAND_TIMEOUT, binaries::run_checked(shell)).await;
        Ok(Secret::new(key.with_context(failed)?.with_context(failed)?))
    }
}
