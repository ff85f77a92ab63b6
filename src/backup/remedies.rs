//! What to do about pgBackRest's common errors, in terms of Howdah's settings.

/// Words of an error, with its remedy. The first row that matches counts.
const REMEDIES: [(&[&str], &str); 9] = [
    (
        &["certificate has expired"],
        "Renew the certificate of the repository's server",
    ),
    (
        &["unable to verify certificate"],
        "Mount the certificate of that server's authority on every member, and name it in PATRONI_BACKUP_CAFILE",
    ),
    (
        &["unable to find hostname"],
        "Use a name that the server's certificate has, as in PATRONI_BACKUP_S3_ENDPOINT",
    ),
    (
        &[
            "expected protocol 'https'",
            "wrong version number",
            "packet length too long",
        ],
        "This pgBackRest needs TLS, so give PATRONI_BACKUP_S3_ENDPOINT the server's https port",
    ),
    (
        &["NoSuchBucket"],
        "Create the bucket, or correct PATRONI_BACKUP_REPOSITORY",
    ),
    (
        &["failed with 403", "failed with 401"],
        "Check the repository's keys and region, and that the keys may list, read, write and delete",
    ),
    (
        &[
            "unable to get address",
            "unable to connect to",
            "timeout connecting",
        ],
        "Check the repository's address, and that every member reaches it",
    ),
    (
        &["No space left on device"],
        "Free some space, or lower PATRONI_BACKUP_KEEP",
    ),
    (
        &["Permission denied"],
        "Give that path to the user that runs the member, which is 999 in the image",
    ),
];

/// The remedy for this error, as a sentence without its full stop.
#[must_use]
pub fn of(error: &str) -> Option<&'static str> {
    let mut rows = REMEDIES.iter();
    rows.find(|(signs, _)| signs.iter().any(|it| error.contains(it)))
        .map(|it| it.1)
}
