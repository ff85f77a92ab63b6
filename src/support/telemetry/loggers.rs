//! The names of loggers, which users write in `log.loggers` and read in a line's `name` field. A logger is named after its module, and a crate such
//! as `howdah_stores` counts as `howdah::stores`.

/// The module paths that a configured logger name may stand for.
pub(super) fn module_paths(name: &str) -> impl Iterator<Item = String> {
    let in_crate = name
        .strip_prefix("howdah::")
        .map(|it| format!("howdah_{it}"));
    in_crate.into_iter().chain([name.to_owned()])
}

/// The logger name that the lines of a module show.
pub(super) fn name(module_path: &str) -> String {
    match module_path.strip_prefix("howdah_") {
        Some(below) => format!("howdah::{below}"),
        None => module_path.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_that_a_line_shows_sets_its_level() {
        for (module, logger) in [
            ("howdah_postgres::rewind", "howdah::postgres::rewind"),
            ("howdah_stores", "howdah::stores"),
            ("howdah::host::jobs", "howdah::host::jobs"),
            ("openraft::core", "openraft::core"),
        ] {
            assert_eq!(name(module), logger);
            assert!(module_paths(logger).any(|it| it == module), "{logger}");
        }
    }
}
