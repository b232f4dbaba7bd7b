//! The manual against the command line: its lists are generated, and its commands can be typed.

use std::fmt::Write as _;
use std::path::Path;

use clap::CommandFactory;
use palisade_config::order::OrderAccess;
use palisade_config::{OrderKind, reference};

use super::*;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../manual");

fn listed<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    names.into_iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
}

fn page() -> String {
    let mut page =
        "# Commands\n\n`palisade help COMMAND` and `man palisade-COMMAND` explain each option.\n\n\
                    | command | subcommands | what it does |\n|---|---|---|\n"
            .to_owned();
    for command in CommandLine::command().get_subcommands().filter(|command| !command.is_hide_set()) {
        if let Some((_, task)) = HELP_SECTIONS.iter().find(|(first, _)| *first == command.get_name()) {
            writeln!(page, "| **{task}** | | |").unwrap();
        }
        let own =
            listed(command.get_subcommands().filter(|own| !own.is_hide_set()).map(clap::Command::get_name));
        let about = command.get_about().unwrap().to_string();
        let names = listed(command.get_name_and_visible_aliases());
        writeln!(page, "| {names} | {own} | {} |", about.split(". ").next().unwrap()).unwrap();
    }
    let signed = OrderKind::available_from(OrderAccess::Broker);
    let on_page =
        OrderKind::available_from(OrderAccess::WebPage).into_iter().filter(|order| !signed.contains(order));
    write!(
        page,
        "\n## Remote actions\n\nThese actions are available as [signed commands](operations.md#signed-commands), and in [the web UI and the API](web-ui-and-api.md#actions): {}.\n\n\
         The web UI and the API of a host also take {}. `two_operators` can name each of these actions.\n\n## Kinds\n\n",
        listed(signed.iter().map(|(name, _)| *name)),
        listed(on_page.map(|(name, _)| name)),
    )
    .unwrap();
    for (what, names) in reference::kinds() {
        writeln!(page, "- Of {what}: {}.", listed(names)).unwrap();
    }
    page
}

/// Only the last section of this page is generated.
fn limits() -> String {
    let written = std::fs::read_to_string(Path::new(FOLDER).join("reference/limits.md")).unwrap();
    let (prose, _) = written.split_once("## Sizes").unwrap();
    let mut page = format!("{prose}## Sizes\n\n| what | at most |\n|---|---|\n");
    for (what, most) in reference::LIMITS {
        writeln!(page, "| {what} | {most} |").unwrap();
    }
    page
}

#[test]
fn the_reference_has_the_present_lists() {
    for (name, text) in [("commands.md", page()), ("limits.md", limits())] {
        let path = Path::new(FOLDER).join("reference").join(name);
        if std::fs::read_to_string(&path).ok().as_ref() != Some(&text) {
            std::fs::write(&path, text).unwrap();
            panic!("{} was outdated, and is written anew: commit it", path.display());
        }
    }
}

#[test]
fn each_command_in_a_block_of_the_manual_is_valid() {
    let mut found = 0;
    let pages = |folder| palisade_testing::read_dir(Path::new(FOLDER).join(folder)).unwrap().flatten();
    for file in ["guide", "how-to", "reference"].into_iter().flat_map(pages) {
        let text = std::fs::read_to_string(file.path()).unwrap().replace("\\\n", "");
        let lines = |fence| {
            text.split(fence).skip(1).flat_map(|block: &str| block.split("```").next().unwrap().lines())
        };
        let typed = lines("```console\n").filter_map(|line| Some(line.split_once("# ")?.1));
        for line in lines("```sh\n").chain(typed).map(str::trim).filter(|line| line.starts_with("palisade "))
        {
            // That file has a time.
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
            found += 1;
        }
    }
    assert!(found > 50, "{found}");
}
