//! The client's side of TLS: which servers it trusts, which certificate it presents, and reloading files that are renewed in place.

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use howdah_core::mutex::lock;
use howdah_core::secret::Secret;
use rustls::ClientConfig;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;

use super::alert::Alert;
use super::check::RelaxedVerifier;
use super::pem::{Fingerprint, Pem, TlsError};
use super::self_signed::server_verifier;
use super::system::{BUNDLES, SystemAuthorities};

/// Which server certificates are trusted.
#[derive(Clone)]
pub enum Trust {
    /// Any certificate, which is encryption without authentication.
    Anybody,
    /// Certificates signed by one of these authorities.
    Authorities(Pem),
    /// Certificates signed by an authority in the system's bundle.
    System,
    /// Trusts what the inner value trusts, whatever name the certificate is issued to.
    AnyName(Box<Trust>),
}

impl Trust {
    /// The files it depends on.
    fn files(&self) -> Vec<PathBuf> {
        match self {
            Trust::Authorities(pem) => pem.file().cloned().into_iter().collect(),
            Trust::System => BUNDLES.map(PathBuf::from).to_vec(),
            Trust::Anybody => Vec::new(),
            Trust::AnyName(trust) => trust.files(),
        }
    }

    fn verifier(
        &self,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
        Ok(match self {
            Trust::Authorities(pem) => server_verifier(pem.roots()?, Arc::clone(provider))
                .map_err(|detail| TlsError::of(pem.name(), detail))?,
            Trust::System => {
                let rule = Arc::new(SystemAuthorities::new(Arc::clone(provider)));
                RelaxedVerifier::new(rule, Arc::clone(provider))
            }
            Trust::Anybody => RelaxedVerifier::nothing(Arc::clone(provider)),
            Trust::AnyName(trust) => {
                RelaxedVerifier::any_name(trust.verifier(provider)?, Arc::clone(provider))
            }
        })
    }
}

/// The certificate that the client presents, and its key.
#[derive(Clone)]
pub struct Identity {
    certificate: Pem,
    key: Pem,
    /// The password of an encrypted key.
    password: Option<Secret>,
}

impl Identity {
    pub fn new(certificate: Pem, key: Pem, password: Option<Secret>) -> Identity {
        Identity {
            certificate,
            key,
            password,
        }
    }

    /// Builds the identity from settings that name files. Without `key`, the certificate's file holds both.
    pub fn of_files(
        certificate: Option<impl Into<PathBuf>>,
        key: Option<impl Into<PathBuf>>,
        password: Option<Secret>,
    ) -> Option<Identity> {
        let certificate = certificate?.into();
        let key = key.map_or_else(|| certificate.clone(), Into::into);
        Some(Identity::new(
            Pem::File(certificate),
            Pem::File(key),
            password,
        ))
    }
}

/// Builds a client configuration for TLS 1.2 and later from the current contents of the files.
///
/// # Errors
/// Fails if a file cannot be read or holds nothing usable. The message names the file.
pub fn config(trust: &Trust, identity: Option<&Identity>) -> Result<ClientConfig, TlsError> {
    let provider = Arc::new(crate::provider());
    let verifier = trust.verifier(&provider)?;
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| TlsError::of("TLS settings", error))?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let Some(identity) = identity else {
        return Ok(builder.with_no_client_auth());
    };
    let password = identity.password.as_ref().map(Secret::expose);
    builder
        .with_client_auth_cert(
            identity.certificate.certificates()?,
            identity.key.key(password)?,
        )
        .map_err(|error| {
            let what = format!("the certificate and its key do not match: {error}");
            TlsError::of(identity.certificate.name(), what)
        })
}

/// Caches [`config`] and rebuilds it for a new connection if the files have changed. Certificates are renewed in place, and the old ones expire.
pub struct Tls {
    trust: Trust,
    identity: Option<Identity>,
    files: Vec<PathBuf>,
    /// The files' fingerprint at the last attempt to load them, and the last configuration that loaded.
    loaded: Mutex<(Fingerprint, Arc<ClientConfig>)>,
    alert: Arc<Alert>,
}

impl fmt::Debug for Tls {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = formatter.debug_struct("Tls");
        debug.field("files", &self.files).finish_non_exhaustive()
    }
}

impl Tls {
    /// # Errors
    /// Fails if a file cannot be read or holds nothing usable, like [`config`].
    pub fn new(trust: Trust, identity: Option<Identity>) -> Result<Arc<Tls>, TlsError> {
        let mut files = trust.files();
        if let Some(identity) = &identity {
            files.extend(identity.certificate.file().cloned());
            files.extend(identity.key.file().cloned());
        }
        // Take the fingerprint first, so that a file that changes during loading is reloaded for the next connection.
        let seen = Fingerprint::take(&files);
        let config = Arc::new(config(&trust, identity.as_ref())?);
        Ok(Arc::new(Tls {
            trust,
            identity,
            files,
            loaded: Mutex::new((seen, config)),
            alert: Arc::default(),
        }))
    }

    /// Encryption without authentication of either side.
    ///
    /// # Errors
    /// Fails if the TLS library supports none of the default protocol versions.
    pub fn accepting_any_certificate() -> Result<Arc<Tls>, TlsError> {
        Tls::new(Trust::Anybody, None)
    }

    /// Wraps a connection so that an alert about this client's certificate is recorded, even after the handshake.
    pub fn record_alerts<S>(&self, stream: S) -> super::alert::AlertRecorder<S> {
        let alert = Arc::clone(&self.alert);
        super::alert::AlertRecorder { stream, alert }
    }

    /// Takes the latest certificate alert that a server has sent since the last call.
    pub fn take_alert(&self) -> Option<String> {
        self.alert.take()
    }

    /// Returns the configuration for a new connection. If changed files cannot be loaded, the old configuration stays in use until they change again.
    pub fn config(&self) -> Arc<ClientConfig> {
        // Each part is replaced whole, so it stays usable after a panic elsewhere.
        let mut loaded = lock(&self.loaded);
        let (seen, current) = &mut *loaded;
        let now = Fingerprint::take(&self.files);
        if *seen != now {
            *seen = now;
            match config(&self.trust, self.identity.as_ref()) {
                Ok(renewed) => *current = Arc::new(renewed),
                Err(error) => {
                    tracing::error!("the store's client keeps its certificates: {error}");
                }
            }
        }
        Arc::clone(current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_connection_shows_the_certificate_that_is_in_the_files_then() {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str| folder.path().join(name);
        // Names of different lengths: the files differ in size, however coarse the clock of the file system is.
        let renew = |name: &str| {
            let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
            std::fs::write(file("tls.crt"), made.cert.pem()).unwrap();
            std::fs::write(file("tls.key"), made.signing_key.serialize_pem()).unwrap();
            made.cert.der().clone()
        };
        let shown = |config: &ClientConfig| {
            let schemes = config.crypto_provider().signature_verification_algorithms;
            let resolver = &config.client_auth_cert_resolver;
            let key = resolver.resolve(&[], &schemes.supported_schemes());
            key.unwrap().cert[0].clone()
        };
        let first = renew("a");
        let trust = Trust::Authorities(Pem::File(file("tls.crt")));
        let identity = Identity::of_files(Some(file("tls.crt")), Some(file("tls.key")), None);
        let tls = Tls::new(trust, identity).unwrap();
        let config = tls.config();
        assert_eq!(shown(&config), first);
        assert!(Arc::ptr_eq(&config, &tls.config()), "loaded without need");

        let second = renew("a-name-that-is-much-longer");
        assert_eq!(shown(&tls.config()), second);
        std::fs::write(file("tls.crt"), "half a certifi").unwrap();
        assert_eq!(shown(&tls.config()), second);
        let third = renew("b");
        assert_eq!(shown(&tls.config()), third);
    }
}
