//! The names of loggers, which users write in `log.loggers` and read in a line's `name` field.
//!
//! A logger is named after its module, except where it was released under another name. The member crate's modules count as this crate's.

/// Released names and their modules, both without the leading `howdah::`.
const RELEASED_NAMES: &[(&str, &str)] = &[
    ("agent::backups", "agent::tasks::backups"),
    ("agent::callbacks", "agent::instance::callbacks"),
    ("agent::citus", "agent::tasks::citus"),
    ("agent::contact", "agent::leadership::peer_heartbeat"),
    ("agent::cut", "agent::instance::cut"),
    ("agent::disk", "agent::instance::disk"),
    ("agent::effective", "agent::instance::effective"),
    ("agent::failsafe", "agent::leadership::failsafe"),
    ("agent::files", "agent::instance::files"),
    ("agent::following", "agent::instance::following"),
    ("agent::lane", "agent::blocking_worker"),
    ("agent::lead", "agent::leadership::lead"),
    ("agent::lease", "agent::leadership::lease"),
    ("agent::leftover", "agent::leadership::leftover"),
    ("agent::lineage", "agent::instance::lineage"),
    ("agent::live", "agent::tasks::live"),
    ("agent::namesake", "agent::leadership::duplicate_name"),
    ("agent::own_slot", "agent::instance::own_slot"),
    ("agent::plan", "agent::instance::plan"),
    ("agent::programs", "agent::instance::programs"),
    ("agent::refusals", "agent::instance::refusals"),
    ("agent::said", "agent::log_dedup"),
    ("agent::sentry", "agent::leadership::leader_monitor"),
    ("agent::server", "agent::instance::server"),
    ("agent::serving", "agent::instance::serving"),
    ("agent::slots", "agent::instance::slots"),
    ("agent::upgrade", "agent::tasks::upgrade"),
    ("agent::vet", "agent::instance::validate"),
    ("agent::watchdog", "agent::leadership::watchdog"),
    ("agent::work", "agent::jobs"),
    ("api::door", "api::listen_socket"),
    ("api::lobby", "api::pending"),
    (
        "postgres::directory::landing",
        "postgres::directory::clone_locations",
    ),
    ("postgres::files::inquire", "postgres::files::introspect"),
    ("router::picture", "router::routing"),
];

/// Names under which a release logged what another release logged under the module's own name. Both configure that module.
const EARLIER_NAMES: &[(&str, &str)] = &[
    ("dcs::tls", "tls"),
    ("postgres::hooks", "postgres::process::hooks"),
    ("postgres::inquire", "postgres::files::introspect"),
    ("postgres::older_wal", "postgres::wal::older_wal"),
    ("postgres::pidfile", "postgres::process::pidfile"),
    ("postgres::rewind", "postgres::comparison"),
    ("postgres::slot_copy", "postgres::wal::slot_copy"),
];

/// The modules that a configured logger name stands for.
pub(super) fn module_paths(name: &str) -> Vec<String> {
    let mut modules = [RELEASED_NAMES, EARLIER_NAMES]
        .map(|names| translate(name, names.iter().copied()))
        .to_vec();
    modules.dedup();
    let below = modules.iter().filter_map(|it| it.strip_prefix("howdah::"));
    let of_member: Vec<String> = below.map(|it| format!("howdah_member::{it}")).collect();
    modules.extend(of_member);
    modules
}

/// The logger name that the lines of a module show.
pub(super) fn name(module_path: &str) -> String {
    translate(
        &module_path.replacen("howdah_member::", "howdah::", 1),
        RELEASED_NAMES.iter().map(|&(name, module)| (module, name)),
    )
}

fn translate<'a>(path: &str, mut pairs: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let translated = pairs.find_map(|(from, to)| {
        let rest = path.strip_prefix("howdah::")?.strip_prefix(from)?;
        (rest.is_empty() || rest.starts_with("::")).then(|| format!("howdah::{to}{rest}"))
    });
    translated.unwrap_or_else(|| path.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_released_name_works_in_both_directions() {
        for (logger, module) in [
            (
                "howdah::agent::work::restore",
                "howdah::agent::jobs::restore",
            ),
            ("howdah::agent::lead", "howdah::agent::leadership::lead"),
            ("howdah::agent::leadership", "howdah::agent::leadership"),
            ("howdah::dcs", "howdah::dcs"),
        ] {
            assert_eq!(module_paths(logger)[0], module);
            assert_eq!(name(module), logger);
        }
    }

    #[test]
    fn the_member_crate_logs_under_the_released_names() {
        let module = "howdah_member::agent::leadership::lead";
        assert_eq!(name(module), "howdah::agent::lead");
        for logger in ["howdah", "howdah::agent", "howdah::agent::lead"] {
            let targets = module_paths(logger)
                .into_iter()
                .map(|it| (it, tracing::Level::DEBUG));
            let filter: tracing_subscriber::filter::Targets = targets.collect();
            assert!(
                filter.would_enable(module, &tracing::Level::DEBUG),
                "{logger}"
            );
        }
    }

    #[test]
    fn a_name_that_covered_two_modules_configures_both() {
        assert_eq!(
            module_paths("howdah::postgres::rewind")[..2],
            ["howdah::postgres::rewind", "howdah::postgres::comparison"]
        );
    }

    #[test]
    fn every_released_name_leads_to_a_module() {
        for (_, module) in RELEASED_NAMES.iter().chain(EARLIER_NAMES) {
            let file = format!("{}.rs", module.replace("::", "/"));
            let is_in = |folder| std::path::Path::new(folder).join(&file).exists();
            assert!(is_in("src") || is_in("src/member"), "{file}");
        }
    }
}
