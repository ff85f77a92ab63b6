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

/// The settings that `postgres` rejects, each with the program's message. This needs neither a server nor a data directory.
///
/// The program reads the settings from an in-memory file, because values may be secret and command lines are public.
///
/// # Errors
/// The program could not be run, or failed for another reason than a setting.
pub async fn refused(
    settings: &Settings,
    parameters: &Parameters,
) -> Result<BTreeMap<String, String>, ToolError> {
    let mut refused = BTreeMap::new();
    let all: Vec<(&str, &str)> = parameters.iter().collect();
    let mut groups = vec![all];
    while let Some(group) = groups.pop() {
        if group.is_empty() {
            continue;
        }
        let Some(printed) = rejection(settings, &group).await? else {
            continue;
        };
        if let [(name, _)] = group[..] {
            refused.insert(name.to_owned(), reason(&printed));
            continue;
        }
        // The program names most of the settings that it rejects, but not always all at once.
        let printed = printed.to_ascii_lowercase();
        let (mut suspects, mut others): (Vec<_>, Vec<_>) = group
            .into_iter()
            .partition(|(name, _)| printed.contains(&format!("\"{}\"", name.to_ascii_lowercase())));
        if suspects.is_empty() {
            suspects = others.split_off(others.len() / 2);
            groups.push(suspects);
        } else {
            groups.extend(suspects.into_iter().map(|suspect| vec![suspect]));
        }
        groups.push(others);
    }
    Ok(refused)
}

/// Why a server could not start, or admit a session, with this setting. `None` also stands for a check that could not be made.
pub async fn objection(settings: &Settings, name: &str, value: &str) -> Option<String> {
    if let Ok(Some(printed)) = rejection(settings, &[(name, value)]).await {
        return Some(reason(&printed));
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

/// The program's error output for a file with these settings, or `None` if it accepts them.
async fn rejection(
    settings: &Settings,
    group: &[(&str, &str)],
) -> Result<Option<String>, ToolError> {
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
        // Otherwise the file's `lc_messages` would set the language of the messages.
        .arg("--lc_messages=C")
        .stdin(Stdio::from(file));
    let program = settings.program("postgres").display().to_string();
    let output = binaries::run(command).await?;
    if output.status.success() {
        Ok(None)
    } else if output.stderr.contains("/proc/self/fd/0\" contains errors") {
        Ok(Some(output.stderr))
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

/// Extracts the log line about the setting, without its prefix and the file name.
fn reason(printed: &str) -> String {
    let mut messages = printed
        .lines()
        .filter_map(|line| Some(line.split_once("LOG:  ")?.1));
    let message = messages
        .rfind(|message| !message.starts_with("skipping missing configuration file"))
        .unwrap_or("the program gave no reason");
    let end = message.find(" in file \"/proc/").unwrap_or(message.len());
    message[..end].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_is_the_programs_without_our_file() {
        let printed = "2026-01-01 UTC [7] LOG:  skipping missing configuration file \"/postgresql.auto.conf\"\n\
                    2026-01-01 UTC [7] LOG:  unrecognized configuration parameter \"x\" in file \"/proc/self/fd/0\" line 1\n\
                    2026-01-01 UTC [7] FATAL:  configuration file \"/proc/self/fd/0\" contains errors\n";
        assert_eq!(
            reason(printed),
            "unrecognized configuration parameter \"x\""
        );
    }
}
