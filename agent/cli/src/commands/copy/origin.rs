//! `palisade copy origin`.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use palisade_agent::identity;
use palisade_client::AGENT_SOCKET;
use palisade_client::replication::data_locator;
use palisade_client::status::{ReplicaRole, Status};
use palisade_os::wait;

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::{CONFIG_PATH, load_config};
use crate::{agent_socket, data_generation};

/// After the push of a new workload, its keepers have so long to look at their data.
const KEEPERS_START: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Bootstrap replication from the data on this host. The other hosts then replicate it, and lose what they had before.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The workload's name in the configuration.
    workload: String,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let name = &options.workload;
    let read = || agent_socket::status(Path::new(AGENT_SOCKET));
    wait::until_true(KEEPERS_START, POLL_INTERVAL, || {
        !read().is_ok_and(|status| awaits_keeper(&status, name))
    });
    let status = read()?;
    let cluster = load_config(Path::new(CONFIG_PATH))?;
    let names: Vec<String> = cluster.workloads.iter().map(|workload| workload.name.clone()).collect();
    let workload = cluster.workloads.iter().find(|workload| workload.name == *name);
    let workload = workload.ok_or_else(|| crate::orders::unknown_name_error("workload", name, &names))?;
    let me = identity::find_local_host(&cluster).filter(|me| workload.hosts.contains(&me.id));
    let me =
        me.ok_or_else(|| CommandError::failed(format!("this host is not in `hosts` of workload {name}")))?;
    let part = workload.parts.iter().find(|part| part.kind.is_replicated());
    let part = part.ok_or_else(|| {
        CommandError::failed(format!("the hosts do not replicate the data of workload {name}"))
    })?;
    // Two first copies would be two different histories, and each of them could start.
    let copies = status
        .workloads
        .iter()
        .find(|there| there.name == *name)
        .and_then(|there| there.replication.as_ref());
    let copies = copies.ok_or_else(|| {
        CommandError::failed("the agent does not know these replicas yet. Run `palisade reload` first")
    })?;
    for copy in &copies.replicas {
        let why = match copy.state {
            ReplicaRole::Primary | ReplicaRole::Standby => {
                format!("{} already has a replica: see `palisade replica list {name}`", copy.host)
            }
            ReplicaRole::Unknown | ReplicaRole::Other(_) => {
                format!("{} does not tell whether it already has a replica. Start its agent first", copy.host)
            }
            ReplicaRole::Partial | ReplicaRole::Absent => continue,
        };
        return Err(CommandError::failed(why));
    }
    palisade_replication::declare_origin(part.kind.name(), &data_locator(&part.kind), me.id)?;
    data_generation::await_origin_generation(name, &me.name, copies.data_generation)?;
    print(&format!(
        "{} has the first copy of the data of {name}. The other hosts replicate it when the workload runs\n",
        me.name
    ));
    Ok(ExitCode::SUCCESS)
}

/// Whether a connected host has not reported its replica yet.
fn awaits_keeper(status: &Status, name: &str) -> bool {
    let copies = status.workload_named(name).and_then(|workload| workload.replication.as_ref());
    copies.is_some_and(|copies| {
        copies.replicas.iter().any(|one| one.state == ReplicaRole::Unknown && status.view.contains(&one.host))
    })
}
