//! The help of `palisade`: a front page that fits on one screen, and the full list in `palisade help --all`.
//!
//! clap supports headings only for options, so this module renders the lists of commands itself. It also
//! hides the second names of commands. They still work, and the man pages and completions still have them.

use std::ffi::OsString;

use clap::{Arg, ArgAction, Command, CommandFactory as _};

use crate::commands::COMMON_COMMANDS;
use crate::commands::CommandLine;
use crate::commands::HELP_SECTIONS;
use crate::commands::SYNONYMS;
use crate::terminal::{DEFAULT_COLUMNS, wrap};

const NAME_WIDTH: usize = 13;
const TEXT_WIDTH: usize = DEFAULT_COLUMNS - NAME_WIDTH - 2;
const MANUAL_HINT: &str = "The manual is in /usr/share/doc/palisade/manual";

/// Returns the parser of the command line. Its help lists each command under one name.
pub(crate) fn parser() -> Command {
    hide_synonyms(CommandLine::command(), "").override_help(front_page())
}

/// Returns all commands with all their names, for the man pages and the completions.
pub(crate) fn complete_definition() -> Command {
    let mut root = CommandLine::command();
    // This adds the command `help`, and gives each subcommand its full name, such as `palisade-audit-verify`.
    root.build();
    let all = Arg::new("all").long("all").action(ArgAction::SetTrue).num_args(0).help("List all commands");
    root.mut_subcommand("help", |help| help.arg(all))
}

/// Whether `arguments` ask for [`all_commands_page`]. clap's own `help` command accepts no options.
pub(crate) fn asks_for_all_commands(arguments: &[OsString]) -> bool {
    matches!(arguments, [help, all] if (help == "help" || help == "--help" || help == "-h") && all == "--all")
}

/// Returns the name under which the help lists `command`, such as `host` for `node`.
pub(crate) fn preferred_name(command: &str) -> &str {
    SYNONYMS.iter().find(|(synonym, _)| *synonym == command).map_or(command, |(_, preferred)| preferred)
}

/// Hides the [`SYNONYMS`] among the subcommands of `group`. `prefix` is the group's name followed by a space,
/// or empty for the top level.
fn hide_synonyms(group: Command, prefix: &str) -> Command {
    group.mut_subcommands(|mut command| {
        let path = format!("{prefix}{}", command.get_name());
        if preferred_name(&path) != path {
            command = command.hide(true);
        }
        // clap cannot hide an existing alias, so the aliases are removed and then added as hidden ones.
        let aliases: Vec<&'static str> = SYNONYMS
            .iter()
            .filter_map(|(synonym, _)| synonym.strip_prefix(prefix))
            .filter(|name| command.get_all_aliases().any(|alias| alias == *name))
            .collect();
        if !aliases.is_empty() {
            command = command.alias(None).aliases(aliases);
        }
        hide_synonyms(command, &format!("{path} "))
    })
}

fn front_page() -> String {
    let root = CommandLine::command();
    let commands: String =
        COMMON_COMMANDS.iter().filter_map(|name| root.find_subcommand(name)).map(format_entry).collect();
    format!(
        "{}\nCommon commands:\n{commands}\n\
         Run `palisade help --all` to list all commands, or `palisade help COMMAND` for\n\
         options and examples. {MANUAL_HINT}\n",
        format_introduction(&root)
    )
}

/// Lists all commands under the headings of [`HELP_SECTIONS`].
pub(crate) fn all_commands_page() -> String {
    let root = parser();
    let mut page = format_introduction(&root);
    for command in root.get_subcommands().filter(|command| !command.is_hide_set()) {
        if let Some((_, heading)) = HELP_SECTIONS.iter().find(|(first, _)| *first == command.get_name()) {
            page += &format!("\n{heading}:\n");
        }
        page += &format_entry(command);
    }
    format!(
        "{page}\nOptions:\n  -h, --help     Print help\n  -V, --version  Print version\n\n\
         Run `palisade help COMMAND` for options and examples.\n{MANUAL_HINT}\n"
    )
}

fn format_introduction(root: &Command) -> String {
    let about = root.get_about().map(ToString::to_string).unwrap_or_default();
    format!("{}\n\nUsage: palisade <COMMAND>\n", wrap(&about, DEFAULT_COLUMNS).join("\n"))
}

/// Formats the name of `command` with the first sentence of its description.
fn format_entry(command: &Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    let mut entry = String::new();
    let mut name = command.get_name();
    for line in wrap(about.split(". ").next().unwrap_or_default(), TEXT_WIDTH) {
        // Only the first line of a wrapped description shows the command's name.
        entry += &format!("  {:NAME_WIDTH$}{line}\n", std::mem::take(&mut name));
    }
    entry
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_list_has_each_command_once_under_its_heading() {
        let help = all_commands_page();
        for (first, heading) in HELP_SECTIONS {
            assert!(help.contains(&format!("\n\n{heading}:\n  {first} ")), "{heading}: {help}");
        }
        for command in CommandLine::command().get_subcommands() {
            let name = command.get_name();
            let is_listed = !command.is_hide_set() && preferred_name(name) == name;
            assert_eq!(
                help.matches(&format!("\n  {name} ")).count(),
                usize::from(is_listed),
                "{name}: {help}"
            );
        }
        assert!(help.lines().all(|line| line.len() <= DEFAULT_COLUMNS), "{help}");
    }

    #[test]
    fn front_page_lists_the_common_commands() {
        let help = front_page();
        let names: Vec<&str> =
            help.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).collect();
        assert_eq!(names, COMMON_COMMANDS, "{help}");
    }

    #[test]
    fn no_command_shows_an_alias() {
        let root = parser();
        let mut commands = vec![&root];
        while let Some(command) = commands.pop() {
            assert_eq!(command.get_visible_aliases().next(), None, "add it to SYNONYMS");
            commands.extend(command.get_subcommands());
        }
    }

    #[test]
    fn readme_and_packages_contain_the_description_from_the_help() {
        let about = CommandLine::command().get_about().unwrap().to_string();
        for text in [
            include_str!("../../../README.md"),
            include_str!("../../../cross/debian/palisade/control"),
            include_str!("../../../cross/palisade.spec"),
        ] {
            assert!(text.split_whitespace().collect::<Vec<_>>().join(" ").contains(&about), "{text}");
        }
    }
}
