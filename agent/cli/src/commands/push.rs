//! `palisade push`: the configuration of this host, and the files that it names, for all hosts or for none.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_agent::run::active_config;
use palisade_client::{AGENT_SOCKET, Status, is_agent_absent};
use palisade_config::Workload;

use crate::agent_socket;
use crate::changed_parts::RunningWorkloads;
use crate::command::{CommandResult, print};
use crate::config_change::{missing_key_message, outdated_hosts, push};
use crate::config_files::load_config_with_text;
use crate::host_facts::gather;
use crate::hosts::{ConnectionPurpose, HostConnections, from_cluster};
use crate::order_effect::{OrderEffect, WaitOptions};

/// Apply this host's configuration on all hosts. The command copies it with the files that it names, and reloads all agents.
///
/// Every host checks the files first. If a host rejects them, all hosts keep the previous ones. A host that is out of the cluster
/// and does not answer gets the files when it is back, and cannot join before. The command ends when the workloads that it adds answer.
#[derive(Debug, Args)]
#[command(after_help = examples!("check config", "push"))]
pub(crate) struct Options {
    /// Do not ask for confirmation if the command takes protection away from workloads.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    waiting: WaitOptions,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    // The text that is checked is the text that is sent, even if the file changes meanwhile.
    let written = load_config_with_text()?;
    let cluster = written.cluster();
    let mut hosts =
        HostConnections::connect_available_for(from_cluster(cluster)?, ConnectionPurpose::for_push(cluster))?;
    if hosts.sends_via_agents()
        && let Some(why) = missing_key_message(&gather(&hosts, [])?, cluster)
    {
        print(&format!("note: {why}, so the files go by ssh. The previous key must not protect a new one\n"));
        hosts = HostConnections::connect_available(from_cluster(cluster)?)?;
    }
    let running = RunningWorkloads::on_hosts(hosts.all().iter().map(|host| host.name.as_str()));
    let before = active_config().filter(|_| !is_agent_absent(Path::new(AGENT_SOCKET)));
    push(&hosts, cluster, written.text().as_bytes(), None, options.yes)?;
    running.await_part_changes();
    outdated_hosts::report_absent_hosts(&hosts);
    // Replicated data waits until an operator has named its first replica.
    let needs_replica = |workload: &Workload| {
        let earlier = workload.start_after.iter().chain(&workload.reads_from_database);
        earlier.filter_map(|id| cluster.workload(*id)).chain([workload]).any(Workload::is_replicated)
    };
    let is_added = |workload: &&Workload| {
        !needs_replica(workload)
            && before.as_ref().is_some_and(|before| before.cluster().workload(workload.id).is_none())
    };
    for workload in cluster.workloads.iter().filter(is_added) {
        let is_wanted =
            |status: Status| status.workload_named(&workload.name).is_some_and(|one| one.should_run());
        if agent_socket::status(Path::new(AGENT_SOCKET))
            .is_ok_and(|status| status.quorate && is_wanted(status))
        {
            let waited = options.waiting.wait_for(OrderEffect::Runs(&workload.name));
            waited.map_err(|failure| failure.with_hint_if(true, "The new configuration stays in use"))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
