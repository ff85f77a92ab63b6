//! Issues and renews the certificates of the production mode.
//!
//! The authority's key follows from the cluster's secret, so every member can issue its own certificates and none has to be distributed. Keys are on
//! the curve P-256, which every driver accepts. With Ed25519, libpq could not bind a SCRAM login to the certificate.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::Context as _;
use howdah_core::mutex::lock;
use howdah_support::{causes, clock, private_directory, remedies};
use howdah_tls::legacy::certified_key;
use howdah_tls::pem::Pem;
use p256::ecdsa::signature::Signer as _;
use p256::ecdsa::{Signature, SigningKey};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SignatureAlgorithm,
};
use rustix::fs::{FlockOperation, MemfdFlags, flock, memfd_create};
use rustix::process::{Signal, getpid, kill_process};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use sha2::{Digest as _, Sha256};

use crate::cluster_secret::{ClusterSecret, KeyUse};
use crate::production::{OwnCertificate, TlsFile};
use crate::{Config, Production};

/// The common names of the client certificates.
pub const MEMBER_NAME: &str = "howdah-member";
pub const POOLER_NAME: &str = "howdah-pooler";

const DAY: Duration = Duration::from_secs(24 * 3600);
/// Certificates are renewed at the start of each period of this length.
const RENEWAL_PERIOD: Duration = DAY.saturating_mul(30);
/// How long a certificate is valid from the start of its period.
const VALIDITY: Duration = DAY.saturating_mul(90);
/// How often the files are checked. The user's own certificate can be renewed at any time.
const CHECK_INTERVAL: Duration = clock::BEAT.saturating_mul(8);

/// The file that holds the [`Generation`] of the others. It is written last.
const GENERATION_FILE: &str = "edition";
const FILES: [TlsFile; 6] = [
    TlsFile::Authorities,
    TlsFile::ServerAuthorities,
    TlsFile::Server,
    TlsFile::Api,
    TlsFile::Member,
    TlsFile::Pooler,
];

/// Identifies what the files were made from: the renewal period and the user's own files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Generation(String);

struct Authority {
    certificate: String,
    issuer: Issuer<'static, AuthorityKey>,
}

/// A key whose signatures have no random part (RFC 6979), so that every member makes the same certificate for the authority.
struct AuthorityKey {
    private: SigningKey,
    public: Vec<u8>,
}

impl PublicKeyData for AuthorityKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

impl rcgen::SigningKey for AuthorityKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signature: Signature =
            (self.private.try_sign(message)).map_err(|_| rcgen::Error::RemoteKeyError)?;
        Ok(signature.to_der().as_bytes().to_vec())
    }
}

impl Authority {
    fn of(secret: &ClusterSecret) -> anyhow::Result<Authority> {
        let private = SigningKey::from_slice(&secret.key(KeyUse::Authority)).ok();
        let private = private
            .context("no key follows from this secret; make another with `howdah secret`")?;
        let public = private
            .verifying_key()
            .to_sec1_point(false)
            .as_bytes()
            .to_vec();
        let digest = Sha256::digest(&public);
        let key = AuthorityKey { private, public };
        // Verifiers look an authority up by its name, and there are two during a rotation.
        let id = hex::encode(&digest[..4]);
        let mut wanted = CertificateParams::default();
        wanted.distinguished_name = named(&format!("Howdah cluster {id}"));
        // The default serial number is taken. Earlier releases have given it to certificates with this name and key, and with other signatures.
        wanted.serial_number = Some(digest[16..].to_vec().into());
        wanted.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        wanted.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        wanted.not_before = rcgen::date_time_ymd(2020, 1, 1);
        wanted.not_after = rcgen::date_time_ymd(2120, 1, 1);
        Ok(Authority {
            certificate: wanted.self_signed(&key)?.pem(),
            issuer: Issuer::new(wanted, key),
        })
    }

    /// Returns a new certificate and its key. It is for a server if it has `hosts`, and otherwise for a client. `start` counts from 1970.
    fn issue(&self, name: &str, hosts: Vec<String>, start: Duration) -> anyhow::Result<String> {
        let purpose = match hosts.is_empty() {
            true => ExtendedKeyUsagePurpose::ClientAuth,
            false => ExtendedKeyUsagePurpose::ServerAuth,
        };
        let mut wanted = CertificateParams::new(hosts)?;
        wanted.distinguished_name = named(name);
        wanted.is_ca = IsCa::ExplicitNoCa;
        wanted.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        wanted.extended_key_usages = vec![purpose];
        wanted.use_authority_key_identifier_extension = true;
        let start = rcgen::date_time_ymd(1970, 1, 1) + start;
        // Another host's clock may be behind.
        (wanted.not_before, wanted.not_after) = (start - DAY, start + VALIDITY);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        Ok(wanted.signed_by(&key, &self.issuer)?.pem() + &key.serialize_pem())
    }
}

fn named(common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    name
}

/// The contents of the user's own files.
struct OwnFiles {
    /// The certificate and its key.
    identity: String,
    authorities: String,
}

impl OwnFiles {
    /// Fails unless the key belongs to the certificate, so that a renewal that is only half written is not used.
    fn read(own: &OwnCertificate) -> anyhow::Result<OwnFiles> {
        let read = |path: &Path| {
            fs::read_to_string(path).map_err(|error| {
                let is_denied = error.kind() == std::io::ErrorKind::PermissionDenied;
                let said = format!("read {}: {error}", path.display());
                anyhow::anyhow!(remedies::joined(
                    &said,
                    is_denied.then_some(remedies::KEY_FILE)
                ))
            })
        };
        let mut identity = read(&own.certfile)?;
        if own.keyfile != own.certfile {
            identity = format!("{identity}\n{}", read(&own.keyfile)?);
        }
        let check = || -> anyhow::Result<_> {
            let chain =
                CertificateDer::pem_slice_iter(identity.as_bytes()).collect::<Result<_, _>>()?;
            let key = PrivateKeyDer::from_pem_slice(identity.as_bytes())?;
            Ok(certified_key(chain, key, &howdah_tls::provider())?)
        };
        check().with_context(|| {
            let (certfile, keyfile) = (own.certfile.display(), own.keyfile.display());
            format!("{certfile} and {keyfile} are not a certificate and its unencrypted key")
        })?;
        Pem::from(&own.cafile).certificates()?;
        let authorities = read(&own.cafile)?;
        Ok(OwnFiles {
            identity,
            authorities,
        })
    }
}

/// Writes the files that the configuration names, unless they are up to date.
///
/// # Errors
/// Fails if the files cannot be written, or if the user's own certificate cannot be used. The files of an earlier call remain usable.
pub fn provide(production: &Production) -> anyhow::Result<Generation> {
    provide_at(production, since_1970()).context("provide the cluster's certificates")
}

/// Like [`provide`], for a command that may run on any machine. The files exist only in this process, so no key stays behind however it ends.
///
/// # Errors
/// Fails if the files cannot be made, or if the user's own certificate cannot be used.
pub fn provide_in_memory(config: &mut Config) -> anyhow::Result<()> {
    /// The files that take the place of each directory. They stay open, because their paths outlive `config`.
    static OPEN: Mutex<BTreeMap<PathBuf, Vec<(TlsFile, File)>>> = Mutex::new(BTreeMap::new());

    let Some(production) = &mut config.production else {
        return Ok(());
    };
    let mut open = lock(&OPEN);
    let files = open.entry(production.directory.clone()).or_default();
    if files.is_empty() {
        let own = production.own_certificate.as_ref();
        let own = own.map(OwnFiles::read).transpose()?;
        let in_memory = |(file, text): (TlsFile, String)| {
            let mut opened = File::from(memfd_create("certificate", MemfdFlags::CLOEXEC)?);
            opened.write_all(text.as_bytes()).map(|()| (file, opened))
        };
        let texts = contents(production, own.as_ref(), start_of_period(since_1970()))?;
        let made = texts.into_iter().map(in_memory).collect::<io::Result<_>>();
        *files = made.context("provide the cluster's certificates")?;
    }
    let mut used = [
        &mut config.ctl.cacert,
        &mut config.ctl.certfile,
        &mut config.restapi.certfile,
        &mut config.restapi.cafile,
    ];
    for (file, opened) in files {
        let new = PathBuf::from(format!("/proc/self/fd/{}", opened.as_raw_fd()));
        let old = Some(production.path(*file));
        for path in used.iter_mut().filter(|path| ***path == old) {
            **path = Some(new.clone());
        }
        production.in_memory.insert(*file, new);
    }
    Ok(())
}

fn since_1970() -> Duration {
    Duration::from_millis(u64::try_from(clock::wall().0).unwrap_or_default())
}

/// A certificate's dates depend only on this. So whatever the clock said, it is valid for as long as its generation is the current one.
fn start_of_period(now: Duration) -> Duration {
    Duration::from_secs(now.as_secs() - now.as_secs() % RENEWAL_PERIOD.as_secs())
}

fn provide_at(production: &Production, now: Duration) -> anyhow::Result<Generation> {
    let own = production.own_certificate.as_ref();
    let own = own.map(OwnFiles::read).transpose()?;
    let start = start_of_period(now);
    let mut generation = start.as_secs().to_string();
    if let Some(own) = &own {
        let digest = Sha256::new()
            .chain_update(&own.identity)
            .chain_update(&own.authorities);
        generation = format!("{generation} {}", hex::encode(digest.finalize()));
    }
    let directory = &production.directory;
    private_directory::create(directory)
        .with_context(|| format!("create {}", directory.display()))?;
    let generation_file = directory.join(GENERATION_FILE);
    let is_current = || {
        let is_whole = FILES.iter().all(|file| production.path(*file).exists());
        is_whole && fs::read_to_string(&generation_file).is_ok_and(|found| found == generation)
    };
    if is_current() {
        return Ok(Generation(generation));
    }
    // The agent and the router start together. If both issued, one could read a certificate of its own and then the other's key.
    let turn = File::open(directory)?;
    rustix::io::retry_on_intr(|| flock(&turn, FlockOperation::LockExclusive))?;
    if is_current() {
        return Ok(Generation(generation));
    }
    for (file, text) in contents(production, own.as_ref(), start)? {
        replace(directory, &production.path(file), &text)?;
    }
    replace(directory, &generation_file, &generation)?;
    Ok(Generation(generation))
}

fn contents(
    production: &Production,
    own: Option<&OwnFiles>,
    start: Duration,
) -> anyhow::Result<Vec<(TlsFile, String)>> {
    let authority = Authority::of(&production.secret)?;
    let mut authorities = authority.certificate.clone();
    if let Some(other) = &production.other_secret {
        authorities.push_str(&Authority::of(other)?.certificate);
    }
    let hosts = production.server_names.iter().cloned().collect();
    let server = authority.issue("Howdah server", hosts, start)?;
    let with_text = |file| {
        let text = match (file, own) {
            (TlsFile::ServerAuthorities, Some(own)) => format!("{authorities}{}", own.authorities),
            (TlsFile::Server, Some(own)) => own.identity.clone(),
            (TlsFile::Authorities | TlsFile::ServerAuthorities, _) => authorities.clone(),
            (TlsFile::Server | TlsFile::Api, _) => server.clone(),
            (TlsFile::Member, _) => authority.issue(MEMBER_NAME, Vec::new(), start)?,
            (TlsFile::Pooler, _) => authority.issue(POOLER_NAME, Vec::new(), start)?,
        };
        Ok((file, text))
    };
    FILES.into_iter().map(with_text).collect()
}

/// Keeps the files up to date. After each renewal this process gets a SIGHUP, which makes it reload PostgreSQL or the pooler. Never returns.
pub async fn keep(production: Production, mut generation: Generation) {
    let mut last_problem = None;
    loop {
        tokio::time::sleep_until(clock::beat(CHECK_INTERVAL)).await;
        let production = production.clone();
        let provided = tokio::task::spawn_blocking(move || provide(&production)).await;
        match provided.unwrap_or_else(|error| Err(error.into())) {
            Ok(provided) => {
                last_problem = None;
                if std::mem::replace(&mut generation, provided) != generation {
                    tracing::info!("the certificates are renewed");
                    if let Err(error) = kill_process(getpid(), Signal::HUP) {
                        tracing::error!("the renewed certificates are not loaded: {error}");
                    }
                }
            }
            Err(error) => {
                let problem = causes::line(&error);
                if last_problem.replace(problem.clone()).as_ref() != Some(&problem) {
                    tracing::error!("the certificates are not renewed: {problem}");
                }
            }
        }
    }
}

/// Replaces a file at once, even while another process does the same.
fn replace(directory: &Path, path: &Path, text: &str) -> anyhow::Result<()> {
    let written = || -> io::Result<_> {
        let draft = tempfile::NamedTempFile::new_in(directory)?;
        howdah_support::durable::replace(path, draft.path(), 0o600, text.as_bytes())
    };
    written().with_context(|| format!("write {}", path.display()))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use howdah_tls::self_signed::server_verifier;
    use rustls::pki_types::{ServerName, UnixTime};

    use super::*;

    const TODAY: Duration = DAY.saturating_mul(20_000);

    fn secret() -> ClusterSecret {
        ClusterSecret::generate().parse().unwrap()
    }

    fn member(place: &Path, secret: &ClusterSecret, other: Option<&ClusterSecret>) -> Production {
        let production = Production {
            needs_ipv6: false,
            members: vec!["db1".to_owned()],
            own_host: None,
            secret: secret.clone(),
            other_secret: other.cloned(),
            server_names: ["db1", "10.0.0.2"].map(str::to_owned).into(),
            own_certificate: None,
            directory: place.join(&ClusterSecret::generate()[..8]),
            in_memory: BTreeMap::new(),
            has_sample_file: false,
            system_user: "postgres".to_owned(),
        };
        provide_at(&production, TODAY).unwrap();
        production
    }

    fn trusts(client: &Production, server: &Production, host: &'static str, at: Duration) -> bool {
        let roots = Pem::from(client.path(TlsFile::ServerAuthorities))
            .roots()
            .unwrap();
        let verifier = server_verifier(roots, Arc::new(howdah_tls::provider())).unwrap();
        let shown = Pem::from(server.path(TlsFile::Server))
            .certificates()
            .unwrap();
        let (name, at) = (
            ServerName::try_from(host).unwrap(),
            UnixTime::since_unix_epoch(at),
        );
        verifier
            .verify_server_cert(&shown[0], &[], &name, &[], at)
            .is_ok()
    }

    /// Members verify each other's signatures every second, which takes many times longer with P-384.
    #[test]
    fn a_members_key_is_on_the_authoritys_curve() {
        let place = tempfile::tempdir().unwrap();
        let production = member(place.path(), &secret(), None);
        let key = Pem::from(production.path(TlsFile::Server)).key(None);
        let key = KeyPair::try_from(&key.unwrap()).unwrap();
        assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    }

    #[test]
    fn processes_that_start_together_use_the_same_key() {
        let place = tempfile::tempdir().unwrap();
        let production = member(place.path(), &secret(), None);
        fs::remove_file(production.directory.join(GENERATION_FILE)).unwrap();
        let start = || {
            provide_at(&production, TODAY).unwrap();
            fs::read_to_string(production.path(TlsFile::Api)).unwrap()
        };
        let read = std::thread::scope(|scope| {
            [(); 8]
                .map(|()| scope.spawn(start))
                .map(|it| it.join().unwrap())
        });
        assert!(read.iter().all(|it| *it == read[0]));
    }

    #[test]
    fn members_trust_each_other_in_each_round_of_a_rotation() {
        let (place, old, new) = (tempfile::tempdir().unwrap(), secret(), secret());
        let rounds = [
            (&old, None),
            (&old, Some(&new)),
            (&new, Some(&old)),
            (&new, None),
        ];
        let rounds = rounds.map(|(secret, other)| member(place.path(), secret, other));
        for pair in rounds.windows(2) {
            assert!(trusts(&pair[0], &pair[1], "db1", TODAY));
            assert!(trusts(&pair[1], &pair[0], "10.0.0.2", TODAY));
        }
        assert!(!trusts(&rounds[3], &rounds[0], "db1", TODAY));
        assert!(!trusts(&rounds[0], &rounds[0], "db9", TODAY));
    }

    #[test]
    fn a_certificate_is_renewed_long_before_it_expires() {
        let place = tempfile::tempdir().unwrap();
        let member = member(place.path(), &secret(), None);
        let (first, expired) = (provide_at(&member, TODAY).unwrap(), TODAY + VALIDITY + DAY);
        assert!(!trusts(&member, &member, "db1", expired));
        assert_ne!(provide_at(&member, TODAY + RENEWAL_PERIOD).unwrap(), first);
        assert!(trusts(&member, &member, "db1", expired));
    }

    #[test]
    fn a_certificate_from_a_wrong_clock_is_valid_or_renewed_once_the_clock_is_right() {
        let place = tempfile::tempdir().unwrap();
        for days in [19_000, 19_985, 20_005, 20_015, 21_000] {
            let member = member(place.path(), &secret(), None);
            fs::remove_dir_all(&member.directory).unwrap();
            provide_at(&member, DAY * days).unwrap();
            provide_at(&member, TODAY).unwrap();
            assert!(trusts(&member, &member, "db1", TODAY), "{days}");
        }
    }

    #[test]
    fn all_members_have_the_same_certificate_of_the_authority() {
        let (place, secret) = (tempfile::tempdir().unwrap(), secret());
        let members = [(); 2].map(|()| member(place.path(), &secret, None));
        let [one, other] = members.map(|it| fs::read(it.path(TlsFile::Authorities)).unwrap());
        assert_eq!(one, other);
    }

    #[test]
    fn the_users_certificate_is_taken_only_with_its_key() {
        let place = tempfile::tempdir().unwrap();
        let mut member = member(place.path(), &secret(), None);
        let [certfile, keyfile] = ["own.crt", "own.key"].map(|name| place.path().join(name));
        let made = || rcgen::generate_simple_self_signed(["own".to_owned()]).unwrap();
        let (first, second) = (made(), made());
        fs::write(&certfile, first.cert.pem()).unwrap();
        fs::write(&keyfile, first.signing_key.serialize_pem()).unwrap();
        member.own_certificate = Some(OwnCertificate {
            certfile: certfile.clone(),
            keyfile: keyfile.clone(),
            cafile: certfile.clone(),
        });
        let shown = || fs::read_to_string(member.path(TlsFile::Server)).unwrap();
        let before = provide_at(&member, TODAY).unwrap();
        fs::write(&certfile, second.cert.pem()).unwrap();
        assert!(provide_at(&member, TODAY).is_err());
        assert!(shown().contains(&first.cert.pem()));
        fs::write(&keyfile, second.signing_key.serialize_pem()).unwrap();
        assert_ne!(provide_at(&member, TODAY).unwrap(), before);
        assert!(shown().contains(&second.cert.pem()));
        let of_members = fs::read_to_string(member.path(TlsFile::Authorities)).unwrap();
        assert!(!of_members.contains(&second.cert.pem()));
    }
}
