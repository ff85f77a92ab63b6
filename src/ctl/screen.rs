//! The one owner of stdout, stderr and stdin of the command line.

use std::io::{BufRead, Write};

use howdah_support::printable::on_terminal;
use unicode_width::UnicodeWidthStr as _;

use super::{Failure, interrupt};

/// The streams on which a command prints and prompts. An output error ends the command quietly, because it means that the reader has gone.
pub struct Screen {
    pub out: Box<dyn Write + Send>,
    pub err: Box<dyn Write + Send>,
    pub input: Box<dyn BufRead + Send>,
    /// Standard output is a terminal.
    pub is_terminal: bool,
    /// Whether the output may use colour.
    pub colours: bool,
}

impl Screen {
    /// Returns the screen for this process's standard streams.
    #[must_use]
    pub fn process() -> Screen {
        Screen {
            out: Box::new(std::io::stdout()),
            err: Box::new(std::io::stderr()),
            input: Box::new(std::io::BufReader::new(std::io::stdin())),
            is_terminal: rustix::termios::isatty(std::io::stdout()),
            colours: false,
        }
    }

    /// The columns that a table may take. Without a terminal, it is enough for the usual sentences to stay on one line, where scripts look for them.
    pub(super) fn width(&self) -> usize {
        let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok();
        size.filter(|it| self.is_terminal && it.ws_col > 0)
            .map_or(160, |it| it.ws_col.into())
    }

    /// As many of the first lines as the terminal shows without scrolling.
    pub(super) fn top_of(&self, text: &str) -> String {
        let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok();
        let Some(size) = size.filter(|it| self.is_terminal && it.ws_row > 0) else {
            return text.to_owned();
        };
        let mut rows = 0;
        let fits = |line: &&str| {
            rows += line.width().div_ceil(self.width()).max(1);
            rows < size.ws_row.into()
        };
        Vec::from_iter(text.lines().take_while(fits)).join("\n")
    }

    /// Prints one line for users, with control characters escaped.
    pub fn line(&mut self, text: &str) -> Result<(), Failure> {
        self.exact_line(&on_terminal(text))
    }

    /// Prints one line unchanged, for programs.
    pub(crate) fn exact_line(&mut self, text: &str) -> Result<(), Failure> {
        self.text(&format!("{text}\n"))
    }

    /// Prints text unchanged. Use it for output that programs read, or that is already escaped and coloured.
    pub fn text(&mut self, text: &str) -> Result<(), Failure> {
        self.out
            .write_all(text.as_bytes())
            .and_then(|()| self.out.flush())
            .map_err(|_| Failure::Aborted)
    }

    /// Prints one line on stderr.
    pub fn complain(&mut self, text: &str) {
        // One write, so that `docker exec` cannot put standard output before the end of the line.
        let _ = self
            .err
            .write_all(format!("{}\n", on_terminal(text)).as_bytes());
    }

    /// Prompts until there is an answer. Empty input selects the default, if there is one.
    pub fn ask(&mut self, question: &str, default: Option<&str>) -> Result<String, Failure> {
        let question = on_terminal(question);
        loop {
            match default {
                Some(default) => {
                    self.text(&format!("{question} [{}]: ", on_terminal(default)))?;
                }
                None => self.text(&format!("{question}: "))?,
            }
            let answer = self.read_line()?;
            match (answer.is_empty(), default) {
                (false, _) => return Ok(answer),
                (true, Some(default)) => return Ok(default.to_owned()),
                (true, None) => {}
            }
        }
    }

    /// Asks until the answer is a number.
    pub(crate) fn ask_number(&mut self, question: &str) -> Result<u32, Failure> {
        loop {
            match self.ask(question, None)?.parse() {
                Ok(number) => return Ok(number),
                Err(_) => self.line("Error: invalid input")?,
            }
        }
    }

    /// Asks without showing what is typed, where input is a terminal.
    pub fn ask_hidden(&mut self, question: &str) -> Result<String, Failure> {
        let hidden = interrupt::hide();
        let answer = self.ask(question, None);
        if hidden.is_some() {
            self.line("")?;
        }
        answer
    }

    /// Asks a yes-or-no question whose default is no.
    pub fn confirm(&mut self, question: &str) -> Result<bool, Failure> {
        let question = on_terminal(question);
        loop {
            self.text(&format!("{question} [y/N]: "))?;
            match self.read_line()?.to_lowercase().as_str() {
                "y" | "yes" => return Ok(true),
                "" | "n" | "no" => return Ok(false),
                _ => self.line("Error: invalid input")?,
            }
        }
    }

    /// Asks a yes-or-no question, and fails with `refusal` unless the answer is yes.
    pub(crate) fn confirm_or(&mut self, question: &str, refusal: &str) -> Result<(), Failure> {
        match self.confirm(question)? {
            true => Ok(()),
            false => Err(Failure::Error(refusal.to_owned())),
        }
    }

    /// Everything up to the end of standard input.
    pub fn read_all(&mut self) -> Result<String, Failure> {
        howdah_config::text::read_from(&mut self.input)
            .map_err(|error| Failure::Error(format!("can not read standard input: {error}")))
    }

    fn read_line(&mut self) -> Result<String, Failure> {
        let mut line = String::new();
        match self.input.read_line(&mut line) {
            Ok(0) | Err(_) => Err(Failure::Aborted),
            Ok(_) => Ok(line.trim().to_owned()),
        }
    }
}
