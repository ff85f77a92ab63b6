//! The names of loggers, which users write in `log.loggers` and read in a line's `name` field.
//!
//! A logger is named after its module's [released path](super::moved), except where it was released under another name. The member crate's modules
//! count as the host's. A name leaves out the folder that only groups its module, such as `clients`.

use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Level, Metadata, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer};

use super::moved::released_path;

/// The first segment of a name and its module, where the two differ.
const FOLDERS: &[(&str, &str)] = &[
    ("citus", "host::citus"),
    ("watchdog", "host::watchdog"),
    ("agent", "host"),
    ("dcs", "stores"),
];

/// The folders that names leave out.
const GROUPS: [&str; 4] = ["clients", "commands", "support", "view"];

/// Released names and their modules' own names, both without the leading `howdah::`.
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

/// The level of each module, by its released path.
pub(super) struct Filter(pub(super) Targets);

impl Filter {
    pub(super) fn would_enable(&self, module_path: &str, level: &Level) -> bool {
        self.0.would_enable(&released_path(module_path), level)
    }
}

impl<S: Subscriber> Layer<S> for Filter {
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        self.would_enable(metadata.target(), metadata.level())
    }

    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        match self.would_enable(metadata.target(), metadata.level()) {
            true => Interest::always(),
            false => Interest::never(),
        }
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Layer::<S>::max_level_hint(&self.0)
    }
}

/// The released paths of the modules that a configured logger name stands for.
pub(super) fn module_paths(name: &str) -> Vec<String> {
    let mut modules = [RELEASED_NAMES, EARLIER_NAMES]
        .map(|names| translate(name, names.iter().copied()))
        .to_vec();
    modules.dedup();
    let in_crates = |module: &String| {
        let mut paths = vec![translate(module, FOLDERS.iter().copied())];
        if let Some(below) = module.strip_prefix("howdah::") {
            paths.push(format!("howdah_member::{below}"));
            paths.extend(GROUPS.map(|group| format!("howdah::{group}::{below}")));
        }
        paths
    };
    modules.iter().flat_map(in_crates).collect()
}

/// The logger name that the lines of a module show.
pub(super) fn name(module_path: &str) -> String {
    let module_path = &released_path(module_path);
    let reversed = |names: &'static [(&str, &str)]| names.iter().map(|&(name, it)| (it, name));
    let below = module_path.strip_prefix("howdah_member::").or_else(|| {
        let (group, below) = module_path.strip_prefix("howdah::")?.split_once("::")?;
        GROUPS.contains(&group).then_some(below)
    });
    let own = match below {
        Some(below) => format!("howdah::{below}"),
        None => translate(module_path, reversed(FOLDERS)),
    };
    translate(&own, reversed(RELEASED_NAMES))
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
                "howdah::host::jobs::restore",
            ),
            ("howdah::agent::lead", "howdah::host::leadership::lead"),
            ("howdah::agent::leadership", "howdah::host::leadership"),
            ("howdah::dcs", "howdah::stores"),
            ("howdah::dcs::raft::node", "howdah::stores::raft::node"),
            (
                "howdah::router::picture",
                "howdah::clients::router::routing",
            ),
            ("howdah::obstacle", "howdah::support::obstacle"),
            ("howdah::witness", "howdah::commands::witness"),
            ("howdah::api", "howdah::api"),
        ] {
            assert!(
                module_paths(logger).iter().any(|it| it == module),
                "{logger}"
            );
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
        let modules = module_paths("howdah::postgres::rewind");
        for module in ["howdah::postgres::rewind", "howdah::postgres::comparison"] {
            assert!(modules.iter().any(|it| it == module), "{module}");
        }
    }

    /// The path of every module below `folder` that has a file.
    fn modules(folder: &std::path::Path, path: &str) -> Vec<String> {
        let mut found = Vec::new();
        for entry in std::fs::read_dir(folder).unwrap() {
            let file = entry.unwrap().path();
            let stem = file.file_stem().unwrap().to_str().unwrap();
            if file.join("Cargo.toml").exists() {
                found.extend(modules(&file, &format!("howdah_{stem}")));
            } else if file.is_dir() {
                found.extend(modules(&file, &format!("{path}::{stem}")));
            } else if stem == "lib" || stem == "main" {
                found.push(path.to_owned());
            } else {
                found.push(format!("{path}::{stem}"));
            }
        }
        found
    }

    #[test]
    fn every_released_name_leads_to_a_module() {
        let modules = modules("..".as_ref(), "howdah");
        let released: Vec<String> = modules.iter().map(|it| released_path(it)).collect();
        for (name, _) in [RELEASED_NAMES, EARLIER_NAMES, FOLDERS].concat() {
            let paths = module_paths(&format!("howdah::{name}"));
            assert!(paths.iter().any(|it| released.contains(it)), "{name}");
        }
    }

    /// A module that logs and is moved or renamed needs a row in `moved.rs`.
    #[test]
    fn the_loggers_of_the_last_release_show_their_names_and_take_a_level() {
        let modules = modules("..".as_ref(), "howdah");
        for logger in include_str!("../../../tests/released/loggers.txt").lines() {
            let targets = module_paths(logger)
                .into_iter()
                .map(|it| (it, Level::DEBUG));
            let filter = Filter(targets.collect());
            let mut named = modules.iter().filter(|it| name(it) == logger).peekable();
            assert!(named.peek().is_some(), "no module logs as {logger}");
            assert!(
                named.all(|it| filter.would_enable(it, &Level::DEBUG)),
                "{logger}"
            );
            assert!(!filter.would_enable("openraft::core", &Level::DEBUG));
        }
    }
}
