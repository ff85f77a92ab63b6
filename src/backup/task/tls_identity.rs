//! Keys and certificates for backups that two members make together. Each member generates its own and publishes the certificate in its member
//! document. It trusts only the certificate that the other member has published.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use chrono::{DateTime, Datelike as _, Days, NaiveDate};
use howdah_config::backup::{Backup, Source};
use howdah_core::secret::Secret;
use howdah_member::task::{MemberView, ViewReceiver};
use howdah_peers::host_of;
use howdah_support::clock;
use howdah_view::backups::release::Release;
use howdah_view::backups::replica::{COMMON_NAME, Files, TlsIdentity};
use rcgen::string::Ia5String;
use rcgen::{CertificateParams, DnType, IsCa, KeyPair, SanType};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use crate::options::{PROGRAM, WorkDirectory};
use crate::pgbackrest::{abilities, place};

/// How long a certificate is valid. It is replaced much sooner, after [`RENEWAL_DAYS`], and allows for clocks that differ by a day.
const CERTIFICATE_VALIDITY: Days = Days::new(60);
const RENEWAL_DAYS: i64 = 20;

/// Keeps a key and a certificate ready for as long as replicas are to make backups.
pub(super) async fn keep(
    mut backup_config: watch::Receiver<Option<Arc<Backup>>>,
    mut view: ViewReceiver,
    tls_identity: watch::Sender<Option<Arc<TlsIdentity>>>,
) {
    let mut made_on = today();
    let mut made_for = None;
    let mut can = None;
    loop {
        let configured = backup_config.borrow_and_update().clone();
        let is_wanted = configured.is_some_and(|backup| backup.from == Source::Replica);
        let host = own_host(&*view.get_and_update());
        if is_wanted && can.is_none() {
            can = Some(has_server().await);
        }
        if !is_wanted || can == Some(false) {
            tls_identity.send_if_modified(|tls_identity| tls_identity.take().is_some());
            made_for = None;
            if backup_config.changed().await.is_err() {
                return;
            }
            // Check again, because another release of pgBackRest may have been installed.
            can = None;
            continue;
        }
        let is_old = is_due(made_on, today());
        // If the store does not provide the host, keep the previous one.
        if let Some(host) = host.or_else(|| made_for.clone())
            && (made_for.as_ref() != Some(&host) || is_old)
        {
            match make(&host, today()) {
                Ok(made) => tls_identity.send_replace(Some(Arc::new(made))),
                Err(error) => {
                    tracing::error!("no certificate for backups by replicas: {error}");
                    tls_identity.send_replace(None)
                }
            };
            (made_for, made_on) = (Some(host), today());
        }
        tokio::select! {
            changed = backup_config.changed() => if changed.is_err() { return },
            changed = view.changed() => if changed.is_err() { return },
        }
    }
}

async fn has_server() -> bool {
    match abilities::installed().await {
        Ok(Some(version)) if version < Release::WITH_SERVER => {
            tracing::warn!(
                "backups: PATRONI_BACKUP_FROM=replica needs {PROGRAM} 2.37 or later on every member, and this one has pgBackRest {version}: the leader takes the backups"
            );
            false
        }
        Ok(_) => true,
        Err(error) => {
            tracing::warn!("backups: this member cannot take part in backups by replicas: {error}");
            false
        }
    }
}

/// The host by which other members reach PostgreSQL here.
fn own_host(view: &dyn MemberView) -> Option<String> {
    let cluster = view.last_cluster()?;
    host_of(cluster.members.get(view.name())?.conn_url.as_ref()?)
}

fn today() -> NaiveDate {
    let now = DateTime::from_timestamp_millis(clock::wall().0);
    now.unwrap_or_default().date_naive()
}

/// Whether a certificate must be replaced. It is judged by its dates, because the clock may have been wrong when it was made.
fn is_due(made_on: NaiveDate, today: NaiveDate) -> bool {
    !(0..RENEWAL_DAYS).contains(&(today - made_on).num_days())
}

fn make(host: &str, today: NaiveDate) -> Result<TlsIdentity, rcgen::Error> {
    let mut wanted = CertificateParams::default();
    // Use a DNS name even for an IP address. pgBackRest also compares an address as a name, and earlier releases compare it in no other way.
    wanted.subject_alt_names = vec![SanType::DnsName(Ia5String::try_from(host)?)];
    wanted
        .distinguished_name
        .push(DnType::CommonName, COMMON_NAME);
    // The certificate cannot be used to sign others.
    wanted.is_ca = IsCa::ExplicitNoCa;
    let at = |day: NaiveDate| {
        let number = |number: u32| u8::try_from(number).unwrap_or(1);
        rcgen::date_time_ymd(day.year(), number(day.month()), number(day.day()))
    };
    wanted.not_before = at(today - Days::new(1));
    wanted.not_after = at(today + CERTIFICATE_VALIDITY);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = wanted.self_signed(&key)?;
    Ok(TlsIdentity {
        host: host.to_owned(),
        certificate: certificate.pem(),
        key: Secret::new(key.serialize_pem()),
    })
}

/// Writes this member's key and certificate and the other member's certificate to files, for one backup. The files do not change until it is over.
///
/// # Errors
/// Fails if a file cannot be written.
pub(super) async fn write_tls_files(
    tls_identity: &Arc<TlsIdentity>,
    trusted: &str,
    data_dir: &Path,
) -> io::Result<Files> {
    let dir = WorkDirectory::of(data_dir).tls_identity();
    let (tls_identity, other) = (Arc::clone(tls_identity), trusted.to_owned());
    let writing = spawn_blocking(move || {
        let files = Files::within(&dir);
        place(&files.certificate, &tls_identity.certificate)?;
        place(&files.key, tls_identity.key.expose())?;
        place(&files.trusted, &other)?;
        Ok(files)
    });
    writing.await.map_err(io::Error::other)?
}

/// Removes the files that [`write_tls_files`] wrote.
///
/// # Errors
/// Fails if their directory exists and cannot be removed.
pub(super) fn forget(data_dir: &Path) -> io::Result<()> {
    let directory = WorkDirectory::of(data_dir).tls_identity();
    howdah_postgres::wal::if_present(fs::remove_dir_all(directory)).map(drop)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_certificate_from_a_wrong_clock_is_replaced() {
        let today = today();
        assert!(!is_due(today - Days::new(19), today));
        assert!(is_due(today - Days::new(20), today) && is_due(today + Days::new(2), today));
    }

    #[tokio::test]
    async fn a_key_is_for_its_owner_alone() {
        let dir = tempfile::tempdir().unwrap();
        let day = NaiveDate::from_ymd_opt(2027, 12, 31).unwrap();
        let [own, other] = ["10.0.0.1", "pg_b"].map(|host| Arc::new(make(host, day).unwrap()));
        let data_dir = dir.path().join("data");
        let files = write_tls_files(&own, &other.certificate, &data_dir)
            .await
            .unwrap();
        let mode = fs::metadata(&files.key).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let read = |path| fs::read_to_string(path).unwrap();
        assert!(read(files.key).contains("PRIVATE KEY"));
        assert_eq!(read(files.trusted), other.certificate);
        assert_ne!(read(files.certificate), other.certificate);
    }
}
