//! Messages that come again and again: a condition that lasts for hours must leave the log readable, and nothing new may be lost in it.
//!
//! Messages that differ in nothing but numbers are one matter. Each matter has an allowance that grows back with time; what goes beyond it is
//! counted instead of written, and the count is told with the next line of that matter, or when it has ended. So is the number of different
//! warnings from one place in the code. Pure: the time is an argument.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::config::LogLevel;
use crate::types::Moment;

/// A matter that has not come up for so long has ended; the next time it is new.
const QUIET: Duration = Duration::from_secs(300);
/// How many warnings one place in the code may have, however different they are.
const OF_ONE_PLACE: Allowance = Allowance {
    most: 30,
    every: Duration::from_secs(120),
};
/// How often it is told how many more there were.
const REMINDER: Duration = Duration::from_secs(600);

/// So many lines at once, and one more each time that `every` has passed.
#[derive(Debug, Clone, Copy)]
struct Allowance {
    most: u32,
    every: Duration,
}

/// How often one matter is written. Changes of state are told more patiently than trouble that goes on.
fn allowance(level: LogLevel) -> Allowance {
    let (most, minutes) = match level {
        LogLevel::Debug | LogLevel::Info => (10, 5),
        LogLevel::Warning | LogLevel::Error | LogLevel::Critical => (5, 10),
    };
    let every = Duration::from_secs(minutes * 60);
    Allowance { most, every }
}

/// What is left of an [`Allowance`].
#[derive(Debug)]
struct Left {
    lines: u32,
    since: Moment,
}

impl Left {
    fn of(allowance: Allowance, now: Moment) -> Left {
        let lines = allowance.most;
        Left { lines, since: now }
    }

    fn take(&mut self, allowance: Allowance, now: Moment) -> bool {
        while self.lines < allowance.most && now.since(self.since) >= allowance.every {
            self.lines += 1;
            self.since = self.since + allowance.every;
        }
        if self.lines == allowance.most {
            self.since = now;
        }
        let may = self.lines > 0;
        self.lines -= u32::from(may);
        may
    }
}

/// What is written about again and again, or was.
#[derive(Debug)]
struct Topic {
    left: Left,
    /// Messages that were not written since the last one that was.
    held: u64,
    last: Moment,
    text: String,
}

/// The warnings of one place in the code.
#[derive(Debug)]
struct CallSite {
    left: Left,
    /// Different messages that were not written, and since when.
    held: u64,
    since: Moment,
    text: String,
    matters: BTreeMap<String, Topic>,
}

/// What to do with a message.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Write it; so many like it were held back since the last one.
    Write(u64),
    /// The line is counted instead of written.
    Hold,
}

/// One place has no more matters than this: the output of a program may be different in each line.
const MATTERS_MAX: usize = 1000;

/// Everything that has been written lately.
#[derive(Debug, Default)]
pub(super) struct Repeats(BTreeMap<String, CallSite>);

impl Repeats {
    /// `place`: where in the code the message comes from.
    pub(super) fn weigh(
        &mut self,
        place: &str,
        level: LogLevel,
        text: &str,
        now: Moment,
    ) -> Verdict {
        if !self.0.contains_key(place) {
            let new = CallSite {
                left: Left::of(OF_ONE_PLACE, now),
                held: 0,
                since: now,
                text: String::new(),
                matters: BTreeMap::new(),
            };
            self.0.insert(place.to_owned(), new);
        }
        let Some(place) = self.0.get_mut(place) else {
            return Verdict::Write(0);
        };
        let (shape, allowance) = (without_numbers(text), allowance(level));
        // The output of a program is told line by line, and is no trouble.
        let is_trouble = level >= LogLevel::Warning;
        if let Some(matter) = place.matters.get_mut(&shape) {
            matter.last = now;
            text.clone_into(&mut matter.text);
            if matter.left.take(allowance, now)
                && (!is_trouble || place.left.take(OF_ONE_PLACE, now))
            {
                return Verdict::Write(std::mem::take(&mut matter.held));
            }
            matter.held += 1;
            return Verdict::Hold;
        }
        if is_trouble && !place.left.take(OF_ONE_PLACE, now) {
            if place.held == 0 {
                place.since = now;
            }
            place.held += 1;
            text.clone_into(&mut place.text);
            return Verdict::Hold;
        }
        if place.matters.len() >= MATTERS_MAX {
            place.matters.clear();
        }
        let mut left = Left::of(allowance, now);
        left.take(allowance, now);
        let matter = Topic {
            left,
            held: 0,
            last: now,
            text: text.to_owned(),
        };
        place.matters.insert(shape, matter);
        Verdict::Write(0)
    }

    /// What has ended and what is left to tell, at this moment.
    pub(super) fn settle(&mut self, now: Moment) -> Vec<(LogLevel, String)> {
        let mut lines = Vec::new();
        self.0.retain(|_, place| {
            place.matters.retain(|_, matter| {
                let goes_on = now.since(matter.last) < QUIET;
                if !goes_on && matter.held > 0 {
                    let (text, held) = (&matter.text, matter.held);
                    let line = format!(
                        "not repeated any more, after {held} times that were left out: {text}"
                    );
                    lines.push((LogLevel::Info, line));
                }
                goes_on
            });
            if place.held > 0 && now.since(place.since) >= REMINDER {
                let (text, held) = (&place.text, std::mem::take(&mut place.held));
                let line = format!(
                    "{held} more messages of this kind were left out, the last of them: {text}"
                );
                lines.push((LogLevel::Warning, line));
            }
            place.held > 0 || !place.matters.is_empty()
        });
        lines
    }
}

/// The text with a `#` for each number, position, time and WAL file in it. Names and addresses stay: they tell one thing from another.
fn without_numbers(text: &str) -> String {
    let is_part = |c: char| c.is_alphanumeric() || "_./:-+%".contains(c);
    let mut shape = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(start) = rest.find(is_part) {
        let (before, word) = rest.split_at(start);
        shape.push_str(before);
        let end = word.find(|c| !is_part(c)).unwrap_or(word.len());
        let (word, after) = word.split_at(end);
        shape.push_str(if is_number(word) { "#" } else { word });
        rest = after;
    }
    shape + rest
}

fn is_number(word: &str) -> bool {
    let word = word.trim_end_matches(['.', ':']);
    let unit = word.trim_end_matches(|c: char| c.is_lowercase() || "%B".contains(c));
    let is_short = word.chars().count() - unit.chars().count() <= 2;
    let digits = if is_short { unit } else { word };
    digits.starts_with(|c: char| c.is_ascii_digit())
        && digits.matches('.').count() <= 1
        && digits
            .chars()
            .all(|c| c.is_ascii_digit() || "ABCDEF/.:-+TZ".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(secs: u64) -> Moment {
        Moment(Duration::from_secs(secs))
    }

    /// The lines of so many hours in which something says this every `every` seconds.
    fn hours(
        hours: u64,
        every: u64,
        level: LogLevel,
        say: impl Fn(u64) -> Vec<String>,
    ) -> Vec<String> {
        let mut repeats = Repeats::default();
        let mut lines = Vec::new();
        for now in (0..hours * 3600).step_by(usize::try_from(every).unwrap()) {
            for text in say(now) {
                if let Verdict::Write(held) = repeats.weigh("a", level, &text, at(now)) {
                    lines.push(format!("{text}+{held}"));
                }
            }
            lines.extend(repeats.settle(at(now)).into_iter().map(|(_, line)| line));
        }
        lines
    }

    #[test]
    fn a_condition_of_hours_leaves_the_log_readable() {
        type Say = fn(u64) -> Vec<String>;
        let (warning, info) = (LogLevel::Warning, LogLevel::Info);
        let cases: [(&str, LogLevel, Say, usize); 5] = [
            ("the same", warning, |_| vec!["disk full".to_owned()], 80),
            (
                "changing numbers",
                warning,
                |now| {
                    vec![format!(
                        "{now} bytes behind 0/{now:X}, no answer within {now} ms"
                    )]
                },
                80,
            ),
            (
                "two in turn",
                warning,
                |now| vec![["refused", "timed out"][usize::from(now % 20 == 0)].to_owned()],
                160,
            ),
            (
                "changes of state",
                info,
                |now| vec![format!("comparing at {now}")],
                160,
            ),
            (
                "many slots",
                warning,
                |_| {
                    (0..300)
                        .map(|slot| format!("no room for slot_{slot}"))
                        .collect()
                },
                500,
            ),
        ];
        for (what, level, say, most) in cases {
            let lines = hours(12, 10, level, say);
            assert!((5..=most).contains(&lines.len()), "{what}: {}", lines.len());
        }
    }

    #[test]
    fn what_is_new_is_said_at_once_and_what_ends_too() {
        let mut repeats = Repeats::default();
        let mut said = |text: &str, now: u64| {
            let verdict = repeats.weigh("a", LogLevel::Error, text, at(now));
            (verdict, repeats.settle(at(now)))
        };
        for now in 0..5 {
            assert_eq!(said("n1 refuses", now).0, Verdict::Write(0));
        }
        for now in 5..100 {
            assert_eq!(said("n1 refuses", now).0, Verdict::Hold);
        }
        assert_eq!(said("n2 refuses", 100).0, Verdict::Write(0));
        assert_eq!(said("10.0.0.2:5432 refuses", 101).0, Verdict::Write(0));
        assert_eq!(said("10.0.0.3:5432 refuses", 102).0, Verdict::Write(0));
        let (verdict, ended) = said("n2 refuses", 399);
        assert_eq!(verdict, Verdict::Write(0));
        let end = "not repeated any more, after 95 times that were left out: n1 refuses";
        assert_eq!(ended, [(LogLevel::Info, end.to_owned())]);
        assert_eq!(said("n1 refuses", 400), (Verdict::Write(0), vec![]));
    }

    #[test]
    fn the_next_line_tells_how_many_were_left_out() {
        let lines = hours(1, 60, LogLevel::Error, |_| vec!["down".to_owned()]);
        assert_eq!(lines[4..7], ["down+0", "down+5", "down+9"]);
    }

    #[test]
    fn numbers_are_told_from_names() {
        for (text, shape) in [
            ("turn took 1234 ms (5.2s)", "turn took # ms (#)"),
            ("wal 00000001000000000000000A at 0/1A2B", "wal # at #"),
            ("at 2026-12-22 21:12:00.5: 12% of 8kB", "at # # # of #"),
            (
                "pg-0 and n1 at 127.0.0.1:2379",
                "pg-0 and n1 at 127.0.0.1:2379",
            ),
        ] {
            assert_eq!(without_numbers(text), shape);
        }
    }
}
