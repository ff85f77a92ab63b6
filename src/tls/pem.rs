//! Reads certificates and private keys, including encrypted ones, from PEM files, and detects when those files change.

use std::borrow::Cow;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

/// A certificate or key that cannot be used.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{file}: {detail}")]
pub struct TlsError {
    /// The file, or the setting.
    pub file: String,
    /// What is wrong with it, and what to do.
    pub detail: String,
}

/// The size and ctime of some files. The ctime changes with a file's contents and with its permissions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fingerprint(Vec<Option<(u64, i64, i64)>>);

impl Fingerprint {
    pub fn take<'a, P: AsRef<Path> + 'a>(files: impl IntoIterator<Item = &'a P>) -> Fingerprint {
        let look = |file: &P| {
            let metadata = fs::metadata(file).ok()?;
            Some((metadata.len(), metadata.ctime(), metadata.ctime_nsec()))
        };
        Fingerprint(files.into_iter().map(look).collect())
    }
}

impl TlsError {
    pub fn of(file: impl Into<String>, detail: impl ToString) -> TlsError {
        TlsError {
            file: file.into(),
            detail: detail.to_string(),
        }
    }
}

/// PEM data, in a file or embedded in a configuration. It does not implement `Debug`, because it may be a key.
#[derive(Clone)]
pub enum Pem {
    File(PathBuf),
    Text(Vec<u8>),
}

impl<P: AsRef<Path>> From<P> for Pem {
    fn from(path: P) -> Pem {
        Pem::File(path.as_ref().to_owned())
    }
}

impl Pem {
    pub fn file(&self) -> Option<&PathBuf> {
        match self {
            Pem::File(path) => Some(path),
            Pem::Text(_) => None,
        }
    }

    /// Returns the name of this source for messages.
    pub fn name(&self) -> String {
        self.file().map_or_else(
            || "the data in the configuration".to_owned(),
            |path| path.display().to_string(),
        )
    }

    fn fail(&self, detail: impl ToString) -> TlsError {
        TlsError::of(self.name(), detail)
    }

    fn read(&self) -> Result<Cow<'_, [u8]>, TlsError> {
        match self {
            Pem::File(path) => fs::read(path)
                .map(Cow::Owned)
                .map_err(|error| self.fail(error)),
            Pem::Text(text) => Ok(Cow::Borrowed(text)),
        }
    }

    /// Returns all objects of one kind. There may be none.
    fn all<T: PemObject>(&self) -> Result<Vec<T>, TlsError> {
        T::pem_slice_iter(&self.read()?)
            .collect::<Result<_, _>>()
            .map_err(|error| self.fail(error))
    }

    /// Returns all certificates, and fails if there is none.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let found = self.all()?;
        if found.is_empty() {
            return Err(self.fail("no certificate in it"));
        }
        Ok(found)
    }

    /// Every list of revoked certificates.
    pub fn revocations(&self) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
        self.all()
    }

    /// The first private key.
    pub fn key(&self, password: Option<&str>) -> Result<PrivateKeyDer<'static>, TlsError> {
        let text = self.read()?;
        let text = str::from_utf8(&text).map_err(|error| self.fail(error))?;
        if let Some(encrypted) = encrypted_key(text) {
            let Some(password) = password else {
                return Err(self.fail(
                    "the private key is encrypted; its password is needed (keyfile_password, key_password of a store, or sslpassword)",
                ));
            };
            return encrypted
                .and_then(|der| decrypted(&der, password))
                .map_err(|detail| self.fail(detail));
        }
        PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| {
            self.fail(if text.contains("Proc-Type: 4,ENCRYPTED") {
                "the private key is encrypted in OpenSSL's old format; convert it with openssl pkcs8 -topk8".to_owned()
            } else {
                format!("no usable private key: {error}")
            })
        })
    }

    /// The certificates of authorities.
    pub fn roots(&self) -> Result<RootCertStore, TlsError> {
        let mut roots = RootCertStore::empty();
        let (added, _) = roots.add_parsable_certificates(self.certificates()?);
        if added == 0 {
            return Err(self.fail("no usable CA certificate in it"));
        }
        Ok(roots)
    }
}

/// Decodes the first encrypted key in PEM text (PKCS #8, RFC 5958). Returns `None` if there is none.
fn encrypted_key(text: &str) -> Option<Result<Vec<u8>, String>> {
    use base64::Engine as _;
    let (_, rest) = text.split_once("-----BEGIN ENCRYPTED PRIVATE KEY-----")?;
    let Some((body, _)) = rest.split_once("-----END ENCRYPTED PRIVATE KEY-----") else {
        return Some(Err("the encrypted private key is truncated".to_owned()));
    };
    let body: String = body.split_whitespace().collect();
    let der = base64::engine::general_purpose::STANDARD.decode(body);
    Some(der.map_err(|error| format!("the encrypted private key is not base64: {error}")))
}

fn decrypted(der: &[u8], password: &str) -> Result<PrivateKeyDer<'static>, String> {
    let key = pkcs8::EncryptedPrivateKeyInfoRef::try_from(der)
        .map_err(|error| format!("the encrypted private key is damaged: {error}"))?;
    let plain = key.decrypt(password).map_err(|error| match error {
        // A wrong password shows as bad padding or, occasionally, as invalid ASN.1.
        pkcs8::Error::EncryptedPrivateKey(
            pkcs8::pkcs5::Error::DecryptFailed | pkcs8::pkcs5::Error::EncryptFailed,
        )
        | pkcs8::Error::Asn1(_) => {
            "the private key cannot be decrypted: the password (keyfile_password, key_password of a store, or sslpassword) is wrong".to_owned()
        }
        other => format!(
            "the private key cannot be decrypted ({other}); openssl pkcs8 -topk8 -v2 aes-256-cbc makes one that can"
        ),
    })?;
    Ok(PrivateKeyDer::Pkcs8(plain.as_bytes().to_vec().into()))
}
