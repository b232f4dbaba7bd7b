//! `palisade site status`: prints the state of both sites, and the alarms that concern a site.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::AGENT_SOCKET;

use crate::command::{CommandError, CommandResult, print};
use crate::status_report::sites::{SiteRow, format_sites};
use crate::{agent_socket, orders};

/// Show the state, hosts and workloads of each site.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    if status.sites.is_empty() {
        return Err(orders::no_sites_error());
    }
    if options.json {
        let rows: Vec<SiteRow<'_>> = status.sites.iter().map(|site| SiteRow::new(&status, site)).collect();
        print(&format!("{}\n", serde_json::to_string(&rows).map_err(CommandError::invalid_response)?));
        return Ok(ExitCode::SUCCESS);
    }

    print(&format!("{}\n", format_sites(&status).trim_end()));
    for site in status.sites.iter().filter(|site| site.survives_partition == Some(true)) {
        print(&format!("\nIf the link between the sites failed now, {} would keep running.\n", site.name));
    }
    for alarm in status.active_alarms().filter(|alarm| alarm.subject.site.is_some()) {
        print(&format!("\nALARM: {}\n", alarm.message));
    }
    Ok(ExitCode::SUCCESS)
}
