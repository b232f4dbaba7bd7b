//! `palisade guest`: virtual machines.

use clap::Args;
use palisade_core::config::{Edit, Written};

use crate::command::{Ended, Failure};
use crate::files::CONFIG;
use crate::terminal;

commands! {
    Add(add),
    List(list),
    Grow(grow),
    AddDisk(add_disk),
    Remove(remove),
    Define(define),
}

/// Protect running virtual machines, list them, change their copied disks, or hand one back to libvirt.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

pub(crate) fn run(options: &Options) -> Ended {
    options.command.run()
}

/// A configuration after one change, and the lines that differ.
fn changed(before: &Written, change: impl FnOnce(&mut Edit<'_>)) -> Result<(Written, String), String> {
    let mut edit = Edit::of(before.text()).ok_or("cluster.toml cannot be changed")?;
    change(&mut edit);
    Ok((Written::parse(&edit.text(), CONFIG).map_err(|error| error.to_string())?, edit.lines()))
}

fn ask(yes: bool) -> Result<(), Failure> {
    match yes || terminal::agrees("Type yes to continue: ")? {
        true => Ok(()),
        false => Err(Failure::failed("nothing was done, because you did not answer yes")),
    }
}
