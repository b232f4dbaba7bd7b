//! The Pacemaker import for `palisade init --from-pacemaker`.
//!
//! Unlike `palisade import`, `init` knows the real hosts and writes the files itself. So this variant maps
//! Pacemaker's node names to those hosts, returns the secrets, and leaves out the placeholder values.

use std::collections::BTreeMap;
use std::net::IpAddr;

use zeroize::Zeroizing;

use super::config_file::format_device;
use super::convert::{MESSAGES_HANDLED_BY_INIT, convert_document, parse};
use super::devices::{ImportedDevice, SecretsByPath};
use super::element::ReadTracker;
use super::messages::{ImportMessages, Severity};
use super::toml_format::sanitize_name;

const SECOND_BMC: &str = "fence device<|s> {} <was|were> left out, because <its host has|their hosts have> another BMC. To use both, add a [[device]] to cluster.toml";

pub(crate) struct InitImport {
    /// In the order in which the hosts were given to `palisade init`.
    pub(crate) hosts: Vec<HostFencing>,
    pub(crate) secrets: SecretsByPath,
    /// The text of all `[[workload]]` tables.
    pub(crate) workload_tables: String,
    pub(crate) messages: Vec<String>,
}

/// How Pacemaker fences a host.
pub(crate) struct HostFencing {
    pub(crate) name: String,
    pub(crate) bmc: Option<BmcLogin>,
    /// The fencing level for the host's BMC. If Pacemaker does not use the BMC, it comes after all other
    /// devices.
    pub(crate) bmc_level: u8,
    /// The text of the `[[device]]` tables of all other devices.
    pub(crate) device_tables: String,
}

#[derive(Clone)]
pub(crate) struct BmcLogin {
    pub(crate) is_redfish: bool,
    /// An IP address or a host name.
    pub(crate) address: String,
    pub(crate) port: u16,
    pub(crate) user: String,
    pub(crate) password: Option<Zeroizing<Vec<u8>>>,
}

/// Converts the CIB (Pacemaker's configuration) in `xml`. `host_for_node` maps a Pacemaker node name to one
/// of `hosts`.
pub(crate) fn import_for_init(
    xml: &str,
    hosts: &[String],
    host_for_node: impl Fn(&str) -> Option<String>,
) -> Result<InitImport, String> {
    let document = parse(xml)?;
    let tracker = ReadTracker::default();
    let (mut draft, _, mut messages) = convert_document(&document, &tracker)?;
    let mut host_by_node = BTreeMap::new();
    for node in &draft.hosts {
        let host = host_for_node(node).ok_or_else(|| {
            format!(
                "Pacemaker has the node {}, but the hosts are {}. List every Pacemaker node as a host",
                sanitize_name(node),
                hosts.join(", ")
            )
        })?;
        host_by_node.insert(sanitize_name(node), host);
    }
    let workload_hosts = draft.workloads.iter_mut().flat_map(|workload| &mut workload.hosts);
    for node in workload_hosts.chain(draft.devices.iter_mut().map(|device| &mut device.target_host)) {
        if let Some(host) = host_by_node.get(node) {
            node.clone_from(host);
        }
    }
    let hosts = hosts.iter().map(|host| host_fencing(host, &draft.devices, &mut messages)).collect();
    let workloads: String = (0..draft.workloads.len()).map(|index| draft.format_workload(index)).collect();
    messages.prune(&MESSAGES_HANDLED_BY_INIT);
    Ok(InitImport {
        hosts,
        secrets: draft.secrets,
        workload_tables: workloads.trim_start().to_owned(),
        messages: messages.lines(),
    })
}

/// The addresses that Pacemaker moves between the hosts.
pub(crate) fn virtual_ips(xml: &str) -> Result<Vec<IpAddr>, String> {
    let document = parse(xml)?;
    let resources = document
        .descendants()
        .filter(|element| matches!(element.attribute("type"), Some("IPaddr" | "IPaddr2")));
    let options = resources
        .flat_map(|resource| resource.descendants())
        .filter(|pair| pair.attribute("name") == Some("ip"));
    Ok(options.filter_map(|pair| pair.attribute("value")?.trim().parse().ok()).collect())
}

fn host_fencing(host: &str, devices: &[ImportedDevice], messages: &mut ImportMessages) -> HostFencing {
    let (bmcs, others): (Vec<&ImportedDevice>, Vec<&ImportedDevice>) =
        devices.iter().filter(|device| device.target_host == host).partition(|device| device.bmc.is_some());
    for device in bmcs.iter().skip(1) {
        messages.add(Severity::FencingMissing, SECOND_BMC, &device.name);
    }
    let last_level = others.iter().map(|device| device.level).max().unwrap_or(0);
    HostFencing {
        name: host.to_owned(),
        bmc: bmcs.first().and_then(|device| device.bmc.clone()),
        bmc_level: bmcs.first().map_or(last_level.saturating_add(1), |device| device.level),
        device_tables: others.into_iter().map(format_device).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_renamed_and_secrets_stay_out_of_the_text() {
        let cib = include_str!("../../commands/import/golden/crmsh.xml");
        let hosts = ["host3", "host2", "host1"].map(str::to_owned);
        let import = import_for_init(cib, &hosts, |node| Some(node.replace('n', "host"))).unwrap();
        let last = &import.hosts[2];
        let bmc = last.bmc.as_ref().unwrap();
        assert_eq!((bmc.address.as_str(), bmc.port, last.bmc_level), ("bmc-n1.lan", 623, 1));
        assert!(
            last.device_tables.contains("fences = \"host1\"") && import.workload_tables.contains("\"host2\"")
        );
        assert!(
            bmc.password.is_some() && import.secrets.keys().any(|file| last.device_tables.contains(file))
        );
        let text = format!("{}{}{:?}", last.device_tables, import.workload_tables, import.messages);
        assert!(!text.contains("Tulip") && !text.contains("EXAMPLE"), "{text}");
        assert!(import_for_init(cib, &hosts, |_| None).err().unwrap().contains("the node n1"));
    }

    #[test]
    fn bmc_address_is_not_a_virtual_ip() {
        assert_eq!(
            virtual_ips(include_str!("../../commands/import/golden/pcs.xml")).unwrap(),
            [IpAddr::from([10, 20, 1, 50])]
        );
    }
}
