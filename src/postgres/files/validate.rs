//! Finds the settings that the `postgres` program rejects. This runs before they are written, because one such value keeps a server from starting.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::Stdio;

use crate::Settings;
use crate::files::params::Parameters;
use crate::files::render;
use crate::process::binaries::{self, ToolError};
use crate::process::output::in_message;

/// Why `postgres` does not take a setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// The program's message, with its detail and hint.
    pub why: String,
}

const UNKNOWN: &str = "unrecognized configuration parameter";

impl Rejection {
    /// Whether the name is at fault, not the value.
    #[must_use]
    pub fn is_of_name(&self) -> bool {
        self.why.starts_with(UNKNOWN)
    }
}

/// Whether a configuration file would take this for the name of a setting, and not for a directive, a comment or several lines.
#[must_use]
pub fn is_name(name: &str) -> bool {
    let is_directive = ["include", "include_dir", "include_if_exists"]
        .iter()
        .any(|it| it.eq_ignore_ascii_case(name));
    let is_word = |word: &str| {
        word.starts_with(|c: char| !c.is_ascii_digit())
            && word
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || c == '_' || !c.is_ascii())
    };
    !is_directive && name.split('.').all(is_word)
}

/// The settings that `postgres` rejects, by their names in `parameters`. It accepts all the others together. This needs neither a server nor a data
/// directory.
///
/// The program reads the settings from an in-memory file, because values may be secret and command lines are public.
///
/// # Errors
/// The program could not be run, or failed for another reason than a setting.
pub async fn refused(
    settings: &Settings,
    parameters: &Parameters,
) -> Result<BTreeMap<String, Rejection>, ToolError> {
    let mut refused = BTreeMap::new();
    for (name, _) in parameters.iter().filter(|(name, _)| !is_name(name)) {
        let why = format!("{UNKNOWN} {name:?}");
        refused.insert(name.to_owned(), Rejection { why });
    }
    let mut rest: Vec<(&str, &str)> = parameters.iter().collect();
    // The program reports bad values only once it knows all the names.
    loop {
        rest.retain(|(name, _)| !refused.contains_key(*name));
        if rest.is_empty() {
            return Ok(refused);
        }
        let Some(messages) = complaints(settings, &rest).await? else {
            return Ok(refused);
        };
        let by_name: BTreeMap<String, &String> = messages
            .iter()
            .filter_map(|message| Some((subject(message)?, message)))
            .collect();
        let before = refused.len();
        for (name, _) in &rest {
            if let Some(why) = by_name.get(&name.to_ascii_lowercase()) {
                let why = (*why).clone();
                refused.insert((*name).to_owned(), Rejection { why });
            }
        }
        if refused.len() == before {
            let (name, why) = first_rejected(settings, &rest, messages).await?;
            refused.insert(name.to_owned(), Rejection { why });
        }
    }
}

/// Finds a rejected setting that the `messages` about `group` do not name: the last one of the shortest beginning that the program rejects.
async fn first_rejected<'a>(
    settings: &Settings,
    group: &[(&'a str, &str)],
    mut messages: Vec<String>,
) -> Result<(&'a str, String), ToolError> {
    let (mut low, mut high) = (0, group.len());
    while low < high {
        let middle = low.midpoint(high);
        match complaints(settings, &group[..middle]).await? {
            Some(found) => (high, messages) = (middle, found),
            None => low = middle + 1,
        }
    }
    let name = group[..high].last().map_or("", |(name, _)| name);
    let why = messages.pop();
    Ok((
        name,
        why.unwrap_or_else(|| "the program gave no reason".to_owned()),
    ))
}

/// Why a server could not start, or admit a session, with this setting. `None` also stands for a check that could not be made.
pub async fn objection(settings: &Settings, name: &str, value: &str) -> Option<String> {
    let refused = refused(settings, &[(name, value)].into_iter().collect()).await;
    if let Some(rejection) = refused.unwrap_or_default().remove(name) {
        return Some(rejection.why);
    }
    ["shared_preload_libraries", "session_preload_libraries"]
        .iter()
        .find(|it| it.eq_ignore_ascii_case(name))?;
    let mut ask = settings.tool("pg_config");
    ask.arg("--pkglibdir");
    let printed = binaries::run_checked(ask).await.ok()?;
    let directory = Some(Path::new(printed.trim())).filter(|it| it.is_dir())?;
    let mut libraries = value
        .split(',')
        .map(|it| it.trim().trim_matches('"').trim_start_matches("$libdir/"));
    let missing = libraries
        .find(|it| !directory.join(it).exists() && !directory.join(format!("{it}.so")).exists())?;
    Some(format!("{} has no library {missing}", directory.display()))
}

/// The program's messages about a file with these settings, or `None` if it accepts them.
async fn complaints(
    settings: &Settings,
    group: &[(&str, &str)],
) -> Result<Option<Vec<String>>, ToolError> {
    let unusable = |source| ToolError::Unstartable {
        program: settings.program("postgres").display().to_string(),
        source,
    };
    let text = render::settings(&group.iter().copied().collect());
    let file = in_memory(&text).map_err(unusable)?;
    let mut command = settings.tool("postgres");
    command
        // The program prints one setting and exits. The directory is only where it would look for other files.
        .args(["-C", "port", "-D", "/", "--config-file=/proc/self/fd/0"])
        // Otherwise the file would decide whether, where and how the messages appear. Its values for these are checked all the same.
        .args([
            "--lc_messages=C",
            "--log_min_messages=warning",
            "--log_destination=stderr",
        ])
        .args(["--log_line_prefix=", "--log_error_verbosity=default"])
        .stdin(Stdio::from(file));
    let program = settings.program("postgres").display().to_string();
    let output = binaries::run(command).await?;
    if output.status.success() {
        Ok(None)
    } else if !group.is_empty() && output.stderr.contains("FATAL:  ") {
        Ok(Some(messages(&output.stderr)))
    } else {
        Err(ToolError::Failed {
            program,
            status: output.status,
            stderr: in_message(&output.stderr),
        })
    }
}

fn in_memory(text: &str) -> io::Result<std::fs::File> {
    let file = rustix::fs::memfd_create("postgresql.conf", rustix::fs::MemfdFlags::CLOEXEC)?;
    let mut file = std::fs::File::from(file);
    file.write_all(text.as_bytes())?;
    Ok(file)
}

/// The messages about settings in the program's output, each with its detail and hint, and without the name of the file.
fn messages(printed: &str) -> Vec<String> {
    let mut messages: Vec<String> = Vec::new();
    for (level, text) in printed.lines().filter_map(|line| line.split_once(":  ")) {
        let is_about_file = text.starts_with("skipping missing configuration file")
            || text.starts_with("configuration file \"/proc/");
        match (level, messages.last_mut()) {
            ("LOG" | "FATAL", _) if !is_about_file => {
                let end = text.find(" in file \"/proc/").unwrap_or(text.len());
                messages.push(text[..end].to_owned());
            }
            ("DETAIL" | "HINT", Some(message)) => {
                message.push_str(&format!(". {}", text.trim_end_matches('.')));
            }
            _ => {}
        }
    }
    messages
}

/// The lower-case name of the setting that a message is about, if it names one.
fn subject(message: &str) -> Option<String> {
    let (before, rest) = message.split_once('"')?;
    let (name, _) = rest.split_once('"')?;
    before
        .ends_with("parameter ")
        .then(|| name.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_is_the_programs_without_our_file() {
        let printed = "LOG:  skipping missing configuration file \"/postgresql.auto.conf\"\n\
                    LOG:  unrecognized configuration parameter \"X\" in file \"/proc/self/fd/0\" line 1\n\
                    FATAL:  configuration file \"/proc/self/fd/0\" contains errors\n";
        let messages = messages(printed);
        assert_eq!(messages, ["unrecognized configuration parameter \"X\""]);
        assert_eq!(subject(&messages[0]).as_deref(), Some("x"));
    }
}
