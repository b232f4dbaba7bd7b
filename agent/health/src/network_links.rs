//! Checks network bonds, and the links of the interfaces and bridges that workloads use
//! (Documentation/ABI/testing/sysfs-class-net and networking/bonding.rst).

use std::collections::BTreeSet;
use std::path::PathBuf;

use palisade_client::health::interfaces_file;
use palisade_client::join_with_and;
use palisade_os::file::{self, ReadError};

use super::{
    HostCheckContext, HostCheckResult, PartGroup, PartHealth, PartReading, list_entries, read_attribute,
};

/// The flag of an interface that is administratively up.
const IFF_UP: u32 = 1;
/// Bounds the recursion through stacked interfaces (SAFE-12). A bridge on a VLAN on a bond on a port has four
/// layers.
const MAX_LAYERS: u32 = 8;

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    let net = NetSysfs(host.sysfs.join("class/net"));
    let mut used: BTreeSet<String> = host.request.interfaces.iter().cloned().collect();
    for guest in &host.request.guests {
        used.extend(file::read_text_or_empty(&interfaces_file(guest))?.lines().map(str::to_owned));
    }
    let mut parts = Vec::new();
    for (name, folder) in list_entries(&net.0, "")? {
        match net.read_interface(&name, used.contains(&name)) {
            // The interface has just disappeared, as that of a stopping guest does.
            Err(_) if !file::exists(&folder)? => {}
            part => parts.extend(part?),
        }
    }
    Ok(parts)
}

/// The folder `class/net` in sysfs.
struct NetSysfs(PathBuf);

impl NetSysfs {
    /// Reads the state of an interface. Returns `None` for one that is not worth reporting. `is_used` says
    /// whether a workload uses it.
    fn read_interface(&self, name: &str, is_used: bool) -> Result<Option<PartReading>, ReadError> {
        let folder = self.0.join(name);
        if self.has_entry(name, "tun_flags")? || !folder.is_dir() {
            return Ok(None);
        }
        if self.has_entry(name, "bonding")? {
            return self.read_bond(name, is_used);
        }
        let ports = file::list_names(&folder.join("brif"))?;
        let mut uplinks = Vec::new();
        for port in &ports {
            if !self.has_entry(port, "tun_flags")? {
                uplinks.push(port.as_str());
            }
        }
        let has_guests = uplinks.len() < ports.len();
        let is_bridge = self.has_entry(name, "bridge")?;
        if is_bridge && (is_used || has_guests) {
            return self.read_bridge(name, uplinks);
        }
        self.read_plain_interface(name, is_used)
    }

    fn read_plain_interface(&self, name: &str, is_used: bool) -> Result<Option<PartReading>, ReadError> {
        let part = PartReading::ok(PartGroup::Network, name, &self.describe_speed(name));
        if self.has_link(name)? {
            // An unused interface is listed only if it is physical, and is not part of a bond or a bridge.
            let is_listed =
                is_used || (self.has_entry(name, "device")? && !self.has_entry(name, "master")?);
            return Ok(if is_listed { Some(part) } else { None });
        }
        if !is_used {
            return Ok(None);
        }
        // The interface of an Open vSwitch bridge is usually down, and sysfs does not show its uplinks.
        if !self.has_hardware(name, MAX_LAYERS) {
            return Ok(Some(part.not_checked(&format!("{name} is down, and has no port of its own"))));
        }
        Ok(Some(PartReading { breaks_network: true, ..part }.with_finding(
            PartHealth::Fault,
            "",
            &format!("{name} has no link. The workloads that use it are cut off on this host"),
        )))
    }

    fn read_bond(&self, name: &str, is_used: bool) -> Result<Option<PartReading>, ReadError> {
        let folder = self.0.join(name);
        let members = read_attribute(&folder, "bonding/slaves")?;
        let members: Vec<&str> = members.split_whitespace().collect();
        if !is_used && (!self.is_up(name)? || members.is_empty()) {
            return Ok(None);
        }
        let mut dead = Vec::new();
        for member in &members {
            // Check the member's own link too, because a bond without `miimon` never notices that a link is
            // lost.
            if read_attribute(&self.0.join(member), "bonding_slave/mii_status")? != "up"
                || !self.has_link(member)?
            {
                dead.push(*member);
            }
        }
        let working = members.len() - dead.len();
        let part =
            PartReading::ok(PartGroup::Network, name, &format!("bond, {working} of {} links", members.len()));
        let part = PartReading { link_count: Some(members.len()), breaks_network: working == 0, ..part };
        let consequence = match working {
            0 => "The bond carries no traffic",
            _ if dead.is_empty() => return Ok(Some(part)),
            1 => "The bond has no redundant link",
            _ => "The bond is degraded",
        };
        let dead = if dead.is_empty() { "any port".to_owned() } else { join_with_and(&dead) };
        Ok(Some(part.with_lost_redundancy(working > 0).with_finding(
            PartHealth::Fault,
            &dead,
            &format!("the bond {name} has no link on {dead}. {consequence}"),
        )))
    }

    /// Judges a bridge by its uplinks, because the bridge itself stays up while any guest is attached.
    fn read_bridge(&self, name: &str, mut uplinks: Vec<&str>) -> Result<Option<PartReading>, ReadError> {
        // Prefer physical uplinks, because a container's virtual port is always up, and would hide the loss
        // of the physical link.
        if uplinks.iter().any(|port| self.has_hardware(port, MAX_LAYERS)) {
            uplinks.retain(|port| self.has_hardware(port, MAX_LAYERS));
        }
        if uplinks.is_empty() {
            return Ok(Some(PartReading {
                link_count: Some(0),
                ..PartReading::ok(PartGroup::Network, name, "bridge without an uplink")
            }));
        }
        let link_count = Some(uplinks.iter().filter(|port| self.has_hardware(port, MAX_LAYERS)).count());
        let mut has_link = false;
        for port in &uplinks {
            has_link |= self.has_link(port)?;
        }
        let ports = join_with_and(&uplinks);
        let part = PartReading {
            link_count,
            ..PartReading::ok(PartGroup::Network, name, &format!("bridge on {ports}"))
        };
        let message = format!(
            "the bridge {name} has no link on {ports}. The workloads that use it are cut off on this host"
        );
        Ok(Some(if has_link && self.is_up(name)? {
            part
        } else {
            PartReading { breaks_network: true, ..part }.with_finding(PartHealth::Fault, "", &message)
        }))
    }

    fn has_entry(&self, name: &str, entry: &str) -> Result<bool, ReadError> {
        file::exists(&self.0.join(name).join(entry)).or_else(ReadError::default_if_not_folder)
    }

    fn is_up(&self, name: &str) -> Result<bool, ReadError> {
        let flags = read_attribute(&self.0.join(name), "flags")?;
        Ok(u32::from_str_radix(flags.trim_start_matches("0x"), 16).unwrap_or(IFF_UP) & IFF_UP == IFF_UP)
    }

    /// Whether the interface has a link. A driver that cannot detect its link reports `unknown`, which counts
    /// as up.
    fn has_link(&self, name: &str) -> Result<bool, ReadError> {
        Ok(["up", "unknown"].contains(&read_attribute(&self.0.join(name), "operstate")?.as_str()))
    }

    /// Whether an interface is physical, or is stacked on a physical one. This is only used to choose among
    /// ports, so one that cannot be read counts as virtual.
    fn has_hardware(&self, name: &str, layers_left: u32) -> bool {
        let lower = list_entries(&self.0.join(name), "lower_").unwrap_or_default();
        self.has_entry(name, "device").unwrap_or(false)
            || (layers_left > 0
                && lower
                    .iter()
                    .any(|(lower, _)| self.has_hardware(lower.trim_start_matches("lower_"), layers_left - 1)))
    }

    /// Returns the speed of the link, or just "up", because many drivers do not report a speed.
    fn describe_speed(&self, name: &str) -> String {
        let speed =
            read_attribute(&self.0.join(name), "speed").ok().and_then(|speed| speed.parse::<u32>().ok());
        speed.map_or_else(|| "up".to_owned(), |speed| format!("{speed} Mbit/s"))
    }
}

#[cfg(test)]
mod tests {
    use super::super::{fake_host, format_states};
    use super::*;

    #[test]
    fn lost_uplink_is_a_fault_only_on_a_bridge_in_use() {
        for (cable, port, used, expected) in [
            ("up", "vnet0", "", "br0 ok"),
            ("down", "vnet0", "", "br0 fault"),
            ("down", "veth0", "br0", "br0 fault"),
            ("down", "veth0", "", ""),
            ("up", "veth0", "ovs0", "ovs0 not checked"),
        ] {
            let (_folder, mut host) = fake_host(&[
                ("class/net/bonding_masters", ""),
                ("class/net/br0/bridge/stp_state", "0"),
                ("class/net/br0/brif/eno1", ""),
                (&format!("class/net/br0/brif/{port}"), ""),
                ("class/net/eno1/device", ""),
                ("class/net/eno1/master", ""),
                ("class/net/eno1/operstate", cable),
                ("class/net/eno2/device", ""),
                ("class/net/eno2/operstate", "down"),
                ("class/net/ovs0/operstate", "down"),
                ("class/net/veth0/operstate", "up"),
                ("class/net/vnet0/tun_flags", "0x1002"),
            ]);
            host.request.interfaces.push(used.to_owned());
            let parts = read(&host).unwrap();
            assert_eq!(format_states(&parts), expected, "{cable} {port} {used}");
            assert!(parts.iter().all(|part| part.breaks_network == (part.state == PartHealth::Fault)));
        }
    }
}
