//! The variables for a new cluster and its initial dynamic configuration.

use super::Kind::{
    Amount, Boolean, BooleanOr, Choice, Dict, Document, Integer, IntegerOrOff, Lines, List, Text,
};
use super::Rows;

pub(super) fn add(rows: &mut Rows) {
    rows.add("bootstrap.dcs", Document)
        .about("The initial dynamic configuration.");

    rows.add("bootstrap.dcs.ttl", Integer)
        .default("30")
        .about("Length of the leader's lease, in seconds.");
    rows.add("bootstrap.dcs.loop_wait", Integer)
        .default("10")
        .about("Seconds between iterations of the agent's loop when idle.");
    rows.add("bootstrap.dcs.retry_timeout", Integer)
        .default("10")
        .about("Seconds for which operations on the store and PostgreSQL are retried.");
    rows.add("bootstrap.dcs.maximum_lag_on_failover", Integer)
        .default("1048576")
        .about("Bytes a standby may lag and still become leader.");
    rows.add("bootstrap.dcs.maximum_lag_on_syncnode", Integer)
        .default("-1")
        .about("Bytes after which a lagging synchronous standby is replaced; -1: never.");
    rows.add("bootstrap.dcs.max_timelines_history", Integer)
        .default("0")
        .about("Entries kept in the history; 0: all.");
    rows.add("bootstrap.dcs.check_timeline", Boolean)
        .default("false")
        .about("Refuse candidates behind the cluster's timeline.");
    rows.add("bootstrap.dcs.primary_start_timeout", Integer)
        .default("300")
        .about("Seconds that clients may lose to crashes of the primary before a failover.");
    rows.add("bootstrap.dcs.primary_stop_timeout", Integer)
        .default("0")
        .about("Seconds to wait for a primary's stop in synchronous mode; 0: no limit.");
    rows.add("bootstrap.dcs.drain_timeout", Integer)
        .default("2")
        .about("Seconds that open transactions get to finish before a planned stop; 0: disconnect immediately.");
    rows.add("bootstrap.dcs.shutdown_checkpoint_timeout", Integer)
        .default("6")
        .about("Seconds that a leader which is shut down keeps serving while it writes a checkpoint; keep it 4 s below the supervisor's grace period.");
    rows.add("bootstrap.dcs.prewarm_rate", Integer)
        .default("100")
        .about("Disk reads per second, of up to 128 kB, that keep a standby's cache warm; 0: no warming, also before a switchover.");
    rows.add("bootstrap.dcs.analyze_after_promotion", Boolean)
        .default("true")
        .about("Have a new primary [analyze its tables](busy-databases.md#keep-autovacuum-informed), so that autovacuum knows of their dead rows.");
    rows.add("bootstrap.dcs.primary_answer_timeout", Integer)
        .default("120")
        .about("Seconds that a running server may fail its clients before it is replaced or restarted; 0: no limit.");
    rows.add("bootstrap.dcs.disk_timeout", IntegerOrOff)
        .default("15")
        .about("Seconds that the leader's data or WAL volume may hang before a failover; 0 or off: no limit.");
    rows.add("bootstrap.dcs.candidate_checks", Boolean)
        .default("true")
        .about("If a member has a full disk, an unusable data directory or an unreachable API, it becomes leader only if no other member can.");
    rows.add("bootstrap.dcs.candidate_free_space", Integer)
        .default("33554432")
        .about("Free bytes that `candidate_checks` requires for data and for WAL; 0: no minimum.");
    rows.add("bootstrap.dcs.primary_race_backoff", Integer)
        .default("0")
        .about("Seconds the leader race waits while WAL still advances.");
    rows.add("bootstrap.dcs.failsafe_mode", Boolean)
        .default("false")
        .about("Keep the primary while the store is down and all members agree.");
    rows.add("bootstrap.dcs.isolation_hold", Boolean)
        .default("true")
        .about("Block commits on a primary that can reach neither the store nor any failover candidate.");
    rows.add("bootstrap.dcs.fast_failover", Boolean)
        .default("true")
        .about("Replace a leader before its lease expires if its container has exited or, in the synchronous modes, if it is unresponsive. `silence_failover_timeout` also needs this on.");
    rows.add("bootstrap.dcs.fast_failover_timeout", Integer)
        .default("1200")
        .about("How long a leader may be silent in the synchronous modes, in milliseconds (minimum 700).");
    rows.add("bootstrap.dcs.silence_failover_timeout", Integer)
        .default("0")
        .about("How long a leader may be silent in the asynchronous mode, in milliseconds (minimum 5000). With 0, a silent leader is replaced only when its lease expires.");
    rows.add("bootstrap.dcs.pause", Boolean)
        .default("false")
        .about("Start in maintenance mode.");
    rows.add("bootstrap.dcs.synchronous_mode", BooleanOr(&["quorum"]))
        .default("off")
        .about("Synchronous replication.");
    rows.add("bootstrap.dcs.synchronous_mode_strict", Boolean)
        .default("false")
        .about("Block commits while there is no synchronous standby.");
    rows.add("bootstrap.dcs.synchronous_node_count", Integer)
        .default("1")
        .about("Number of synchronous standbys.");
    rows.add("bootstrap.dcs.synchronous_cross_site", Choice(&crate::config::sites::CROSS_SITE_WORDS))
        .default("any")
        .about("From which [sites](sites.md#choose-where-commits-are-confirmed) the synchronous standbys are taken.");
    rows.add("bootstrap.dcs.manage_synchronized_standby_slots", Boolean)
        .default("false")
        .about("Make logical replication [wait for the synchronous standbys](sites.md#keep-logical-subscribers-behind-the-standbys). Needs PostgreSQL 17.");
    rows.add("bootstrap.dcs.member_slots_ttl", Amount("s"))
        .default("1800")
        .about("How long the slot of a lost member is kept.");
    rows.add("bootstrap.dcs.slots", Dict)
        .about("Permanent replication slots.");
    rows.add("bootstrap.dcs.ignore_slots", List)
        .about("Replication slots that Howdah does not manage.");
    rows.add("bootstrap.dcs.keep_user_slots", Boolean)
        .about("Keep replication slots that users create on the primary, and preserve logical ones across failovers. Defaults to `true` in the production mode, and in clusters created with the `POSTGRES_*` variables.");
    rows.add("bootstrap.dcs.consumers_wait_for_standbys", Boolean)
        .default("false")
        .about("Send a commit to the consumers of permanent logical slots only [once the synchronous standbys have it](change-data-capture.md#keep-a-consumer-behind-the-standbys). Needs PostgreSQL 17. On in the production mode.");
    rows.add("bootstrap.dcs.standby_cluster.host", Text)
        .about("Remote primary to follow: makes this a standby cluster.");
    rows.add("bootstrap.dcs.standby_cluster.port", Integer)
        .about("Port of the remote primary.");
    rows.add("bootstrap.dcs.standby_cluster.primary_slot_name", Text)
        .about("Slot on the remote primary.");
    rows.add("bootstrap.dcs.standby_cluster.create_replica_methods", List)
        .about("Methods of creating the standby leader.");
    rows.add("bootstrap.dcs.standby_cluster.restore_command", Text)
        .about("Command that fetches WAL from the remote archive.");
    rows.add(
        "bootstrap.dcs.standby_cluster.archive_cleanup_command",
        Text,
    )
    .about("Command that cleans the archive.");
    rows.add(
        "bootstrap.dcs.standby_cluster.recovery_min_apply_delay",
        Text,
    )
    .about("Delay of the replay on the standby leader.");
    rows.add("bootstrap.dcs.postgresql.parameters", Dict)
        .about("PostgreSQL parameters of the cluster.");
    rows.add("bootstrap.dcs.postgresql.use_slots", Boolean)
        .default("true")
        .about("Use replication slots for members.");

    rows.add("bootstrap.method", Text).default("initdb").about(
        "How a new cluster is created: `initdb`, or the name of a section under `bootstrap`.",
    );
    rows.add("bootstrap.initdb", List)
        .computed("UTF8 and data checksums, when no file configures `bootstrap`")
        .about("Options of initdb.");
    rows.add("bootstrap.pg_hba", Lines)
        .computed("password access from everywhere, when no file configures `bootstrap`")
        .about("Lines appended to pg_hba.conf of a new cluster.");
    rows.add("bootstrap.post_bootstrap", Text)
        .about("Command run once on a new cluster.");
    rows.add("bootstrap.scripts", Text)
        .computed("/docker-entrypoint-initdb.d, in Howdah's image")
        .about("Directory of `*.sh`, `*.sql` and compressed `*.sql` files to run once on a new cluster.");

    rows.add("throwaway", Boolean)
        .default("false")
        .about("Run a test database that need not survive a machine crash: nothing is flushed and no extra WAL is kept. Only for a single member or a test cluster. It cannot be turned on for existing data.");
    rows.add("tune_by_memory", Boolean)
        .default("false")
        .about("Derive `shared_buffers`, `effective_cache_size` and, in a new cluster, `max_connections` from the container's memory limit, unless they are set elsewhere.");

    rows.add("bootstrap.application.username", Text)
        .named("APPLICATION_USERNAME")
        .about("Ordinary role to create for applications in a new cluster.");
    rows.add("bootstrap.application.password", Text)
        .named("APPLICATION_PASSWORD")
        .computed("generated, when this node is the only member")
        .about("Password of the application role.");
    rows.add("bootstrap.application.database", Text)
        .named("APPLICATION_DATABASE")
        .computed("the name of the role")
        .about("Database owned by the application role.");
}
