//! Groups the variables by the task for which a reader looks them up.

/// Each task with the beginnings of its keys. A key belongs to the task with the longest beginning that fits.
const TASKS: [(&str, &[&str]); 12] = [
    (
        "Form a cluster",
        &["", "members", "secret", "scope", "name"],
    ),
    (
        "Create the first database",
        &["bootstrap", "import", "throwaway"],
    ),
    (
        "Connect applications",
        &[
            "router",
            "pooler",
            "postgresql.proxy_address",
            "bootstrap.application",
        ],
    ),
    (
        "Secure PostgreSQL",
        &[
            "tls",
            "postgresql.authentication",
            "postgresql.pg_hba",
            "postgresql.pg_ident",
            "postgresql.pg_hosts",
            "postgresql.krbsrvname",
            "bootstrap.pg_hba",
        ],
    ),
    ("Secure and reach the REST API", &["restapi", "ctl"]),
    (
        "Run and tune PostgreSQL",
        &["postgresql", "bootstrap.dcs.postgresql", "tune_by_memory"],
    ),
    (
        "Control failover and durability",
        &["bootstrap.dcs", "tags", "site", "guard", "watchdog"],
    ),
    (
        "Keep slots and follow other clusters",
        &[
            "bootstrap.dcs.slots",
            "bootstrap.dcs.ignore_slots",
            "bootstrap.dcs.keep_user_slots",
            "bootstrap.dcs.consumers_wait_for_standbys",
            "bootstrap.dcs.member_slots_ttl",
            "bootstrap.dcs.standby_cluster",
            "citus",
        ],
    ),
    ("Back up", &["backup"]),
    ("Restore", &["restore"]),
    ("Log", &["log"]),
    (
        "Choose a store",
        &[
            "raft",
            "etcd",
            "consul",
            "zookeeper",
            "exhibitor",
            "kubernetes",
        ],
    ),
];

pub(super) fn titles() -> impl Iterator<Item = &'static str> {
    TASKS.iter().map(|(title, _)| *title)
}

pub(super) fn title_of(key: &str) -> &'static str {
    let beginnings =
        (TASKS.iter()).flat_map(|(title, all)| all.iter().map(move |it| (*title, *it)));
    let fitting = beginnings.filter(|(_, beginning)| key.starts_with(beginning));
    let longest = fitting.max_by_key(|(_, beginning)| beginning.len());
    longest.map_or(TASKS[0].0, |(title, _)| title)
}
