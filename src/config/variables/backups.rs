//! The variables for backups, restores and imports.

use super::Kind::{Amount, Boolean, Choice, Integer, List, Text};
use super::Rows;

pub(super) fn add(rows: &mut Rows) {
    rows.add("backup.repository", Text)
        .about("Turns on backups and WAL archiving to this location: a directory shared by all members, `s3://bucket/path`, `azure://container/path` or `gs://bucket/path`.");
    rows.add("backup.stanza", Text)
        .computed("`scope`")
        .about("The cluster's name in the repository.");
    rows.add("backup.schedule", Text)
        .default("0 1 * * *")
        .about("Backup schedule, as a five-field cron expression in the container's time zone; `off`: on request only.");
    rows.add("backup.full_schedule", Text)
        .default("0 0 * * 0")
        .about("Cron schedule for full backups. The first scheduled backup at or after each of these times is full, and the others are incremental. With `off`, only the very first backup is full.");
    rows.add("backup.keep", Integer)
        .default("2")
        .about("Minimum number of full backups to keep, with the backups that depend on them.");
    rows.add("backup.keep_days", Integer)
        .default("7")
        .about("Point-in-time recovery window, in days.");
    rows.add("backup.replica_wal", Amount("MB"))
        .default("10240")
        .about("A new standby starts from the latest backup only if the WAL to replay is no larger than this, and no larger than the database. Otherwise it clones the leader. With 0, or in the synchronous modes, a new standby always clones the leader.");
    rows.add("backup.restore_if_lost", Boolean)
        .default("false")
        .about("Restores the newest state from the repository if no member has data and the store has no cluster. Meant to stay set.");
    rows.add("backup.start_anew", Boolean)
        .default("false")
        .about("Creates a new cluster even if the stanza has the backups of an earlier one, as a nightly job does. Those backups are left alone, and the new cluster makes none.");
    rows.add("backup.trial_schedule", Text)
        .default("off")
        .about("Cron schedule for verifying the latest backup with a trial restore on one member. Needs free space of twice the database's size.");
    rows.add("backup.trial_at_once", Boolean)
        .default("false")
        .about("Run a trial restore without waiting for the schedule whenever no backup has had one. In the production mode with a schedule, that is the default for a cluster's first week.");
    rows.add("backup.from", Choice(&["leader", "replica"]))
        .default("leader")
        .about("Which member reads, compresses and uploads a backup. `replica` uses a streaming standby and falls back to the leader.");
    rows.add("backup.port", Integer)
        .default("8432")
        .about("Port that the leader opens for a standby while that standby takes a backup.");
    rows.add("backup.passphrase", Text)
        .secret()
        .about("Passphrase that encrypts the repository. Nothing can be restored without it.");
    rows.add("backup.s3_region", Text)
        .default("us-east-1")
        .about("Region of the bucket.");
    rows.add("backup.s3_endpoint", Text)
        .computed("Amazon's")
        .about("`host[:port]` of an S3-compatible server with TLS.");
    rows.add("backup.s3_access_key", Text)
        .computed("the machine's role")
        .about("Access key.");
    rows.add("backup.s3_secret_key", Text)
        .secret()
        .about("Secret access key.");
    rows.add("backup.azure_account", Text)
        .about("Storage account.");
    rows.add("backup.azure_key", Text)
        .computed("the machine's identity")
        .secret()
        .about("Storage account key. It is required with pgBackRest before 2.58, as in the images up to PostgreSQL 17.");
    rows.add("backup.gcs_key_path", Text)
        .computed("the machine's account")
        .about("File with the key of a service account.");
    rows.add("backup.cafile", Text)
        .computed("the system's")
        .about("CA file for verifying the repository server's certificate.");

    rows.add("restore.from", Text)
        .about("Create the cluster from the backups in this repository. Has the same form as `PATRONI_BACKUP_REPOSITORY` and uses the credentials in `PATRONI_BACKUP_*`.");
    rows.add("restore.stanza", Text)
        .computed("`scope`")
        .about("The source cluster's name in the repository.");
    rows.add("restore.target_time", Text)
        .computed("the end of the archive")
        .about("Time to recover to, with a zone: 2026-03-01 12:00:00+01:00.");
    rows.add("restore.target_name", Text)
        .about("Restore point to recover to, created with `pg_create_restore_point`.");
    rows.add("restore.target_lsn", Text)
        .about("WAL position to recover to.");
    rows.add("restore.target_xid", Text)
        .about("Transaction ID to recover to.");
    rows.add("restore.target_backup", Text)
        .about("Label of a backup to restore as it is, without the WAL that follows it.");
    rows.add("restore.target_inclusive", Boolean)
        .default("true")
        .about("Stop just after the target; `false`: just before it.");
    rows.add("restore.target_timeline", Text)
        .default("latest")
        .about("Timeline to follow: a number, `latest`, or `current` for the backup's own. If the target is a time, the default is the timeline that the cluster was on at that moment.");
    rows.add("restore.follow", Boolean)
        .default("false")
        .about("Create a standby cluster that replays the archive until it is promoted.");
    rows.add("restore.replaces", Boolean)
        .default("false")
        .about("Set this if the new cluster will take over from its source. Subscriptions and `pg_cron` jobs then stay enabled.");
    rows.add("restore.backup", Text)
        .computed("the last backup before the target; the oldest backup if the target is a restore point or a transaction ID")
        .about("Backup to start from, as named in `patronictl backup list`.");
    rows.add("restore.passphrase", Text)
        .computed("that of `PATRONI_BACKUP_PASSPHRASE`")
        .secret()
        .about("Passphrase of the source repository.");

    rows.add("import.from", Text)
        .secret()
        .about("URL of a running server whose databases and roles are copied into the new cluster, such as `postgresql://postgres:secret@db.example:5432`. That server must run the same major version or an older one.");

    rows.add("import.databases", List)
        .computed("all")
        .about("Databases to import.");
    rows.add("import.jobs", Integer)
        .computed("the number of processors")
        .about("Number of tables copied in parallel, each over its own connection.");
    rows.add("import.follow", Choice(&["physical", "logical"]))
        .about("Follows that server by this route until `patronictl move cutover`, so that it can take writes during the copy. `patronictl move check` names the route. Needs the production mode.");
    rows.add("import.wal_limit", Amount("MB"))
        .default("10240")
        .about("The move is cancelled if it holds more WAL than this at that server.");
}
