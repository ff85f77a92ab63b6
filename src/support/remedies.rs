//! What to do about the common errors of PostgreSQL and PgBouncer, in terms of Howdah's settings.

/// Words of an error, with its remedy as a sentence without its full stop. The first row that matches counts.
pub type Table = [(&'static [&'static str], &'static str)];

/// What to do about a role with an MD5 password.
pub const MD5_PASSWORD: &str = "A rule with scram-sha-256 refuses such a role, and so does the production mode's pooler. Set the password again, with \
    psql's `\\password` or `ALTER ROLE … PASSWORD`, while password_encryption is scram-sha-256";

/// What to do about a private key that this user may not read, or that PostgreSQL finds too open.
pub const KEY_FILE: &str = "Give the key to the member's user, which is 999 in the image, with mode 600 (chown 999 FILE). A key that is owned by root \
    needs that user's group and mode 640";

const REMEDIES: &Table = &[
    (&["private key file"], KEY_FILE),
    (
        &["could not access file"],
        "If that is a preloaded library, build an image that has it (docs/postgres-image.md), or take it out of shared_preload_libraries",
    ),
    (
        &[
            "could not locate a valid checkpoint record",
            "could not locate required checkpoint record",
        ],
        "WAL is missing or damaged. If another member leads, run `patronictl reinit` for this one, and otherwise restore a backup. Without one, copy \
         the volume before you try pg_resetwal, which can lose or damage data",
    ),
    (
        &["no pg_hba.conf entry for replication"],
        "Add a rule such as `host replication replicator ADDRESS scram-sha-256` to postgresql.pg_hba, or else to the leader's pg_hba.conf. The \
         database `all` does not cover replication",
    ),
    (&["user has MD5 secret"], MD5_PASSWORD),
    (
        &["pooler error: not allowed"],
        "To let a role read the console's statistics, set PATRONI_POOLER_PARAMETERS={stats_users: NAME}. For commands, use the console's socket",
    ),
    (
        &["pooler error: no such user"],
        "Check that the role exists, and has LOGIN and a password that has not expired",
    ),
    (
        &["pooler error: query_wait_timeout"],
        "If a primary was serving, the pool was full. Look for long or idle transactions in pg_stat_activity, or raise PATRONI_POOLER_SIZE",
    ),
    (
        &["no more connections allowed (max_client_conn)"],
        "Look for an application that leaks connections, or raise PATRONI_POOLER_MAX_CONNECTIONS",
    ),
];

#[must_use]
pub fn find(table: &Table, error: &str) -> Option<&'static str> {
    let mut rows = table.iter();
    rows.find(|(signs, _)| signs.iter().any(|it| error.contains(it)))
        .map(|it| it.1)
}

/// The error, followed by its remedy if one is known.
#[must_use]
pub fn added_to(error: &str) -> String {
    joined(error, find(REMEDIES, error))
}

#[must_use]
pub fn joined(error: &str, remedy: Option<&str>) -> String {
    match remedy {
        Some(remedy) => format!("{}. {remedy}", error.trim_end().trim_end_matches('.')),
        None => error.to_owned(),
    }
}
