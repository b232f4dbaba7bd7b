//! `palisade push`: installs this host's configuration, and the files to which it refers, on all hosts.
//!
//! Either every host accepts the new files, or none uses them. Afterwards the command waits for the newly
//! added workloads to start.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_agent::run::active_config;
use palisade_client::{AGENT_SOCKET, is_agent_absent};
use palisade_config::{Cluster, Workload};

use crate::agent_socket;
use crate::changed_parts::RunningWorkloads;
use crate::command::{CommandError, CommandResult, print};
use crate::config_change::{missing_key_message, outdated_hosts, push};
use crate::config_files::load_config_with_text;
use crate::host_facts::gather;
use crate::hosts::{ConnectionPurpose, HostConnections, from_cluster};
use crate::order_effect::{OrderEffect, WaitOptions};

/// Apply this host's configuration on all hosts.
///
/// The command copies cluster.toml and the files that it refers to, and reloads all agents. Every host
/// validates the files first. If any host rejects them, all hosts keep the previous ones. An unreachable host
/// that is out of the cluster receives the files when it returns, and cannot rejoin until then. The command
/// waits until any new workloads respond.
#[derive(Debug, Args)]
#[command(after_help = examples!("check config", "push"))]
pub(crate) struct Options {
    /// Do not ask for confirmation, even if workloads will be left unprotected.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    waiting: WaitOptions,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    // Read the file only once, so that the hosts get the text that was validated even if someone edits the
    // file meanwhile.
    let config = load_config_with_text()?;
    let cluster = config.cluster();
    let mut hosts =
        HostConnections::connect_available_for(from_cluster(cluster)?, ConnectionPurpose::for_push(cluster))?;
    if hosts.sends_via_agents()
        && let Some(reason) = missing_key_message(&gather(&hosts, [])?, cluster)
    {
        print(&format!(
            "note: {reason}, so the files are sent over ssh. A new key is never sent under the protection of the old one\n"
        ));
        hosts = HostConnections::connect_available(from_cluster(cluster)?)?;
    }

    let running = RunningWorkloads::on_hosts(hosts.all().iter().map(|host| host.name.as_str()));
    let previous_config = if is_agent_absent(Path::new(AGENT_SOCKET)) { None } else { active_config() };
    push(&hosts, cluster, config.text().as_bytes(), None, options.yes)?;
    running.await_part_changes();
    outdated_hosts::report_absent_hosts(&hosts);

    if let Some(previous_config) = previous_config {
        await_added_workloads(previous_config.cluster(), cluster, &options.waiting)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Waits for each workload that the push has added, if the cluster is expected to start it now.
fn await_added_workloads(
    previous: &Cluster,
    current: &Cluster,
    waiting: &WaitOptions,
) -> Result<(), CommandError> {
    for workload in &current.workloads {
        let is_added = previous.workload(workload.id).is_none();
        if !is_added || needs_replicated_data(current, workload) {
            continue;
        }
        let should_start = agent_socket::status(Path::new(AGENT_SOCKET)).is_ok_and(|status| {
            status.quorate
                && status.workload_named(&workload.name).is_some_and(|workload| workload.should_run())
        });
        if should_start {
            waiting
                .wait_for(OrderEffect::Runs(&workload.name))
                .map_err(|error| error.with_hint_if(true, "The new configuration stays in use"))?;
        }
    }
    Ok(())
}

/// Whether the workload, or one that it depends on, has replicated data. Such a workload may not be able to
/// start until an operator has chosen the host that has the initial data.
fn needs_replicated_data(cluster: &Cluster, workload: &Workload) -> bool {
    let dependencies = workload.start_after.iter().chain(&workload.reads_from_database);
    dependencies.filter_map(|id| cluster.workload(*id)).chain([workload]).any(Workload::is_replicated)
}
