//! `palisade site check`: predicts whether the other site would take over if a site were lost now. Changes
//! nothing.
//!
//! The agent's forecast provides most findings. This module adds a check that the witness, the cluster's
//! tie-breaker, would not be lost together with the site.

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

/// Predict what would happen if a site lost all power now, including its BMCs.
///
/// Nothing is changed. Exits with 0 if the other site would take over all workloads automatically, and with 1
/// otherwise.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The site's name in the configuration.
    site: String,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// One condition that a takeover by the other site depends on.
#[derive(Debug, Serialize)]
struct Finding {
    #[serde(rename = "about")]
    topic: String,
    #[serde(rename = "holds")]
    is_met: bool,
    detail: String,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let socket = Path::new(AGENT_SOCKET);
    let name = &options.site;
    let status = agent_socket::status(socket)?;
    orders::require_known_site(&status, name)?;

    let to_finding = |status::ForecastFinding { topic, is_met, detail }| Finding {
        topic: topic.to_string(),
        is_met,
        detail,
    };
    let mut findings: Vec<Finding> =
        match request_forecast(socket, HostsToLose::Site(name), DepartureKind::PowerOutage) {
            Ok(forecast) => forecast.findings().into_iter().map(to_finding).collect(),
            Err(error) => {
                vec![Finding {
                    topic: "workloads".to_owned(),
                    is_met: false,
                    detail: format!("unknown: {error}"),
                }]
            }
        };
    findings.extend(check_witness_location(name));

    let would_take_over = findings.iter().all(|finding| finding.is_met);
    if options.json {
        let output = serde_json::json!({ "site": name, "holds": would_take_over, "findings": findings });
        print(&format!("{output}\n"));
    } else {
        print(&format_report(name, would_take_over, &findings));
    }
    Ok(if would_take_over { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns a finding if the witness's MQTT broker would or might be lost together with the site. Without the
/// witness, the other site has no quorum and stops its own workloads too.
fn check_witness_location(site: &str) -> Option<Finding> {
    let config = active_config().or_else(|| load_config_with_text().ok())?;
    let cluster = config.cluster();
    let site = cluster.site_named(site)?;
    let broker = &cluster.witness.as_ref()?.broker;
    let addresses = (broker.host.as_str(), broker.port).to_socket_addrs().into_iter().flatten();
    let addresses: Vec<IpAddr> = addresses.map(|address| address.ip()).collect();
    let name = &site.name;
    let (is_met, reason) = match cluster.witness_shares_fate(site, &addresses)? {
        WitnessSharedFate::BrokerOnHost(host) => (false, format!("its broker runs on {host}, at {name}")),
        WitnessSharedFate::BrokerInWorkload(workload) => {
            (false, format!("its broker has the address of workload {workload}"))
        }
        WitnessSharedFate::BrokerInSiteNetwork(address) => (
            true,
            format!("WARNING: its broker {address} is in a network of {name}, so it may be located there"),
        ),
    };
    let detail = format!(
        "{reason}. If the witness fails together with {name}, the other site stops its own workloads too. Run the witness and its broker at a third location"
    );
    Some(Finding { topic: "witness's place".to_owned(), is_met, detail })
}

fn format_report(site: &str, would_take_over: bool, findings: &[Finding]) -> String {
    let row = |Finding { topic, is_met, detail }: &Finding| {
        vec![topic.clone(), if *is_met { "yes" } else { "NO" }.to_owned(), detail.clone()]
    };
    let outcome = if would_take_over {
        "would take over automatically"
    } else {
        "would NOT take over everything automatically"
    };
    let rows: Vec<Vec<String>> = findings.iter().map(row).collect();
    format!("If site {site} failed now, the other site {outcome}.\n\n{}", format_table(&rows))
}
