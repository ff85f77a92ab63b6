//! The variables for a new cluster and its initial dynamic configuration.

use howdah_core::tunables::{DECLARATIONS, Scalar};

use super::Kind::{
    Amount, Boolean, BooleanOr, Choice, Dict, Document, Integer, IntegerOrOff, Lines, List, Text,
};
use super::Rows;

pub(super) fn add(rows: &mut Rows) {
    rows.add("bootstrap.dcs", Document)
        .about("The initial dynamic configuration.");

    for it in DECLARATIONS {
        let (kind, default) = match it.default {
            Scalar::Switch(is_on) => (Boolean, is_on.to_string()),
            Scalar::Number(n) | Scalar::Seconds(n) | Scalar::Millis(n) => (Integer, n.to_string()),
            Scalar::SecondsOrOff(n) => (IntegerOrOff, n.to_string()),
            Scalar::Time(n) => (Amount("s"), n.to_string()),
        };
        // The table is built once, and lasts as long as the process.
        rows.add(&format!("bootstrap.dcs.{}", it.key), kind)
            .default(default.leak())
            .about(it.about.trim());
    }
    rows.add("bootstrap.dcs.synchronous_mode", BooleanOr(&["quorum"]))
        .default("off")
        .about("Synchronous replication.");
    rows.add("bootstrap.dcs.synchronous_cross_site", Choice(&crate::sites::CROSS_SITE_WORDS))
        .default("any")
        .about("From which [sites](sites.md#choose-where-commits-are-confirmed) the synchronous standbys are taken.");
    rows.add("bootstrap.dcs.slots", Dict)
        .about("Permanent replication slots.");
    rows.add("bootstrap.dcs.ignore_slots", List)
        .about("Replication slots that Howdah does not manage.");
    rows.add("bootstrap.dcs.keep_user_slots", Boolean)
        .about("Keep replication slots that users create on the primary, and preserve logical ones across failovers. Unless you set this, [most clusters keep them](postgres-image.md#replication-slots).");
    rows.add("bootstrap.dcs.standby_cluster.host", Text)
        .about("Remote primary to follow: makes this a standby cluster.");
    rows.add("bootstrap.dcs.standby_cluster.port", Integer)
        .about("Port of the remote primary.");
    rows.add("bootstrap.dcs.standby_cluster.primary_slot_name", Text)
        .about("Slot on the remote primary.");
    rows.add("bootstrap.dcs.standby_cluster.application_name", Text)
        .about("The standby leader's name on the remote primary. By default the member's, and `standby/MEMBER/SCOPE` in the production mode.");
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
    rows.add("bootstrap.volume_size", Amount("MB"))
        .about("The size of a member's volume. A new cluster in the production mode lets a replication slot keep at most a quarter of it.");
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

    rows.add("roles", Dict)
        .secret()
        .about("[Roles](roles.md) to create and keep, such as `{reports: {password_file: /run/secrets/reports}}`.");
    rows.add("databases", Dict).secret().about(
        "[Databases](roles.md) to create, such as `{shop: {owner: shop, extensions: [pg_trgm]}}`.",
    );
}
