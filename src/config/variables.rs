//! The one table of environment variables: name, configuration key, type, default and one sentence each.
//!
//! `env` reads the environment according to this table, `layers` takes the defaults from it, and `reference` generates the table in docs/settings.md.
//! A key below `bootstrap.dcs` is dynamic configuration: it counts when this node bootstraps a new cluster, and later as [`super::changes`] allows.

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
    /// Whether the variable sets dynamic configuration, which all members share.
    #[must_use]
    pub(crate) fn is_dynamic(&self) -> bool {
        self.key.starts_with("bootstrap.dcs")
    }

    /// Names the variable `PATRONI_<SUFFIX>`.
    fn named(&mut self, suffix: &str) -> &mut Self {
        self.name = format!("PATRONI_{}", suffix.to_uppercase());
        self
    }

    fn default(&mut self, text: &'static str) -> &mut Self {
        self.preset = Is(text);
        self
    }

    /// Describes a default that is computed.
    fn computed(&mut self, description: &'static str) -> &mut Self {
        self.preset = Computed(description);
        self
    }

    fn secret(&mut self) -> &mut Self {
        self.secret = true;
        self
    }

    fn about(&mut self, text: &str) {
        text.clone_into(&mut self.about);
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
pub(super) const CONNECTION_OPTIONS: [(&str, &str); 10] = [
    ("sslmode", "libpq `sslmode`"),
    ("sslcert", "client certificate file"),
    ("sslkey", "client key file"),
    ("sslpassword", "password of the client key"),
    ("sslrootcert", "file of trusted CA certificates"),
    ("sslcrl", "certificate revocation list file"),
    ("sslcrldir", "directory of revocation lists"),
    ("gssencmode", "libpq `gssencmode`"),
    ("channel_binding", "libpq `channel_binding`"),
    ("sslnegotiation", "libpq `sslnegotiation`"),
];

/// Binaries that `postgresql.bin_name` may rename.
pub(crate) const BINARIES: [&str; 7] = [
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

/// Builds the table. Each variable's name is `PATRONI_` and a suffix.
struct Rows(Vec<Variable>);

impl Rows {
    /// Adds the variable that sets `key`. `PATRONI_<SECTION>_<KEY>` sets `<section>.<key>`, and `PATRONI_<KEY>` sets `bootstrap.dcs.<key>`.
    /// Every password is a secret.
    fn add(&mut self, key: &str, kind: Kind) -> &mut Variable {
        let suffix = key.trim_start_matches("bootstrap.dcs.").replace('.', "_");
        self.0.push(Variable {
            name: String::new(),
            key: key.to_owned(),
            kind,
            preset: DefaultValue::None,
            secret: key.contains("password"),
            alias: None,
            about: String::new(),
        });
        let last = self.0.len() - 1;
        self.0[last].named(&suffix)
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
    rows.add("members", List)
        .about("Host names or addresses of all members. Together with the secret, this turns on the [production mode](production.md), which has [defaults of its own](reference/production.md#defaults).");
    rows.add("secret", Text)
        .secret()
        .about("The cluster's secret, from `howdah secret`. During a rotation there are two, on separate lines.");

    rows.add("tls.names", List)
        .about("Further names for the members' certificates in the production mode, such as a load balancer's.");
    rows.add("tls.certfile", Text)
        .computed("issued from the secret")
        .about("Your own certificate for PostgreSQL and the pooler in the production mode. It must name every member.");
    rows.add("tls.keyfile", Text)
        .computed("`tls.certfile`")
        .about("Key of your own certificate.");
    rows.add("tls.cafile", Text)
        .about("Authorities of your own certificates.");

    rows.add("scope", Text)
        .about("Name of the cluster. Only a one-member cluster may go without.");
    rows.add("name", Text)
        .computed("the host name")
        .about("Name of this member, unique in the cluster.");
    rows.add("site", Text)
        .about("Where this member runs, such as a data centre. Clones and new leaders are [chosen by it](sites.md).");
    rows.add("namespace", Text)
        .default("service")
        .about("Prefix of the cluster's keys in the store: `/<namespace>/<scope>`.");
    rows.add("", Document)
        .named("CONFIGURATION")
        .secret()
        .about("A complete configuration, used when no YAML file is given. Other variables override its values.");
    rows.add("thread_pool_size", Integer)
        .default("5")
        .about("Accepted for compatibility; Howdah sizes its own thread pools.");
    rows.add("thread_stack_size", Amount("B"))
        .default("524288")
        .about("Accepted for compatibility.");
    rows.add("guard", BooleanOr(&["auto"]))
        .default("auto")
        .about("Run an init process that stops PostgreSQL if the agent misses its deadline. Init always runs if Howdah is PID 1, if you use Howdah's image, or if the router is enabled. Otherwise, set `on` to enable it.");

    rows.add("log.type", Choice(&["plain", "json"]))
        .default("plain")
        .about("Plain text or JSON log lines.");
    rows.add(
        "log.level",
        Choice(&[
            "DEBUG", "INFO", "WARN", "WARNING", "ERROR", "FATAL", "CRITICAL",
        ]),
    )
    .default("INFO")
    .about("Least severe level that is logged.");
    rows.add("log.traceback_level", Choice(&["DEBUG", "ERROR"]))
        .default("ERROR")
        .about("Accepted for compatibility: an error is one line with its cause, at every level.");
    rows.add("log.format", Format)
        .default("%(asctime)s %(levelname)s: %(message)s")
        .about("Format of a line.");
    rows.add("log.dateformat", Text)
        .about("strftime format of the time.");
    rows.add("log.static_fields", Dict)
        .about("Fields added to every JSON record.");
    rows.add("log.max_queue_size", Integer)
        .default("1000")
        .about(
            "Records queued while the log cannot be written. Further ones are dropped and counted.",
        );
    rows.add("log.dir", Text)
        .about("Existing directory for `patroni.log`; without it the log goes to standard error.");
    rows.add("log.file_num", Integer)
        .default("4")
        .about("Rotated log files kept.");
    rows.add("log.file_size", Integer)
        .default("25000000")
        .about("Bytes after which the log file is rotated.");
    rows.add("log.mode", Integer)
        .about("Mode of the log file; octal with a leading 0.");
    rows.add("log.loggers", Dict).about("Level per logger, such as `howdah::postgres::rewind` or all of `howdah::stores`. `%(name)s` in the format shows a line's logger.");
    rows.add("log.deduplicate_heartbeat_logs", Boolean)
        .default("true")
        .about("Log the member's status only when it changes. `false` logs it every `loop_wait`, as Patroni does.");

    rows.alias("LOGLEVEL", "PATRONI_LOG_LEVEL");
    rows.alias("LOGFORMAT", "PATRONI_LOG_FORMAT");
    rows.alias("LOG_DATEFMT", "PATRONI_LOG_DATEFORMAT");

    rows.add("restapi.listen", Text)
        .default("0.0.0.0:8008")
        .about("Address and port of the REST API.");
    rows.add("restapi.connect_address", Text)
        .computed("this host's address and the port of `listen`")
        .about("Where others reach the REST API.");
    rows.add("restapi.certfile", Text)
        .about("Server certificate file; turns HTTPS on.");
    rows.add("restapi.keyfile", Text).about("Server key file.");
    rows.add("restapi.keyfile_password", Text)
        .about("Password of the server key.");
    rows.add("restapi.cafile", Text)
        .about("CA file for verifying client certificates.");
    rows.add("restapi.allow_plain", Boolean)
        .default("false")
        .about("With HTTPS on, also answer plain HTTP requests that change nothing, such as health checks and `/metrics`.");
    rows.add("restapi.ciphers", Text)
        .about("Ciphers accepted with TLS 1.2 (OpenSSL's syntax).");
    rows.add(
        "restapi.verify_client",
        Choice(&["none", "optional", "required"]),
    )
    .default("none")
    .about("Which requests need a client certificate: none, unsafe ones, all.");
    rows.add("restapi.allowlist", List).about(
        "Hosts and networks that may send unsafe (state-changing) requests. It takes the place of the default protection, so 0.0.0.0/0 opens the API to every IPv4 host.",
    );
    rows.add("restapi.allowlist_include_members", Boolean)
        .default("false")
        .about("Members of the cluster are on the allow list.");
    rows.add("restapi.http_extra_headers", Dict)
        .about("Headers added to every response.");
    rows.add("restapi.https_extra_headers", Dict)
        .about("Headers added to every HTTPS response.");
    rows.add("restapi.request_queue_size", Integer)
        .default("5")
        .about("Listen backlog. Howdah uses at least 1024, even if this is lower, so that a burst of health checks is not dropped.");
    rows.add("restapi.handshake_timeout", Integer)
        .computed("`5`")
        .about("Seconds for a client's TLS handshake. If set, it also ends a connection to an HTTPS port that sends nothing.");
    rows.add("restapi.request_timeout", Integer)
        .computed("`5`")
        .about("Seconds for a client to send the head of its first request, and the body of each. If set, it also ends a connection that sends nothing.");
    rows.add("restapi.thread_pool_size", Integer)
        .default("5")
        .about("Accepted for compatibility.");
    rows.add(
        "restapi.server_tokens",
        Choice(&["original", "minimal", "productonly"]),
    )
    .default("original")
    .about("Level of detail in the `Server` header.");
    rows.add("restapi.primary_when", Choice(&["lock", "writable"]))
        .default("lock")
        .about("With `lock`, `/primary` returns 200 once the member holds the leader key, as in Patroni. With `writable`, PostgreSQL must also accept writes.");

    rows.add("router.listen", Text)
        .about("Address and port on which the router accepts connections for the primary.");
    rows.add("router.replica_listen", Text)
        .about("Address and port on which the router accepts connections for standbys.");
    rows.add("router.wait", Real)
        .default("10")
        .about("Seconds that a new connection waits for a server to become available.");
    rows.add("router.maximum_lag", Amount("B"))
        .about("Maximum lag of a standby that receives connections. If unset, there is no limit.");
    rows.add("router.read_from_primary", Boolean)
        .default("true")
        .about("Send standby connections to the primary when no standby is available.");
    rows.add("router.replica_affinity", Boolean)
        .computed("on in the production mode")
        .about("Send all encrypted connections of one client host to the same standby, so that encrypted cancel requests arrive.");
    rows.add("router.max_connections", Integer)
        .default("1000")
        .about("Maximum number of clients.");
    rows.add("router.members", List)
        .about("For `howdah router`: REST API addresses of some members, as `host:port` or URLs. If unset, they are read from the store.");
    rows.add("router.status_listen", Text)
        .about("For `howdah router`: address and port of its dashboard, metrics and health checks. If unset, `127.0.0.1:7000`.");

    rows.add("pooler.listen", Text).about(
        "Run PgBouncer on this address and port. In transaction mode, it keeps clients connected during switchovers.",
    );
    rows.add("pooler.size", Integer)
        .default("20")
        .about("Connections to the server for each pair of user and database. Unless you set this, only the poolers' share limits session mode.");
    rows.add("pooler.max_connections", Integer)
        .default("1000")
        .about("Maximum number of clients.");
    rows.add("pooler.parameters", Dict)
        .about("Other settings of PgBouncer: `{pool_mode: transaction, query_wait_timeout: 30}`.");
    rows.add("pooler.password", Text)
        .computed("derived from the replication password")
        .about("Password of the `howdah_pooler` role, which looks up users. Required when `howdah router` runs the pooler.");

    for (section, what) in [
        ("restapi", "unsafe requests must carry"),
        ("ctl", "the command line sends"),
    ] {
        for part in ["username", "password"] {
            rows.add(&format!("{section}.authentication.{part}"), Text)
                .named(&format!("{section}_{part}"))
                .about(&format!("Basic authentication: the {part} that {what}."));
        }
    }

    rows.add("ctl.insecure", Boolean)
        .default("false")
        .about("Do not verify the REST API's certificate.");
    rows.add("ctl.cacert", Text)
        .computed("`restapi.cafile`")
        .about("CA file for verifying the REST API's certificate.");
    rows.add("ctl.certfile", Text)
        .about("Client certificate file.");
    rows.add("ctl.keyfile", Text).about("Client key file.");
    rows.add("ctl.keyfile_password", Text)
        .about("Password of the client key.");

    rows.add("postgresql.listen", Text)
        .default("0.0.0.0:5432")
        .about("Addresses (comma separated) and port PostgreSQL listens on.");
    rows.add("postgresql.connect_address", Text)
        .computed("this host's address and the port of `listen`")
        .about("Where others reach PostgreSQL.");
    rows.add("postgresql.proxy_address", Text)
        .about("Address of a pooler or proxy in front of PostgreSQL.");
    rows.add("postgresql.data_dir", Text)
        .computed("`$PGDATA`, else /var/lib/postgresql/data")
        .about("The data directory. The embedded store and generated passwords are kept next to it. If the data directory is at the top level, such as `/data`, they are kept in /var/lib/postgresql.");
    rows.add("postgresql.config_dir", Text)
        .computed("the data directory")
        .about("Directory of the configuration files.");
    rows.add("postgresql.config_base_name", Text)
        .default("postgresql")
        .about("Base name of the configuration files.");
    rows.add("postgresql.bin_dir", Text)
        .computed("where `PATH` has `postgres`, else the newest /usr/lib/postgresql/*/bin")
        .about("Directory of the PostgreSQL binaries.");
    rows.add("postgresql.database", Text)
        .default("postgres")
        .about("Database for administrative connections.");
    rows.add("postgresql.pgpass", Text)
        .computed("`$HOME/pgpass-…`, one per data directory")
        .about("Password file written for child processes.");
    rows.add("postgresql.pg_hba", Lines)
        .about("Lines that replace the contents of pg_hba.conf.");
    rows.add("postgresql.pg_ident", Lines)
        .about("Lines that replace the contents of pg_ident.conf.");
    rows.add("postgresql.pg_hosts", Lines)
        .about("Lines that replace the contents of pg_hosts.conf, from PostgreSQL 19 on.");
    rows.add("postgresql.custom_conf", Text)
        .about("A postgresql.conf to include in place of the generated base file.");
    rows.add("postgresql.recovery_conf", Dict)
        .about("Recovery settings of a standby, such as `restore_command`.");
    rows.add("postgresql.use_unix_socket", Boolean)
        .default("false")
        .about("Administrative connections over the Unix socket.");
    rows.add("postgresql.use_unix_socket_repl", Boolean)
        .default("false")
        .about("Local replication connections over the Unix socket.");
    rows.add("postgresql.krbsrvname", Text)
        .about("Kerberos service name.");
    rows.add("postgresql.pg_ctl_timeout", Integer)
        .default("60")
        .about("Seconds to wait for a start or stop.");
    rows.add("postgresql.use_pg_rewind", Boolean)
        .default("false")
        .about("Rejoin a former primary with pg_rewind. The default is `true` instead if the cluster is created without a configuration file.");
    rows.add("postgresql.keep_lost_commits", Boolean)
        .default("false")
        .about("Set a former asynchronous leader's data aside instead of rewinding it, if it has commits that the cluster lacks. A new cluster gets `true` together with the default `true` of `use_pg_rewind`. A member that sets `use_pg_rewind` itself ignores the cluster's value. See [Commits that a failover has lost](reference/data-directories.md#commits-that-a-failover-has-lost).");
    rows.add("postgresql.rewind", List)
        .about("Extra options of pg_rewind.");
    rows.add(
        "postgresql.remove_data_directory_on_rewind_failure",
        Boolean,
    )
    .default("false")
    .about(
        "Clone the member again if pg_rewind fails, or if the WAL that the member needs is gone.",
    );
    rows.add("postgresql.remove_data_directory_on_diverged_timelines", Boolean)
        .default("false")
        .about("Clone the member again if its timeline has diverged and is not rewound, or if the WAL that the member needs is gone.");
    rows.add("postgresql.keep_diverged", Boolean)
        .default("true")
        .about("Rename the old data directory, if possible, before a member is cloned again. With this on, a member that cannot be repaired is cloned again even if both `remove_data_directory_on_*` settings are off. See [Old data directories](reference/data-directories.md#old-data-directories).");
    rows.add("postgresql.keep_diverged_limit", Amount("B"))
        .default("0")
        .about("Largest diverged data directory to keep; 0: no limit.");
    rows.add("postgresql.create_replica_methods", List)
        .default("basebackup")
        .about("Methods of creating a standby, in order.");
    rows.add("postgresql.basebackup", List)
        .about("Options of pg_basebackup.");
    rows.add("postgresql.pre_promote", Text)
        .about("Command run before a promotion. The promotion is cancelled if it fails or exceeds `primary_start_timeout`.");
    rows.add("postgresql.before_stop", Text)
        .about("Command run before PostgreSQL stops, unless it must stop immediately.");

    for action in [
        "on_start",
        "on_stop",
        "on_restart",
        "on_reload",
        "on_role_change",
    ] {
        let about = format!("Command run at `{action}` with the action, the role and the scope.");
        rows.add(&format!("postgresql.callbacks.{action}"), Text)
            .about(&about);
    }
    for binary in BINARIES {
        rows.add(&format!("postgresql.bin_name.{binary}"), Text)
            .named(&format!("POSTGRESQL_BIN_{binary}"))
            .about(&format!("Name of the `{binary}` program."));
    }
    rows.alias(
        "POSTGRESQL_BIN_IS_READY",
        "PATRONI_POSTGRESQL_BIN_PG_ISREADY",
    );
    rows.add("postgresql.extensions", List)
        .named("EXTENSIONS")
        .about("Extensions to prepare the server for, such as `pg_cron,pg_stat_statements`. Their libraries are added to `shared_preload_libraries`, and a new cluster creates them in the application's database. See [Add extensions](postgres-image.md#add-extensions).");
    rows.add("postgresql.create_extensions", Boolean)
        .named("CREATE_EXTENSIONS")
        .default("true")
        .about("Create the extensions of `PATRONI_EXTENSIONS` in a new cluster. Turn it off if your migrations create them.");
    rows.add("postgresql.parameters", Dict)
        .named("POSTGRESQL_LOCAL_PARAMETERS")
        .about("PostgreSQL parameters for this member only. Those that must match across the cluster are ignored.");

    for (user, preset, what) in [
        ("superuser", Is("postgres"), "the superuser"),
        ("replication", Is("replicator"), "the replication user"),
        ("rewind", DefaultValue::None, "the pg_rewind user"),
    ] {
        let mut add = |part: &str, preset, about: String| {
            let row = rows.add(&format!("postgresql.authentication.{user}.{part}"), Text);
            row.preset = preset;
            row.named(&format!("{user}_{part}")).about(&about);
        };
        let generated = if user == "rewind" {
            DefaultValue::None
        } else {
            Computed("generated, when this node is the only member")
        };
        add("username", preset, format!("Name of {what}."));
        add("password", generated, format!("Password of {what}."));
        for (option, about) in CONNECTION_OPTIONS {
            let about = format!("Connections of {what}: {about}.");
            add(option, DefaultValue::None, about);
        }
    }

    bootstrap::add(&mut rows);
    backups::add(&mut rows);

    rows.add("watchdog.mode", BooleanOr(&["automatic", "required"]))
        .default("automatic")
        .about("Use of a hardware or kernel watchdog.");
    rows.add("watchdog.device", Text)
        .default("/dev/watchdog")
        .about("The watchdog's device.");
    rows.add("watchdog.safety_margin", Integer)
        .default("5")
        .about("The watchdog fires this many seconds before the lease expires; -1: half of `ttl`.");
    rows.add("watchdog.driver", Text)
        .default("default")
        .about("`default` uses the device and `testing` writes to a pipe or file. Any other name disables the watchdog.");

    rows.add("tags", Dict)
        .about("This member's tags, including custom ones.");

    rows.add("tags.nofailover", Boolean)
        .default("false")
        .about("This member never becomes leader.");
    rows.add("tags.failover_priority", Integer)
        .default("1")
        .about("Among equally up-to-date members, the highest is elected; 0: never leader.");
    rows.add("tags.nosync", Boolean)
        .default("false")
        .about("This member is never a synchronous standby.");
    rows.add("tags.sync_priority", Integer)
        .default("1")
        .about("Higher is preferred as synchronous standby; 0: never.");
    rows.add("tags.noloadbalance", Boolean)
        .default("false")
        .about("Health checks for standbys answer 503.");
    rows.add("tags.clonefrom", Boolean)
        .default("false")
        .about("Preferred source of clones.");
    rows.add("tags.replicatefrom", Text)
        .about("Member to stream from.");
    rows.add("tags.nostream", Boolean)
        .default("false")
        .about("Receives WAL from an archive only.");

    rows.add("citus.group", Integer)
        .about("Citus group; 0 is the coordinator.");
    rows.add("citus.database", Text)
        .about("Database in which Citus is set up.");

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
    text.push_str("¹ Dynamic configuration: applies when this member creates the cluster, and when it [starts with a changed value](operations.md#change-a-variable). The member logs a warning if the variable differs from the cluster's value.\n");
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
