//! `palisade unfence`.

use clap::Args;
use palisade_core::config::Verb;

use crate::command::Ended;
use crate::orders::{self, TypedOrder};

/// Let a fenced host rejoin the cluster. The command powers it on, and reconnects its storage and network.
#[derive(Debug, Args)]
#[command(after_help = examples!("unfence b"))]
pub(crate) struct Options {
    #[command(flatten)]
    order: TypedOrder,
}

pub(crate) fn run(options: &Options) -> Ended {
    orders::give_typed(Verb::Unfence, &options.order)
}
