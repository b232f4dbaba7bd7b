//! `palisade check config`: validates a configuration on the host that will run it.
//!
//! The command prints a summary of the configuration, so that the operator can confirm that the settings have
//! the intended effect. After the summary come the checks that depend on this host: the network interfaces,
//! the prerequisites of the workloads, and the files with keys and passwords.

mod guests;
mod local_host;
mod schedules;
mod summary;

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_agent::identity;
use palisade_agent::workload::{CanStart, WorkloadReadiness, address};
use palisade_client::join_with_and;
use palisade_config::part::HandOverInstructions;
use palisade_config::{Cluster, PartKind};
use palisade_jobs::secrets::SecretFiles;
use summary::summarize;

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::{ConfigFileArgument, load_config_without_fallback};
use crate::this_host::{running_parts, without_other_site_parts};
use crate::{config_checks, start_checks};

/// The exit status if the configuration is valid, but this host cannot start one of its workloads.
const EXIT_CANNOT_START: u8 = 3;

/// Validate a configuration with its keys and passwords, and print its timeouts.
///
/// Exits with 0 if the configuration is valid, with 2 if it is not, and with 3 if it is valid but this host
/// cannot start one of its workloads.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    checked: ConfigFileArgument,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    check_config_file(options.checked.path())
}

fn check_config_file(path: &Path) -> CommandResult {
    let cluster = load_config_without_fallback(path)?;
    print(&summarize(&cluster));
    let host_report = local_host::report(&cluster);
    for line in &host_report.lines {
        print(&format!("{line}\n"));
    }
    for warning in cluster.warnings() {
        print(&format!("warning: {warning}\n"));
    }

    let readiness = start_checks::read(&cluster)?;
    let mut warnings = host_report.warnings;
    warnings.extend(first_start_warnings(&cluster));
    warnings.extend(readiness.iter().filter_map(|workload| workload.must_not_start_reason.clone()));
    warnings.extend(readiness.iter().filter_map(start_checks::describe_obstacle));
    warnings.extend(config_checks::unknown_machine_message(&cluster));
    warnings.extend(virtual_ip_warnings(&cluster));
    warnings.extend(guests::migration_warnings(&cluster));
    for warning in warnings {
        print(&format!("warning: {warning}\n"));
    }

    let findings = config_checks::check_config(&cluster, SecretFiles::CURRENT);
    for note in findings.skipped.iter().chain(&findings.warnings) {
        print(&format!("note: {note}\n"));
    }
    if !findings.errors.is_empty() {
        return Err(CommandError::usage(findings.errors.join("\npalisade: ")));
    }
    Ok(report_valid_config(&readiness))
}

/// Prints the final line for a valid configuration, and returns the exit status. If it is uncertain whether
/// this host can start a workload, the line says so, but the exit status is still 0.
fn report_valid_config(readiness: &[WorkloadReadiness]) -> ExitCode {
    let workloads_where = |predicate: fn(&CanStart) -> bool| -> Vec<&str> {
        readiness
            .iter()
            .filter(|entry| predicate(&entry.can_start))
            .map(|entry| entry.workload.as_str())
            .collect()
    };
    let unstartable = workloads_where(|can_start| matches!(can_start, CanStart::No(_)));
    let possibly_unstartable = workloads_where(|can_start| matches!(can_start, CanStart::Doubtful(_)));

    let caveat = if !unstartable.is_empty() {
        format!(", but this host cannot start {}", join_with_and(&unstartable))
    } else if !possibly_unstartable.is_empty() {
        format!(", but this host may be unable to start {}", join_with_and(&possibly_unstartable))
    } else {
        String::new()
    };
    print(&format!("the configuration is valid{caveat}\n"));
    if unstartable.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_CANNOT_START) }
}

/// Returns a warning for each virtual IP that would be added to an interface on which clients may not reach
/// it. This is not an error, because the interfaces may still change before the workload starts.
fn virtual_ip_warnings(cluster: &Cluster) -> Vec<String> {
    let Some(local_host) = identity::find_local_host(cluster) else { return Vec::new() };
    let cluster = without_other_site_parts(cluster);
    let mut warnings = Vec::new();
    for workload in cluster.workloads.iter().filter(|workload| workload.hosts.contains(&local_host.id)) {
        for part in &workload.parts {
            if let PartKind::Address(virtual_ip) = &part.kind
                && let Some(reason) = address::wrong_interface_reason(virtual_ip)
            {
                warnings.push(format!("workload `{}` {reason}", workload.name));
            }
        }
    }
    warnings
}

/// Returns a warning for each workload that is running on this host while the agent is not. The agent kills
/// such workloads when it first starts, because it cannot know whether they also run on another host.
fn first_start_warnings(cluster: &Cluster) -> Vec<String> {
    let is_agent_running = UnixStream::connect(palisade_client::AGENT_SOCKET).is_ok();
    if is_agent_running {
        return Vec::new();
    }
    let cluster = without_other_site_parts(cluster);
    let running = match running_parts(&cluster) {
        Ok(running) => running,
        Err(error) => return vec![error],
    };
    let mut warnings = Vec::new();
    for (workload, HandOverInstructions { description, stop_command, .. }) in running {
        warnings.push(format!(
            "{description} is running on this host, and the agent will kill it when the agent starts for the first time. Before you start the agents, run `{stop_command}` on every host. The agents then start workload `{}` on one host",
            workload.name
        ));
    }
    warnings
}

#[cfg(test)]
mod tests;
