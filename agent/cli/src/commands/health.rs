//! `palisade health`.

use std::path::Path;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use palisade_client::health::evacuation::{self, EvacuationMove};
use palisade_client::health::{AcceptFindingRequest, summary};
use palisade_client::inventory::HostUsage;
use palisade_client::{AGENT_SOCKET, routes};
use palisade_core::health::ProbeVerdict;

use crate::command::{CommandError, CommandResult, NO_REASON, format_table, print};
use crate::config_files::{CONFIG_PATH, load_config};
use crate::{agent_socket, orders, terminal};

/// Without --all, so many sound parts of a group are shown.
const VALUES_SHOWN: usize = 6;
/// The width of the first two columns.
const INDENT: usize = 26;

/// Show a host by its parts, such as power, cooling, memory and drives.
///
/// Each host finds its parts by itself, and checks them regularly.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = examples!("health b", "health accept b PS2-Status --reason 'one cord'"))]
pub(crate) struct Options {
    /// The host's name in the configuration. By default, this host.
    host: Option<String>,
    /// Show each sound part, also of a long list.
    #[arg(long)]
    all: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Accept a known condition of a part, such as a second power cord that is not plugged in. Its alarm ends until the condition gets worse.
    #[command(after_help = examples!("health accept b PS2-Status --reason 'one cord'"))]
    Accept {
        /// The host's name in the configuration.
        host: String,
        /// The part, as its alarm names it. `palisade health` shows it in square brackets.
        part: String,
        /// The reason, for the audit log.
        #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
        reason: String,
    },
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let (socket, status) = (Path::new(AGENT_SOCKET), agent_socket::status(Path::new(AGENT_SOCKET))?);
    if let Some(Command::Accept { host, part, reason }) = &options.command {
        orders::require_known_host(&status, host)?;
        let request =
            routes::accept_finding(&AcceptFindingRequest { id: part.clone(), reason: reason.clone() })
                .for_host(host);
        print(&format!("{host}: {}\n", agent_socket::execute(socket, &request)?));
        return Ok(ExitCode::SUCCESS);
    }
    let host = options.host.as_ref().unwrap_or(&status.host);
    orders::require_known_host(&status, host)?;
    let usage = agent_socket::send(socket, &routes::host_usage().for_host(host))?;
    if options.json {
        let all = serde_json::json!({ "host": host, "parts": usage.parts, "probes": usage.probes });
        print(&format!("{all}\n"));
    } else if usage.parts.is_empty() {
        return Err(CommandError::failed(format!(
            "{host} has not checked its parts: its agent has just started, or is older than version 0.5"
        )));
    } else {
        let width = terminal::size().map_or(usize::MAX, |(columns, _)| columns.max(2 * INDENT) - INDENT);
        print(&parts(&usage, if options.all { usize::MAX } else { VALUES_SHOWN }, width));
        if !evacuation::failing_groups(&usage.parts).is_empty() {
            print(&moves(host)?);
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn parts(usage: &HostUsage, shown: usize, width: usize) -> String {
    let mut rows = vec![["PART", "STATE", "READINGS"].map(str::to_owned).to_vec()];
    let mut add = |name: &str, state: &str, lines: Vec<String>| {
        let mut first = [name, state];
        for line in lines.iter().flat_map(|line| terminal::wrap(line, width)) {
            rows.push(std::mem::take(&mut first).map(str::to_owned).into_iter().chain([line]).collect());
        }
    };
    for group in summary::summarize(&usage.parts) {
        let more = group.healthy_part_values.len().saturating_sub(shown);
        let more = (more > 0).then(|| format!("and {more} more, which --all shows"));
        add(
            group.group.name(),
            group.state_label,
            group
                .notes
                .into_iter()
                .chain(group.healthy_part_values.into_iter().take(shown))
                .chain(more)
                .collect(),
        );
    }
    for probe in usage.probes.iter().filter(|probe| summary::should_show_probe(probe)) {
        let state =
            if probe.verdict == ProbeVerdict::Healthy { "ok".to_owned() } else { probe.verdict.to_string() };
        add(
            "probe",
            &state,
            vec![[probe.name.as_str(), &probe.reason].join(if probe.reason.is_empty() { "" } else { ": " })],
        );
    }
    format_table(&rows)
}

/// What becomes of the workloads of a host that is about to fail.
fn moves(host: &str) -> Result<String, CommandError> {
    let (socket, cluster) = (Path::new(AGENT_SOCKET), load_config(Path::new(CONFIG_PATH))?);
    if !cluster.host_checks.drains_failing_host {
        return Ok(format!(
            "\n{host} is about to fail. To move its workloads away, run `palisade host drain {host}`\n"
        ));
    }
    let status = agent_socket::status_of_host(socket, host)?;
    let line = |EvacuationMove { workload, targets: to }| match to {
        Ok(hosts) => format!(
            "{workload} is to move to {}. `journalctl -u palisade-job@evacuate` on {host} shows each failed attempt\n",
            hosts.join(" or ")
        ),
        Err(why) => format!("{workload} stays on {host}, because {why}\n"),
    };
    let lines: String =
        evacuation::plan_moves(&cluster, &status, &evacuation::fetch_member_parts(socket, &status))
            .into_iter()
            .map(line)
            .collect();
    Ok(format!(
        "\n{host} is about to fail{}\n{lines}",
        if lines.is_empty() { ", and runs no workload." } else { ":" }
    ))
}
