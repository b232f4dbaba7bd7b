//! `palisade guest`: virtual machines.

use clap::Args;
use palisade_agent::run::in_force;
use palisade_core::config::{Edit, Written};

use crate::command::{Ended, Failure};
use crate::files::{CONFIG, written};
use crate::terminal;

commands! {
    Add(add),
    List(list),
    Ignore(ignore),
    Grow(grow),
    AddDisk(add_disk),
    Remove(remove),
    Define(define),
}

/// Manage virtual machines (libvirt guests).
#[derive(Debug, Args)]
#[command(after_help = examples!("guest list", "guest add erp"))]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

pub(crate) fn run(options: &Options) -> Ended {
    options.command.run()
}

/// The file that a command changes and pushes. Earlier edits go with it, so the operator hears what protection they take away.
/// The command's own question covers these warnings too, and comes after it has checked its arguments.
pub(super) fn file_to_push() -> Result<Written, Failure> {
    let file = written()?;
    let losses = in_force().map(|used| used.cluster().losses(file.cluster())).unwrap_or_default();
    for loss in losses {
        eprintln!("warning: this also pushes an earlier edit of cluster.toml, by which {loss}");
    }
    Ok(file)
}

/// A configuration after one change, and the lines that differ.
pub(super) fn changed(
    before: &Written,
    change: impl FnOnce(&mut Edit<'_>),
) -> Result<(Written, String), String> {
    let mut edit = Edit::of(before.text()).ok_or("cluster.toml cannot be changed")?;
    change(&mut edit);
    Ok((Written::parse(&edit.text(), CONFIG).map_err(|error| error.to_string())?, edit.lines()))
}

pub(super) fn ask(yes: bool) -> Result<(), Failure> {
    match yes || terminal::agrees("Type yes to continue: ")? {
        true => Ok(()),
        false => Err(Failure::failed("nothing was done, because you did not answer yes")),
    }
}
