//! `palisade --help` with its commands grouped by task. The command line's library has headings only for options.

use clap::Command;

use crate::commands::HELP_SECTIONS;
use crate::terminal::wrap;

const NAME_WIDTH: usize = 13;
const TEXT_WIDTH: usize = 84;

pub(crate) fn group_by_task(line: Command) -> Command {
    let mut list = String::new();
    for command in line.get_subcommands().filter(|command| !command.is_hide_set()) {
        if let Some((_, task)) = HELP_SECTIONS.iter().find(|(first, _)| *first == command.get_name()) {
            list += &format!("\n{task}:\n");
        }
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        let mut name = command.get_name();
        for text in wrap(about.split(". ").next().unwrap_or_default(), TEXT_WIDTH) {
            list += &format!("  {:NAME_WIDTH$}{}\n", std::mem::take(&mut name), text.trim_start());
        }
    }
    line.help_template(format!(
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
    fn each_command_stands_under_its_task() {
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
    fn the_readme_and_the_packages_say_the_same() {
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
