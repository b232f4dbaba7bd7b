//! `palisade backup unpin`.

use clap::Args;

use crate::backups::{Backups, set_pin};
use crate::command::Ended;

/// Let retention delete a backup that is pinned, or that was made by hand less than a week ago.
#[derive(Debug, Args)]
#[command(after_help = examples!("backup unpin erp 49dbcc93"))]
pub(crate) struct Options {
    /// The backup's name in the configuration.
    name: String,
    /// Its id, as `palisade backup list NAME` shows it.
    id: String,
}

pub(crate) fn run(Options { name, id }: &Options) -> Ended {
    set_pin(&Backups::of_this_host()?.named(name)?, Some(id), None)
}
