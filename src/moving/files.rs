//! The files of a physical copy that describe the source's host, and what such a copy lacks.

use std::fs;
use std::path::{Path, PathBuf};

use howdah_config::server_files;
use howdah_postgres::Settings;
use howdah_postgres::directory::disk;

/// The beginnings of the names of the settings that must not move: paths, log files, TLS, archiving, and the source's own standbys.
const OF_THE_HOST: [&str; 22] = [
    "config_file",
    "dynamic_library_path",
    "extension_control_path",
    "krb_server_keyfile",
    "log_destination",
    "log_directory",
    "log_filename",
    "logging_collector",
    "promote_trigger_file",
    "ssl",
    "archive_",
    "restore_command",
    "recovery_",
    "primary_",
    "data_directory",
    "hba_file",
    "ident_file",
    "external_pid_file",
    "unix_socket_",
    "stats_temp_directory",
    "synchronous_standby_names",
    "synchronized_standby_slots",
];

/// Removes the settings that belong to the source's host from the copy's configuration files.
pub(crate) fn forget_host(settings: &Settings) -> anyhow::Result<()> {
    // If an agent has generated postgresql.conf there, this one replaces it.
    let is_generated = settings.data_dir.join("postgresql.base.conf").exists();
    let main = if is_generated {
        "postgresql.base.conf"
    } else {
        "postgresql.conf"
    };
    let files = [main, "postgresql.auto.conf"];
    files
        .into_iter()
        .try_for_each(|file| forget(&settings.data_dir, file, &OF_THE_HOST))
}

/// Removes the TLS settings that `ALTER SYSTEM` has made at the source. They would override this cluster's own.
pub(crate) fn forget_certificate(settings: &Settings) -> anyhow::Result<()> {
    forget(&settings.data_dir, "postgresql.auto.conf", &["ssl"])
}

/// Removes the settings whose names begin with one of `beginnings` from a file, and from those in the data directory that it includes. It also
/// removes the lines that include any other file.
fn forget(data_dir: &Path, file: &str, beginnings: &[&str]) -> anyhow::Result<()> {
    let inside = data_dir.canonicalize()?;
    let is_elsewhere = |path: PathBuf| !path.canonicalize().is_ok_and(|it| it.starts_with(&inside));
    let mut statements = server_files::read_with_includes(&data_dir.join(file));
    statements.retain(|it| {
        it.included().is_some_and(is_elsewhere)
            || beginnings
                .iter()
                .any(|beginning| it.name.starts_with(beginning))
    });
    for statement in statements {
        if !statement.file.canonicalize()?.starts_with(&inside) {
            continue;
        }
        let text = fs::read(&statement.file)?;
        let text = String::from_utf8_lossy(&text);
        // The line stays as a comment, so that the others keep their numbers.
        let lines = (1..).zip(text.split_inclusive('\n')).map(|(number, line)| {
            match number == statement.line {
                true => format!("# {} was a setting of the source's host.\n", statement.name),
                false => line.to_owned(),
            }
        });
        disk::write(&statement.file, &lines.collect::<String>())?;
    }
    Ok(())
}

/// Whether the data has an unlogged table or sequence, in its default tablespace.
#[must_use]
pub(crate) fn has_unlogged(data_dir: &Path) -> bool {
    let entries = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten();
    let mut files = entries(&data_dir.join("base")).flat_map(|database| entries(&database.path()));
    files.any(|file| file.file_name().to_string_lossy().ends_with("_init"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_settings_of_the_host_are_forgotten() {
        let root = tempfile::tempdir().unwrap();
        let settings = Settings {
            data_dir: root.path().to_owned(),
            config_dir: root.path().to_owned(),
            ..Settings::for_tests()
        };
        let write = |name: &str, text: &str| fs::write(settings.data_dir.join(name), text).unwrap();
        write(
            "postgresql.conf",
            "ssl = on\nwork_mem = 7MB\nhba_file = '/etc/x'\ninclude 'more.conf'\ninclude_dir '/etc/old'\nlog_directory = '/old'\n",
        );
        write("more.conf", "ARCHIVE_COMMAND 'cp'\ntimezone = 'UTC'");
        forget_host(&settings).unwrap();
        let left = server_files::read_with_includes(&settings.data_dir.join("postgresql.conf"));
        assert_eq!(
            Vec::from_iter(left.iter().map(|it| &it.name)),
            ["work_mem", "include", "timezone"]
        );
    }
}
