//! TLS of the listener (spec/rest-api.md §3.3).

use std::sync::Arc;

use howdah_core::secret::Secret;
use howdah_tls::pem::{Fingerprint, Pem, TlsError};
use howdah_tls::self_signed::SelfSigned;
use rustls::crypto::CryptoProvider;
use rustls::server::WebPkiClientVerifier;
use rustls::{NamedGroup, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::{TlsSettings, VerifyClient, ciphers};

/// The listener's TLS state: the settings and files that were last tried, and the acceptor in use.
pub(super) struct Tls {
    tried: Option<(TlsSettings, Fingerprint)>,
    pub(super) acceptor: Option<Acceptor>,
    pub(super) allows_plain: bool,
}

fn look_at(settings: Option<&TlsSettings>) -> Option<(TlsSettings, Fingerprint)> {
    settings.map(|settings| (settings.clone(), settings.files()))
}

/// The key exchanges that are cheap enough for clients that connect every second, as members and load balancers do.
const FAST_GROUPS: [NamedGroup; 2] = [NamedGroup::X25519, NamedGroup::secp256r1];

/// A server of rustls chooses P-384 whenever both sides have it, whatever their order. So it gets that curve only for a client that has no other.
#[derive(Clone)]
pub(super) struct Acceptor {
    fast: Arc<ServerConfig>,
    complete: Arc<ServerConfig>,
}

impl Acceptor {
    fn load(settings: &TlsSettings) -> Result<Acceptor, TlsError> {
        let mut fast = howdah_tls::provider();
        fast.kx_groups.retain(|it| FAST_GROUPS.contains(&it.name()));
        Ok(Acceptor {
            fast: server_config(settings, fast)?,
            complete: server_config(settings, howdah_tls::provider())?,
        })
    }

    pub(super) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        self,
        stream: S,
    ) -> std::io::Result<TlsStream<S>> {
        let start = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;
        let is_fast = (start.client_hello().named_groups())
            .is_some_and(|offered| offered.iter().any(|it| FAST_GROUPS.contains(it)));
        let config = if is_fast { self.fast } else { self.complete };
        start.into_stream(config).await
    }
}

fn acceptor(settings: Option<&TlsSettings>) -> Result<Option<Acceptor>, TlsError> {
    settings.map(Acceptor::load).transpose()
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
pub(crate) fn server_config(
    settings: &TlsSettings,
    mut provider: CryptoProvider,
) -> Result<Arc<ServerConfig>, TlsError> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_client_without_a_faster_curve_gets_p384() {
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, made.cert.pem() + &made.signing_key.serialize_pem()).unwrap();
        let settings = TlsSettings {
            certfile: file.path().to_str().unwrap().to_owned(),
            keyfile: None,
            keyfile_password: None,
            cafile: None,
            ciphers: None,
            allow_plain: false,
            verify_client: VerifyClient::None,
        };
        for (has_fast, chosen) in [(true, NamedGroup::X25519), (false, NamedGroup::secp384r1)] {
            let mut provider = howdah_tls::provider();
            (provider.kx_groups).retain(|it| has_fast || !FAST_GROUPS.contains(&it.name()));
            let client = rustls::ClientConfig::builder_with_provider(Arc::new(provider))
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_root_certificates(Pem::from(&settings.certfile).roots().unwrap())
                .with_no_client_auth();
            let client = tokio_rustls::TlsConnector::from(Arc::new(client));
            let (near, far) = tokio::io::duplex(1 << 16);
            let (connected, accepted) = tokio::join!(
                client.connect("localhost".try_into().unwrap(), near),
                Acceptor::load(&settings).unwrap().accept(far),
            );
            connected.unwrap();
            let group = accepted
                .unwrap()
                .get_ref()
                .1
                .negotiated_key_exchange_group();
            assert_eq!(group.unwrap().name(), chosen);
        }
    }
}
