//! `palisade site check`: what would happen if a site were lost now. Changes nothing.

use std::net::{IpAddr, ToSocketAddrs};
use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_agent::run::active_config;
use palisade_client::AGENT_SOCKET;
use palisade_client::forecast::{HostsToLose, request_forecast};
use palisade_client::status::{self, DepartureKind};
use palisade_config::WitnessSharedFate;
use serde::Serialize;

use crate::command::{CommandResult, format_table, print};
use crate::config_files::load_config_with_text;
use crate::{agent_socket, orders};

/// Show what would happen if a site lost its power now, with its BMCs. Changes nothing.
///
/// The exit status is 0 if the other site would run all workloads without an operator, and 1 otherwise.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The site's name in the configuration.
    site: String,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// One condition of a takeover.
#[derive(Debug, Serialize)]
struct Finding {
    about: String,
    holds: bool,
    detail: String,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let (socket, name) = (Path::new(AGENT_SOCKET), &options.site);
    let status = agent_socket::status(socket)?;
    orders::require_known_site(&status, name)?;
    let finding = |status::ForecastFinding { topic: about, is_met: holds, detail }| Finding {
        about: about.to_string(),
        holds,
        detail,
    };
    let mut findings: Vec<Finding> =
        match request_forecast(socket, HostsToLose::Site(name), DepartureKind::PowerOutage) {
            Ok(prediction) => prediction.findings().into_iter().map(finding).collect(),
            Err(why) => {
                vec![Finding {
                    about: "workloads".to_owned(),
                    holds: false,
                    detail: format!("unknown: {why}"),
                }]
            }
        };
    findings.extend(shared_fate(name));
    let holds = findings.iter().all(|finding| finding.holds);
    if options.json {
        let told = serde_json::json!({ "site": name, "holds": holds, "findings": findings });
        print(&format!("{told}\n"));
    } else {
        print(&report(name, holds, &findings));
    }
    Ok(if holds { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// A witness that would be lost together with the site. The other site then has no quorum, and stops its own workloads too.
fn shared_fate(site: &str) -> Option<Finding> {
    let used = active_config().or_else(|| load_config_with_text().ok())?;
    let (cluster, site) = (used.cluster(), used.cluster().site_named(site)?);
    let broker = &cluster.witness.as_ref()?.broker;
    let addresses = (broker.host.as_str(), broker.port).to_socket_addrs().into_iter().flatten();
    let addresses: Vec<IpAddr> = addresses.map(|address| address.ip()).collect();
    let name = &site.name;
    let (holds, why) = match cluster.witness_shares_fate(site, &addresses)? {
        WitnessSharedFate::BrokerOnHost(host) => (false, format!("its broker runs on {host}, at {name}")),
        WitnessSharedFate::BrokerInWorkload(workload) => {
            (false, format!("its broker has the address of workload {workload}"))
        }
        WitnessSharedFate::BrokerInSiteNetwork(address) => {
            (true, format!("WARNING: its broker {address} is in a network of {name}, so it may stand there"))
        }
    };
    let detail = format!(
        "{why}. If the witness is lost with {name}, the other site stops its own workloads too. Run the witness and its broker at a third place"
    );
    Some(Finding { about: "witness's place".to_owned(), holds, detail })
}

fn report(site: &str, holds: bool, findings: &[Finding]) -> String {
    let row = |Finding { about, holds, detail }: &Finding| {
        vec![about.clone(), if *holds { "yes" } else { "NO" }.to_owned(), detail.clone()]
    };
    let outcome =
        if holds { "would take over by itself" } else { "would NOT take over everything by itself" };
    let rows: Vec<Vec<String>> = findings.iter().map(row).collect();
    format!("If site {site} were lost now, the other site {outcome}.\n\n{}", format_table(&rows))
}
