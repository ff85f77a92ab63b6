//! Builds the REST client's TLS configuration from the `ctl` settings: which servers to trust, and which certificate to present.

use howdah_tls::client::{self, Identity, Trust};
use howdah_tls::pem::{Pem, TlsError};
use rustls::ClientConfig;

use super::{ClientSettings, Verify};

pub fn client_config(settings: &ClientSettings) -> Result<ClientConfig, TlsError> {
    let authorities = || match &settings.cacert {
        None => Trust::System,
        Some(file) => Trust::Authorities(Pem::from(file)),
    };
    let trust = match settings.verify {
        Verify::Nothing => Trust::Anybody,
        Verify::Full => authorities(),
        Verify::Chain => Trust::AnyName(Box::new(authorities())),
    };
    let identity = Identity::of_files(
        settings.certfile.as_ref(),
        settings.keyfile.as_ref(),
        settings.keyfile_password.clone(),
    );
    client::config(&trust, identity.as_ref())
}
