//! Handles users' edits to the generated postgresql.conf: appended lines and changed settings. They are moved to the included file, which has
//! initdb's lines. Like those, they apply unless the cluster's or the member's configuration has the same setting.

use std::fs;
use std::path::Path;

use howdah_config::server_files::{self, GENERATED_END_MARKER};
use sha2::{Digest as _, Sha256};

use crate::Settings;
use crate::files::atomic_write::{FileError, ManagedFiles, place_bytes};
use crate::files::{recovery_names, render};

/// Appends the end marker, a line with a digest of all the text before it. `include` is the name of the included file.
#[must_use]
pub(crate) fn sealed(text: &str, include: &str) -> String {
    let digest = digest(text);
    format!("{text}{GENERATED_END_MARKER} ({digest}); your own settings belong into {include}\n")
}

/// The generated part of `text`, without the end marker. Returns the whole text if it has no marker.
#[must_use]
pub(crate) fn generated(text: &str) -> &str {
    parts(text).map_or(text, |(generated, _, _)| generated)
}

/// Splits `text` into the generated part, the end marker, and what follows it.
fn parts(text: &str) -> Option<(&str, &str, &str)> {
    let at = text.find(&format!("\n{GENERATED_END_MARKER}"))? + 1;
    let (generated, rest) = text.split_at(at);
    let (end, added) = rest.split_once('\n').unwrap_or((rest, ""));
    text.starts_with(render::HEADER)
        .then_some((generated, end, added))
}

/// The lines that users have added or changed in `text`. `before` is the last known version of the file, which shows which generated settings were
/// changed.
#[must_use]
pub(crate) fn user_edits<'a>(text: &'a str, before: &str) -> Vec<&'a str> {
    let Some((generated, end, added)) = parts(text) else {
        return Vec::new();
    };
    let is_changed = !end.contains(&format!("({})", digest(generated)));
    let changed = generated.lines().filter(|line| {
        let is_setting = server_files::setting(line).is_some_and(|(name, _)| {
            !name.starts_with("include") && !recovery_names::is_recovery(&name)
        });
        is_changed && is_setting && !before.lines().any(|known| known == *line)
    });
    let added = added.lines().filter(|line| !line.trim().is_empty());
    changed.chain(added).collect()
}

/// Appends these lines to the included file and removes earlier copies of them. Otherwise a container that adds a line at every start would make the
/// file grow.
#[must_use]
pub(crate) fn appended(included: &str, lines: &[&str]) -> String {
    let kept = included
        .split_inclusive('\n')
        .filter(|line| !lines.contains(&line.trim_end_matches('\n')));
    let mut text: String = kept.collect();
    if !text.is_empty() && !text.ends_with('\n') {
        text.push('\n');
    }
    for line in lines {
        text.push_str(line);
        text.push('\n');
    }
    text
}

/// Moves users' edits from the generated file to the included file, and returns the generated text to write back. `found` is the file's current
/// content. Returns `None` if there are no edits.
pub(super) fn without(
    settings: &Settings,
    custom_conf: Option<&str>,
    found: &[u8],
) -> Result<Option<String>, FileError> {
    let files = ManagedFiles::of(settings);
    let read = |path: &Path| {
        let bytes = fs::read(path).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    };
    let found = String::from_utf8_lossy(found);
    let before = read(&files.backup_of(&files.postgresql_conf));
    let (conf, base) = (files.postgresql_conf.display(), files.base_conf.display());
    let is_replaced = before.starts_with(render::HEADER)
        && !found.starts_with(render::HEADER)
        && !found.trim().is_empty();
    let lines = user_edits(&found, &before);
    if lines.is_empty() && !is_replaced {
        return Ok(None);
    }
    let custom = custom_conf.filter(|path| !path.is_empty());
    if let Some(custom) = custom {
        tracing::warn!("the edits to {conf} are not used: the server reads {custom}");
    } else {
        let text = match is_replaced {
            true => found.to_string(),
            false => appended(&read(&files.base_conf), &lines),
        };
        place_bytes(settings, &files.base_conf, text.as_bytes())?;
        tracing::info!("the settings that were written into {conf} have been moved to {base}");
    }
    if is_replaced {
        return Ok(Some(before));
    }
    let base = format!("{}.base.conf", settings.config_base_name);
    let generated = generated(&found);
    Ok(Some(sealed(generated, custom.unwrap_or(&base))))
}

fn digest(text: &str) -> String {
    hex::encode(&Sha256::digest(text.as_bytes())[..4])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_people_write_is_told_from_what_was_generated() {
        let written = format!(
            "{}include 'postgresql.base.conf'\n\nwal_level = 'replica'\nwork_mem = '4MB'\n",
            render::HEADER
        );
        let file = sealed(&written, "postgresql.base.conf");
        assert_eq!(generated(&file), written);
        assert!(user_edits(&file, &file).is_empty());

        let added = format!("{file}\n# mine\nwork_mem = 9MB");
        assert_eq!(user_edits(&added, &file), ["# mine", "work_mem = 9MB"]);
        assert_eq!(generated(&added), written);
        let edited = file.replace("'replica'", "logical");
        assert_eq!(user_edits(&edited, &file), ["wal_level = logical"]);
        // The agent itself rewrote the file with other settings.
        let newer = sealed(&written.replace("4MB", "5MB"), "postgresql.base.conf");
        assert!(user_edits(&newer, &file).is_empty());
        // A file without an end marker, and a file that was not generated at all.
        assert!(user_edits(&written, "").is_empty());
        assert!(user_edits("work_mem = 1MB\n", "").is_empty());
    }

    #[test]
    fn the_included_file_does_not_grow_with_every_start() {
        let once = appended("a = 1", &["b = 2", "a = 3"]);
        assert_eq!(once, "a = 1\nb = 2\na = 3\n");
        assert_eq!(appended(&once, &["b = 2"]), "a = 1\na = 3\nb = 2\n");
        assert_eq!(appended("", &["b = 2"]), "b = 2\n");
    }
}
