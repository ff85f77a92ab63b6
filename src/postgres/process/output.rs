//! Limits how much of a program's output is kept, because a faulty program can write more than fits in the agent's memory.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _};

/// The first and the last part of an output, each limited to the size given to `BoundedOutput::new`.
#[derive(Debug, Default)]
pub(crate) struct BoundedOutput {
    share: usize,
    first: Vec<u8>,
    last: Vec<u8>,
    left_out: usize,
}

impl BoundedOutput {
    /// The size of each part for output that the agent parses, such as lists of backups, roles and files.
    pub(crate) const MAX_PARSED_BYTES: usize = 8 << 20;
    /// The size of each part for output that is shown to users.
    pub(crate) const MAX_MESSAGE_BYTES: usize = 4 << 10;

    pub(crate) fn new(share: usize) -> BoundedOutput {
        BoundedOutput {
            share,
            ..BoundedOutput::default()
        }
    }

    /// Reads a stream to its end, however little is kept, because the program would otherwise block. If `from` is `None`, the result is empty.
    pub(super) async fn read(from: Option<impl AsyncRead + Unpin>) -> io::Result<BoundedOutput> {
        BoundedOutput::read_watching(from, |_| {}).await
    }

    /// Like [`BoundedOutput::read`], and shows `watch` each piece as it arrives.
    pub(super) async fn read_watching(
        from: Option<impl AsyncRead + Unpin>,
        watch: impl Fn(&[u8]),
    ) -> io::Result<BoundedOutput> {
        let mut kept = BoundedOutput::new(BoundedOutput::MAX_PARSED_BYTES);
        let Some(mut from) = from else {
            return Ok(kept);
        };
        let mut buffer = vec![0; 64 << 10];
        loop {
            match from.read(&mut buffer).await? {
                0 => return Ok(kept),
                count => {
                    watch(&buffer[..count]);
                    kept.push(&buffer[..count]);
                }
            }
        }
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) {
        let free = self.share - self.first.len();
        let (first, rest) = bytes.split_at(free.min(bytes.len()));
        self.first.extend_from_slice(first);
        self.last.extend_from_slice(rest);
        // Trim only occasionally, because trimming moves all the remaining bytes.
        if self.last.len() > 2 * self.share {
            self.cut();
        }
    }

    fn cut(&mut self) {
        let over = self.last.len().saturating_sub(self.share);
        self.last.drain(..over);
        self.left_out += over;
    }

    /// Returns the number of bytes dropped between the two parts, and the text with a note in their place. Invalid UTF-8 is replaced.
    pub(crate) fn into_text(mut self) -> (usize, String) {
        self.cut();
        if self.left_out == 0 {
            self.first.append(&mut self.last);
            return (0, String::from_utf8_lossy(&self.first).into_owned());
        }
        let [first, last] = [&self.first, &self.last].map(|part| String::from_utf8_lossy(part));
        let text = format!("{first}\n[{} bytes are left out]\n{last}", self.left_out);
        (self.left_out, text)
    }
}

/// Trims and shortens a program's output for use in a message.
#[must_use]
pub fn in_message(output: &str) -> String {
    let mut kept = BoundedOutput::new(BoundedOutput::MAX_MESSAGE_BYTES);
    kept.push(output.trim().as_bytes());
    kept.into_text().1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_and_the_last_part_are_kept() {
        let kept = |text: &str, step: usize| {
            let mut kept = BoundedOutput::new(4);
            for part in text.as_bytes().chunks(step) {
                kept.push(part);
            }
            kept.into_text()
        };
        for step in [1, 3, 100] {
            assert_eq!(kept("", step), (0, String::new()));
            assert_eq!(kept("12345678", step), (0, "12345678".to_owned()));
            let long = "12345 and so on 6789";
            let expected = "1234\n[12 bytes are left out]\n6789";
            assert_eq!(kept(long, step), (12, expected.to_owned()));
        }
    }

    #[test]
    fn a_message_is_short() {
        assert_eq!(in_message(" why\n"), "why");
        let long = format!("first {} last", "x".repeat(1 << 20));
        let message = in_message(&long);
        assert!(message.starts_with("first ") && message.ends_with(" last"));
        assert!(message.len() < 10_000);
    }
}
