//! `palisade drill site`: starts a drill that evacuates a site, or cuts it off from the other site.

use clap::Args;
use palisade_client::drills::DrillKind;

use crate::command::CommandResult;
use crate::drills::{self, DrillOptions};

/// Measure the failover and failback of a site.
///
/// The site's workloads move to the other site and back. With --cut, the site is cut off instead.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The site to fail over from.
    site: String,
    /// Cut the link between the sites instead of moving the workloads. The site then kills its workloads, and leaves the cluster for a while.
    #[arg(long)]
    cut: bool,
    #[command(flatten)]
    drill: DrillOptions,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let kind = if options.cut { DrillKind::SiteCut } else { DrillKind::Site };
    drills::begin_drill(kind, &options.site, &options.drill)
}
