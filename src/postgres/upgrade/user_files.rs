//! Copies the files that PostgreSQL does not create to the upgraded data directory: configuration, certificates and other files of users. Settings
//! that the new major version does not have are commented out, because any of them would keep the server from starting.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use howdah_config::server_files;

use crate::Settings;
use crate::directory::disk;
use crate::files::params::Parameters;
use crate::files::write::FileError;
use crate::files::{introspect, validate};
use crate::process::binaries::ToolError;

/// Files that are not copied, because they belong to the old server or describe its current state.
const EXCLUDED_FILES: [&str; 8] = [
    "PG_VERSION",
    "backup_label",
    "backup_label.old",
    "backup_manifest",
    "current_logfiles",
    "postmaster.opts",
    "postmaster.pid",
    "tablespace_map",
];

/// The lower-case names of the `new` version's settings. It hides some, such as the developer options, so it is asked about those in the `old` files.
pub(crate) async fn known_names(
    old: &Settings,
    new: &Settings,
) -> Result<BTreeSet<String>, ToolError> {
    let mut known = introspect::known_names(new).await?;
    let files = [old.config_file(), old.data_dir.join("postgresql.auto.conf")];
    let statements = Vec::from_iter(files.iter().flat_map(|it| server_files::read(it)));
    let unlisted = statements
        .iter()
        .filter(|it| !known.contains(&it.name.to_ascii_lowercase()));
    let unlisted = Parameters::from_iter(unlisted.map(|it| (it.name.as_str(), it.value.as_str())));
    let refused = validate::refused(new, &unlisted).await?;
    let accepted = unlisted
        .iter()
        .filter(|(name, _)| !refused.contains_key(*name));
    known.extend(accepted.map(|(name, _)| name.to_ascii_lowercase()));
    Ok(known)
}

/// Copies the files, and returns the settings that were left out, each with its file. `base` is the prefix of the server's own configuration file
/// names. `known` has the lower-case names of the new major version's settings.
pub(crate) fn copy(
    from: &Path,
    to: &Path,
    base: &str,
    known: &BTreeSet<String>,
) -> Result<Vec<String>, FileError> {
    let mut gone = Vec::new();
    for path in disk::entries(from)? {
        let name = path.file_name().unwrap_or_default();
        let shown = name.to_string_lossy();
        let target = to.join(name);
        if path.is_dir() {
            // A directory named `*.d` is usually the target of a user's `include_dir`.
            if shown.ends_with(".d") {
                disk::create_all(&target)?;
                gone.extend(copy(&path, &target, "", known)?);
            }
            continue;
        }
        let is_mark = shown.starts_with(".howdah-") || shown.ends_with(".signal");
        if !path.is_file() || is_mark || EXCLUDED_FILES.contains(&shown.as_ref()) {
            continue;
        }
        // The copy keeps the permissions, which matter for a private key.
        disk::copy(&path, &target)?;
        if is_configuration(&shown, base) {
            let bytes = fs::read(&path).map_err(FileError::wrap("read", &path))?;
            let (text, unknown) = without_unknown(&String::from_utf8_lossy(&bytes), known);
            if !unknown.is_empty() {
                disk::write(&target, &text)?;
            }
            gone.extend(unknown.iter().map(|setting| format!("{setting} ({shown})")));
        }
    }
    disk::sync(to)?;
    gone.sort();
    Ok(gone)
}

/// Whether a file holds server settings. Other files may have an unknown format.
fn is_configuration(name: &str, base: &str) -> bool {
    let name = name.strip_suffix(".backup").unwrap_or(name);
    name.ends_with(".conf") && (name.starts_with(base) || name.starts_with("postgresql"))
}

/// Returns the text with unknown settings commented out, and their names. Names with a dot belong to extensions and are always accepted.
fn without_unknown(text: &str, known: &BTreeSet<String>) -> (String, Vec<String>) {
    let mut unknown = Vec::new();
    let mut kept = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        let setting = setting(line).filter(|name| !known.contains(name));
        if let Some(name) = setting {
            kept.push('#');
            unknown.push(name);
        }
        kept.push_str(line);
    }
    (kept, unknown)
}

/// The lower-case name of the setting on this line.
fn setting(line: &str) -> Option<String> {
    let is_of_name = |c: &char| c.is_ascii_alphanumeric() || ['_', '.', '$'].contains(c);
    let name: String = line.trim_start().chars().take_while(is_of_name).collect();
    let name = name.to_ascii_lowercase();
    let is_setting = !name.is_empty() && !name.contains('.') && !name.starts_with("include");
    is_setting.then_some(name)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::path::PathBuf;

    use super::*;
    use crate::test_hooks::{HOOKS, Hooks};

    thread_local! {
        static SYNCED: RefCell<BTreeSet<PathBuf>> = RefCell::default();
    }

    #[test]
    fn every_copied_file_and_its_name_survive_a_power_failure() {
        HOOKS.set(Some(Hooks {
            before_call: |action, path| {
                SYNCED.with_borrow_mut(|all| all.extend((action == "sync").then(|| path.into())));
                Ok(())
            },
            run: |_| unreachable!("no program is run"),
            ask_source: |_| Vec::new(),
        }));
        let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::create_dir(old.path().join("conf.d")).unwrap();
        let files = ["own.key", "postgresql.auto.conf", "conf.d/more.conf"];
        for name in files {
            fs::write(old.path().join(name), "# text").unwrap();
        }
        copy(old.path(), new.path(), "postgresql", &BTreeSet::new()).unwrap();
        HOOKS.set(None);
        let all = files.into_iter().chain(["conf.d", ""]);
        assert_eq!(SYNCED.take(), all.map(|it| new.path().join(it)).collect());
    }

    #[test]
    fn settings_that_are_gone_stay_behind() {
        let known: BTreeSet<String> = ["port", "work_mem"].map(str::to_owned).into();
        let text = "# port = 1\nport = 5432\nPromote_Trigger_File = 'x'\n  work_mem='1MB'\nauto_explain.log = on\ninclude_if_exists 'a'\nold_snapshot_threshold 5";
        let (kept, unknown) = without_unknown(text, &known);
        assert_eq!(unknown, ["promote_trigger_file", "old_snapshot_threshold"]);
        assert_eq!(
            kept,
            "# port = 1\nport = 5432\n#Promote_Trigger_File = 'x'\n  work_mem='1MB'\nauto_explain.log = on\ninclude_if_exists 'a'\n#old_snapshot_threshold 5"
        );
    }

    #[test]
    fn what_people_have_put_there_comes_along() {
        let root = tempfile::tempdir().unwrap();
        let (from, to) = (root.path().join("from"), root.path().join("to"));
        for dir in ["from/base", "from/conf.d", "to"] {
            fs::create_dir_all(root.path().join(dir)).unwrap();
        }
        for (name, text) in [
            ("PG_VERSION", "15"),
            ("postmaster.pid", "1"),
            ("standby.signal", ""),
            (".howdah-succeeds", "1"),
            ("server.key", "secret"),
            ("other.conf", "gone = 1"),
            ("pg_hba.conf", "local all all trust"),
            ("postgresql.auto.conf", "gone = 1\nport = 1\n"),
            ("conf.d/own.conf", "gone = 2"),
        ] {
            fs::write(from.join(name), text).unwrap();
        }
        let gone = copy(&from, &to, "postgresql", &["port".to_owned()].into()).unwrap();
        assert_eq!(gone, ["gone (own.conf)", "gone (postgresql.auto.conf)"]);
        let read = |name: &str| fs::read_to_string(to.join(name)).unwrap();
        assert_eq!(read("server.key"), "secret");
        assert_eq!(read("other.conf"), "gone = 1");
        assert_eq!(read("pg_hba.conf"), "local all all trust");
        assert_eq!(read("postgresql.auto.conf"), "#gone = 1\nport = 1\n");
        assert_eq!(read("conf.d/own.conf"), "#gone = 2");
        assert_eq!(fs::read_dir(&to).unwrap().count(), 5);
    }
}
