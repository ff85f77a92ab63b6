//! Escapes text from outside before users read it. Names, settings, and messages from PostgreSQL, a store or other members may contain control
//! characters that a terminal would interpret, or line breaks that would forge a log line. These are shown as escape sequences. Output for
//! programs (JSON, YAML, tab-separated text) is left unchanged.

use std::borrow::Cow;

/// Escapes text for a terminal. Line breaks and tabs stay, because our own output contains them.
#[must_use]
pub fn on_terminal(text: &str) -> Cow<'_, str> {
    escaped(text, |c| c != '\n' && c != '\t')
}

/// Escapes text for one line of a log, including its line breaks and tabs.
#[must_use]
pub fn in_log(text: &str) -> Cow<'_, str> {
    escaped(text, |_| true)
}

/// Whether `c` is a control character (C0, DEL or C1), a Unicode line or paragraph separator, or a bidirectional control.
fn is_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{2028}' | '\u{2029}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escaped(text: &str, is_selected: impl Fn(char) -> bool) -> Cow<'_, str> {
    let must_escape = |c: char| is_control(c) && is_selected(c);
    if !text.contains(must_escape) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        match c {
            c if !must_escape(c) => out.push(c),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            c if u32::from(c) < 0x100 => out.push_str(&format!("\\x{:02x}", u32::from(c))),
            c => out.push_str(&format!("\\u{:04x}", u32::from(c))),
        }
    }
    Cow::Owned(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_terminal_would_obey_is_shown() {
        let text = "a\x1b[31mb\x07\u{7f}\u{9b}2J\u{202e}c\u{2066}\r\n\té";
        let shown = "a\\x1b[31mb\\x07\\x7f\\x9b2J\\u202ec\\u2066\\r";
        assert_eq!(on_terminal(text), format!("{shown}\n\té"));
        assert_eq!(in_log(text), format!("{shown}\\n\\té"));
        assert!(matches!(in_log("plain ünïcode 文"), Cow::Borrowed(_)));
    }
}
