//! The facts that the hosts of a cluster report to the host on which a command runs.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use palisade_client::{CONFIG_PATH, NO_UNIT_HINT};
use serde::{Deserialize, Serialize};

use super::command::Failure;
use super::containers::Survey;
use super::hosts::{Hosts, together};
use super::tasks;

/// The facts that a host reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HostFacts {
    pub(crate) name: String,
    pub(crate) machine: String,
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
    pub(crate) keys: Vec<(PathBuf, Vec<u8>)>,
    /// Whether its agent runs.
    pub(crate) agent: bool,
    /// Whether it has the agent's unit.
    pub(crate) unit: bool,
    /// The units that run, of those that were asked for.
    pub(crate) running: Vec<String>,
    /// Those of them that do not exist here.
    pub(crate) missing: Vec<String>,
    /// Those of them that keep data on the disks of this host, each with the folder.
    pub(crate) own_data: Vec<(String, PathBuf)>,
    /// Only `workload add` fills this in, from a task of its own.
    #[serde(skip)]
    pub(crate) containers: Survey,
}

/// A host's own BMC, as it tells the host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BmcFacts {
    pub(crate) address: Ipv4Addr,
    pub(crate) guid: Option<String>,
    pub(crate) suites: Vec<u8>,
}

/// Asks each host for its facts, and for the state of these units.
pub(crate) fn look_at<'a>(
    hosts: &Hosts,
    units: impl IntoIterator<Item = &'a str>,
) -> Result<Vec<HostFacts>, Failure> {
    hosts.ask_all(&tasks::look(&units.into_iter().collect::<Vec<_>>()))
}

/// Fails with the hosts on which systemd cannot start an agent. No workload must be stopped for an agent that does not start.
pub(crate) fn have_units(seen: &[HostFacts]) -> Result<(), Failure> {
    let without: Vec<String> = seen
        .iter()
        .filter(|host| !host.unit && !host.agent)
        .map(|host| format!("{}: {NO_UNIT_HINT}", host.name))
        .collect();
    if without.is_empty() { Ok(()) } else { Err(together(&without)) }
}

/// Fails with the hosts whose `cluster.toml` has another text.
pub(crate) fn have_configuration(hosts: &Hosts, seen: &[HostFacts], text: &str) -> Result<(), Failure> {
    let different =
        hosts.all().iter().zip(seen).filter(|(_, seen)| seen.configuration.as_deref() != Some(text));
    let faults: Vec<String> = different
        .map(|(host, _)| {
            format!("{}: {CONFIG_PATH} differs from the file on this host. Run `palisade push`", host.name)
        })
        .collect();
    if faults.is_empty() { Ok(()) } else { Err(together(&faults)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_agent_is_started_where_its_unit_is_missing() {
        let host = |name: &str, unit, agent| HostFacts {
            name: name.to_owned(),
            unit,
            agent,
            ..HostFacts::default()
        };
        assert!(have_units(&[host("a", true, false), host("b", false, true)]).is_ok());
        let missing = have_units(&[host("a", true, false), host("b", false, false)]).unwrap_err().message;
        assert!(
            missing.starts_with("b: palisade.service is missing") && missing.contains("Install"),
            "{missing}"
        );
    }
}
