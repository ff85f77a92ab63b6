//! Formats an error and its causes as one line for users.

/// Joins an error with its causes. A cause is skipped if the line already contains it, because some errors include their cause's text.
#[must_use]
pub fn line(error: &anyhow::Error) -> String {
    let mut line = String::new();
    for cause in error.chain() {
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
