//! Collects facts about each host, such as its addresses and its BMC, for the commands that set up or change
//! a cluster.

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
    /// The addresses that other machines could reach, each paired with its network address.
    pub(crate) addresses: Vec<(Ipv4Addr, Ipv4Addr)>,
    pub(crate) bmc: Option<BmcFacts>,
    /// The host's watchdog device, if it has one that is reliable enough for fencing.
    #[serde(default)]
    pub(crate) watchdog: Option<PathBuf>,
    /// The text of the host's `cluster.toml`.
    pub(crate) configuration: Option<String>,
    /// The key files that this configuration refers to, each with the SHA-256 digest of its content.
    #[serde(default)]
    #[serde(rename = "keys")]
    pub(crate) key_file_digests: Vec<(PathBuf, Vec<u8>)>,
    #[serde(rename = "agent")]
    pub(crate) is_agent_running: bool,
    /// Whether `palisade.service` is installed.
    #[serde(rename = "unit")]
    pub(crate) has_agent_unit: bool,
    /// The requested units that are running.
    #[serde(rename = "running")]
    pub(crate) running_units: Vec<String>,
    /// The requested units that do not exist on the host.
    #[serde(rename = "missing")]
    pub(crate) missing_units: Vec<String>,
    /// The requested units that store data on the host's own disks, each with its data directory.
    #[serde(rename = "own_data")]
    pub(crate) units_with_local_data: Vec<(String, PathBuf)>,
    /// Filled in only by `palisade workload add`, with a separate request.
    #[serde(skip)]
    pub(crate) containers: ContainerSurvey,
}

/// The settings that a host reads from its own BMC (management controller).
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

/// Fails if systemd could not start the agent on some host. Commands check this before they stop a service
/// for the agent to take over.
pub(crate) fn require_agent_units(facts: &[HostFacts]) -> Result<(), CommandError> {
    let errors: Vec<String> = facts
        .iter()
        .filter(|host| !host.has_agent_unit && !host.is_agent_running)
        .map(|host| format!("{}: {NO_UNIT_HINT}", host.name))
        .collect();
    if errors.is_empty() { Ok(()) } else { Err(combine_errors(&errors)) }
}

/// Fails if the `cluster.toml` of any host differs from `text`.
pub(crate) fn require_same_config(
    hosts: &HostConnections,
    facts: &[HostFacts],
    text: &str,
) -> Result<(), CommandError> {
    let different =
        hosts.all().iter().zip(facts).filter(|(_, facts)| facts.configuration.as_deref() != Some(text));
    let errors: Vec<String> = different
        .map(|(host, _)| {
            format!("{}: {CONFIG_PATH} differs from the file on this host. Run `palisade push`", host.name)
        })
        .collect();
    if errors.is_empty() { Ok(()) } else { Err(combine_errors(&errors)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_without_agent_unit_or_running_agent_is_rejected() {
        let host = |name: &str, has_unit, is_running| HostFacts {
            name: name.to_owned(),
            has_agent_unit: has_unit,
            is_agent_running: is_running,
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
