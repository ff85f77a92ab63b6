//! TLS for connections to a PostgreSQL server, with libpq's meaning of `sslmode` (spec/configuration.md §3.3).
//!
//! `verify-full` checks the chain and the name, and `verify-ca` only the chain. `require` checks the chain if a root certificate is given, as libpq
//! does. `prefer` and `allow` check nothing. Certificates are read again for each connection, so a renewed file is used at once.

use std::fs;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use howdah_core::secret::Secret;
use howdah_tls::check::RelaxedVerifier;
use howdah_tls::end_point;
use howdah_tls::legacy::certified_key;
use howdah_tls::libpq::LikeLibpq;
use howdah_tls::pem::{self, Pem};
use howdah_tls::self_signed::server_verifier;
use rustls::ClientConfig;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateRevocationListDer, ServerName};
use rustls::sign::SingleCertAndKey;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};

use super::wire::Replication;
use crate::Credentials;

/// The `sslrootcert` that stands for the system's authorities.
const SYSTEM_ROOTS: &str = "system";

/// libpq's `sslmode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SslMode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

impl SslMode {
    /// The `sslmode` of these credentials, or libpq's default if they have none.
    ///
    /// # Errors
    /// The value is not a known mode.
    pub(crate) fn of(credentials: &Credentials) -> Result<SslMode, TlsError> {
        match credentials.sslmode.as_deref() {
            Some("disable") => Ok(SslMode::Disable),
            Some("allow") => Ok(SslMode::Allow),
            None | Some("") if credentials.sslrootcert.as_deref() == Some(SYSTEM_ROOTS) => {
                Ok(SslMode::VerifyFull)
            }
            None | Some("" | "prefer") => Ok(SslMode::Prefer),
            Some("require") => Ok(SslMode::Require),
            Some("verify-ca") => Ok(SslMode::VerifyCa),
            Some("verify-full") => Ok(SslMode::VerifyFull),
            Some(other) => Err(TlsError::Mode(other.to_owned())),
        }
    }
}

/// TLS cannot be set up as configured.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// An unknown `sslmode`.
    #[error("sslmode {0:?} is not one of disable, allow, prefer, require, verify-ca, verify-full")]
    Mode(String),
    /// A file is missing or invalid.
    #[error("{setting} {path:?}: {reason}")]
    File {
        /// The setting that names the file.
        setting: &'static str,
        path: String,
        reason: String,
    },
    /// The settings ask for something that is not supported.
    #[error("{0}")]
    Unsupported(&'static str),
    /// The TLS library refuses the combination.
    #[error("{0}")]
    Library(String),
}

fn library(error: impl std::fmt::Display) -> TlsError {
    TlsError::Library(error.to_string())
}

fn file_error(setting: &'static str, path: &str, reason: impl std::fmt::Display) -> TlsError {
    TlsError::File {
        setting,
        path: path.to_owned(),
        reason: reason.to_string(),
    }
}

/// Converts an error about a PEM file into one that names its setting.
fn naming(setting: &'static str, path: &str) -> impl Fn(pem::TlsError) -> TlsError {
    move |error| file_error(setting, path, error.detail)
}

fn revocations(
    credentials: &Credentials,
) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    let mut files: Vec<(&'static str, String)> = Vec::new();
    files.extend(credentials.sslcrl.clone().map(|path| ("sslcrl", path)));
    if let Some(directory) = &credentials.sslcrldir {
        let entries =
            fs::read_dir(directory).map_err(|error| file_error("sslcrldir", directory, error))?;
        files.extend(
            entries
                .flatten()
                .map(|entry| ("sslcrldir", entry.path().display().to_string())),
        );
    }
    let mut found = Vec::new();
    for (setting, path) in files {
        let lists = Pem::from(&path).revocations();
        found.extend(lists.map_err(naming(setting, &path))?);
    }
    Ok(found)
}

/// The TLS configuration and server name for one connection.
#[derive(Clone)]
pub(crate) struct Connector {
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
}

impl Connector {
    /// Prepares TLS to `host` as the credentials ask for.
    pub(crate) fn new(credentials: &Credentials, host: &str) -> Result<Connector, TlsError> {
        let mode = SslMode::of(credentials)?;
        let provider = Arc::new(howdah_tls::provider());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(library)?
            .dangerous()
            .with_custom_certificate_verifier(verifier(credentials, mode, &provider)?);
        let mut config = match (&credentials.sslcert, &credentials.sslkey) {
            (Some(certificate), Some(key)) => {
                let chain = Pem::from(certificate).certificates();
                let chain = chain.map_err(naming("sslcert", certificate))?;
                let password = credentials.sslpassword.as_ref().map(Secret::expose);
                let key = Pem::from(key)
                    .key(password)
                    .map_err(naming("sslkey", key))?;
                let identity = certified_key(chain, key, &provider).map_err(library)?;
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
            }
            (None, None) => builder.with_no_client_auth(),
            _ => {
                return Err(TlsError::Unsupported(
                    "sslcert and sslkey must be set together",
                ));
            }
        };
        if credentials.sslnegotiation.as_deref() == Some("direct") {
            config.alpn_protocols = vec![b"postgresql".to_vec()];
        }
        let name = ServerName::try_from(host.to_owned()).map_err(library)?;
        Ok(Connector {
            config: Arc::new(config),
            name,
        })
    }
}

/// A verifier that checks a server's certificate as strictly as the mode requires.
fn verifier(
    credentials: &Credentials,
    mode: SslMode,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
    let Some(path) = credentials.sslrootcert.as_deref() else {
        return match mode {
            SslMode::VerifyCa | SslMode::VerifyFull => Err(TlsError::Unsupported(
                "sslmode verify-ca and verify-full need sslrootcert",
            )),
            _ => Ok(RelaxedVerifier::nothing(Arc::clone(provider))),
        };
    };
    if mode < SslMode::Require {
        return Ok(RelaxedVerifier::nothing(Arc::clone(provider)));
    }
    let bundle = (path == SYSTEM_ROOTS).then(howdah_config::env::certificate_bundle);
    let path = bundle.as_deref().unwrap_or(path);
    let roots = Pem::from(path)
        .roots()
        .map_err(naming("sslrootcert", path))?;
    let revocations = revocations(credentials)?;
    let usual: Arc<dyn ServerCertVerifier> = if revocations.is_empty() {
        server_verifier(roots.clone(), Arc::clone(provider)).map_err(library)?
    } else {
        // Do not use `server_verifier` here. It accepts a CA's own certificate without building a chain, so it would miss a revocation.
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots.clone()), Arc::clone(provider))
            .with_crls(revocations.clone())
            .allow_unknown_revocation_status()
            .build()
            .map_err(library)?
    };
    let rule = LikeLibpq {
        usual,
        authorities: roots,
        revocations,
        provider: Arc::clone(provider),
    };
    let chain = rule.into_verifier();
    Ok(match mode {
        SslMode::VerifyFull => chain,
        _ => RelaxedVerifier::any_name(chain, Arc::clone(provider)),
    })
}

/// A TLS session and its channel binding. [`Replication`] wraps it again, because the startup message is sent inside the session.
pub(crate) struct Session(Replication, Option<Vec<u8>>);

impl TlsConnect<Replication> for Connector {
    type Stream = Session;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Stream>> + Send>>;

    fn connect(self, mut stream: Replication) -> Self::Future {
        Box::pin(async move {
            let (wanted, heir) = stream.hand_over();
            let connector = tokio_rustls::TlsConnector::from(self.config);
            let session = connector.connect(self.name, stream).await?;
            let chain = session.get_ref().1.peer_certificates();
            let binding = chain.and_then(|it| end_point::of(it.first()?));
            Ok(Session(
                Replication::new(Box::new(session), wanted, heir),
                binding,
            ))
        })
    }
}

impl TlsStream for Session {
    fn channel_binding(&self) -> ChannelBinding {
        (self.1.clone()).map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
    }
}

impl AsyncRead for Session {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for Session {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::UnixTime;

    use super::*;

    /// PostgreSQL's manual makes such certificates with `openssl req -x509`.
    #[test]
    fn a_self_signed_servers_certificate_is_its_root_certificate() {
        let mut wanted = rcgen::CertificateParams::new(["pg-a".to_owned()]).unwrap();
        wanted.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = wanted.self_signed(&key).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("server.crt");
        fs::write(&file, certificate.pem()).unwrap();
        let credentials = Credentials {
            sslrootcert: file.to_str().map(str::to_owned),
            ..Credentials::default()
        };
        for (mode, name, believed) in [
            (SslMode::VerifyFull, "pg-a", true),
            (SslMode::VerifyFull, "pg-b", false),
            (SslMode::VerifyCa, "pg-b", true),
        ] {
            let provider = Arc::new(howdah_tls::provider());
            let verifier = verifier(&credentials, mode, &provider).unwrap();
            let host = ServerName::try_from(name).unwrap();
            let verification =
                verifier.verify_server_cert(certificate.der(), &[], &host, &[], UnixTime::now());
            assert_eq!(
                verification.is_ok(),
                believed,
                "{mode:?} {name}: {verification:?}"
            );
        }
    }
}
