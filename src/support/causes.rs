//! Formats an error and its causes as one line for users.

/// Precedes what a program has printed, at the end of a message. That may hold rows or credentials.
pub const PRINTED: &str = ", and printed: ";

/// Ends a message whose details are not for everyone.
pub const WITHHELD: &str = " (the member's log has the details)";

/// The message as everyone may read it.
#[must_use]
pub fn without_output(message: &str) -> String {
    match message.split_once(PRINTED) {
        Some((ours, _)) => format!("{ours}{WITHHELD}"),
        None => message.to_owned(),
    }
}

/// Joins an error with its causes. A cause is skipped if the line already contains it, because some errors include their cause's text.
#[must_use]
pub fn line(error: &anyhow::Error) -> String {
    chain(error.as_ref())
}

/// Like [`line`], for any error.
#[must_use]
pub fn chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut line = String::new();
    for cause in anyhow::Chain::new(error) {
        let text = cause.to_string();
        if line.is_empty() {
            line = text;
        } else if !line.contains(&text) {
            line = format!("{line}: {text}");
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use anyhow::Context as _;

    use super::*;

    #[test]
    fn each_cause_is_said_once() {
        let absent = || std::io::Error::from(std::io::ErrorKind::NotFound);
        let wrapped = anyhow::Error::from(absent()).context(format!("cannot run x: {}", absent()));
        assert_eq!(line(&wrapped), "cannot run x: entity not found");
        let silent = Err::<(), _>(absent()).context("open y").unwrap_err();
        assert_eq!(line(&silent), "open y: entity not found");
    }
}
