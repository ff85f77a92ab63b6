//! The variables for a new cluster and its initial dynamic configuration.

use super::DefaultValue::{Computed, Is};
use super::Kind::{
    Amount, Boolean, BooleanOr, Choice, Dict, Document, Integer, IntegerOrOff, Lines, List, Text,
};
use super::{NONE, Rows};

pub(super) fn add(rows: &mut Rows) {
    rows.add(
        "BOOTSTRAP_DCS",
        "bootstrap.dcs",
        Document,
        NONE,
        "The initial dynamic configuration.",
    );
    rows.dynamic(&[
        (
            "ttl",
            Integer,
            Is("30"),
            "Length of the leader's lease, in seconds.",
        ),
        (
            "loop_wait",
            Integer,
            Is("10"),
            "Seconds between iterations of the agent's loop when idle.",
        ),
        (
            "retry_timeout",
            Integer,
            Is("10"),
            "Seconds for which operations on the store and PostgreSQL are retried.",
        ),
        (
            "maximum_lag_on_failover",
            Integer,
            Is("1048576"),
            "Bytes a standby may lag and still become leader.",
        ),
        (
            "maximum_lag_on_syncnode",
            Integer,
            Is("-1"),
            "Bytes after which a lagging synchronous standby is replaced; -1: never.",
        ),
        (
            "max_timelines_history",
            Integer,
            Is("0"),
            "Entries kept in the history; 0: all.",
        ),
        (
            "check_timeline",
            Boolean,
            Is("false"),
            "Refuse candidates behind the cluster's timeline.",
        ),
        (
            "primary_start_timeout",
            Integer,
            Is("300"),
            "Seconds that clients may lose to crashes of the primary before a failover.",
        ),
        (
            "primary_stop_timeout",
            Integer,
            Is("0"),
            "Seconds to wait for a primary's stop in synchronous mode; 0: no limit.",
        ),
        (
            "drain_timeout",
            Integer,
            Is("2"),
            "Seconds that open transactions get to finish before a planned stop; 0: disconnect immediately.",
        ),
        (
            "shutdown_checkpoint_timeout",
            Integer,
            Is("6"),
            "Seconds that a leader which is shut down keeps serving while it writes a checkpoint; keep it 4 s below the supervisor's grace period.",
        ),
        (
            "prewarm_rate",
            Integer,
            Is("100"),
            "Disk reads per second, of up to 128 kB, that keep a standby's cache warm; 0: no warming, also before a switchover.",
        ),
        (
            "primary_answer_timeout",
            Integer,
            Is("120"),
            "Seconds that a running server may fail its clients before it is replaced or restarted; 0: no limit.",
        ),
        (
            "disk_timeout",
            IntegerOrOff,
            Is("15"),
            "Seconds that the leader's data or WAL volume may hang before a failover; 0 or off: no limit.",
        ),
        (
            "candidate_checks",
            Boolean,
            Is("true"),
            "If a member has a full disk, an unusable data directory or an unreachable API, it becomes leader only if no other member can.",
        ),
        (
            "candidate_free_space",
            Integer,
            Is("33554432"),
            "Free bytes that `candidate_checks` requires for data and for WAL; 0: no minimum.",
        ),
        (
            "primary_race_backoff",
            Integer,
            Is("0"),
            "Seconds the leader race waits while WAL still advances.",
        ),
        (
            "failsafe_mode",
            Boolean,
            Is("false"),
            "Keep the primary while the store is down and all members agree.",
        ),
        (
            "isolation_hold",
            Boolean,
            Is("true"),
            "Block commits on a primary that can reach neither the store nor any failover candidate.",
        ),
        (
            "fast_failover",
            Boolean,
            Is("true"),
            "Replace a leader before its lease expires if its container has exited or, in the synchronous modes, if it is unresponsive. `silence_failover_timeout` also needs this on.",
        ),
        (
            "fast_failover_timeout",
            Integer,
            Is("1200"),
            "How long a leader may be silent in the synchronous modes, in milliseconds (minimum 700).",
        ),
        (
            "silence_failover_timeout",
            Integer,
            Is("0"),
            "How long a leader may be silent in the asynchronous mode, in milliseconds (minimum 5000). With 0, a silent leader is replaced only when its lease expires.",
        ),
        ("pause", Boolean, Is("false"), "Start in maintenance mode."),
        (
            "synchronous_mode",
            BooleanOr(&["quorum"]),
            Is("off"),
            "Synchronous replication.",
        ),
        (
            "synchronous_mode_strict",
            Boolean,
            Is("false"),
            "Block commits while there is no synchronous standby.",
        ),
        (
            "synchronous_node_count",
            Integer,
            Is("1"),
            "Number of synchronous standbys.",
        ),
("synchronous_cross_site", Choice(&crate::config::sites::CROSS_SITE_WORDS), Is("any"), "From which [sites](sites.md#choose-where-commits-are-confirmed) the synchronous standbys are taken."),
("manage_synchronized_standby_slots", Boolean, Is("false"), "Make logical replication [wait for the synchronous standbys](sites.md#keep-logical-subscribers-behind-the-standbys). Needs PostgreSQL 17."),
        (
            "member_slots_ttl",
            Amount("s"),
            Is("1800"),
            "How long the slot of a lost member is kept.",
        ),
        ("slots", Dict, NONE, "Permanent replication slots."),
        ("ignore_slots", List, NONE, "Replication slots that Howdah does not manage."),
        (
            "keep_user_slots",
            Boolean,
            NONE,
            "Keep replication slots that users create on the primary, and preserve logical ones across failovers. Defaults to `true` in clusters created with the `POSTGRES_*` variables.",
        ),
        (
            "standby_cluster.host",
            Text,
            NONE,
            "Remote primary to follow: makes this a standby cluster.",
        ),
        (
            "standby_cluster.port",
            Integer,
            NONE,
            "Port of the remote primary.",
        ),
        (
            "standby_cluster.primary_slot_name",
            Text,
            NONE,
            "Slot on the remote primary.",
        ),
        (
            "standby_cluster.create_replica_methods",
            List,
            NONE,
            "Methods of creating the standby leader.",
        ),
        (
            "standby_cluster.restore_command",
            Text,
            NONE,
            "Command that fetches WAL from the remote archive.",
        ),
        (
            "standby_cluster.archive_cleanup_command",
            Text,
            NONE,
            "Command that cleans the archive.",
        ),
        (
            "standby_cluster.recovery_min_apply_delay",
            Text,
            NONE,
            "Delay of the replay on the standby leader.",
        ),
        (
            "postgresql.parameters",
            Dict,
            NONE,
            "PostgreSQL parameters of the cluster.",
        ),
        (
            "postgresql.use_slots",
            Boolean,
            Is("true"),
            "Use replication slots for members.",
        ),
    ]);
    rows.section(
        "bootstrap",
        &[
            (
                "method",
                Text,
                Is("initdb"),
                "How a new cluster is created: `initdb`, or the name of a section under `bootstrap`.",
            ),
            (
                "initdb",
                List,
                Computed("UTF8 and data checksums, when no file configures `bootstrap`"),
                "Options of initdb.",
            ),
            (
                "pg_hba",
                Lines,
                Computed("password access from everywhere, when no file configures `bootstrap`"),
                "Lines appended to pg_hba.conf of a new cluster.",
            ),
            (
                "post_bootstrap",
                Text,
                NONE,
                "Command run once on a new cluster.",
            ),
            (
                "scripts",
                Text,
                Computed("/docker-entrypoint-initdb.d, in Howdah's image"),
                "Directory of `*.sh`, `*.sql` and compressed `*.sql` files to run once on a new cluster.",
            ),
        ],
    );
    rows.add(
        "THROWAWAY",
        "throwaway",
        Boolean,
        Is("false"),
        "Run a test database that need not survive a machine crash: nothing is flushed and no extra WAL is kept. Only for a single member or a test cluster. It cannot be turned on for existing data.",
    );
    rows.add(
        "TUNE_BY_MEMORY",
        "tune_by_memory",
        Boolean,
        Is("false"),
        "Derive `shared_buffers`, `effective_cache_size` and, in a new cluster, `max_connections` from the container's memory limit, unless they are set elsewhere.",
    );
    for (part, preset, about) in [
        (
            "username",
            NONE,
            "Ordinary role to create for applications in a new cluster.",
        ),
        (
            "password",
            Computed("generated, when this node is the only member"),
            "Password of the application role.",
        ),
        (
            "database",
            Computed("the name of the role"),
            "Database owned by the application role.",
        ),
    ] {
        let name = format!("application_{part}").to_uppercase();
        let key = format!("bootstrap.application.{part}");
        rows.add(&name, &key, Text, preset, about).secret = part == "password";
    }
}
