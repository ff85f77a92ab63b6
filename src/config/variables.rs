//! The one table of environment variables: name, configuration key, type, default and one sentence each.
//!
//! `env` reads the environment according to this table, `layers` takes the defaults from it, and `reference` generates the table in docs/settings.md.
//! A key below `bootstrap.dcs` is dynamic configuration: it counts only when this node bootstraps a new cluster.

mod backups;
mod bootstrap;
mod stores;
mod tasks;

use std::sync::LazyLock;

/// How the text of a variable becomes a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Text,
    /// One of these words, any case.
    Choice(&'static [&'static str]),
    /// A whole number; `0644` is octal.
    Integer,
    /// A whole number, or `off` for 0.
    IntegerOrOff,
    /// A whole number with an optional unit of this family.
    Amount(&'static str),
    Real,
    /// on/off, true/false, yes/no, 1/0.
    Boolean,
    /// A boolean or a word of this list.
    BooleanOr(&'static [&'static str]),
    /// A YAML list; the brackets may be left out.
    List,
    /// One item per line, or a YAML list.
    Lines,
    /// A YAML map; the braces may be left out.
    Dict,
    /// A printf-style text, or a list of field names.
    Format,
    /// A whole YAML (or JSON) map.
    Document,
}

impl Kind {
    /// The name of this type in the reference.
    #[must_use]
    pub fn describe(self) -> String {
        match self {
            Kind::Text => "text".to_owned(),
            Kind::Choice(words) => words.join(" \\| "),
            Kind::Integer => "integer".to_owned(),
            Kind::IntegerOrOff => "integer \\| off".to_owned(),
            Kind::Amount(unit) => format!("integer, {unit} unless a unit is given"),
            Kind::Real => "number".to_owned(),
            Kind::Boolean => "boolean".to_owned(),
            Kind::BooleanOr(words) => format!("boolean \\| {}", words.join(" \\| ")),
            Kind::List => "list".to_owned(),
            Kind::Lines => "lines, or a list".to_owned(),
            Kind::Dict => "map".to_owned(),
            Kind::Format => "text, or a list of fields".to_owned(),
            Kind::Document => "YAML or JSON map".to_owned(),
        }
    }
}

/// The default of a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefaultValue {
    None,
    /// This text, as if the variable had been set to it.
    Is(&'static str),
    /// A computed default, with its description.
    Computed(&'static str),
}

#[derive(Debug, Clone)]
pub struct Variable {
    /// `PATRONI_…`.
    pub name: String,
    /// The dotted configuration key that the variable sets.
    pub key: String,
    /// How the variable's text is parsed.
    pub kind: Kind,
    /// The default.
    pub preset: DefaultValue,
    /// Whether the value is a secret, which is never printed and has a `…_FILE` form.
    pub secret: bool,
    /// If this row is an older or misspelt name, the proper variable's name. The alias is used only when the proper variable is not set.
    pub alias: Option<&'static str>,
    /// The description in the manual.
    pub about: String,
}

impl Variable {
    /// Whether the variable sets dynamic configuration, which counts only when the cluster is bootstrapped.
    #[must_use]
    pub fn is_dynamic(&self) -> bool {
        self.key.starts_with("bootstrap.dcs")
    }
}

/// The prefix of variables that set a PostgreSQL parameter at the first bootstrap. The parameter's name follows, with `__` for a dot.
pub const PARAMETER_PREFIX: &str = "PATRONI_POSTGRESQL_PARAMETERS_";

/// The table, in the order of the reference.
#[must_use]
pub fn table() -> &'static [Variable] {
    static TABLE: LazyLock<Vec<Variable>> = LazyLock::new(build);
    &TABLE
}

/// The row of a key; the first one where a key has several names.
#[must_use]
pub fn by_key(key: &str) -> Option<&'static Variable> {
    table().iter().find(|row| row.key == key)
}

/// The connection options of `postgresql.authentication.<user>` (§3.3), with their descriptions.
const CONNECTION_OPTIONS: [(&str, &str); 10] = [
    ("SSLMODE", "libpq `sslmode`"),
    ("SSLCERT", "client certificate file"),
    ("SSLKEY", "client key file"),
    ("SSLPASSWORD", "password of the client key"),
    ("SSLROOTCERT", "file of trusted CA certificates"),
    ("SSLCRL", "certificate revocation list file"),
    ("SSLCRLDIR", "directory of revocation lists"),
    ("GSSENCMODE", "libpq `gssencmode`"),
    ("CHANNEL_BINDING", "libpq `channel_binding`"),
    ("SSLNEGOTIATION", "libpq `sslnegotiation`"),
];

/// Binaries that `postgresql.bin_name` may rename.
pub const BINARIES: [&str; 7] = [
    "pg_ctl",
    "initdb",
    "pg_controldata",
    "pg_basebackup",
    "postgres",
    "pg_isready",
    "pg_rewind",
];

use DefaultValue::{Computed, Is};
use Kind::{
    Amount, Boolean, BooleanOr, Choice, Dict, Document, Format, Integer, Lines, List, Real, Text,
};
const NONE: DefaultValue = DefaultValue::None;

/// Builds the table. Each variable's name is `PATRONI_` and a suffix.
struct Rows(Vec<Variable>);

impl Rows {
    fn add(
        &mut self,
        name: &str,
        key: &str,
        kind: Kind,
        preset: DefaultValue,
        about: &str,
    ) -> &mut Variable {
        self.0.push(Variable {
            name: format!("PATRONI_{name}"),
            key: key.to_owned(),
            kind,
            preset,
            secret: false,
            alias: None,
            about: about.to_owned(),
        });
        let last = self.0.len() - 1;
        &mut self.0[last]
    }

    /// `PATRONI_<SECTION>_<KEY>` sets `<section>.<key>`.
    fn section(&mut self, section: &str, rows: &[(&str, Kind, DefaultValue, &str)]) {
        for (key, kind, preset, about) in rows {
            let name = format!("{section}_{key}").to_uppercase();
            self.add(&name, &format!("{section}.{key}"), *kind, *preset, about)
                .secret = key.contains("password")
                || ["token", "auth_data", "passphrase", "s3_secret_key", "azure_key"].contains(key)
                // A URL may contain a user and a password.
                || section.starts_with("etcd") && ["url", "proxy"].contains(key);
        }
    }

    /// `PATRONI_<KEY>` sets `bootstrap.dcs.<key>`.
    fn dynamic(&mut self, rows: &[(&str, Kind, DefaultValue, &str)]) {
        for (key, kind, preset, about) in rows {
            let name = key.replace('.', "_").to_uppercase();
            self.add(
                &name,
                &format!("bootstrap.dcs.{key}"),
                *kind,
                *preset,
                about,
            );
        }
    }

    fn alias(&mut self, old: &str, of: &'static str) {
        let Some(row) = self.0.iter().find(|row| row.name == of) else {
            return;
        };
        let mut row = row.clone();
        row.name = format!("PATRONI_{old}");
        row.about = format!("Alias of `{of}`, used when that one is not set.");
        row.alias = Some(of);
        self.0.push(row);
    }
}

fn build() -> Vec<Variable> {
    let mut rows = Rows(Vec::new());
    rows.add("MEMBERS", "members", List, NONE, "Host names or addresses of all members. Together with the secret, this turns on the [production mode](production.md), which has [defaults of its own](reference/production.md#defaults).");
    rows.add("SECRET", "secret", Text, NONE, "The cluster's secret, from `howdah secret`. During a rotation there are two, on separate lines.").secret = true;
    rows.section("tls", &[
("names", List, NONE, "Further names for the members' certificates in the production mode, such as a load balancer's."),
("certfile", Text, Computed("issued from the secret"), "Your own certificate for PostgreSQL and the pooler in the production mode. It must name every member."),
("keyfile", Text, Computed("`tls.certfile`"), "Key of your own certificate."),
("cafile", Text, NONE, "Authorities of your own certificates."),
]);
    rows.add(
        "SCOPE",
        "scope",
        Text,
        NONE,
        "Name of the cluster. Only a one-member cluster may go without.",
    );
    rows.add(
        "NAME",
        "name",
        Text,
        Computed("the host name"),
        "Name of this member, unique in the cluster.",
    );
    rows.add("SITE", "site", Text, NONE, "Where this member runs, such as a data centre. Clones and new leaders are [chosen by it](sites.md).");
    rows.add(
        "NAMESPACE",
        "namespace",
        Text,
        Is("service"),
        "Prefix of the cluster's keys in the store: `/<namespace>/<scope>`.",
    );
    rows.add(
        "CONFIGURATION",
        "",
        Document,
        NONE,
        "A complete configuration, used when no YAML file is given. Other variables override its values.",
    )
    .secret = true;
    rows.add(
        "THREAD_POOL_SIZE",
        "thread_pool_size",
        Integer,
        Is("5"),
        "Accepted for compatibility; Howdah sizes its own thread pools.",
    );
    rows.add(
        "THREAD_STACK_SIZE",
        "thread_stack_size",
        Amount("B"),
        Is("524288"),
        "Accepted for compatibility.",
    );
    rows.add("GUARD", "guard", BooleanOr(&["auto"]), Is("auto"), "Run an init process that stops PostgreSQL if the agent misses its deadline. Init always runs if Howdah is PID 1, if you use Howdah's image, or if the router is enabled. Otherwise, set `on` to enable it.");

    rows.section(
        "log",
        &[
            (
                "type",
                Choice(&["plain", "json"]),
                Is("plain"),
                "Plain text or JSON log lines.",
            ),
            (
                "level",
                Choice(&[
                    "DEBUG", "INFO", "WARN", "WARNING", "ERROR", "FATAL", "CRITICAL",
                ]),
                Is("INFO"),
                "Least severe level that is logged.",
            ),
            (
                "traceback_level",
                Choice(&["DEBUG", "ERROR"]),
                Is("ERROR"),
                "Accepted for compatibility: an error is one line with its cause, at every level.",
            ),
            (
                "format",
                Format,
                Is("%(asctime)s %(levelname)s: %(message)s"),
                "Format of a line.",
            ),
            ("dateformat", Text, NONE, "strftime format of the time."),
            (
                "static_fields",
                Dict,
                NONE,
                "Fields added to every JSON record.",
            ),
            (
                "max_queue_size",
                Integer,
                Is("1000"),
                "Records queued while the log cannot be written. Further ones are dropped and counted.",
            ),
            (
                "dir",
                Text,
                NONE,
                "Existing directory for `patroni.log`; without it the log goes to standard error.",
            ),
            ("file_num", Integer, Is("4"), "Rotated log files kept."),
            (
                "file_size",
                Integer,
                Is("25000000"),
                "Bytes after which the log file is rotated.",
            ),
            (
                "mode",
                Integer,
                NONE,
                "Mode of the log file; octal with a leading 0.",
            ),
            ("loggers", Dict, NONE, "Level per module."),
            (
                "deduplicate_heartbeat_logs",
                Boolean,
                Is("true"),
                "Log the member's status only when it changes. `false` logs it every `loop_wait`, as Patroni does.",
            ),
        ],
    );
    rows.alias("LOGLEVEL", "PATRONI_LOG_LEVEL");
    rows.alias("LOGFORMAT", "PATRONI_LOG_FORMAT");
    rows.alias("LOG_DATEFMT", "PATRONI_LOG_DATEFORMAT");

    rows.section(
        "restapi",
        &[
            (
                "listen",
                Text,
                Is("0.0.0.0:8008"),
                "Address and port of the REST API.",
            ),
            (
                "connect_address",
                Text,
                Computed("this host's address and the port of `listen`"),
                "Where others reach the REST API.",
            ),
            (
                "certfile",
                Text,
                NONE,
                "Server certificate file; turns HTTPS on.",
            ),
            ("keyfile", Text, NONE, "Server key file."),
            (
                "keyfile_password",
                Text,
                NONE,
                "Password of the server key.",
            ),
            ("cafile", Text, NONE, "CA file for verifying client certificates."),
            ("allow_plain", Boolean, Is("false"), "With HTTPS on, also answer plain HTTP requests that change nothing, such as health checks and `/metrics`."),
            (
                "ciphers",
                Text,
                NONE,
                "Ciphers accepted with TLS 1.2 (OpenSSL's syntax).",
            ),
            (
                "verify_client",
                Choice(&["none", "optional", "required"]),
                Is("none"),
                "Which requests need a client certificate: none, unsafe ones, all.",
            ),
            (
                "allowlist",
                List,
                NONE,
                "Hosts and networks that may send unsafe (state-changing) requests. If unset, all may.",
            ),
            (
                "allowlist_include_members",
                Boolean,
                Is("false"),
                "Members of the cluster are on the allow list.",
            ),
            (
                "http_extra_headers",
                Dict,
                NONE,
                "Headers added to every response.",
            ),
            (
                "https_extra_headers",
                Dict,
                NONE,
                "Headers added to every HTTPS response.",
            ),
            (
                "request_queue_size",
                Integer,
                Is("5"),
                "Listen backlog. Howdah uses at least 1024, even if this is lower, so that a burst of health checks is not dropped.",
            ),
            (
                "thread_pool_size",
                Integer,
                Is("5"),
                "Accepted for compatibility.",
            ),
            (
                "server_tokens",
                Choice(&["original", "minimal", "productonly"]),
                Is("original"),
                "Level of detail in the `Server` header.",
            ),
            (
                "primary_when",
                Choice(&["lock", "writable"]),
                Is("lock"),
                "With `lock`, `/primary` returns 200 once the member holds the leader key, as in Patroni. With `writable`, PostgreSQL must also accept writes.",
            ),
        ],
    );
    rows.section(
        "router",
        &[
            (
                "listen",
                Text,
                NONE,
                "Address and port on which the router accepts connections for the primary.",
            ),
            (
                "replica_listen",
                Text,
                NONE,
                "Address and port on which the router accepts connections for replicas.",
            ),
            (
                "wait",
                Real,
                Is("10"),
                "Seconds that a new connection waits for a server to become available.",
            ),
            (
                "maximum_lag",
                Amount("B"),
                NONE,
                "Maximum lag of a replica that receives connections. If unset, there is no limit.",
            ),
            (
                "read_from_primary",
                Boolean,
                Is("true"),
                "Send replica connections to the primary when no replica is available.",
            ),
            (
                "max_connections",
                Integer,
                Is("1000"),
                "Maximum number of clients.",
            ),
            (
                "members",
                List,
                NONE,
                "For `howdah router`: REST API addresses of some members, as `host:port` or URLs. If unset, they are read from the store.",
            ),
            (
                "status_listen",
                Text,
                NONE,
                "For `howdah router`: address and port of its dashboard, metrics and health checks. If unset, `127.0.0.1:7000`.",
            ),
        ],
    );
    rows.section(
        "pooler",
        &[
            (
                "listen",
                Text,
                NONE,
                "Run PgBouncer on this address and port, to keep clients connected during switchovers.",
            ),
            (
                "size",
                Integer,
                Is("20"),
                "Connections to the server for each pair of user and database.",
            ),
            (
                "max_connections",
                Integer,
                Is("1000"),
                "Maximum number of clients.",
            ),
            (
                "parameters",
                Dict,
                NONE,
                "Other settings of PgBouncer: `{query_wait_timeout: 30, client_tls_sslmode: allow}`.",
            ),
            (
                "password",
                Text,
                Computed("derived from the replication password"),
                "Password of the `howdah_pooler` role, which looks up users. Required when `howdah router` runs the pooler.",
            ),
        ],
    );
    for (section, what) in [
        ("restapi", "unsafe requests must carry"),
        ("ctl", "the command line sends"),
    ] {
        for part in ["username", "password"] {
            let name = format!("{section}_{part}").to_uppercase();
            let about = format!("Basic authentication: the {part} that {what}.");
            rows.add(
                &name,
                &format!("{section}.authentication.{part}"),
                Text,
                NONE,
                &about,
            )
            .secret = part == "password";
        }
    }
    rows.section(
        "ctl",
        &[
            (
                "insecure",
                Boolean,
                Is("false"),
                "Do not verify the REST API's certificate.",
            ),
            (
                "cacert",
                Text,
                Computed("`restapi.cafile`"),
                "CA file for verifying the REST API's certificate.",
            ),
            ("certfile", Text, NONE, "Client certificate file."),
            ("keyfile", Text, NONE, "Client key file."),
            (
                "keyfile_password",
                Text,
                NONE,
                "Password of the client key.",
            ),
        ],
    );

    rows.section(
        "postgresql",
        &[
            (
                "listen",
                Text,
                Is("0.0.0.0:5432"),
                "Addresses (comma separated) and port PostgreSQL listens on.",
            ),
            (
                "connect_address",
                Text,
                Computed("this host's address and the port of `listen`"),
                "Where others reach PostgreSQL.",
            ),
            (
                "proxy_address",
                Text,
                NONE,
                "Address of a pooler or proxy in front of PostgreSQL.",
            ),
            (
                "data_dir",
                Text,
                Computed("`$PGDATA`, else /var/lib/postgresql/data"),
                "The data directory. The embedded store and generated passwords are kept next to it. If the data directory is at the top level, such as `/data`, they are kept in /var/lib/postgresql.",
            ),
            (
                "config_dir",
                Text,
                Computed("the data directory"),
                "Directory of the configuration files.",
            ),
            (
                "config_base_name",
                Text,
                Is("postgresql"),
                "Base name of the configuration files.",
            ),
            (
                "bin_dir",
                Text,
                Computed("where `PATH` has `postgres`, else the newest /usr/lib/postgresql/*/bin"),
                "Directory of the PostgreSQL binaries.",
            ),
            (
                "database",
                Text,
                Is("postgres"),
                "Database for administrative connections.",
            ),
            (
                "pgpass",
                Text,
                Computed("`$HOME/pgpass-…`, one per data directory"),
                "Password file written for child processes.",
            ),
            (
                "pg_hba",
                Lines,
                NONE,
                "Lines that replace the contents of pg_hba.conf.",
            ),
            (
                "pg_ident",
                Lines,
                NONE,
                "Lines that replace the contents of pg_ident.conf.",
            ),
            (
                "custom_conf",
                Text,
                NONE,
                "A postgresql.conf to include in place of the generated base file.",
            ),
            (
                "recovery_conf",
                Dict,
                NONE,
                "Recovery settings of a standby, such as `restore_command`.",
            ),
            (
                "use_unix_socket",
                Boolean,
                Is("false"),
                "Administrative connections over the Unix socket.",
            ),
            (
                "use_unix_socket_repl",
                Boolean,
                Is("false"),
                "Local replication connections over the Unix socket.",
            ),
            ("krbsrvname", Text, NONE, "Kerberos service name."),
            (
                "pg_ctl_timeout",
                Integer,
                Is("60"),
                "Seconds to wait for a start or stop.",
            ),
            (
                "use_pg_rewind",
                Boolean,
                Is("false"),
                "Rejoin a former primary with pg_rewind. The default is `true` instead if the cluster is created without a configuration file.",
            ),
            ("rewind", List, NONE, "Extra options of pg_rewind."),
            (
                "remove_data_directory_on_rewind_failure",
                Boolean,
                Is("false"),
                "Clone the member again if pg_rewind fails, or if the WAL that the member needs is gone.",
            ),
            (
                "remove_data_directory_on_diverged_timelines",
                Boolean,
                Is("false"),
                "Clone the member again if its timeline has diverged and is not rewound, or if the WAL that the member needs is gone.",
            ),
            (
                "keep_diverged",
                Boolean,
                Is("true"),
                "Rename the old data directory, if possible, before a member is cloned again. With this on, a member that cannot be repaired is cloned again even if both `remove_data_directory_on_*` settings are off. See [Old data directories](reference/data-directories.md).",
            ),
            (
                "keep_diverged_limit",
                Amount("B"),
                Is("0"),
                "Largest diverged data directory to keep; 0: no limit.",
            ),
            (
                "create_replica_methods",
                List,
                Is("basebackup"),
                "Methods of creating a standby, in order.",
            ),
            ("basebackup", List, NONE, "Options of pg_basebackup."),
            (
                "pre_promote",
                Text,
                NONE,
                "Command run before a promotion. The promotion is cancelled if it fails or exceeds `primary_start_timeout`.",
            ),
            (
                "before_stop",
                Text,
                NONE,
                "Command run before PostgreSQL stops, unless it must stop immediately.",
            ),
        ],
    );
    for action in [
        "on_start",
        "on_stop",
        "on_restart",
        "on_reload",
        "on_role_change",
    ] {
        let name = format!("POSTGRESQL_CALLBACKS_{}", action.to_uppercase());
        let about = format!("Command run at `{action}` with the action, the role and the scope.");
        rows.add(
            &name,
            &format!("postgresql.callbacks.{action}"),
            Text,
            NONE,
            &about,
        );
    }
    for binary in BINARIES {
        let name = format!("POSTGRESQL_BIN_{}", binary.to_uppercase());
        rows.add(
            &name,
            &format!("postgresql.bin_name.{binary}"),
            Text,
            NONE,
            &format!("Name of the `{binary}` program."),
        );
    }
    rows.alias(
        "POSTGRESQL_BIN_IS_READY",
        "PATRONI_POSTGRESQL_BIN_PG_ISREADY",
    );
    rows.add("EXTENSIONS", "postgresql.extensions", List, NONE, "Extensions to prepare the server for, such as `pg_cron,pg_stat_statements`. Their libraries are added to `shared_preload_libraries`. See [Add extensions](postgres-image.md#add-extensions).");
    rows.add("POSTGRESQL_LOCAL_PARAMETERS", "postgresql.parameters", Dict, NONE, "PostgreSQL parameters for this member only. Those that must match across the cluster are ignored.");

    for (user, preset, what) in [
        ("superuser", Is("postgres"), "the superuser"),
        ("replication", Is("replicator"), "the replication user"),
        ("rewind", NONE, "the pg_rewind user"),
    ] {
        let prefix = user.to_uppercase();
        let key = format!("postgresql.authentication.{user}");
        let generated = if user == "rewind" {
            NONE
        } else {
            Computed("generated, when this node is the only member")
        };
        rows.add(
            &format!("{prefix}_USERNAME"),
            &format!("{key}.username"),
            Text,
            preset,
            &format!("Name of {what}."),
        );
        rows.add(
            &format!("{prefix}_PASSWORD"),
            &format!("{key}.password"),
            Text,
            generated,
            &format!("Password of {what}."),
        )
        .secret = true;
        for (option, about) in CONNECTION_OPTIONS {
            let about = format!("Connections of {what}: {about}.");
            rows.add(
                &format!("{prefix}_{option}"),
                &format!("{key}.{}", option.to_lowercase()),
                Text,
                NONE,
                &about,
            )
            .secret = option == "SSLPASSWORD";
        }
    }

    bootstrap::add(&mut rows);
    backups::add(&mut rows);
    rows.section(
        "watchdog",
        &[
            (
                "mode",
                BooleanOr(&["automatic", "required"]),
                Is("automatic"),
                "Use of a hardware or kernel watchdog.",
            ),
            (
                "device",
                Text,
                Is("/dev/watchdog"),
                "The watchdog's device.",
            ),
            (
                "safety_margin",
                Integer,
                Is("5"),
                "The watchdog fires this many seconds before the lease expires; -1: half of `ttl`.",
            ),
            (
                "driver",
                Text,
                Is("default"),
                "`default` uses the device and `testing` writes to a pipe or file. Any other name disables the watchdog.",
            ),
        ],
    );
    rows.add(
        "TAGS",
        "tags",
        Dict,
        NONE,
        "This member's tags, including custom ones.",
    );
    rows.section(
        "tags",
        &[
            (
                "nofailover",
                Boolean,
                Is("false"),
                "This member never becomes leader.",
            ),
            (
                "failover_priority",
                Integer,
                Is("1"),
                "Among equally up-to-date members, the highest is elected; 0: never leader.",
            ),
            (
                "nosync",
                Boolean,
                Is("false"),
                "This member is never a synchronous standby.",
            ),
            (
                "sync_priority",
                Integer,
                Is("1"),
                "Higher is preferred as synchronous standby; 0: never.",
            ),
            (
                "noloadbalance",
                Boolean,
                Is("false"),
                "Health checks for replicas answer 503.",
            ),
            (
                "clonefrom",
                Boolean,
                Is("false"),
                "Preferred source of clones.",
            ),
            ("replicatefrom", Text, NONE, "Member to stream from."),
            (
                "nostream",
                Boolean,
                Is("false"),
                "Receives WAL from an archive only.",
            ),
        ],
    );
    rows.section(
        "citus",
        &[
            ("group", Integer, NONE, "Citus group; 0 is the coordinator."),
            ("database", Text, NONE, "Database in which Citus is set up."),
        ],
    );

    stores::add(&mut rows);
    rows.0
}

/// The reference in docs/settings.md: one Markdown table for each task, generated.
#[must_use]
pub fn reference() -> String {
    let mut text = String::new();
    for task in tasks::titles() {
        text.push_str(&format!("### {task}\n\n| Variable | Key | Type | Default | Meaning |\n| --- | --- | --- | --- | --- |\n"));
        text.push_str(&reference_of(task));
        text.push('\n');
    }
    text.push_str("¹ Dynamic configuration: applies only when this member creates the cluster. Afterwards, use `howdah ctl edit-config` or `PATCH /config`. The member logs a warning if the variable differs from the cluster's value.\n");
    text
}

fn reference_of(task: &str) -> String {
    let mut text = String::new();
    for row in table()
        .iter()
        .filter(|row| tasks::title_of(&row.key) == task)
    {
        let preset = match row.preset {
            DefaultValue::None => String::new(),
            DefaultValue::Is(value) => format!("`{value}`"),
            DefaultValue::Computed(words) => words.to_owned(),
        };
        let key = if row.key.is_empty() {
            "everything".to_owned()
        } else {
            format!("`{}`", row.key)
        };
        let mut about = row.about.clone();
        if row.secret {
            about.push_str(&format!(
                " To read it from a file, set `{}_FILE`.",
                row.name
            ));
        }
        if row.is_dynamic() {
            about.push_str(" ¹");
        }
        text.push_str(&format!(
            "| `{}` | {key} | {} | {preset} | {about} |\n",
            row.name,
            row.kind.describe()
        ));
    }
    if task == tasks::title_of("bootstrap.dcs.postgresql.parameters") {
        text.push_str(&format!(
        "| `{PARAMETER_PREFIX}<NAME>` | `bootstrap.dcs.postgresql.parameters.<name>` | text | | Sets one PostgreSQL parameter. `<NAME>` can be upper or lower case. Write `__` for a dot. ¹ |\n"
    ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn names_are_unique_and_documented() {
        let mut seen = BTreeSet::new();
        for row in table() {
            assert!(seen.insert(row.name.clone()), "{} twice", row.name);
            assert!(row.about.ends_with('.'), "{}", row.name);
            assert_eq!(row.name, row.name.to_uppercase());
        }
        assert!(seen.len() > 200, "{}", seen.len());
    }

    #[test]
    fn the_reference_has_every_variable() {
        let text = reference();
        for row in table() {
            assert_eq!(
                text.matches(&format!("| `{}` |", row.name)).count(),
                1,
                "{}",
                row.name
            );
        }
        assert!(text.contains("| `PATRONI_TTL` | `bootstrap.dcs.ttl` | integer | `30` |"));
        assert!(text.contains("To read it from a file, set `PATRONI_REPLICATION_PASSWORD_FILE`."));
    }

    #[test]
    fn what_holds_a_secret_is_marked() {
        for row in table() {
            if row.name.ends_with("PASSWORD") || row.name.ends_with("TOKEN") {
                assert!(row.secret, "{}", row.name);
            }
        }
    }
}
