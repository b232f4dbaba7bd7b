//! The steps that commands share when they start a cluster, or add, replace or remove its hosts.

pub(crate) mod removal;

use std::path::Path;
use std::time::Duration;

use palisade_client::status::HostState;
use palisade_client::{AGENT_SOCKET, Status, is_agent_absent};
use palisade_config::{Cluster, MachineId};
use palisade_os::systemd::systemctl_argv;
use palisade_os::wait::{PollResult, WaitError, until};

use crate::bmc_login::BmcOption;
use crate::command::{CommandError, print};
use crate::config_files::CONFIG_PATH;
use crate::generated_config::is_replaceable;
use crate::host_facts::HostFacts;
use crate::hosts::{HostConnections, TargetHost};
use crate::{agent_socket, remote_tasks};

/// How long a command waits for hosts to join the cluster.
pub(crate) const QUORUM_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Parses the `--bmc` option of a command about a single host, where the prefix `HOST=` is optional.
pub(crate) fn parse_bmc_option(host: &str, text: Option<&str>) -> Result<Option<BmcOption>, CommandError> {
    let with_host_prefix =
        |text: &str| if text.contains('=') { text.to_owned() } else { format!("{host}={text}") };
    text.map(|text| with_host_prefix(text).parse().map_err(CommandError::usage)).transpose()
}

/// Returns an error message if the machine `name` has a configuration that must not be overwritten with that
/// of `cluster`.
pub(crate) fn foreign_cluster_error(cluster: &Cluster, name: &str, facts: &HostFacts) -> Option<String> {
    let existing = facts.configuration.as_deref().and_then(|text| Cluster::parse(text, "").ok());
    let machine_id = MachineId::parse(&facts.machine_uuid);
    // Two clusters may have the same name, so the configurations must also have another machine in common.
    let is_same_cluster = existing.is_some_and(|existing| {
        let mut other_hosts = existing.hosts.iter().filter(|host| Some(host.machine_id) != machine_id);
        existing.name == cluster.name
            && other_hosts.any(|host| cluster.host_of_machine(host.machine_id).is_some())
    });
    if is_same_cluster || is_replaceable(facts.configuration.as_deref()) {
        return None;
    }
    Some(format!(
        "{name} already has a {CONFIG_PATH} from another cluster. If {name} has left that cluster, move the file away on {name}, then run the same command again"
    ))
}

/// Returns an error message if the BMC of host `name` can only be reached from `site`, and this host is at
/// another site.
pub(crate) fn remote_site_bmc_error(cluster: &Cluster, name: &str, site: Option<&str>) -> Option<String> {
    let local_host = palisade_agent::identity::find_local_host(cluster)?;
    let site = cluster
        .site_named(site?)
        .filter(|site| cluster.fencing.power_devices_site_local && !site.contains(local_host.id))?;
    let hint = match cluster.hosts_at(site).find(|host| host.name != name) {
        Some(host_at_site) => format!("Run the same command on {}", host_at_site.name),
        None => format!("Add its settings to {CONFIG_PATH} by hand, then run the command without --bmc"),
    };
    Some(format!(
        "only hosts at site {} can reach the BMC of {name}, because of `power_from`. {hint}",
        site.name
    ))
}

/// Returns the error for a host whose facts are missing. This indicates a bug, because gathering facts fails
/// unless every host has answered.
pub(crate) fn missing_facts_error(name: &str) -> CommandError {
    CommandError::failed(format!("internal error: {name} did not answer. Run the same command again"))
}

/// Returns the cluster's status, or `None` if no agent is running on any host. Fails if only other hosts run
/// an agent, because the status can only be read through the local one.
pub(crate) fn cluster_status(facts: &[HostFacts]) -> Result<Option<Status>, CommandError> {
    if !is_agent_absent(Path::new(AGENT_SOCKET)) {
        return agent_socket::status(Path::new(AGENT_SOCKET)).map(Some);
    }
    match facts.iter().find(|host| host.is_agent_running) {
        None => Ok(None),
        Some(other) => Err(CommandError::failed(format!(
            "no agent runs on this host, so it does not know the state of the cluster. Run the same command on {}",
            other.name
        ))),
    }
}

/// Starts the agent of a host that has its configuration, waits until the host is a member, and checks that
/// the others can fence it.
pub(crate) fn join_cluster(
    hosts: &HostConnections,
    host: &TargetHost,
    name: &str,
) -> Result<(), CommandError> {
    let failed = |reason: String| CommandError::failed(format!("{name}: {reason}"));
    hosts.ask(host, &remote_tasks::release_workloads())?;
    hosts.run(host, &systemctl_argv(&["enable", "--quiet", "--now", "palisade"]), b"").map_err(|reason| {
        failed(format!(
            "the agent did not start: {reason}. Run `journalctl -u palisade` on {name} for details"
        ))
    })?;
    let has_joined = |status: &Status| {
        let mut hosts = status.hosts.iter().filter(|host| host.name == name);
        hosts.any(|host| host.state == HostState::Member || host.maintenance_remaining_ms.is_some())
    };
    await_status(QUORUM_TIMEOUT, has_joined).map_err(|states| {
        failed(format!(
            "the agent is running, but has not joined the cluster: {states}. Run `palisade status` on {name} to see what it is waiting for"
        ))
    })?;
    print(&format!("{name} is a member of the cluster\n"));
    let others = hosts.all().iter().filter(|other| other.name != host.name);
    let fence_checks = hosts.ask_each(others, &remote_tasks::check_can_fence(Some(name)));
    let errors: Vec<String> = fence_checks
        .into_iter()
        .filter_map(|(other, result)| Some(format!("{}: {}", other.name, result.err()?)))
        .collect();
    if errors.is_empty() {
        return Ok(());
    }
    Err(CommandError::failed(format!(
        "{}\npalisade: {name} is a member, but these hosts cannot fence it. Fix the causes, then run `palisade check fences` on every host",
        errors.join("\npalisade: ")
    )))
}

/// Polls the local agent until `condition` holds, tolerating a restart of the agent. After a timeout, the
/// error describes the last state seen.
pub(crate) fn await_status(timeout: Duration, condition: impl Fn(&Status) -> bool) -> Result<(), String> {
    let read = || match agent_socket::status(Path::new(palisade_client::AGENT_SOCKET)) {
        Ok(status) if condition(&status) => PollResult::Done(()),
        Ok(status) => {
            let hosts = status.hosts.iter().map(|host| format!("{} is {}", host.name, host.state));
            PollResult::Pending(hosts.collect::<Vec<_>>().join(", "))
        }
        Err(failure) => PollResult::Pending(failure.message),
    };
    until(timeout, POLL_INTERVAL, read)
        .map_err(|(WaitError::Failed(state) | WaitError::TimedOut(state))| state)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(cluster: &str, hosts: &[(u8, &str)]) -> String {
        let host = |(id, name): &(u8, &str)| {
            format!(
                "[[host]]\nid = {id}\nname = \"{name}\"\nmachine = \"0000000{id}-0000-0000-0000-000000000001\"\nlinks = [\"10.0.0.{id}:7411\"]\n"
            )
        };
        let hosts: String = hosts.iter().map(host).collect();
        format!("[cluster]\nname = \"{cluster}\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n{hosts}")
    }

    #[test]
    fn a_host_of_another_cluster_keeps_its_configuration() {
        let ours =
            Cluster::parse(&text("x", &[(1, "a"), (2, "b")]), "x").unwrap_or_else(|error| panic!("{error}"));
        for (configuration, may_overwrite) in [
            (None, true),
            (Some("[cluster]\nname = \"EDIT THIS FILE\"\n".to_owned()), true),
            // A file left behind by an interrupted command, or from when the host was last in this cluster.
            (Some(text("x", &[(1, "a"), (4, "d")])), true),
            (Some(text("x", &[(4, "d")])), false),
            (Some(text("x", &[(4, "d"), (5, "e")])), false),
            (Some(text("y", &[(1, "a"), (4, "d")])), false),
            (Some("nonsense".to_owned()), false),
        ] {
            let machine = "00000004-0000-0000-0000-000000000001".to_owned();
            let facts = HostFacts { machine_uuid: machine, configuration, ..HostFacts::default() };
            assert_eq!(foreign_cluster_error(&ours, "d", &facts).is_none(), may_overwrite, "{facts:?}");
        }
    }

    #[test]
    fn bmc_option_may_omit_the_host() {
        let parse = |text| parse_bmc_option("d", Some(text)).unwrap();
        assert_eq!(parse("admin@10.0.0.1"), parse("d=admin@10.0.0.1"));
        assert_eq!(parse_bmc_option("d", Some("admin@nowhere")).unwrap_err().exit_status, 2);
        assert_eq!(parse_bmc_option("d", None).unwrap(), None);
    }
}
