//! `palisade push`: the configuration of this host, and the files that it names, for all hosts or for none.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_agent::run::active_config;
use palisade_client::{AGENT_SOCKET, Status, is_agent_absent};
use palisade_core::config::Workload;

use crate::changed_parts::Running;
use crate::command::{Ended, print};
use crate::config_change::{missing_key, outdated, push};
use crate::effect::{OrderEffect, Waiting};
use crate::facts::look_at;
use crate::files::written;
use crate::hosts::{Hosts, Purpose, of_cluster};
use crate::socket;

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
    waiting: Waiting,
}

pub(crate) fn run(options: &Options) -> Ended {
    // The text that is checked is the text that is sent, even if the file changes meanwhile.
    let written = written()?;
    let cluster = written.cluster();
    let mut hosts = Hosts::reach_living_for(of_cluster(cluster)?, Purpose::push(cluster))?;
    if hosts.uses_agents()
        && let Some(why) = missing_key(&look_at(&hosts, [])?, cluster)
    {
        print(&format!("note: {why}, so the files go by ssh. The previous key must not protect a new one\n"));
        hosts = Hosts::reach_living(of_cluster(cluster)?)?;
    }
    let running = Running::on(hosts.all().iter().map(|host| host.name.as_str()));
    let before = active_config().filter(|_| !is_agent_absent(Path::new(AGENT_SOCKET)));
    push(&hosts, cluster, written.text().as_bytes(), None, options.yes)?;
    running.await_parts();
    outdated::tell(&hosts);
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
        if socket::status(Path::new(AGENT_SOCKET)).is_ok_and(|status| status.quorate && is_wanted(status)) {
            let waited = options.waiting.until(OrderEffect::Runs(&workload.name));
            waited.map_err(|failure| failure.with(true, "The new configuration stays in use"))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
