//! `palisade unfence`.

use clap::Args;
use palisade_core::config::OrderKind;

use crate::command::Ended;
use crate::effect::Waiting;
use crate::orders::{self, TypedOrder};

/// Let a fenced host rejoin the cluster. The command powers it on, and reconnects its storage and network.
///
/// It waits until the power is reported as `on`, and fails if a fence device does.
#[derive(Debug, Args)]
#[command(after_help = examples!("unfence b"))]
pub(crate) struct Options {
    #[command(flatten)]
    order: TypedOrder,
    #[command(flatten)]
    waiting: Waiting,
}

pub(crate) fn run(options: &Options) -> Ended {
    orders::give_typed(OrderKind::Unfence, &options.order, &options.waiting)
}
