//! `palisade notify mute`: suppresses all notifications for a limited time.

use std::process::ExitCode;

use clap::Args;
use palisade_config::OrderKind;

use crate::command::{CommandResult, NO_REASON};
use crate::orders;

/// Mute all notifications for a while, even about outages.
///
/// Incidents that are still open when the mute ends are sent then.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// How long to mute notifications, such as 30min. At most 24h.
    #[arg(long = "for", value_name = "TIME", default_value = "1h")]
    length: String,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    orders::give_with_duration(OrderKind::Mute, "", &options.length, &options.reason, true)
        .map(|()| ExitCode::SUCCESS)
}
