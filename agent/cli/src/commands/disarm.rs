//! `palisade disarm`.

use clap::Args;
use palisade_core::config::Verb;

use crate::command::{Ended, NO_REASON};
use crate::orders;

/// Stop all automatic fencing for a while. A host that fails meanwhile is fenced afterwards, and its workloads stay down until then.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// How long automatic fencing stays stopped, such as 30min. At most 24h. Automatic fencing then resumes.
    #[arg(long = "for", value_name = "TIME", default_value = "1h")]
    length: String,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
    /// Do not ask for confirmation if the command takes protection away from workloads.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> Ended {
    orders::give_for(Verb::Disarm, "", &options.length, &options.reason, options.yes)
}
