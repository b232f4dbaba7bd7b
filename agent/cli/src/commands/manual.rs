//! The manual against the command line: its lists are generated, and its commands can be typed.

use std::fmt::Write as _;
use std::path::Path;

use clap::CommandFactory;
use palisade_core::config::order::Reach;
use palisade_core::config::{Verb, reference};

use super::*;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../manual");

fn listed<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    names.into_iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
}

fn page() -> String {
    let mut page = "# Commands, orders, kinds and limits\n\n## Commands\n\n`palisade help COMMAND` and `man palisade-COMMAND` explain each option.\n\n\
                    | command | its own commands | what it does |\n|---|---|---|\n"
        .to_owned();
    for command in Line::command().get_subcommands().filter(|command| !command.is_hide_set()) {
        if let Some((_, task)) = TASKS.iter().find(|(first, _)| *first == command.get_name()) {
            writeln!(page, "| **{task}** | | |").unwrap();
        }
        let own =
            listed(command.get_subcommands().filter(|own| !own.is_hide_set()).map(clap::Command::get_name));
        let about = command.get_about().unwrap().to_string();
        writeln!(page, "| `{}` | {own} | {} |", command.get_name(), about.split(". ").next().unwrap())
            .unwrap();
    }
    let signed = Verb::within(Reach::Broker);
    let on_page = Verb::within(Reach::Page).into_iter().filter(|order| !signed.contains(order));
    write!(
        page,
        "\n## Orders\n\nThese orders can be [signed](13-incidents.md#signed-orders), and given on [the page and by the API](18-page-and-api.md#orders): {}.\n\n\
         The page and the API of a host also take {}. `two_operators` can name each of these orders.\n\n## Kinds\n\n",
        listed(signed.iter().map(|(name, _)| *name)),
        listed(on_page.map(|(name, _)| name)),
    )
    .unwrap();
    for (what, names) in reference::kinds() {
        writeln!(page, "- Of {what}: {}.", listed(names)).unwrap();
    }
    page.push_str("\n## Limits\n\n| what | at most |\n|---|---|\n");
    for (what, most) in reference::LIMITS {
        writeln!(page, "| {what} | {most} |").unwrap();
    }
    page
}

#[test]
fn the_reference_has_the_present_lists() {
    let path = Path::new(FOLDER).join("23-reference.md");
    if std::fs::read_to_string(&path).ok() != Some(page()) {
        std::fs::write(&path, page()).unwrap();
        panic!("{} was outdated, and is written anew: commit it", path.display());
    }
}

#[test]
fn each_command_in_a_block_of_the_manual_is_valid() {
    let mut found = 0;
    for file in std::fs::read_dir(FOLDER).unwrap().flatten().filter(|file| file.path().is_file()) {
        let text = std::fs::read_to_string(file.path()).unwrap();
        let blocks = text.split("```sh\n").skip(1).map(|block| block.split("```").next().unwrap());
        for line in blocks.flat_map(str::lines).map(str::trim).filter(|line| line.starts_with("palisade ")) {
            let parts = line.split(" # ").next().unwrap().split('"').zip([false, true].into_iter().cycle());
            let words =
                parts.flat_map(
                    |(part, is_quoted)| {
                        if is_quoted { vec![part] } else { part.split_whitespace().collect() }
                    },
                );
            Line::try_parse_from(words).unwrap_or_else(|error| panic!("{file:?}: {line}: {error}"));
            found += 1;
        }
    }
    assert!(found > 50, "{found}");
}
