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

/// After this time a command gives up, and names what is missing.
pub(crate) const QUORUM_TIMEOUT: Duration = Duration::from_secs(90);
/// The time between two readings of the status.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// `--bmc USER@ADDRESS`, or `--bmc HOST=USER@ADDRESS` as `palisade init` takes it.
pub(crate) fn parse_bmc_option(host: &str, text: Option<&str>) -> Result<Option<BmcOption>, CommandError> {
    let whole = |text: &str| if text.contains('=') { text.to_owned() } else { format!("{host}={text}") };
    text.map(|text| whole(text).parse().map_err(CommandError::usage)).transpose()
}

/// Why a machine must not get the configuration of this cluster: it has that of another one.
pub(crate) fn foreign_cluster_error(cluster: &Cluster, name: &str, seen: &HostFacts) -> Option<String> {
    let theirs = seen.configuration.as_deref().and_then(|text| Cluster::parse(text, "").ok());
    let own = MachineId::parse(&seen.machine_uuid);
    let others = |theirs: &Cluster| {
        let mut hosts = theirs.hosts.iter().filter(|host| Some(host.machine_id) != own);
        hosts.any(|host| cluster.host_of_machine(host.machine_id).is_some())
    };
    let is_ours = theirs.is_some_and(|theirs| theirs.name == cluster.name && others(&theirs));
    (!is_ours && !is_replaceable(seen.configuration.as_deref())).then(|| {
        format!(
            "{name} already has a {CONFIG_PATH} of another cluster. If {name} has left that cluster, move the file away on {name}, then run the same command again"
        )
    })
}

/// Why this host cannot log in to the BMC of the host `name`, which stands at `site`.
pub(crate) fn remote_site_bmc_error(cluster: &Cluster, name: &str, site: Option<&str>) -> Option<String> {
    let me = palisade_agent::identity::find_local_host(cluster)?;
    let site = cluster
        .site_named(site?)
        .filter(|site| cluster.fencing.power_devices_site_local && !site.contains(me.id))?;
    let way_out = match cluster.hosts_at(site).find(|host| host.name != name) {
        Some(near) => format!("Run the same command on {}", near.name),
        None => format!("Write its settings into {CONFIG_PATH} by hand, then run the command without --bmc"),
    };
    Some(format!(
        "only hosts at site {} can reach the BMC of {name}, because of `power_from`. {way_out}",
        site.name
    ))
}

/// A fault of this program: each host was asked.
pub(crate) fn missing_facts_error(name: &str) -> CommandError {
    CommandError::failed(format!("internal error: {name} has not answered. Run the same command again"))
}

/// The state of the cluster, if it runs. Fails if it runs without the agent of this host, which then cannot tell.
pub(crate) fn cluster_status(seen: &[HostFacts]) -> Result<Option<Status>, CommandError> {
    if !is_agent_absent(Path::new(AGENT_SOCKET)) {
        return agent_socket::status(Path::new(AGENT_SOCKET)).map(Some);
    }
    match seen.iter().find(|host| host.is_agent_running) {
        None => Ok(None),
        Some(other) => Err(CommandError::failed(format!(
            "no agent runs on this host, so it does not know the state of the cluster. Run the same command on {}",
            other.name
        ))),
    }
}

/// Starts the agent of a host that has its configuration, waits until the host is a member, and checks that the others can fence it.
pub(crate) fn join_cluster(
    hosts: &HostConnections,
    host: &TargetHost,
    name: &str,
) -> Result<(), CommandError> {
    let failed = |why: String| CommandError::failed(format!("{name}: {why}"));
    hosts.ask(host, &remote_tasks::release_workloads())?;
    hosts.run(host, &systemctl_argv(&["enable", "--quiet", "--now", "palisade"]), b"").map_err(|why| {
        failed(format!("the agent did not start: {why}. `journalctl -u palisade` on {name} shows the reason"))
    })?;
    let is_in = |status: &Status| {
        let mut hosts = status.hosts.iter().filter(|host| host.name == name);
        hosts.any(|host| host.state == HostState::Member || host.maintenance_remaining_ms.is_some())
    };
    await_status(QUORUM_TIMEOUT, is_in).map_err(|states| {
        failed(format!(
            "the agent runs, but has not joined the cluster: {states}. `palisade status` on {name} shows what it waits for"
        ))
    })?;
    print(&format!("{name} is a member of the cluster\n"));
    let others = hosts.all().iter().filter(|other| other.name != host.name);
    let checked = hosts.ask_each(others, &remote_tasks::check_can_fence(Some(name)));
    let gaps: Vec<String> = checked
        .into_iter()
        .filter_map(|(other, done)| Some(format!("{}: {}", other.name, done.err()?)))
        .collect();
    if gaps.is_empty() {
        return Ok(());
    }
    Err(CommandError::failed(format!(
        "{}\npalisade: {name} is a member, but these hosts cannot fence it. Correct the causes, then run `palisade check fences` on every host",
        gaps.join("\npalisade: ")
    )))
}

/// Asks this host's agent until it is so, also while the agent restarts. The error is the last state.
pub(crate) fn await_status(limit: Duration, is_so: impl Fn(&Status) -> bool) -> Result<(), String> {
    let read = || match agent_socket::status(Path::new(palisade_client::AGENT_SOCKET)) {
        Ok(status) if is_so(&status) => PollResult::Done(()),
        Ok(status) => {
            let hosts = status.hosts.iter().map(|host| format!("{} is {}", host.name, host.state));
            PollResult::Pending(hosts.collect::<Vec<_>>().join(", "))
        }
        Err(failure) => PollResult::Pending(failure.message),
    };
    until(limit, POLL_INTERVAL, read).map_err(|(WaitError::Failed(state) | WaitError::TimedOut(state))| state)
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
        for (configuration, is_free) in [
            (None, true),
            (Some("[cluster]\nname = \"EDIT THIS FILE\"\n".to_owned()), true),
            // An interrupted command has left it, or the host was a member before.
            (Some(text("x", &[(1, "a"), (4, "d")])), true),
            (Some(text("x", &[(4, "d")])), false),
            (Some(text("x", &[(4, "d"), (5, "e")])), false),
            (Some(text("y", &[(1, "a"), (4, "d")])), false),
            (Some("nonsense".to_owned()), false),
        ] {
            let machine = "00000004-0000-0000-0000-000000000001".to_owned();
            let seen = HostFacts { machine_uuid: machine, configuration, ..HostFacts::default() };
            assert_eq!(foreign_cluster_error(&ours, "d", &seen).is_none(), is_free, "{seen:?}");
        }
    }

    #[test]
    fn the_login_of_the_one_bmc_needs_no_host() {
        let given = |text| parse_bmc_option("d", Some(text)).unwrap();
        assert_eq!(given("admin@10.0.0.1"), given("d=admin@10.0.0.1"));
        assert_eq!(parse_bmc_option("d", Some("admin@nowhere")).unwrap_err().exit_status, 2);
        assert_eq!(parse_bmc_option("d", None).unwrap(), None);
    }
}
