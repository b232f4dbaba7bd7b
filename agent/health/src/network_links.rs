//! Bonds, and the link under each bridge that a workload uses (Documentation/ABI/testing/sysfs-class-net, networking/bonding.rst).

use std::collections::BTreeSet;
use std::path::PathBuf;

use palisade_client::health::interfaces_file;
use palisade_client::join_with_and;
use palisade_os::file::{self, ReadError};

use super::{
    HostCheckContext, HostCheckResult, PartGroup, PartHealth, PartReading, list_entries, read_attribute,
};

/// `IFF_UP`: the administrator has set it up.
const UP: u32 = 1;
/// A bridge on a VLAN on a bond on a port has four (SAFE-12).
const LAYERS_MAX: u32 = 8;

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    let net = Net(host.sysfs.join("class/net"));
    let mut used: BTreeSet<String> = host.request.interfaces.iter().cloned().collect();
    for guest in &host.request.guests {
        used.extend(file::read_text_or_empty(&interfaces_file(guest))?.lines().map(str::to_owned));
    }
    let mut items = Vec::new();
    for (name, folder) in list_entries(&net.0, "")? {
        // An interface that goes away meanwhile, such as that of a guest, has nothing to tell.
        match net.item(&name, used.contains(&name)) {
            Err(_) if !file::exists(&folder)? => {}
            item => items.extend(item?),
        }
    }
    Ok(items)
}

struct Net(PathBuf);

impl Net {
    fn item(&self, name: &str, is_used: bool) -> Result<Option<PartReading>, ReadError> {
        let folder = self.0.join(name);
        if self.has(name, "tun_flags")? || !folder.is_dir() {
            return Ok(None);
        }
        if self.has(name, "bonding")? {
            return self.bond(name, is_used);
        }
        let ports = file::list_names(&folder.join("brif"))?;
        let mut uplinks = Vec::new();
        for port in &ports {
            if !self.has(port, "tun_flags")? {
                uplinks.push(port.as_str());
            }
        }
        let has_guests = uplinks.len() < ports.len();
        let is_bridge = self.has(name, "bridge")?;
        if is_bridge && (is_used || has_guests) {
            return self.bridge(name, uplinks);
        }
        let item = PartReading::ok(PartGroup::Network, name, &self.speed(name));
        Ok(match self.has_link(name)? {
            // The port of a bridge of Open vSwitch is usually down, and its cables are not in sysfs.
            false if is_used && !self.has_hardware(name, LAYERS_MAX) => {
                Some(item.not_checked(&format!("{name} is down, and has no port of its own")))
            }
            false if is_used => Some(PartReading { breaks_network: true, ..item }.with_finding(
                PartHealth::Fault,
                "",
                &format!("{name} has no link. The workloads that use it are cut off on this host"),
            )),
            true if is_used || (self.has(name, "device")? && !self.has(name, "master")?) => Some(item),
            true | false => None,
        })
    }

    fn bond(&self, name: &str, is_used: bool) -> Result<Option<PartReading>, ReadError> {
        let folder = self.0.join(name);
        let legs = read_attribute(&folder, "bonding/slaves")?;
        let legs: Vec<&str> = legs.split_whitespace().collect();
        if !is_used && (!self.is_up(name)? || legs.is_empty()) {
            return Ok(None);
        }
        let mut dead = Vec::new();
        for leg in &legs {
            // A bond without `miimon` never notices a lost link by itself.
            if read_attribute(&self.0.join(leg), "bonding_slave/mii_status")? != "up"
                || !self.has_link(leg)?
            {
                dead.push(*leg);
            }
        }
        let working = legs.len() - dead.len();
        let item =
            PartReading::ok(PartGroup::Network, name, &format!("bond, {working} of {} links", legs.len()));
        let item = PartReading { link_count: Some(legs.len()), breaks_network: working == 0, ..item };
        let consequence = match working {
            0 => "The bond carries no traffic",
            _ if dead.is_empty() => return Ok(Some(item)),
            1 => "The bond has no spare link",
            _ => "The bond has fewer links",
        };
        let dead = if dead.is_empty() { "any port".to_owned() } else { join_with_and(&dead) };
        Ok(Some(item.with_lost_redundancy(working > 0).with_finding(
            PartHealth::Fault,
            &dead,
            &format!("the bond {name} has no link on {dead}. {consequence}"),
        )))
    }

    /// A bridge is up as long as a guest is on it, whatever becomes of its cable.
    fn bridge(&self, name: &str, mut uplinks: Vec<&str>) -> Result<Option<PartReading>, ReadError> {
        // The ports of containers would hide a lost cable too.
        if uplinks.iter().any(|port| self.has_hardware(port, LAYERS_MAX)) {
            uplinks.retain(|port| self.has_hardware(port, LAYERS_MAX));
        }
        if uplinks.is_empty() {
            return Ok(Some(PartReading {
                link_count: Some(0),
                ..PartReading::ok(PartGroup::Network, name, "bridge without an uplink")
            }));
        }
        let members = Some(uplinks.iter().filter(|port| self.has_hardware(port, LAYERS_MAX)).count());
        let mut has_link = false;
        for port in &uplinks {
            has_link |= self.has_link(port)?;
        }
        let ports = join_with_and(&uplinks);
        let item = PartReading {
            link_count: members,
            ..PartReading::ok(PartGroup::Network, name, &format!("bridge on {ports}"))
        };
        let what = format!(
            "the bridge {name} has no link on {ports}. The workloads that use it are cut off on this host"
        );
        Ok(Some(if has_link && self.is_up(name)? {
            item
        } else {
            PartReading { breaks_network: true, ..item }.with_finding(PartHealth::Fault, "", &what)
        }))
    }

    fn has(&self, name: &str, entry: &str) -> Result<bool, ReadError> {
        file::exists(&self.0.join(name).join(entry)).or_else(ReadError::default_if_not_folder)
    }

    fn is_up(&self, name: &str) -> Result<bool, ReadError> {
        let flags = read_attribute(&self.0.join(name), "flags")?;
        Ok(u32::from_str_radix(flags.trim_start_matches("0x"), 16).unwrap_or(UP) & UP == UP)
    }

    /// A driver that cannot tell says `unknown`.
    fn has_link(&self, name: &str) -> Result<bool, ReadError> {
        Ok(["up", "unknown"].contains(&read_attribute(&self.0.join(name), "operstate")?.as_str()))
    }

    /// This only chooses among ports, so one that cannot be read counts as virtual.
    fn has_hardware(&self, name: &str, layers: u32) -> bool {
        let lower = list_entries(&self.0.join(name), "lower_").unwrap_or_default();
        self.has(name, "device").unwrap_or(false)
            || (layers > 0
                && lower
                    .iter()
                    .any(|(lower, _)| self.has_hardware(lower.trim_start_matches("lower_"), layers - 1)))
    }

    /// Many drivers refuse to tell it.
    fn speed(&self, name: &str) -> String {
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
    fn only_a_bridge_that_a_workload_uses_needs_its_cable() {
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
            let items = read(&host).unwrap();
            assert_eq!(format_states(&items), expected, "{cable} {port} {used}");
            assert!(items.iter().all(|item| item.breaks_network == (item.state == PartHealth::Fault)));
        }
    }
}
