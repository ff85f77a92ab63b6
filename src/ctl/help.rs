//! The program's own help, which lists the commands by task.

use clap::{Command, CommandFactory as _};

use super::Arguments;

const TASKS: [(&str, &str); 7] = [
    (
        "Look at a cluster",
        "list topology explain activity check history version",
    ),
    ("Connect", "certificate dsn query clients"),
    (
        "Change the leader",
        "switchover failover flush pause resume demote-cluster promote-cluster",
    ),
    (
        "Configure and maintain",
        "show-config edit-config apply reload restart voters upgrade reindex",
    ),
    (
        "Back up, restore and move in",
        "backup restore extract move",
    ),
    ("Repair", "reinit continue-alone rejoin remove"),
    ("Get help", "help completions man"),
];

/// The command line, with that help.
pub(super) fn program() -> Command {
    let mut built = Arguments::command();
    built.build();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (task, names) in TASKS {
        template += &format!("\n{task}:\n");
        for command in names.split(' ').filter_map(|it| built.find_subcommand(it)) {
            let about = command.get_about().unwrap_or_default();
            template += &format!("  {:<16} {about}\n", command.get_name());
        }
    }
    Arguments::command().help_template(template + "\nOptions:\n{options}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_is_listed_once() {
        let mut program = program();
        let help = program.render_help().to_string();
        for command in program.get_subcommands() {
            let line = format!("\n  {} ", command.get_name());
            assert_eq!(help.matches(&line).count(), 1, "{line}");
        }
    }
}
