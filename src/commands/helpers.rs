//! The helper programs that configurations refer to, under Patroni's names (spec/packaging.md §2): a callback that tags EC2 instances, and two
//! ways to create a replica from a backup. None of them knows the cluster. Each does one thing and exits.

mod aws;
mod barman;
mod wale;

use std::collections::BTreeMap;
use std::io::Write as _;

use howdah_config::Environment;
use howdah_support::printable;

/// One of the programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Helper {
    /// `patroni_aws`.
    Aws,
    /// `patroni_barman`.
    Barman,
    /// `patroni_wale_restore`.
    WaleRestore,
}

impl Helper {
    /// Finds a helper by the name of its link (`patroni_aws`) or its subcommand (`aws`).
    #[must_use]
    pub fn named(name: &str) -> Option<Helper> {
        match name.strip_prefix("patroni_").unwrap_or(name) {
            "aws" => Some(Helper::Aws),
            "barman" => Some(Helper::Barman),
            "wale_restore" | "wale-restore" => Some(Helper::WaleRestore),
            _ => None,
        }
    }
}

/// Receives a helper's messages, one line per call.
type LogFn<'a> = dyn FnMut(&str) + Send + 'a;

/// Runs a helper and returns the exit status. `arguments` excludes the program's name.
pub fn main(helper: Helper, arguments: &[String], environment: &dyn Environment) -> u8 {
    let variables = environment.variables();
    let mut say = |line: &str| {
        // If standard error is closed, there is nowhere to report that.
        let _ = writeln!(std::io::stderr(), "{}", printable::on_terminal(line));
    };
    if helper == Helper::WaleRestore {
        return wale::run(arguments, &variables, &mut say);
    }
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            say(&format!("cannot start the runtime: {error}"));
            return 1;
        }
    };
    match helper {
        Helper::Aws => runtime.block_on(aws::run(
            arguments,
            &variables,
            &mut say,
            aws::RETRY_TIMEOUT,
        )),
        Helper::Barman | Helper::WaleRestore => runtime.block_on(barman::run(arguments, &mut say)),
    }
}

/// A parsed command line: options with a value, flags, and positional arguments.
#[derive(Debug, Default, PartialEq)]
struct ParsedArguments {
    options: BTreeMap<String, String>,
    words: Vec<String>,
}

impl ParsedArguments {
    /// Parses `--name value` and `--name=value`, treating `_` and `-` in names alike. `flags` take no value. Options that are not `known` are
    /// ignored, because Patroni appends its own, which not every helper needs.
    fn new(
        arguments: &[String],
        known: &[&str],
        flags: &[&str],
    ) -> Result<ParsedArguments, String> {
        let mut parsed = ParsedArguments::default();
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            let Some(option) = argument.strip_prefix("--") else {
                parsed.words.push(argument.clone());
                continue;
            };
            let (name, given) = match option.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (option, None),
            };
            let name = name.replace('_', "-");
            if flags.contains(&name.as_str()) {
                parsed.options.insert(name, String::new());
            } else if known.contains(&name.as_str()) {
                let value = given
                    .or_else(|| arguments.next().cloned())
                    .ok_or_else(|| format!("--{name} needs a value"))?;
                parsed.options.insert(name, value);
            }
        }
        Ok(parsed)
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.options.get(name).map(String::as_str)
    }

    fn required(&self, name: &str) -> Result<&str, String> {
        self.get(name)
            .ok_or_else(|| format!("--{name} is required"))
    }

    fn number<T: std::str::FromStr>(&self, name: &str, default: T) -> Result<T, String> {
        match self.get(name) {
            None => Ok(default),
            Some(text) => text
                .parse()
                .map_err(|_| format!("--{name}: {text:?} is not a number")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn words(line: &str) -> Vec<String> {
        line.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn options_are_read_in_both_spellings_and_foreign_ones_left_out() {
        let line = "recover --data_directory=/d --backup-id b1 --connstring=x --reset word";
        let parsed =
            ParsedArguments::new(&words(line), &["data-directory", "backup-id"], &["reset"])
                .unwrap();
        assert_eq!(parsed.get("data-directory"), Some("/d"));
        assert_eq!(parsed.get("backup-id"), Some("b1"));
        assert_eq!(parsed.get("reset"), Some(""));
        assert_eq!(parsed.words, ["recover", "word"]);
        assert!(ParsedArguments::new(&words("--backup-id"), &["backup-id"], &[]).is_err());
    }

    #[test]
    fn names_of_links_and_subcommands() {
        assert_eq!(Helper::named("patroni_aws"), Some(Helper::Aws));
        assert_eq!(Helper::named("barman"), Some(Helper::Barman));
        assert_eq!(
            Helper::named("patroni_wale_restore"),
            Some(Helper::WaleRestore)
        );
        assert_eq!(Helper::named("patroni"), None);
    }
}
