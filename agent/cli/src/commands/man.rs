//! `palisade man`: manual pages, made from the command line and from the reference of the settings.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Command, CommandFactory};
use palisade_config::reference::{self, Setting};
use roff::{Roff, bold, italic, roman};

use super::CommandLine;
use crate::command::{CommandResult, io_error, print};

/// Write the manual pages into a directory. To read them, run `man -l DIR/palisade.1`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The directory to write to. It is created if missing.
    dir: PathBuf,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    write(&options.dir)
}

/// One page each for the program and every command of it.
fn write(dir: &Path) -> CommandResult {
    fs::create_dir_all(dir).map_err(|error| io_error(dir.display(), &error))?;
    let mut program = CommandLine::command();
    program.build();
    let mut pages = Vec::new();
    collect(&program, &mut pages);
    for page in &pages {
        let man = clap_mangen::Man::new(page.clone());
        let path = dir.join(man.get_filename());
        let mut text = Vec::new();
        man.render(&mut text)
            .and_then(|()| fs::write(&path, &text))
            .map_err(|error| io_error(path.display(), &error))?;
    }
    let path = dir.join("palisade.toml.5");
    fs::write(&path, settings()).map_err(|error| io_error(path.display(), &error))?;
    print(&format!("wrote {} manual pages to {}\n", pages.len() + 1, dir.display()));
    Ok(ExitCode::SUCCESS)
}

/// The reference of the configuration, as `agent/manual/reference/settings.md` has it.
fn settings() -> String {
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
        for Setting { name, allowed_values: value, default, example, description: meaning } in table.settings
        {
            page.control("TP", []);
            page.text([bold(*name), roman(" = "), italic(*value)]);
            let default = default.map_or("Required.".to_owned(), |default| format!("Default: {default}."));
            page.text([roman(format!("{meaning}. {default} Example: {name} = {example}"))]);
        }
    }
    page.render()
}

/// The command and those below it. `build` has given each its whole name: palisade-audit-verify.
fn collect(command: &Command, pages: &mut Vec<Command>) {
    pages.push(command.clone());
    command.get_subcommands().filter(|below| !below.is_hide_set()).for_each(|below| collect(below, pages));
}
