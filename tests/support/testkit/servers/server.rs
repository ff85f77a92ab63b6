//! Helpers for running real store servers: certificates, fetch scripts and child processes.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::ensure;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
};
use tempfile::TempDir;

/// A certificate authority with a server certificate, a client certificate and an expired one. The client's common name is `howdah`.
pub struct Certificates {
    directory: TempDir,
}

impl Certificates {
    pub fn make() -> anyhow::Result<Self> {
        let directory = TempDir::new()?;
        let mut params = CertificateParams::new(Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate()?;
        let certificate = params.self_signed(&key)?;
        std::fs::write(directory.path().join("ca.pem"), certificate.pem())?;
        let issuer = Issuer::new(params, key);
        // `kubernetes` is the server's host name when it runs in a container.
        let names = ["127.0.0.1", "localhost", "kubernetes"];
        for (name, common_name, usage) in [
            ("server", "server", ExtendedKeyUsagePurpose::ServerAuth),
            ("client", "howdah", ExtendedKeyUsagePurpose::ClientAuth),
            ("expired", "howdah", ExtendedKeyUsagePurpose::ClientAuth),
        ] {
            let mut params = CertificateParams::new(names.map(str::to_owned))?;
            if name == "expired" {
                params.not_after = rcgen::date_time_ymd(2020, 1, 1);
            }
            params
                .distinguished_name
                .push(DnType::CommonName, common_name);
            // etcd's gateway connects to its own server, with the server certificate as its client certificate.
            params.extended_key_usages = vec![usage, ExtendedKeyUsagePurpose::ClientAuth];
            let key = KeyPair::generate()?;
            let certificate = params.signed_by(&key, &issuer)?;
            std::fs::write(
                directory.path().join(format!("{name}.pem")),
                certificate.pem(),
            )?;
            std::fs::write(
                directory.path().join(format!("{name}.key")),
                key.serialize_pem(),
            )?;
            let both = format!("{}{}", key.serialize_pem(), certificate.pem());
            std::fs::write(directory.path().join(format!("{name}-both.pem")), both)?;
        }
        Ok(Certificates { directory })
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}

/// Runs a script in `tests/support/install` and returns the path that it prints. It is async so that a download does not block the thread that all stores share.
pub async fn script(name: &str, arguments: &[&str]) -> anyhow::Result<PathBuf> {
    let script = crate::repository().join("tests/support/install").join(name);
    let output = tokio::process::Command::new(&script)
        .args(arguments)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}", said.trim());
    Ok(PathBuf::from(String::from_utf8(output.stdout)?.trim()))
}

/// A child process that is killed with SIGKILL when this is dropped.
pub struct Process(Child);

impl Process {
    pub fn of(command: &mut Command) -> std::io::Result<Self> {
        command.spawn().map(Process)
    }

    pub fn id(&self) -> u32 {
        self.0.id()
    }

    pub fn signal(&self, signal: rustix::process::Signal) -> anyhow::Result<()> {
        let id = rustix::process::Pid::from_child(&self.0);
        Ok(rustix::process::kill_process(id, signal)?)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
