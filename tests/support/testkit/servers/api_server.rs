//! The files and flags of a Kubernetes API server for tests, whether it runs as a process or in a container.
//!
//! The reasons for the flags:
//! - `--token-auth-file` defines the administrator, a user without permissions, and the service account that our manifests create in the namespace
//!   `default`, for tests that have no other token for it. `--authorization-mode=RBAC` enforces their permissions.
//! - `--service-account-key-file`, `--service-account-signing-key-file` and `--service-account-issuer` let the server issue service account tokens.
//!   It does not start without them.
//! - `--disable-admission-plugins=ServiceAccount`: otherwise a pod would have to wait for a Secret that a controller creates.
//! - `--endpoint-reconciler-type=none`: otherwise the servers would try to write their addresses into the Endpoints `default/kubernetes` and fail,
//!   because Endpoints cannot hold loopback addresses.
//! - `--storage-media-type=application/json` lets a test write objects directly into etcd.
//! - `--etcd-compaction-interval=0`: etcd is compacted only when a test asks for it, never in the middle of a case.

use std::path::Path;

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};

use super::server::Certificates;

/// Token of the administrator.
pub const ADMIN: &str = "administrator";
/// Token of an authenticated user without any permissions.
pub const STRANGER: &str = "stranger";
/// Token of the service account of our manifests in the namespace `default`.
pub const MEMBER: &str = "member";

/// Writes the token file and the service account keys into the folder of the certificates.
pub fn prepare(certificates: &Certificates) -> anyhow::Result<()> {
    let tokens = format!(
        "{ADMIN},administrator,1,\"system:masters\"\n{STRANGER},stranger,2\n{MEMBER},system:serviceaccount:default:demo,3\n"
    );
    std::fs::write(certificates.path("tokens.csv"), tokens)?;
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    std::fs::write(certificates.path("account.key"), key.serialize_pem())?;
    std::fs::write(certificates.path("account.pem"), key.public_key_pem())?;
    Ok(())
}

/// The flags for a server whose certificates, keys and token file are in `folder`.
pub fn flags(folder: &Path, etcd: &str, port: u16) -> Vec<String> {
    let file = |name: &str, file: &str| format!("--{name}={}", folder.join(file).display());
    vec![
        format!("--etcd-servers={etcd}"),
        format!("--secure-port={port}"),
        file("tls-cert-file", "server.pem"),
        file("tls-private-key-file", "server.key"),
        file("client-ca-file", "ca.pem"),
        file("token-auth-file", "tokens.csv"),
        "--authorization-mode=RBAC".to_owned(),
        file("service-account-key-file", "account.pem"),
        file("service-account-signing-key-file", "account.key"),
        "--service-account-issuer=howdah".to_owned(),
        "--service-cluster-ip-range=10.96.0.0/16".to_owned(),
        "--disable-admission-plugins=ServiceAccount".to_owned(),
        "--endpoint-reconciler-type=none".to_owned(),
        "--storage-media-type=application/json".to_owned(),
        "--etcd-compaction-interval=0".to_owned(),
    ]
}
