//! Groups the commands by task in rampctl's top-level help.
//!
//! clap can only list subcommands under a single heading, so this module writes the list into a
//! help template. The commands themselves are unchanged, so manual pages and shell completions
//! still include all of them.

use clap::Command;

use super::EVERY_COMMAND;

/// The heading and the commands of each group, in the order in which the help shows them.
const GROUPS: [(&str, &[&str]); 6] = [
    (
        "Inspect the fleet",
        &[
            "status",
            "top",
            "backends",
            "explain",
            "endpoints",
            "services",
            "service",
            "routes",
            "regions",
            "agents",
            "route",
            "events",
            "watch",
            "outages",
            "outage",
        ],
    ),
    (
        "Respond to an incident",
        &[
            "primary", "override", "drain", "undrain", "endpoint", "plan", "split", "revert",
        ],
    ),
    (
        "Change the configuration",
        &["config", "validate", "apply", "rollout"],
    ),
    (
        "Rehearse failures and changes",
        &["survive", "drill", "candidate", "shadow"],
    ),
    (
        "Manage access",
        &[
            "login",
            "logout",
            "whoami",
            "token",
            "join",
            "revoke",
            "authority",
        ],
    ),
    ("Other", &["envoy", "completions", "help"]),
];

/// The summary of the `help` command. clap adds that command only when it parses the arguments,
/// so its summary is not available while the template is built.
const HELP_SUMMARY: &str = "Print this message, or the help of the given command";

/// Makes the help of `command` list its subcommands in the groups of `GROUPS`.
pub(super) fn with_grouped_help(command: Command) -> Command {
    let styles = command.get_styles();
    let header = *styles.get_header();
    let literal = *styles.get_literal();
    let width = grouped_names().map(str::len).max().unwrap_or_default();
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in names {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            let summary = about.map_or_else(|| HELP_SUMMARY.to_owned(), ToString::to_string);
            template += &format!("  {literal}{name:width$}{literal:#}  {summary}\n");
        }
    }
    template += &format!("\n{header}{EVERY_COMMAND}:{header:#}\n");
    template += "{options}{after-help}";
    command.help_template(template)
}

fn grouped_names() -> impl Iterator<Item = &'static str> {
    GROUPS
        .into_iter()
        .flat_map(|(_, names)| names.iter().copied())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::command_line;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let mut command = command_line();
        command.build();
        let mut commands: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
        let mut grouped: Vec<&str> = grouped_names().collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands, "GROUPS must list each command once");
    }

    #[test]
    fn the_help_shows_every_summary_and_the_options() {
        let command = command_line();
        let help = command_line().render_help().to_string();
        for subcommand in command.get_subcommands() {
            let name = subcommand.get_name();
            let summary = subcommand.get_about().expect("a summary").to_string();
            let start = format!("  {name} ");
            let is_listed = |line: &str| line.starts_with(&start) && line.ends_with(&summary);
            assert!(help.lines().any(is_listed), "{name} is not in:\n{help}");
        }
        for part in [
            "\nInspect the fleet:\n  status ",
            "\nGlobal options:\n",
            "--control-plane <URL>",
            "\nExit codes:\n",
        ] {
            assert!(help.contains(part), "{part:?} is not in:\n{help}");
        }
    }
}
