//! Plans the DRBD resource that replicates a guest's disks, and generates its configuration file.
//!
//! The resource has one DRBD volume for the guest's state and one for each disk. On both hosts, each DRBD
//! volume consists of two LVM logical volumes: one for the data and one for DRBD's metadata. The
//! [`DrbdLayout`] is stored as a comment in the resource's file, so that later commands can read it back.
//! This module does no I/O.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{GuestFacts, HostStorageFacts};

/// The prefix of the comment that stores the layout in a resource's file.
const LAYOUT_PREFIX: &str = "# palisade-layout 1 ";
/// The name of the volume for the guest's state. libvirt never gives this name to a disk.
const STATE_VOLUME_NAME: &str = "state";
/// The lowest DRBD minor number that Palisade uses. Lower ones are left to resources that administrators
/// create.
const FIRST_MINOR: u32 = 100;
const FIRST_PORT: u16 = 7800;
/// The maximum number of disks per guest. Palisade tracks a replica in a folder whose name lists all volumes,
/// at 17 bytes each, and that name must stay within a length limit.
const MAX_DISKS: usize = 9;
/// Raises the minimum resynchronisation rate. By default, DRBD throttles to 250 KB/s while the guest uses its
/// disk, which would leave the guest without a second replica for a long time.
const MIN_RATE: &str = " c-min-rate 30M;";
const MIB: u64 = 1 << 20;

/// The DRBD resource of one guest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrbdLayout {
    /// The name of the resource and of the workload.
    pub name: String,
    /// The guest's name in libvirt, if that differs from `name`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) domain: Option<String>,
    /// The guest's UUID, with which its logical volumes are tagged.
    pub uuid: String,
    /// DRBD's TCP port on both hosts.
    pub port: u16,
    /// The shared secret with which the hosts authenticate each other.
    pub secret: String,
    /// The two hosts. The first is the one that was running the guest when it was added.
    #[serde(rename = "sides")]
    pub hosts: [LayoutHost; 2],
    /// The volumes, ordered by their number in DRBD. The first one holds the guest's state.
    pub volumes: Vec<DrbdVolume>,
    /// The most recently added disk, until it has been attached to the guest.
    #[serde(rename = "unused")]
    pub unattached_disk: Option<String>,
    /// How many bytes of `unattached_disk` have been zeroed. These bytes must not be zeroed again, because an
    /// interrupted command may already have attached the disk and let the guest write to them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zeroed_bytes: Option<u64>,
}

/// One host of a resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutHost {
    /// The host's name in the cluster.
    pub host: String,
    /// What `uname -n` prints.
    pub node: String,
    /// The host's `replication_address`, or else its address on the first link.
    pub address: IpAddr,
    /// The LVM volume group that holds the replica.
    #[serde(rename = "group")]
    pub volume_group: String,
}

/// One DRBD volume, which holds a disk or the guest's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrbdVolume {
    /// The name of the disk, such as `vda`.
    pub disk: String,
    /// The minor number of the DRBD device on both hosts.
    pub minor: u32,
    /// The exact size of the disk, because QEMU only copies to a device of the same size.
    pub bytes: u64,
}

impl DrbdVolume {
    /// The path of the DRBD device.
    #[must_use]
    pub fn device(&self) -> PathBuf {
        format!("/dev/drbd{}", self.minor).into()
    }
}

impl LayoutHost {
    /// Chooses the `requested_group` volume group, or else the one with the most free space.
    ///
    /// # Errors
    /// Fails if the host has no such group.
    pub fn choose(
        host: &str,
        address: IpAddr,
        facts: &HostStorageFacts,
        requested_group: Option<&str>,
    ) -> Result<Self, String> {
        let groups = facts
            .volume_groups
            .iter()
            .filter(|group| requested_group.is_none_or(|requested_group| requested_group == group.name));
        let group = groups.max_by_key(|group| group.free_bytes).ok_or_else(|| match requested_group {
            Some(requested_group) => {
                format!("{host} has no volume group {requested_group}. Run `vgs` there to list the groups")
            }
            None => format!("{host} has no LVM volume group. Create one with `vgcreate`"),
        })?;
        Ok(Self {
            host: host.to_owned(),
            node: facts.kernel_hostname.clone(),
            address,
            volume_group: group.name.clone(),
        })
    }
}

impl DrbdLayout {
    /// Plans the layout for a guest that has none yet.
    ///
    /// # Errors
    /// Fails if DRBD cannot use the name or the hosts, or if the guest has too many disks.
    pub fn new(
        name: &str,
        guest: &GuestFacts,
        hosts: [LayoutHost; 2],
        facts: [&HostStorageFacts; 2],
    ) -> Result<Self, String> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if !name.bytes().all(is_plain)
            || !name.starts_with(|first: char| first.is_ascii_alphanumeric())
            || name == "all"
        {
            return Err("DRBD and LVM cannot use its name. Rename it with `virsh domrename`".to_owned());
        }
        if hosts[0].node == hosts[1].node || hosts[0].address.is_ipv4() != hosts[1].address.is_ipv4() {
            return Err("DRBD needs two hosts with different names in `uname -n`, whose addresses are both IPv4 or both IPv6".to_owned());
        }

        let is_free = |port: &u16| facts.iter().all(|facts| !facts.used_ports.contains(port));
        let port = (FIRST_PORT..=u16::MAX).find(is_free).ok_or("no TCP port is free on both hosts")?;
        let secret = crate::unique_token()? + &crate::unique_token()?;
        let mut layout = Self {
            name: name.to_owned(),
            domain: Some(guest.name.clone()).filter(|domain| domain != name),
            uuid: guest.uuid.clone(),
            port,
            secret,
            hosts,
            volumes: Vec::new(),
            unattached_disk: None,
            zeroed_bytes: None,
        };

        // The volume has to hold two copies of the state, each with the UEFI variables in Base64.
        let state_bytes = (guest.uefi_variables_bytes * 4).max(16 * MIB).next_multiple_of(16 * MIB);
        layout.add_volume(STATE_VOLUME_NAME, state_bytes, facts)?;
        for disk in &guest.disks {
            layout.add_volume(&disk.name, disk.bytes, facts)?;
        }
        Ok(layout)
    }

    /// Adds a volume with a device that neither host uses.
    ///
    /// # Errors
    /// Fails if the guest has too many disks.
    pub fn add_volume(
        &mut self,
        disk: &str,
        bytes: u64,
        facts: [&HostStorageFacts; 2],
    ) -> Result<(), String> {
        if self.disks().len() == MAX_DISKS {
            return Err(format!(
                "a VM can have at most {MAX_DISKS} replicated disks. Use fewer and larger ones"
            ));
        }
        let own_minors = self.volumes.iter().map(|volume| &volume.minor);
        let used: BTreeSet<&u32> =
            facts.iter().flat_map(|facts| &facts.used_drbd_minors).chain(own_minors).collect();
        let minor = (FIRST_MINOR..).find(|minor| !used.contains(minor)).unwrap_or(FIRST_MINOR);
        self.volumes.push(DrbdVolume { disk: disk.to_owned(), minor, bytes });
        Ok(())
    }

    /// The guest's name in libvirt.
    #[must_use]
    pub fn domain(&self) -> &str {
        self.domain.as_ref().unwrap_or(&self.name)
    }

    /// The volumes that hold disks, which are all except the one for the state.
    #[must_use]
    pub fn disks(&self) -> &[DrbdVolume] {
        self.volumes.get(1..).unwrap_or_default()
    }

    /// The device with the guest's state.
    #[must_use]
    pub fn state_device(&self) -> PathBuf {
        self.volumes.first().map(DrbdVolume::device).unwrap_or_default()
    }

    /// Returns the name and size of the logical volumes for the data and for DRBD's metadata. The metadata
    /// has one bit for each 4 KiB of data, plus a log (DRBD User's Guide, "Estimating metadata size").
    pub(super) fn logical_volumes(&self, volume: &DrbdVolume) -> [(String, u64); 2] {
        let name = format!("{}-{}", self.name, volume.disk);
        [
            (name.clone(), volume.bytes),
            (format!("{name}-meta"), (volume.bytes / 32_768 + MIB).next_multiple_of(MIB)),
        ]
    }

    /// The paths of all logical volumes on one host.
    #[must_use]
    pub fn volume_paths(&self, layout_host: &LayoutHost) -> Vec<String> {
        self.volumes
            .iter()
            .flat_map(|volume| self.logical_volumes(volume))
            .map(|(name, _)| format!("{}/{name}", layout_host.volume_group))
            .collect()
    }

    pub(super) fn lvm_tag(&self) -> String {
        format!("palisade-{}", self.uuid)
    }

    /// Returns how many bytes a host still has to allocate, and how many are free in its volume group.
    ///
    /// # Errors
    /// Fails if the group is gone, or if the name of a logical volume is taken by something else.
    pub fn needed_and_free_bytes(
        &self,
        layout_host: &LayoutHost,
        facts: &HostStorageFacts,
    ) -> Result<(u64, u64), String> {
        let LayoutHost { host, volume_group: group, .. } = layout_host;
        let volume_group = facts
            .volume_groups
            .iter()
            .find(|volume_group| volume_group.name == *group)
            .ok_or_else(|| format!("{host} has no volume group {group}"))?;
        let mut needed = 0;
        for (name, bytes) in self.volumes.iter().flat_map(|volume| self.logical_volumes(volume)) {
            let present = facts.volumes.iter().find(|volume| volume.group == *group && volume.name == name);
            if present.is_some_and(|present| !present.tags.contains(&self.lvm_tag())) {
                return Err(format!(
                    "{host} already has a logical volume {group}/{name}. Rename it with `lvrename`"
                ));
            }
            needed += bytes
                .next_multiple_of(volume_group.extent_bytes.max(1))
                .saturating_sub(present.map_or(0, |present| present.bytes));
        }
        Ok((needed, volume_group.free_bytes))
    }

    /// Whether a host lacks the resource or one of its logical volumes. If the operator has provided a
    /// `new_disk`, volumes that exist but have failed count as lost too.
    #[must_use]
    pub fn is_replica_lost_on(&self, host: &str, facts: &HostStorageFacts, new_disk: bool) -> bool {
        let Some(layout_host) = self.hosts.iter().find(|layout_host| layout_host.host == host) else {
            return false;
        };
        let is_usable = |name: &String| {
            facts.volumes.iter().any(|volume| {
                volume.group == layout_host.volume_group && volume.name == *name && !volume.is_partial
            })
        };
        let mut names = self.volumes.iter().flat_map(|volume| self.logical_volumes(volume));
        facts.layout.is_none()
            || !names.all(|(name, _)| is_usable(&name))
            || (new_disk && facts.has_failed_disks)
    }

    /// Returns the layout for a host whose disks, or the whole machine, were replaced. Without a `new_group`,
    /// the host keeps its volume group if that still exists.
    ///
    /// # Errors
    /// Fails if the host has no group that can hold the volumes.
    pub fn with_new_disks(
        &self,
        host: &str,
        facts: &HostStorageFacts,
        new_group: Option<&str>,
    ) -> Result<Self, String> {
        let mut new = self.clone();
        for layout_host in new.hosts.iter_mut().filter(|layout_host| layout_host.host == host) {
            let current_group = Some(layout_host.volume_group.as_str())
                .filter(|name| facts.volume_groups.iter().any(|group| group.name == *name));
            *layout_host = LayoutHost::choose(host, layout_host.address, facts, new_group.or(current_group))?;
            if facts
                .volumes
                .iter()
                .any(|volume| volume.group == layout_host.volume_group && volume.is_partial)
            {
                return Err(format!(
                    "a disk of the volume group {} is missing on {host}",
                    layout_host.volume_group
                ));
            }
        }
        Ok(new)
    }

    /// Marks the port, minor numbers and space of this layout as used in a host's `facts`, so that the next
    /// layout avoids them.
    pub fn reserve(&self, host: &str, facts: &mut HostStorageFacts) {
        facts.used_ports.insert(self.port);
        facts.used_drbd_minors.extend(self.volumes.iter().map(|volume| volume.minor));
        let Some(layout_host) = self.hosts.iter().find(|layout_host| layout_host.host == host) else {
            return;
        };
        let needed = self.needed_and_free_bytes(layout_host, facts).map_or(0, |(needed, _)| needed);
        for group in facts.volume_groups.iter_mut().filter(|group| group.name == layout_host.volume_group) {
            group.free_bytes = group.free_bytes.saturating_sub(needed);
        }
    }

    /// Checks that an interrupted command can continue with this layout, for a guest that runs on
    /// `current_host`.
    ///
    /// # Errors
    /// Fails if the guest's disks or its host have changed.
    pub fn check_guest_unchanged(&self, guest: &GuestFacts, current_host: &str) -> Result<(), String> {
        let planned = self.disks().iter().map(|volume| (&volume.disk, volume.bytes));
        if self.uuid == guest.uuid
            && self.hosts[0].host == current_host
            && planned.eq(guest.disks.iter().map(|disk| (&disk.name, disk.bytes)))
        {
            return Ok(());
        }
        let name = &self.name;
        let host = &self.hosts[0].host;
        Err(format!(
            "its disks, their sizes or its host have changed since /etc/drbd.d/{name}.res was written for it on {host}. Undo that change, and run the command again"
        ))
    }

    /// Reads the layout from the text of a resource's file. Returns `None` if Palisade did not write the
    /// file.
    pub(super) fn parse(file: &str) -> Option<Self> {
        serde_json::from_str(file.lines().find_map(|line| line.strip_prefix(LAYOUT_PREFIX))?).ok()
    }

    /// Generates the file for `/etc/drbd.d`. `has_common_rate` tells whether an administrator has set
    /// `c-min-rate` for all resources.
    pub(super) fn to_resource_file(&self, has_common_rate: bool) -> String {
        let rate = if has_common_rate { "" } else { MIN_RATE };
        let Self { name, port, secret, .. } = self;
        let mut text = format!(
            "# `palisade guest` writes this file anew when a disk grows or is added. Write your own settings into the section `common`.\n\
             {LAYOUT_PREFIX}{}\n\
             resource {name} {{\n  \
               disk {{ fencing resource-and-stonith;{rate} }}\n  \
               handlers {{ fence-peer \"/usr/bin/palisade drbd-fence-peer\"; }}\n  \
               net {{ protocol C; cram-hmac-alg sha256; shared-secret \"{secret}\"; verify-alg crc32c; }}\n",
            serde_json::to_string(self).unwrap_or_default()
        );
        for LayoutHost { node, address, volume_group: group, .. } in &self.hosts {
            let family = if address.is_ipv4() { "ipv4" } else { "ipv6" };
            let _ =
                writeln!(text, "  on {node} {{\n    address {family} {};", SocketAddr::new(*address, *port));
            for (number, volume) in self.volumes.iter().enumerate() {
                let [(data, _), (meta, _)] = self.logical_volumes(volume);
                let minor = volume.minor;
                let sectors = volume.bytes / 512;
                let _ = writeln!(
                    text,
                    "    volume {number} {{ device minor {minor}; disk /dev/{group}/{data}; meta-disk /dev/{group}/{meta}; disk {{ size {sectors}s; }} }}"
                );
            }
            text.push_str("  }\n");
        }
        text + "}\n"
    }
}

#[cfg(test)]
mod tests {
    use super::super::disks::DiskFacts;
    use super::super::host::{LogicalVolume, VolumeGroup};
    use super::*;

    fn host(node: &str, minors: &[u32], ports: &[u16]) -> HostStorageFacts {
        let group =
            |name: &str, free| VolumeGroup { name: name.to_owned(), free_bytes: free, extent_bytes: 4 * MIB };
        let groups = vec![group("system", 8 * MIB), group("data", 100 * MIB)];
        HostStorageFacts {
            kernel_hostname: node.to_owned(),
            volume_groups: groups,
            used_drbd_minors: minors.iter().copied().collect(),
            used_ports: ports.iter().copied().collect(),
            ..HostStorageFacts::default()
        }
    }

    fn layout(name: &str, facts: [&HostStorageFacts; 2]) -> Result<DrbdLayout, String> {
        let disks = vec![DiskFacts {
            name: "vda".to_owned(),
            source: String::new(),
            drbd_minor: None,
            bytes: 33 * MIB + 512,
        }];
        let guest = GuestFacts { uuid: "1".to_owned(), disks, ..GuestFacts::default() };
        DrbdLayout::new(
            name,
            &guest,
            facts.map(|facts| {
                LayoutHost::choose(&facts.kernel_hostname, "fd00::1".parse().unwrap(), facts, None).unwrap()
            }),
            facts,
        )
    }

    impl DrbdLayout {
        pub(crate) fn for_tests() -> Self {
            layout("erp", [&host("a", &[], &[]), &host("b", &[], &[])]).unwrap()
        }
    }

    #[test]
    fn new_layout_avoids_used_ports_and_minors_and_round_trips() {
        let (a, b) = (host("a", &[100], &[7800]), host("b", &[102], &[7801]));
        let layout = layout("erp", [&a, &b]).unwrap();
        assert_eq!(
            (layout.port, layout.state_device(), layout.disks()[0].device()),
            (7802, "/dev/drbd101".into(), "/dev/drbd103".into())
        );
        let text = layout.to_resource_file(false);
        assert!(text.contains("c-min-rate 30M;") && !layout.to_resource_file(true).contains("c-min-rate"));
        assert!(text.contains("address ipv6 [fd00::1]:7802;"), "{text}");
        assert!(text.contains("volume 1 { device minor 103; disk /dev/data/erp-vda; meta-disk /dev/data/erp-vda-meta; disk { size 67585s; } }"), "{text}");
        assert_eq!(DrbdLayout::parse(&text.replace('\n', "\r\n")), Some(layout));
        assert_eq!(DrbdLayout::parse("resource erp {}"), None);
    }

    #[test]
    fn lost_replica_is_recreated_only_in_a_complete_volume_group() {
        let layout = DrbdLayout::for_tests();
        let volume = |(name, bytes)| LogicalVolume {
            group: "data".to_owned(),
            name,
            bytes,
            tags: Vec::new(),
            is_partial: false,
        };
        let volumes =
            layout.volumes.iter().flat_map(|volume| layout.logical_volumes(volume)).map(volume).collect();
        let mut b = HostStorageFacts {
            layout: Some(layout.clone()),
            volumes,
            has_failed_disks: true,
            ..host("new-b", &[], &[])
        };
        assert_eq!([false, true].map(|new_disk| layout.is_replica_lost_on("b", &b, new_disk)), [false, true]);
        b.volumes[2].is_partial = true;
        assert!(layout.is_replica_lost_on("b", &b, false) && layout.with_new_disks("b", &b, None).is_err());
        let [first, second] = layout.with_new_disks("b", &b, Some("system")).unwrap().hosts;
        assert_eq!(
            (first, second.node.as_str(), second.volume_group.as_str()),
            (layout.hosts[0].clone(), "new-b", "system")
        );
    }

    #[test]
    fn invalid_layouts_are_rejected_with_a_reason() {
        let (mut a, b) = (host("a", &[], &[]), host("b", &[], &[]));
        for name in ["all", "-x", "a b", "a/b"] {
            assert!(layout(name, [&a, &b]).unwrap_err().contains("virsh domrename"), "{name}");
        }
        assert!(layout("erp", [&a, &a]).unwrap_err().contains("uname -n"));
        assert!(
            LayoutHost::choose("a", [10, 0, 0, 1].into(), &a, Some("x"))
                .unwrap_err()
                .contains("no volume group x")
        );
        let layout = layout("erp", [&a, &b]).unwrap();
        assert_eq!(layout.needed_and_free_bytes(&layout.hosts[0], &a), Ok((60 * MIB, 100 * MIB)));
        a.volumes.push(LogicalVolume {
            group: "data".to_owned(),
            name: "erp-vda".to_owned(),
            bytes: 32 * MIB,
            tags: Vec::new(),
            is_partial: false,
        });
        assert!(
            layout
                .needed_and_free_bytes(&layout.hosts[0], &a)
                .unwrap_err()
                .contains("already has a logical volume data/erp-vda")
        );
        a.volumes[0].tags.push(layout.lvm_tag());
        assert_eq!(layout.needed_and_free_bytes(&layout.hosts[0], &a), Ok((28 * MIB, 100 * MIB)));
    }
}
