//! `completions` and `man`: generate shell completions and manual pages from the definition of the command line.

use clap::{Args, CommandFactory as _};
use clap_complete::Shell;

use super::{Arguments, Done, Failure, Session, error};

#[derive(Debug, Args)]
pub(super) struct Completions {
    /// The shell to generate completions for.
    shell: Shell,
    /// The command name to complete.
    #[arg(long, default_value = "patronictl")]
    name: String,
}

#[derive(Debug, Args)]
pub(super) struct Man {
    /// Print the page of this command instead of the whole program's.
    command: Option<String>,
}

impl Session<'_> {
    pub(super) fn completions(&mut self, arguments: Completions) -> Done {
        let mut script = Vec::new();
        clap_complete::generate(
            arguments.shell,
            &mut Arguments::command(),
            arguments.name,
            &mut script,
        );
        self.screen.text(&String::from_utf8_lossy(&script))
    }

    pub(super) fn man(&mut self, arguments: Man) -> Done {
        let mut program = Arguments::command();
        program.build();
        let described = match &arguments.command {
            None => program,
            Some(name) => match program.find_subcommand(name) {
                Some(command) => command.clone(),
                None => return error(format!("there is no command {name}")),
            },
        };
        let mut page = Vec::new();
        clap_mangen::Man::new(described)
            .render(&mut page)
            .map_err(|why| Failure::Error(format!("cannot generate the manual page: {why}")))?;
        self.screen.text(&String::from_utf8_lossy(&page))
    }
}
