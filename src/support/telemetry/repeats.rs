//! Limits repeated messages. A condition that lasts for hours must leave the log readable, without hiding new messages.
//!
//! Messages that differ only in numbers form one topic. Each topic has an allowance of lines that refills over time. Messages beyond it are
//! counted instead of written, and the count is reported with the topic's next line, or when the topic has ended. The warnings from one place in
//! the code are limited in the same way, however they differ. This module is pure: the time is an argument.

use std::collections::BTreeMap;
use std::time::Duration;

use howdah_core::types::Moment;

use super::section::LogLevel;

/// A topic that has not occurred for this long has ended, and counts as new the next time.
const TOPIC_TTL: Duration = Duration::from_secs(300);
/// How many warnings one place in the code may have, however different they are.
const CALL_SITE_LIMIT: RateLimit = RateLimit {
    most: 30,
    every: Duration::from_secs(120),
};
/// How often the number of suppressed warnings from one place is reported.
const SUPPRESSED_REPORT_INTERVAL: Duration = Duration::from_secs(600);

/// A token bucket: up to `most` lines at once, refilled by one line per `every`.
#[derive(Debug, Clone, Copy)]
struct RateLimit {
    most: u32,
    every: Duration,
}

/// Returns the allowance of one topic. Changes of state (info) get a larger one than lasting problems (warnings and errors).
fn allowance(level: LogLevel) -> RateLimit {
    let (most, minutes) = match level {
        LogLevel::Debug | LogLevel::Info => (10, 5),
        LogLevel::Warning | LogLevel::Error | LogLevel::Critical => (5, 10),
    };
    let every = Duration::from_secs(minutes * 60);
    RateLimit { most, every }
}

/// What is left of an [`RateLimit`].
#[derive(Debug)]
struct TokenBucket {
    lines: u32,
    since: Moment,
}

impl TokenBucket {
    fn of(allowance: RateLimit, now: Moment) -> TokenBucket {
        let lines = allowance.most;
        TokenBucket { lines, since: now }
    }

    fn take(&mut self, allowance: RateLimit, now: Moment) -> bool {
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

/// A recent message, together with all that differ from it only in numbers.
#[derive(Debug)]
struct Topic {
    left: TokenBucket,
    /// Messages that were not written since the last one that was.
    held: u64,
    last: Moment,
    text: String,
}

/// The warnings of one place in the code.
#[derive(Debug)]
struct CallSite {
    left: TokenBucket,
    /// The number of messages on new topics that were suppressed since `since`.
    held: u64,
    since: Moment,
    text: String,
    topics: BTreeMap<String, Topic>,
}

/// What to do with a message.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Write the message. The value is how many like it were suppressed since the last one.
    Write(u64),
    /// The line is counted instead of written.
    Hold,
}

/// The limit on topics for one place in the code, because a program's output may differ in every line.
const MAX_TOPICS_PER_CALL_SITE: usize = 1000;

/// The recently logged messages, by their place in the code.
#[derive(Debug, Default)]
pub(super) struct Repeats(BTreeMap<String, CallSite>);

impl Repeats {
    /// Decides whether a message is written. `place` identifies where in the code it comes from.
    pub(super) fn decide(
        &mut self,
        place: &str,
        level: LogLevel,
        text: &str,
        now: Moment,
    ) -> Action {
        let place = self.0.entry(place.to_owned()).or_insert_with(|| CallSite {
            left: TokenBucket::of(CALL_SITE_LIMIT, now),
            held: 0,
            since: now,
            text: String::new(),
            topics: BTreeMap::new(),
        });
        let (shape, allowance) = (without_numbers(text), allowance(level));
        // The limit per place applies only from warnings up, because a program's output is logged line by line and is not a problem.
        let is_trouble = level >= LogLevel::Warning;
        if let Some(topic) = place.topics.get_mut(&shape) {
            topic.last = now;
            text.clone_into(&mut topic.text);
            if topic.left.take(allowance, now)
                && (!is_trouble || place.left.take(CALL_SITE_LIMIT, now))
            {
                return Action::Write(std::mem::take(&mut topic.held));
            }
            topic.held += 1;
            return Action::Hold;
        }
        if is_trouble && !place.left.take(CALL_SITE_LIMIT, now) {
            if place.held == 0 {
                place.since = now;
            }
            place.held += 1;
            text.clone_into(&mut place.text);
            return Action::Hold;
        }
        if place.topics.len() >= MAX_TOPICS_PER_CALL_SITE {
            place.topics.clear();
        }
        let mut left = TokenBucket::of(allowance, now);
        left.take(allowance, now);
        let topic = Topic {
            left,
            held: 0,
            last: now,
            text: text.to_owned(),
        };
        place.topics.insert(shape, topic);
        Action::Write(0)
    }

    /// Forgets the topics that have ended, and returns the summary lines that are due.
    pub(super) fn settle(&mut self, now: Moment) -> Vec<(LogLevel, String)> {
        let mut lines = Vec::new();
        self.0.retain(|_, place| {
            place.topics.retain(|_, topic| {
                let goes_on = now.since(topic.last) < TOPIC_TTL;
                if !goes_on && topic.held > 0 {
                    let (text, held) = (&topic.text, topic.held);
                    let line =
                        format!("no longer repeating, after {held} suppressed occurrences: {text}");
                    lines.push((LogLevel::Info, line));
                }
                goes_on
            });
            if place.held > 0 && now.since(place.since) >= SUPPRESSED_REPORT_INTERVAL {
                let (text, held) = (&place.text, std::mem::take(&mut place.held));
                let line = format!(
                    "{held} more messages of this kind were suppressed, the last of them: {text}"
                );
                lines.push((LogLevel::Warning, line));
            }
            place.held > 0 || !place.topics.is_empty()
        });
        lines
    }
}

/// Replaces each number, position, time and WAL file name with `#`. Names and addresses stay, because they distinguish topics.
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

    /// Returns the lines written during `hours` hours in which `say` is logged every `every` seconds.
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
                if let Action::Write(held) = repeats.decide("a", level, &text, at(now)) {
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
        let mut log = |text: &str, now: u64| {
            let action = repeats.decide("a", LogLevel::Error, text, at(now));
            (action, repeats.settle(at(now)))
        };
        for now in 0..5 {
            assert_eq!(log("n1 refuses", now).0, Action::Write(0));
        }
        for now in 5..100 {
            assert_eq!(log("n1 refuses", now).0, Action::Hold);
        }
        assert_eq!(log("n2 refuses", 100).0, Action::Write(0));
        assert_eq!(log("10.0.0.2:5432 refuses", 101).0, Action::Write(0));
        assert_eq!(log("10.0.0.3:5432 refuses", 102).0, Action::Write(0));
        let (action, ended) = log("n2 refuses", 399);
        assert_eq!(action, Action::Write(0));
        let end = "no longer repeating, after 95 suppressed occurrences: n1 refuses";
        assert_eq!(ended, [(LogLevel::Info, end.to_owned())]);
        assert_eq!(log("n1 refuses", 400), (Action::Write(0), vec![]));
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
