//! What to do about pgBackRest's common errors, in terms of Howdah's settings.

use howdah_support::remedies::{Table, find, joined};

const REMEDIES: &Table = &[
    (
        &["is it mounted?"],
        "Otherwise mount it on every member, or put its files back",
    ),
    (
        &["DbConnectError"],
        "pgBackRest logs in to PostgreSQL as the superuser over the Unix socket, so keep a `local` rule for that in postgresql.pg_hba",
    ),
    (
        &["is in PGDATA"],
        "Replace that link with the file itself. If it is in pg_tblspc, move the tables to a tablespace outside the data directory, and drop this one",
    ),
    (
        &["unable to create symlink"],
        "If that file system has no symbolic links, set PGBACKREST_REPO1_TYPE=cifs on every member",
    ),
    (
        &["was not archived before"],
        "The archive is behind, and a backup is complete only with its WAL. If WAL arrives too slowly, set PGBACKREST_ARCHIVE_ASYNC=y and \
         PGBACKREST_PROCESS_MAX=4 on every member, or wait longer with PGBACKREST_ARCHIVE_TIMEOUT=600. If none arrives, PostgreSQL's log says why",
    ),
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
    (
        &["archive.info cannot be opened", "archive.info is missing"],
        "Files have been deleted from the repository. Put them back, or set a new PATRONI_BACKUP_STANZA on every member, and let no other job or \
         lifecycle rule delete files there",
    ),
];

/// The remedy for this error, as a sentence without its full stop.
#[must_use]
pub fn of(error: &str) -> Option<&'static str> {
    find(REMEDIES, error)
}

/// The error, followed by its remedy if one is known.
#[must_use]
pub fn added_to(error: &str) -> String {
    joined(error, of(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_login_is_not_blamed_on_the_repository() {
        let login = "unable to check pg1: [DbConnectError] unable to connect to 'dbname='postgres' port=5432': FATAL: no pg_hba.conf entry";
        assert!(of(login).unwrap().contains("`local` rule"));
        assert!(
            of("unable to connect to 's3:443'")
                .unwrap()
                .contains("repository's address")
        );
    }
}
