//! The facts that the hosts of a cluster report to the host on which a command runs.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use palisade_client::{CONFIG_PATH, NO_UNIT_HINT};
use serde::{Deserialize, Serialize};

use super::command::CommandError;
use super::containers::ContainerSurvey;
use super::hosts::{HostConnections, combine_errors};
use super::remote_tasks;

/// The facts that a host reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HostFacts {
    pub(crate) name: String,
    #[serde(rename = "machine")]
    pub(crate) machine_uuid: String,
    /// Addresses that other machines could reach, each with the first address of its network.
    pub(crate) addresses: Vec<(Ipv4Addr, Ipv4Addr)>,
    pub(crate) bmc: Option<BmcFacts>,
    /// Its watchdog that can prove that it is off.
    #[serde(default)]
    pub(crate) watchdog: Option<PathBuf>,
    /// The text of its `cluster.toml`.
    pub(crate) configuration: Option<String>,
    /// The key files that this text names, each with the SHA-256 of its content.
    #[serde(default)]
    #[serde(rename = "keys")]
    pub(crate) key_file_digests: Vec<(PathBuf, Vec<u8>)>,
    /// Whether its agent runs.
    #[serde(rename = "agent")]
    pub(crate) is_agent_running: bool,
    /// Whether it has the agent's unit.
    #[serde(rename = "unit")]
    pub(crate) has_agent_unit: bool,
    /// The units that run, of those that were asked for.
    #[serde(rename = "running")]
    pub(crate) running_units: Vec<String>,
    /// Those of them that do not exist here.
    #[serde(rename = "missing")]
    pub(crate) missing_units: Vec<String>,
    /// Those of them that keep data on the disks of this host, each with the folder.
    #[serde(rename = "own_data")]
    pub(crate) units_with_local_data: Vec<(String, PathBuf)>,
    /// Only `workload add` fills this in, from a task of its own.
    #[serde(skip)]
    pub(crate) containers: ContainerSurvey,
}

/// A host's own BMC, as it tells the host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BmcFacts {
    pub(crate) address: Ipv4Addr,
    pub(crate) guid: Option<String>,
    #[serde(default)]
    pub(crate) mac: Option<String>,
    #[serde(rename = "suites")]
    pub(crate) cipher_suites: Vec<u8>,
}

/// Asks each host for its facts, and for the state of these units.
pub(crate) fn gather<'a>(
    hosts: &HostConnections,
    units: impl IntoIterator<Item = &'a str>,
) -> Result<Vec<HostFacts>, CommandError> {
    hosts.ask_all(&remote_tasks::read_facts(&units.into_iter().collect::<Vec<_>>()))
}

/// Fails with the hosts on which systemd cannot start an agent. No workload must be stopped for an agent that does not start.
pub(crate) fn require_agent_units(seen: &[HostFacts]) -> Result<(), CommandError> {
    let without: Vec<String> = seen
        .iter()
        .filter(|host| !host.has_agent_unit && !host.is_agent_running)
        .map(|host| format!("{}: {NO_UNIT_HINT}", host.name))
        .collect();
    if without.is_empty() { Ok(()) } else { Err(combine_errors(&without)) }
}

/// Fails with the hosts whose `cluster.toml` has another text.
pub(crate) fn require_same_config(
    hosts: &HostConnections,
    seen: &[HostFacts],
    text: &str,
) -> Result<(), CommandError> {
    let different =
        hosts.all().iter().zip(seen).filter(|(_, seen)| seen.configuration.as_deref() != Some(text));
    let faults: Vec<String> = different
        .map(|(host, _)| {
            format!("{}: {CONFIG_PATH} differs from the file on this host. Run `palisade push`", host.name)
        })
        .collect();
    if faults.is_empty() { Ok(()) } else { Err(combine_errors(&faults)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_agent_is_started_where_its_unit_is_missing() {
        let host = |name: &str, unit, agent| HostFacts {
            name: name.to_owned(),
            has_agent_unit: unit,
            is_agent_running: agent,
            ..HostFacts::default()
        };
        assert!(require_agent_units(&[host("a", true, false), host("b", false, true)]).is_ok());
        let missing =
            require_agent_units(&[host("a", true, false), host("b", false, false)]).unwrap_err().message;
        assert!(
            missing.starts_with("b: palisade.service is missing") && missing.contains("Install"),
            "{missing}"
        );
    }
}
