//! Splits a command line that a setting gives as one text.

use howdah_core::types::Malformed;

/// Splits a configured command as a POSIX shell would: blanks, single and double quotes, backslash. No expansion.
///
/// # Errors
/// Fails on an unclosed quote, or a backslash at the end.
pub fn shell_split(command: &str) -> Result<Vec<String>, Malformed> {
    // Patroni knows no comments in a command, so `#` passes the splitter as a character that no argument can hold.
    let words = shlex::split(&command.trim_end_matches('\r').replace('#', "\0"));
    let words = words.ok_or_else(|| Malformed {
        kind: "command",
        text: command.to_owned(),
    })?;
    Ok(words.iter().map(|it| it.replace('\0', "#")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_split_as_a_shell_would() {
        let split = |text| shell_split(text).ok();
        let words = |list: &[&str]| Some(list.iter().map(ToString::to_string).collect::<Vec<_>>());
        assert_eq!(
            split("  /a b\t'c d' \"e\\\" \\n\" f\\ g ''"),
            words(&["/a", "b", "c d", "e\" \\n", "f g", ""])
        );
        assert_eq!(split("a'b'\"c\""), words(&["abc"]));
        assert_eq!(split("notify #ops"), words(&["notify", "#ops"]));
        assert_eq!(split("a 'b"), None);
        assert_eq!(split("a \\"), None);
        assert_eq!(split(""), words(&[]));
    }
}
