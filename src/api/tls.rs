//! TLS of the listener (spec/rest-api.md §3.3).

use std::sync::Arc;

use howdah_core::secret::Secret;
use howdah_tls::pem::{Fingerprint, Pem, TlsError};
use howdah_tls::self_signed::SelfSigned;
use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;
use tokio_rustls::TlsAcceptor;

use super::{TlsSettings, VerifyClient, ciphers};

/// The listener's TLS state: the settings and files that were last tried, and the acceptor in use.
pub(super) struct Tls {
    tried: Option<(TlsSettings, Fingerprint)>,
    pub(super) acceptor: Option<TlsAcceptor>,
    pub(super) allows_plain: bool,
}

fn look_at(settings: Option<&TlsSettings>) -> Option<(TlsSettings, Fingerprint)> {
    settings.map(|settings| (settings.clone(), settings.files()))
}

fn acceptor(settings: Option<&TlsSettings>) -> Result<Option<TlsAcceptor>, TlsError> {
    let config = settings.map(server_config).transpose()?;
    Ok(config.map(TlsAcceptor::from))
}

impl Tls {
    pub(super) fn load(settings: Option<&TlsSettings>) -> Result<Tls, TlsError> {
        Ok(Tls {
            tried: look_at(settings),
            acceptor: acceptor(settings)?,
            allows_plain: settings.is_some_and(|it| it.allow_plain),
        })
    }

    /// Reloads the certificates if the files or the settings have changed. If loading fails, the previous acceptor stays in use.
    pub(super) fn follow(&mut self, settings: Option<&TlsSettings>) {
        self.allows_plain = settings.is_some_and(|it| it.allow_plain);
        let now = look_at(settings);
        if self.tried == now {
            return;
        }
        match acceptor(settings) {
            Ok(acceptor) => {
                if acceptor.is_some() {
                    tracing::info!("REST API certificate reloaded");
                }
                self.acceptor = acceptor;
            }
            Err(error) => tracing::error!("REST API keeps its certificate: {error}"),
        }
        self.tried = now;
    }
}

/// Loads the files. Minimum protocol TLS 1.2.
pub(crate) fn server_config(settings: &TlsSettings) -> Result<Arc<ServerConfig>, TlsError> {
    let mut provider = howdah_tls::provider();
    if let Some(list) = &settings.ciphers {
        let allowed = ciphers::allowed(list);
        if allowed.is_empty() {
            tracing::warn!(
                "restapi.ciphers {list:?} contains no supported TLS 1.2 cipher: only clients with TLS 1.3 can connect"
            );
        }
        provider
            .cipher_suites
            .retain(|suite| suite.tls13().is_some() || allowed.contains(&suite.suite()));
    }
    let provider = Arc::new(provider);
    let fail = |detail: String| TlsError {
        file: settings.certfile.clone(),
        detail,
    };
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(|error| fail(error.to_string()))?;
    let builder = if settings.verify_client == VerifyClient::None {
        builder.with_no_client_auth()
    } else {
        let Some(cafile) = &settings.cafile else {
            return Err(TlsError {
                file: "restapi.cafile".to_owned(),
                detail: "client certificates are to be verified (verify_client), but no CA bundle is given".to_owned(),
            });
        };
        let authorities = Arc::new(Pem::from(cafile).roots()?);
        let mut verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&authorities), provider);
        if settings.verify_client == VerifyClient::Optional {
            verifier = verifier.allow_unauthenticated();
        }
        let verifier = verifier.build().map_err(|error| TlsError {
            file: cafile.clone(),
            detail: error.to_string(),
        })?;
        builder.with_client_cert_verifier(Arc::new(SelfSigned::new(authorities, verifier)))
    };
    let key = Pem::from(settings.keyfile.as_ref().unwrap_or(&settings.certfile))
        .key(settings.keyfile_password.as_ref().map(Secret::expose))?;
    let config = builder
        .with_single_cert(Pem::from(&settings.certfile).certificates()?, key)
        .map_err(|error| fail(error.to_string()))?;
    Ok(Arc::new(config))
}
