//! `palisade man`: generates the manual pages from the clap definitions and from the reference of the
//! settings.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Command};
use palisade_config::reference::{self, Setting};
use roff::{Roff, bold, italic, roman};

use crate::command::{CommandResult, io_error, print};
use crate::help;

/// Write the man pages to a directory.
///
/// To read them, run `man -l DIR/palisade.1`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The directory to write to. It is created if missing.
    dir: PathBuf,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    write_pages(&options.dir)
}

/// Writes one page for the program, one for each visible subcommand, and one for the configuration file.
fn write_pages(dir: &Path) -> CommandResult {
    fs::create_dir_all(dir).map_err(|error| io_error(dir.display(), &error))?;

    let program = help::complete_definition();
    let mut commands = Vec::new();
    collect_commands(&program, &mut commands);
    for command in &commands {
        let man = clap_mangen::Man::new(command.clone());
        let path = dir.join(man.get_filename());
        let mut text = Vec::new();
        man.render(&mut text)
            .and_then(|()| fs::write(&path, &text))
            .map_err(|error| io_error(path.display(), &error))?;
    }

    let path = dir.join("palisade.toml.5");
    fs::write(&path, render_settings_page()).map_err(|error| io_error(path.display(), &error))?;
    print(&format!("wrote {} manual pages to {}\n", commands.len() + 1, dir.display()));
    Ok(ExitCode::SUCCESS)
}

/// Renders the page about the configuration file, with the same content as
/// `agent/manual/reference/settings.md`.
fn render_settings_page() -> String {
    let mut page = Roff::new();
    page.control("TH", ["palisade.toml", "5", "", "Palisade", ""]);
    page.control("SH", ["NAME"]);
    page.text([roman("palisade.toml - the configuration of Palisade, /etc/palisade/cluster.toml")]);
    page.control("SH", ["DESCRIPTION"]);
    page.text([roman(reference::INTRODUCTION)]);
    for table in reference::documented_tables() {
        match table.kinds_title() {
            None => page.control("SH", [table.header]).text([roman(table.description)]),
            Some(kinds) => page.control("SS", [kinds.as_str()]),
        };
        for Setting { name, allowed_values, default, example, description } in table.settings {
            page.control("TP", []);
            page.text([bold(*name), roman(" = "), italic(*allowed_values)]);
            let default = default.map_or("Required.".to_owned(), |default| format!("Default: {default}."));
            page.text([roman(format!("{description}. {default} Example: {name} = {example}"))]);
        }
    }
    page.render()
}

/// Appends `command` and all its visible subcommands, recursively.
fn collect_commands(command: &Command, commands: &mut Vec<Command>) {
    commands.push(command.clone());
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        collect_commands(subcommand, commands);
    }
}
