//! The paths that modules had in version 0.2.0, from which their loggers keep their names.
//!
//! A crate such as `howdah_stores` was the module `howdah::stores`, unless a row says otherwise.

/// Modules that log, and their released paths. A row holds for the modules below it too, unless they have their own.
const MOVED: &[(&str, &str)] = &[
    (
        "howdah::host::instance::receive_stop",
        "howdah::host::instance::cut",
    ),
    (
        "howdah::host::instance::serving_checks",
        "howdah::host::instance::serving",
    ),
    (
        "howdah::host::instance::slots::consumers",
        "howdah::host::instance::slots::waiting",
    ),
    (
        "howdah_backup::pgbackrest",
        "howdah::host::tasks::backups::program",
    ),
    (
        "howdah_backup::repository::unmounted",
        "howdah::host::tasks::backups::unmounted",
    ),
    (
        "howdah_backup::repository::wal_archive",
        "howdah::host::tasks::backups::wal_archive",
    ),
    (
        "howdah_backup::restore::end_of_archive",
        "howdah::host::tasks::backups::end_of_archive",
    ),
    (
        "howdah_backup::restore::half_dropped",
        "howdah::host::tasks::backups::half_dropped",
    ),
    (
        "howdah_backup::restore::lost_cluster",
        "howdah::host::jobs::lost",
    ),
    (
        "howdah_backup::restore::new_cluster",
        "howdah::host::jobs::restore",
    ),
    (
        "howdah_backup::restore::recovery",
        "howdah::host::tasks::backups::recovery",
    ),
    ("howdah_backup::task", "howdah::host::tasks::backups"),
    (
        "howdah_backup::task::followed_stanza",
        "howdah::host::tasks::backups::followed",
    ),
    (
        "howdah_backup::task::wal_backlog",
        "howdah::host::tasks::backups::waiting",
    ),
    (
        "howdah_clients::router::forward::partition",
        "howdah::clients::router::forward::cut_off",
    ),
    ("howdah_config::tls", "howdah::tls"),
    (
        "howdah_member::agent::leadership::stall_monitor",
        "howdah_member::agent::leadership::service",
    ),
    ("howdah_moving", "howdah::postgres::moving"),
    ("howdah_moving::import", "howdah::host::jobs::import"),
    (
        "howdah_moving::import::initial_copy",
        "howdah::host::jobs::import::moving",
    ),
    ("howdah_moving::loader", "howdah::postgres::loader"),
    ("howdah_moving::source", "howdah::postgres::moving"),
    ("howdah_moving::task", "howdah::host::tasks::moving"),
    (
        "howdah_postgres::directory::receive_stop",
        "howdah::postgres::directory::cut",
    ),
];

pub(super) fn released_path(module_path: &str) -> String {
    let rows = MOVED.iter().filter_map(|(module, released)| {
        let rest = module_path.strip_prefix(module)?;
        (rest.is_empty() || rest.starts_with("::")).then_some((released, rest))
    });
    if let Some((released, rest)) = rows.min_by_key(|(_, rest)| rest.len()) {
        return format!("{released}{rest}");
    }
    match module_path.strip_prefix("howdah_") {
        Some(below) if !below.starts_with("member") => format!("howdah::{below}"),
        Some(_) | None => module_path.to_owned(),
    }
}
