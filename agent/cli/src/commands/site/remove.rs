//! `palisade site remove`: removes all hosts of one site from the cluster.

use clap::Args;
use palisade_client::forecast::HostsToLose;

use crate::command::{CommandError, CommandResult};
use crate::config_files::load_config_with_text;
use crate::membership::removal::remove;

/// Remove all hosts of a site, leaving a cluster without sites.
///
/// Run this command as root on a host at the remaining site. Workloads are moved away first. Hosts that are
/// confirmed off do not need to be reachable. The command shows all changes and asks for confirmation first.
/// If it is interrupted, run it again.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The site's name in the configuration.
    site: String,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let config = load_config_with_text()?;
    let name = options.site.as_str();
    let cluster = config.cluster();
    let Some(site) = cluster.site_named(name) else {
        return Err(CommandError::usage(match cluster.sites.as_slice() {
            [first, second] => {
                format!("there is no site `{name}`. The sites are {} and {}", first.name, second.name)
            }
            _ => {
                "the cluster has no sites. If an earlier run was interrupted, run `palisade push`".to_owned()
            }
        }));
    };
    remove(&config, HostsToLose::Site(name), &cluster.hosts_at(site).collect::<Vec<_>>(), options.yes)
}
