//! Groups the commands in `palisade --help` under headings. clap supports headings only for options, so this
//! module renders the list of commands itself.

use clap::Command;

use crate::commands::HELP_SECTIONS;
use crate::terminal::wrap;

const NAME_WIDTH: usize = 13;
const TEXT_WIDTH: usize = 84;

/// Replaces the help template of `root` with one that lists each command, with the first sentence of its
/// description, under a heading from [`HELP_SECTIONS`].
pub(crate) fn group_by_task(root: Command) -> Command {
    let mut list = String::new();
    for command in root.get_subcommands().filter(|command| !command.is_hide_set()) {
        if let Some((_, heading)) =
            HELP_SECTIONS.iter().find(|(first_command, _)| *first_command == command.get_name())
        {
            list += &format!("\n{heading}:\n");
        }
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        let mut name = command.get_name();
        for line in wrap(about.split(". ").next().unwrap_or_default(), TEXT_WIDTH) {
            // Only the first line of a wrapped description shows the command's name.
            list += &format!("  {:NAME_WIDTH$}{}\n", std::mem::take(&mut name), line.trim_start());
        }
    }
    root.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n{list}\nOptions:\n{{options}}\n\n\
         Add --help to a command to see its options and examples. The manual is in /usr/share/doc/palisade/manual"
    ))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::commands::CommandLine;

    #[test]
    fn visible_commands_are_listed_under_their_headings() {
        let help = group_by_task(CommandLine::command()).render_help().to_string();
        for (first, task) in HELP_SECTIONS {
            assert!(help.contains(&format!("\n\n{task}:\n  {first} ")), "{task}: {help}");
        }
        for command in CommandLine::command().get_subcommands() {
            assert_eq!(
                help.contains(&format!("\n  {} ", command.get_name())),
                !command.is_hide_set(),
                "{help}"
            );
        }
    }

    #[test]
    fn the_first_screen_has_only_everyday_commands() {
        let help = group_by_task(CommandLine::command()).render_help().to_string();
        let lines = help.lines().take(crate::terminal::DEFAULT_ROWS);
        let names: Vec<&str> = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).collect();
        assert_eq!(
            names.join(" "),
            "status why workload failover failback guest replica backup restore host maintenance push fence unfence confirm"
        );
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
