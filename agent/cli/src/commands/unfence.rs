//! `palisade unfence`: powers a fenced host on again, and lets it rejoin the cluster.

use clap::Args;
use palisade_config::OrderKind;

use crate::command::CommandResult;
use crate::order_effect::WaitOptions;
use crate::orders::{self, FenceOrderOptions};

/// Let a fenced host rejoin the cluster.
///
/// The command powers the host on, and reconnects its storage and network. It waits until the power is
/// reported as `on`, and fails if a fence device fails.
#[derive(Debug, Args)]
#[command(after_help = examples!("unfence b"))]
pub(crate) struct Options {
    #[command(flatten)]
    order: FenceOrderOptions,
    #[command(flatten)]
    waiting: WaitOptions,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    orders::give_fence_order(OrderKind::Unfence, &options.order, &options.waiting)
}
