//! Keeps the log from repeating itself. Lines that differ only in a duration count as one.

/// How many different lines about one subject are remembered.
const MAX_LINES: usize = 16;

/// The lines logged about one subject since it last worked. Two problems that alternate are each logged once.
#[derive(Debug, Default)]
pub struct LogDedup(Vec<String>);

impl LogDedup {
    /// Whether this line has not been logged yet.
    pub fn is_new_line(&mut self, line: &str) -> bool {
        let line = without_times(line);
        if self.0.contains(&line) {
            return false;
        }
        if self.0.len() >= MAX_LINES {
            self.0.remove(0);
        }
        self.0.push(line);
        true
    }

    /// Marks the problem as over, so that its next occurrence is logged again.
    pub fn forget(&mut self) {
        self.0.clear();
    }
}

/// The problems that the loop has logged, by subject.
#[derive(Debug, Default)]
pub(crate) struct LoggedProblems {
    /// The store cannot be read.
    pub(crate) store: LogDedup,
    /// The leader key cannot be renewed.
    pub(crate) lock: LogDedup,
    /// Another document cannot be written.
    pub(crate) write: LogDedup,
    /// This member's own document cannot be written.
    pub(crate) member: LogDedup,
    /// A turn takes too long.
    pub(crate) turn: LogDedup,
    /// Commits wait for a standby.
    pub(crate) standbys: LogDedup,
}

/// The line without the numbers of milliseconds and seconds in it.
pub(crate) fn without_times(line: &str) -> String {
    let mut kept = String::with_capacity(line.len());
    let mut rest = line;
    while let Some(at) = rest.find(|c: char| c.is_ascii_digit()) {
        let (before, number) = rest.split_at(at);
        kept.push_str(before);
        let end = number
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .unwrap_or(number.len());
        let (number, after) = number.split_at(end);
        rest = without_unit(after).unwrap_or_else(|| {
            kept.push_str(number);
            after
        });
    }
    kept + rest
}

/// Returns the text after a leading unit of time, or `None` if it does not begin with one.
fn without_unit(text: &str) -> Option<&str> {
    let text = text.strip_prefix(' ').unwrap_or(text);
    ["ms", "µs", "s"].iter().find_map(|unit| {
        text.strip_prefix(unit)
            .filter(|rest| !rest.starts_with(char::is_alphanumeric))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_not_repeated_because_of_the_time_in_it() {
        let mut dedup = LogDedup::default();
        assert!(dedup.is_new_line("etcd3: no answer within 998 ms"));
        assert!(!dedup.is_new_line("etcd3: no answer within 1002 ms"));
        assert!(dedup.is_new_line("etcd3 http://127.0.0.1:2379: no answer within 855.4ms"));
        assert!(!dedup.is_new_line("etcd3 http://127.0.0.1:2379: no answer within 1.2s"));
        assert!(dedup.is_new_line("etcd3 http://127.0.0.2:2379: no answer within 1.2s"));
        assert!(
            !dedup.is_new_line("etcd3: no answer within 3 ms"),
            "in turn"
        );
        dedup.forget();
        assert!(dedup.is_new_line("etcd3 http://127.0.0.2:2379: no answer within 1.2s"));
    }

    #[test]
    fn other_numbers_tell_lines_apart() {
        for line in [
            "following n1",
            "timeline 2 streams",
            "0/5000060",
            "3 servers",
        ] {
            assert_eq!(without_times(line), line);
        }
    }
}
