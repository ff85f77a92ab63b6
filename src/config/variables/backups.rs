//! The variables for backups, restores and imports.

use super::DefaultValue::{Computed, Is};
use super::Kind::{Amount, Boolean, Choice, Integer, List, Text};
use super::{NONE, Rows};

pub(super) fn add(rows: &mut Rows) {
    rows.section(
        "backup",
        &[
            (
                "repository",
                Text,
                NONE,
                "Turns on backups and WAL archiving to this location: a directory shared by all members, `s3://bucket/path`, `azure://container/path` or `gs://bucket/path`.",
            ),
            (
                "stanza",
                Text,
                Computed("`scope`"),
                "The cluster's name in the repository.",
            ),
            (
                "schedule",
                Text,
                Is("0 1 * * *"),
                "Backup schedule, as a five-field cron expression in the container's time zone; `off`: on request only.",
            ),
            (
                "full_schedule",
                Text,
                Is("0 0 * * 0"),
                "Cron schedule for full backups. The first scheduled backup at or after each of these times is full, and the others are incremental. With `off`, only the very first backup is full.",
            ),
            (
                "keep",
                Integer,
                Is("2"),
                "Minimum number of full backups to keep, with the backups that depend on them.",
            ),
            (
                "keep_days",
                Integer,
                Is("7"),
                "Point-in-time recovery window, in days.",
            ),
            (
                "replica_wal",
                Amount("MB"),
                Is("10240"),
                "A new replica starts from the latest backup only if the WAL to replay is no larger than this, and no larger than the database. Otherwise it clones the leader. With 0, or in the synchronous modes, a new replica always clones the leader.",
            ),
            ("restore_if_lost", Boolean, Is("false"), "Restores the newest state from the repository if no member has data and the store has no cluster. Meant to stay set."),
(
                "trial_schedule",
                Text,
                Is("off"),
                "Cron schedule for verifying the latest backup with a trial restore on one member. Needs free space of twice the database's size.",
            ),
            (
                "from",
                Choice(&["leader", "replica"]),
                Is("leader"),
                "Which member reads, compresses and uploads a backup. `replica` uses a streaming replica and falls back to the leader.",
            ),
            (
                "port",
                Integer,
                Is("8432"),
                "Port that the leader opens for a replica while that replica takes a backup.",
            ),
            (
                "passphrase",
                Text,
                NONE,
                "Passphrase that encrypts the repository. Nothing can be restored without it.",
            ),
            (
                "s3_region",
                Text,
                Is("us-east-1"),
                "Region of the bucket.",
            ),
            (
                "s3_endpoint",
                Text,
                Computed("Amazon's"),
                "`host[:port]` of an S3-compatible server with TLS.",
            ),
            (
                "s3_access_key",
                Text,
                Computed("the machine's role"),
                "Access key.",
            ),
            ("s3_secret_key", Text, NONE, "Secret access key."),
            ("azure_account", Text, NONE, "Storage account."),
            (
                "azure_key",
                Text,
                Computed("the machine's identity"),
                "Storage account key.",
            ),
            (
                "gcs_key_path",
                Text,
                Computed("the machine's account"),
                "File with the key of a service account.",
            ),
            (
                "cafile",
                Text,
                Computed("the system's"),
                "CA file for verifying the repository server's certificate.",
            ),
        ],
    );

    rows.section(
        "restore",
        &[
            (
                "from",
                Text,
                NONE,
                "Create the cluster from the backups in this repository. Has the same form as `PATRONI_BACKUP_REPOSITORY` and uses the credentials in `PATRONI_BACKUP_*`.",
            ),
            (
                "stanza",
                Text,
                Computed("`scope`"),
                "The source cluster's name in the repository.",
            ),
            (
                "target_time",
                Text,
                Computed("the end of the archive"),
                "Time to recover to, with a zone: 2026-03-01 12:00:00+01:00.",
            ),
            (
                "target_name",
                Text,
                NONE,
                "Restore point to recover to, created with `pg_create_restore_point`.",
            ),
            (
                "target_lsn",
                Text,
                NONE,
                "WAL position to recover to.",
            ),
            (
                "target_xid",
                Text,
                NONE,
                "Transaction ID to recover to.",
            ),
("target_backup", Text, NONE, "Label of a backup to restore as it is, without the WAL that follows it."),
            (
                "target_inclusive",
                Boolean,
                Is("true"),
                "Stop just after the target; `false`: just before it.",
            ),
            (
                "target_timeline",
                Text,
                Is("latest"),
                "Timeline to follow: a number, `latest`, or `current` for the backup's own. If the target is a time, the default is the timeline that the cluster was on at that moment.",
            ),
            (
                "follow",
                Boolean,
                Is("false"),
                "Create a standby cluster that replays the archive until it is promoted.",
            ),
            (
                "replaces",
                Boolean,
                Is("false"),
                "Set this if the new cluster will take over from its source. Subscriptions and `pg_cron` jobs then stay enabled.",
            ),
            (
                "backup",
                Text,
                Computed("the last backup before the target; the oldest backup if the target is a restore point or a transaction ID"),
                "Backup to start from, as named in `patronictl backup list`.",
            ),
            (
                "passphrase",
                Text,
                Computed("that of `PATRONI_BACKUP_PASSPHRASE`"),
                "Passphrase of the source repository.",
            ),
        ],
    );

    rows.add(
        "IMPORT_FROM",
        "import.from",
        Text,
        NONE,
        "URL of a running server whose databases and roles are copied into the new cluster, such as `postgresql://postgres:secret@db.example:5432`. That server must run the same major version or an older one.",
    )
    .secret = true;
    rows.section(
        "import",
        &[
            ("databases", List, Computed("all"), "Databases to import."),
            (
                "jobs",
                Integer,
                Computed("the number of processors"),
                "Number of tables copied in parallel, each over its own connection.",
            ),
        ],
    );
}
