//! Tests that keep the manual consistent with the command line.
//!
//! The lists of commands and limits are generated from the code, and every command that the manual shows must
//! parse.

use std::fmt::Write as _;
use std::path::Path;

use palisade_config::order::OrderAccess;
use palisade_config::{OrderKind, reference};

use super::*;

const MANUAL_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../manual");

fn code_list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    names.into_iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
}

fn commands_page() -> String {
    let mut page =
        "# Commands\n\n`palisade help COMMAND` and `man palisade-COMMAND` explain each option.\n\n\
                    | command | subcommands | what it does |\n|---|---|---|\n"
            .to_owned();
    for command in crate::help::parser().get_subcommands().filter(|command| !command.is_hide_set()) {
        if let Some((_, heading)) = HELP_SECTIONS.iter().find(|(first, _)| *first == command.get_name()) {
            writeln!(page, "| **{heading}** | | |").unwrap();
        }
        let subcommands = code_list(
            command
                .get_subcommands()
                .filter(|subcommand| !subcommand.is_hide_set())
                .map(clap::Command::get_name),
        );
        let about = command.get_about().unwrap().to_string();
        let name = command.get_name();
        writeln!(page, "| `{name}` | {subcommands} | {} |", about.split(". ").next().unwrap()).unwrap();
    }
    let synonyms = SYNONYMS.map(|(synonym, preferred)| format!("`{synonym}` for `{preferred}`"));
    writeln!(page, "\nThese names also work: {}.", synonyms.join(", ")).unwrap();
    let signed = OrderKind::available_from(OrderAccess::Broker);
    let web_only =
        OrderKind::available_from(OrderAccess::WebPage).into_iter().filter(|order| !signed.contains(order));
    write!(
        page,
        "\n## Remote actions\n\nThese actions are available as [signed commands](operations.md#signed-commands), and in [the web UI and the API](web-ui-and-api.md#actions): {}.\n\n\
         The web UI and the API of a host also accept {}. `two_operators` can name each of these actions.\n\n## Kinds\n\n",
        code_list(signed.iter().map(|(name, _)| *name)),
        code_list(web_only.map(|(name, _)| name)),
    )
    .unwrap();
    for (what, names) in reference::kinds() {
        writeln!(page, "- Kinds of {what}: {}.", code_list(names)).unwrap();
    }
    page
}

/// Returns the page about limits. Only its last section is generated, and the rest is kept as it is.
fn limits_page() -> String {
    let current_page = std::fs::read_to_string(Path::new(MANUAL_DIR).join("reference/limits.md")).unwrap();
    let (prose, _) = current_page.split_once("## Sizes").unwrap();
    let mut page = format!("{prose}## Sizes\n\n| what | at most |\n|---|---|\n");
    for (what, maximum) in reference::LIMITS {
        writeln!(page, "| {what} | {maximum} |").unwrap();
    }
    page
}

#[test]
fn generated_reference_pages_are_up_to_date() {
    for (name, text) in [("commands.md", commands_page()), ("limits.md", limits_page())] {
        let path = Path::new(MANUAL_DIR).join("reference").join(name);
        if std::fs::read_to_string(&path).ok().as_ref() != Some(&text) {
            std::fs::write(&path, text).unwrap();
            panic!("{} was out of date, and has been regenerated: commit it", path.display());
        }
    }
}

#[test]
fn commands_in_the_manuals_code_blocks_parse() {
    let mut command_count = 0;
    let pages_in = |folder| palisade_testing::read_dir(Path::new(MANUAL_DIR).join(folder)).unwrap().flatten();
    for file in ["guide", "how-to", "reference"].into_iter().flat_map(pages_in) {
        let text = std::fs::read_to_string(file.path()).unwrap().replace("\\\n", "");
        let lines_in_blocks = |fence| {
            text.split(fence).skip(1).flat_map(|block: &str| block.split("```").next().unwrap().lines())
        };
        let console_commands =
            lines_in_blocks("```console\n").filter_map(|line| Some(line.split_once("# ")?.1));
        for line in lines_in_blocks("```sh\n")
            .chain(console_commands)
            .map(str::trim)
            .filter(|line| line.starts_with("palisade "))
        {
            // Some examples read a timestamp with `$(cat before)`. No shell runs here, so substitute a valid
            // time.
            let line = line.replace("$(cat before)", "1h ago");
            let command = line.split(['#', '|', '&', '>']).next().unwrap();
            let parts = command.split(['"', '\'']).zip([false, true].into_iter().cycle());
            let words =
                parts.flat_map(
                    |(part, is_quoted)| {
                        if is_quoted { vec![part] } else { part.split_whitespace().collect() }
                    },
                );
            CommandLine::try_parse_from(words).unwrap_or_else(|error| panic!("{file:?}: {line}: {error}"));
            command_count += 1;
        }
    }
    assert!(command_count > 50, "{command_count}");
}
