//! What libvirt's XML says about a guest. Nothing here reads a file or asks libvirt.

mod network_disk;
mod relocation;

use std::ops::Range;
use std::path::PathBuf;

pub use network_disk::{LibvirtSecret, NetworkDisk};
use roxmltree::{Document, Node};

use crate::xml::{child, child_attribute, child_text, children, devices};

/// SAFE-12: a definition is some ten KiB long.
pub const MAX_XML_LEN: usize = 1 << 20;

/// A definition with its text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GuestDefinition {
    /// The whole text.
    pub xml: String,
    /// Empty if the definition has none.
    pub name: String,
    /// As libvirt writes it: in lower case, with hyphens.
    pub uuid: Option<String>,
    /// In bytes.
    pub memory_bytes: u64,
    /// Whether its memory has to come from huge pages.
    pub has_huge_pages: bool,
    processors: u64,
    /// With the drives that it only reads.
    pub disks: Vec<GuestDisk>,
    interfaces: usize,
    /// The file of its UEFI variables, if the definition names it.
    pub uefi_variables: Option<PathBuf>,
    /// Whether it boots by UEFI.
    pub has_uefi: bool,
    /// The folder of its emulated TPM below the one of its UUID.
    pub tpm_folder: Option<&'static str>,
    /// Whether its firmware tries a disk that it writes to. Otherwise it boots only from a CD or from the network.
    boots_from_disk: bool,
    /// What it needs of a host.
    pub requirements: Vec<HostRequirement>,
}

/// A disk or a drive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuestDisk {
    /// Such as `vda`.
    pub target: String,
    /// Where its data is.
    pub source: DiskSource,
    /// How QEMU reaches a [`DiskSource::Network`].
    pub network_disk: Option<NetworkDisk>,
    /// Such as `qcow2`.
    pub format: String,
    /// libvirt numbers each image that it opens for a running guest.
    pub index: String,
    /// The image has a backing file.
    pub has_backing: bool,
    /// The backing files that the definition names, the nearest first. That of a running guest names all of them.
    pub backing_files: Vec<PathBuf>,
    /// The secret with the passphrase of an image that is encrypted with LUKS.
    pub passphrase: Option<LibvirtSecret>,
    /// QEMU encrypts the image. A backup has the data as the guest sees it.
    pub is_encrypted: bool,
    /// False for a CD-ROM, and for a disk that is read-only.
    pub is_writable: bool,
    /// The guest also starts without it.
    pub is_optional: bool,
    /// Whether it is a drive for CDs or floppy disks, which may be empty.
    pub is_removable: bool,
    /// The file to which a block job writes, and which may replace the disk at any time.
    pub mirror_file: Option<PathBuf>,
    /// The format of that file, for as long as the job has never had all data in it. Until then, the guest cannot switch to that file.
    pub incomplete_mirror_format: Option<String>,
    /// The file or device to which a block job copies the disk, with whether it has all data.
    pub copy_destination: Option<(PathBuf, bool)>,
    /// Why a copy of its blocks cannot take its place.
    pub copy_obstacle: Option<&'static str>,
}

/// Where a disk is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskSource {
    /// An image.
    File(PathBuf),
    /// A block device.
    Device(PathBuf),
    /// A volume in a storage pool of libvirt.
    Volume {
        /// The name of the pool.
        pool: String,
        /// The name in the pool.
        volume: String,
    },
    /// QEMU reaches it over the network.
    Network(String),
    /// A drive without a medium.
    Empty,
}

/// Something that the host must have, besides the disks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostRequirement {
    /// What it is, and its path.
    File(&'static str, PathBuf),
    /// A bridge, or the interface under a macvtap.
    Interface(String),
    /// A virtual network of libvirt.
    Network(String),
    /// A secret of libvirt, with its value.
    Secret(LibvirtSecret),
    /// A device that is passed through: what it is, and its path in sysfs.
    PassthroughDevice(String, PathBuf),
    /// A USB device that is passed through, by the ids of its vendor and its product.
    PassthroughUsb(u64, u64),
}

/// Decimal, or hexadecimal after `0x`.
fn number(text: &str) -> Option<u64> {
    text.strip_prefix("0x").map_or_else(|| text.parse().ok(), |digits| u64::from_str_radix(digits, 16).ok())
}

impl GuestDefinition {
    /// Reads a definition, also as an editor has saved it.
    pub fn parse(xml: &str) -> Result<Self, String> {
        let xml = xml.trim_start_matches('\u{feff}');
        let document = Document::parse(xml).map_err(|error| format!("not valid XML: {error}"))?;
        let root = document.root_element();
        let os = child(root, "os");
        let variables = os.and_then(|os| {
            child_text(os, "nvram").or_else(|| child_attribute(child(os, "nvram")?, "source", "file"))
        });
        let has_flash = os.is_some_and(|os| {
            child_attribute(os, "loader", "type") == Some("pflash") || os.attribute("firmware") == Some("efi")
        });
        let tpm = emulated_tpms(root).find(|backend| child(*backend, "source").is_none());
        Ok(Self {
            xml: xml.to_owned(),
            name: child_text(root, "name").unwrap_or_default().to_owned(),
            uuid: child_text(root, "uuid").and_then(canonical_uuid),
            memory_bytes: child(root, "memory").and_then(bytes).unwrap_or(0),
            has_huge_pages: child(root, "memoryBacking")
                .is_some_and(|backing| child(backing, "hugepages").is_some()),
            processors: child_text(root, "vcpu").and_then(number).unwrap_or(1),
            disks: devices(root, "disk").map(parse_disk).collect(),
            interfaces: devices(root, "interface").count(),
            uefi_variables: variables.map(PathBuf::from),
            has_uefi: has_flash || variables.is_some(),
            tpm_folder: tpm
                .map(|backend| if backend.attribute("version") == Some("1.2") { "tpm1.2" } else { "tpm2" }),
            boots_from_disk: boots_from_disk(root),
            requirements: needs(root),
        })
    }

    /// The guest as it runs, in the file in which libvirt keeps its status.
    pub fn from_status_xml(status: &str) -> Option<Self> {
        Self::parse(status.get(status.find("<domain ")?..status.rfind("</domstatus>")?)?).ok()
    }

    /// Whether both write to the same disks.
    pub fn has_same_disks(&self, other: &Self) -> bool {
        self.includes_disks_of(other) && other.includes_disks_of(self)
    }

    /// Whether it writes to each disk that the other one writes to.
    #[must_use]
    pub fn includes_disks_of(&self, other: &Self) -> bool {
        other.disks.iter().filter(|disk| disk.is_writable).all(|disk| {
            self.disks
                .iter()
                .any(|own| own.is_writable && own.target == disk.target && own.source == disk.source)
        })
    }

    /// Whether this is a drive with a CD or a floppy disk without which the guest still boots.
    #[must_use]
    pub fn is_spare_medium(&self, disk: &GuestDisk) -> bool {
        self.boots_from_disk && disk.is_removable && !disk.is_writable && disk.source != DiskSource::Empty
    }

    /// The devices of the host that are passed through.
    pub fn passthrough_device_count(&self) -> usize {
        self.requirements
            .iter()
            .filter(|need| {
                matches!(need, HostRequirement::PassthroughDevice(..) | HostRequirement::PassthroughUsb(..))
            })
            .count()
    }

    /// What this guest has otherwise than the `file`. libvirt completes a file, so only what an administrator changes is compared.
    pub fn differences(&self, file: &Self) -> Vec<String> {
        let mut found = Vec::new();
        let source = |of: &Self, target: &str| {
            of.disks.iter().find(|disk| disk.target == target).map(|disk| disk.source.clone())
        };
        for GuestDisk { target, source: own, .. } in &self.disks {
            match source(file, target) {
                None => found.push(format!("it has the disk {target}")),
                Some(other) if other != *own => found.push(format!("its disk {target} is {own}")),
                Some(_) => {}
            }
        }
        let lacks =
            file.disks.iter().filter(|disk| !disk.is_optional && source(self, &disk.target).is_none());
        found.extend(lacks.map(|disk| format!("it lacks the disk {}", disk.target)));
        let mebibytes = |of: &Self| of.memory_bytes.div_ceil(1 << 20);
        let counts = [
            (mebibytes(self), mebibytes(file), "MiB of memory"),
            (self.processors, file.processors, "processors"),
            (self.interfaces as u64, file.interfaces as u64, "network interfaces"),
            (
                self.passthrough_device_count() as u64,
                file.passthrough_device_count() as u64,
                "devices of the host",
            ),
        ];
        // libvirt works out the memory of a file that has only NUMA cells.
        let differ = counts
            .into_iter()
            .filter(|(own, other, _)| own != other && (*other, file.memory_bytes) != (0, 0));
        found.extend(differ.map(|(own, other, what)| format!("it has {own} {what} instead of {other}")));
        found
    }

    /// The XML for a guest without a lasting definition. libvirt keeps its TPM only if it is told to, and finds the TPM by the UUID.
    pub fn xml_with_persistent_tpm(&self, uuid: Option<&str>) -> String {
        edited(&self.xml, |root| {
            let forgetful = emulated_tpms(root).filter(|backend| !backend.has_attribute("persistent_state"));
            let after_name = |backend: Node<'_, '_>| backend.range().start + "<backend".len();
            let mut changes: Vec<_> = forgetful
                .map(|backend| {
                    (after_name(backend)..after_name(backend), " persistent_state='yes'".to_owned())
                })
                .collect();
            if let Some((name, uuid)) = child(root, "name").zip(uuid).filter(|_| self.uuid.is_none()) {
                changes.push((name.range().end..name.range().end, format!("<uuid>{uuid}</uuid>")));
            }
            changes
        })
    }

    /// The XML in which the disks with these targets are these image files.
    pub fn xml_with_images(&self, images: &[(String, PathBuf)]) -> String {
        edited(&self.xml, |root| {
            let change = |disk: Node<'_, '_>| {
                let (_, image) = images
                    .iter()
                    .find(|(target, _)| child_attribute(disk, "target", "dev") == Some(target))?;
                let source = format!("<source file='{}'/>", crate::backup_xml::escape_xml(image.to_str()?));
                Some([
                    (disk.attribute_node("type")?.range(), "type='file'".to_owned()),
                    (child(disk, "source")?.range(), source),
                ])
            };
            devices(root, "disk").filter_map(change).flatten().collect()
        })
    }

    /// The XML in which the guest is paused if a read or a write fails on one of these disks, instead of getting the error.
    pub fn xml_pausing_at_errors(&self, targets: &[&str]) -> String {
        edited(&self.xml, |root| {
            let mut changes = Vec::new();
            for disk in devices(root, "disk") {
                let is_named =
                    child_attribute(disk, "target", "dev").is_some_and(|target| targets.contains(&target));
                let Some(driver) = child(disk, "driver").filter(|_| is_named) else { continue };
                let present = ["error_policy", "rerror_policy"].map(|name| driver.attribute_node(name));
                changes.extend(present.into_iter().flatten().map(|policy| (policy.range(), String::new())));
                // Without `rerror_policy`, this policy applies to reads too.
                let after_name = driver.range().start + "<driver".len();
                changes.push((after_name..after_name, " error_policy='stop'".to_owned()));
            }
            changes
        })
    }

    /// The XML with another name.
    pub fn xml_with_name(&self, name: &str) -> String {
        let element = format!("<name>{}</name>", crate::backup_xml::escape_xml(name));
        edited(&self.xml, |root| {
            child(root, "name").map(|old| (old.range(), element.clone())).into_iter().collect()
        })
    }

    /// The XML in which the drives with these targets are empty.
    pub fn xml_with_empty_drives<'a>(&self, targets: impl Iterator<Item = &'a str>) -> String {
        // libvirt takes an empty file name for an empty drive.
        self.xml_with_images(&targets.map(|target| (target.to_owned(), PathBuf::new())).collect::<Vec<_>>())
    }

    /// The XML for restored disks, which have all their data themselves.
    pub fn xml_without_backing_files(&self) -> String {
        edited(&self.xml, |root| {
            let backing = devices(root, "disk")
                .flat_map(|disk| children(disk, "backingStore").chain(children(disk, "mirror")));
            backing.map(|node| (node.range(), String::new())).collect()
        })
    }
}

impl std::fmt::Display for DiskSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::File(path) | Self::Device(path) => write!(f, "{}", path.display()),
            Self::Volume { pool, volume } => write!(f, "the volume {volume} of pool {pool}"),
            Self::Network(name) => f.write_str(name),
            Self::Empty => f.write_str("empty"),
        }
    }
}

fn edited(xml: &str, changes: impl Fn(Node<'_, '_>) -> Vec<(Range<usize>, String)>) -> String {
    let mut changes =
        Document::parse(xml).map(|document| changes(document.root_element())).unwrap_or_default();
    changes.sort_by_key(|(range, _)| std::cmp::Reverse(range.start));
    let mut xml = xml.to_owned();
    changes.into_iter().for_each(|(range, new)| xml.replace_range(range, &new));
    xml
}

fn emulated_tpms<'a, 'i>(root: Node<'a, 'i>) -> impl Iterator<Item = Node<'a, 'i>> {
    devices(root, "tpm")
        .filter_map(|tpm| child(tpm, "backend"))
        .filter(|backend| backend.attribute("type") == Some("emulator"))
}

fn canonical_uuid(text: &str) -> Option<String> {
    let digits: String =
        text.chars().filter(|digit| !matches!(digit, '-' | ' ')).collect::<String>().to_ascii_lowercase();
    let groups = [0..8, 8..12, 12..16, 16..20, 20..32].map(|range| digits.get(range).unwrap_or_default());
    (digits.len() == 32 && digits.bytes().all(|digit| digit.is_ascii_hexdigit())).then(|| groups.join("-"))
}

/// The units of libvirt's `virScaleInteger`.
fn bytes(memory: Node<'_, '_>) -> Option<u64> {
    let unit = memory.attribute("unit").unwrap_or("k").to_ascii_lowercase();
    let power = u32::try_from("bkmgtpe".find(unit.get(..1)?)?).ok()?;
    let base: u64 = if unit.len() == 2 { 1000 } else { 1024 };
    number(memory.text()?.trim())?.checked_mul(base.checked_pow(power)?)
}

pub(crate) fn parse_disk(node: Node<'_, '_>) -> GuestDisk {
    let of_source = |name| child_attribute(node, "source", name);
    let source = match (
        of_source("pool").zip(of_source("volume")),
        of_source("file"),
        of_source("dev"),
        of_source("protocol"),
    ) {
        (Some((pool, volume)), ..) => DiskSource::Volume { pool: pool.to_owned(), volume: volume.to_owned() },
        (None, Some(file), ..) if !file.is_empty() => DiskSource::File(file.into()),
        (None, _, Some(device), _) => DiskSource::Device(device.into()),
        (None, _, None, Some(protocol)) => {
            DiskSource::Network(format!("{protocol}:{}", of_source("name").unwrap_or_default()))
        }
        (None, _, None, None) => DiskSource::Empty,
    };
    let is_written = child(node, "readonly").is_none() && node.attribute("device") != Some("cdrom");
    let is_encrypted = node.descendants().any(|inner| inner.has_tag_name("encryption"));
    GuestDisk {
        target: child_attribute(node, "target", "dev").unwrap_or_default().to_owned(),
        format: child_attribute(node, "driver", "type").unwrap_or("raw").to_owned(),
        index: of_source("index").unwrap_or_default().to_owned(),
        has_backing: children(node, "backingStore").any(|backing| backing.has_children()),
        backing_files: std::iter::successors(child(node, "backingStore"), |store| {
            child(*store, "backingStore")
        })
        .filter_map(|store| {
            child_attribute(store, "source", "file").or_else(|| child_attribute(store, "source", "dev"))
        })
        .map(PathBuf::from)
        .collect(),
        passphrase: passphrase(node),
        is_encrypted,
        is_optional: of_source("startupPolicy") == Some("optional"),
        is_removable: matches!(node.attribute("device"), Some("cdrom" | "floppy")),
        mirror_file: child(node, "mirror")
            .and_then(|mirror| child_attribute(mirror, "source", "file"))
            .map(PathBuf::from),
        incomplete_mirror_format: child(node, "mirror")
            .filter(|mirror| !mirror.has_attribute("ready"))
            .and_then(|mirror| child_attribute(mirror, "format", "type"))
            .map(str::to_owned),
        copy_destination: child(node, "mirror").and_then(|mirror| {
            let path = child_attribute(mirror, "source", "file")
                .or_else(|| child_attribute(mirror, "source", "dev"))?;
            Some((path.into(), mirror.attribute("ready") == Some("yes")))
        }),
        copy_obstacle: [
            (child(node, "shareable").is_some(), "is shared with other guests"),
            (node.attribute("device") == Some("lun"), "is a SCSI device that is passed through"),
            (is_encrypted, "is encrypted by QEMU, and its copy would not be"),
            (child(node, "transient").is_some(), "loses its changes at each start"),
        ]
        .into_iter()
        .find_map(|(is, why)| is.then_some(why)),
        is_writable: is_written,
        source,
        network_disk: NetworkDisk::parse(node),
    }
}

/// libvirt accepts the element `encryption` in the disk and in its `source`.
fn passphrase(disk: Node<'_, '_>) -> Option<LibvirtSecret> {
    let encryption = child(disk, "encryption").or_else(|| child(child(disk, "source")?, "encryption"))?;
    if encryption.attribute("format") != Some("luks") {
        return None;
    }
    LibvirtSecret::parse(child(encryption, "secret")?)
}

/// The boot order is either a list in `os`, or a number at each device. Without both, the guest boots from its first disk.
fn boots_from_disk(root: Node<'_, '_>) -> bool {
    let disks: Vec<_> = devices(root, "disk").filter(|disk| parse_disk(*disk).is_writable).collect();
    let mut all_devices = children(root, "devices").flat_map(|all| all.children());
    if all_devices.any(|device| child(device, "boot").is_some()) {
        return disks.iter().any(|disk| child(*disk, "boot").is_some());
    }
    let order: Vec<_> = children(root, "os").flat_map(|os| children(os, "boot")).collect();
    !disks.is_empty() && (order.is_empty() || order.iter().any(|boot| boot.attribute("dev") == Some("hd")))
}

fn needs(root: Node<'_, '_>) -> Vec<HostRequirement> {
    let (os, emulator) =
        (child(root, "os"), child(root, "devices").and_then(|all| child_text(all, "emulator")));
    let mut files = vec![("emulator", emulator)];
    files.extend(os.into_iter().flat_map(|os| {
        [
            ("firmware", child_text(os, "loader")),
            ("kernel", child_text(os, "kernel")),
            ("initial RAM disk", child_text(os, "initrd")),
        ]
    }));
    files.extend(
        devices(root, "filesystem")
            .map(|shared| ("shared directory", child_attribute(shared, "source", "dir"))),
    );
    let files = files.into_iter().filter_map(|(what, path)| {
        Some(HostRequirement::File(what, path.filter(|path| path.starts_with('/'))?.into()))
    });
    let mut needs: Vec<HostRequirement> = files.collect();

    for interface in devices(root, "interface") {
        let of_source = |name| child_attribute(interface, "source", name).map(str::to_owned);
        needs.extend(match interface.attribute("type") {
            Some("network") => of_source("network").map(HostRequirement::Network),
            Some("bridge") => of_source("bridge").map(HostRequirement::Interface),
            Some("direct") => of_source("dev").map(HostRequirement::Interface),
            Some("hostdev") => child(interface, "source").and_then(pci_device),
            Some(_) | None => None,
        });
    }
    needs.extend(devices(root, "hostdev").filter_map(host_device));
    let secrets = children(root, "devices").flat_map(|all| all.descendants()).filter_map(|node| {
        match node.tag_name().name() {
            "secret" => LibvirtSecret::parse(node),
            "encryption" => node.attribute("secret").map(|uuid| LibvirtSecret::Uuid(uuid.to_owned())),
            _ => None,
        }
    });
    needs.extend(secrets.map(HostRequirement::Secret));
    needs
}

fn host_device(node: Node<'_, '_>) -> Option<HostRequirement> {
    let source =
        child(node, "source").filter(|source| source.attribute("startupPolicy") != Some("optional"))?;
    let id = |of, name| child_attribute(source, of, name).and_then(number);
    match node.attribute("type")? {
        "pci" => pci_device(source),
        "usb" => id("vendor", "id")
            .zip(id("product", "id"))
            .map(|(vendor, product)| HostRequirement::PassthroughUsb(vendor, product))
            .or_else(|| {
                let (bus, device) = id("address", "bus").zip(id("address", "device"))?;
                Some(HostRequirement::PassthroughDevice(
                    format!("USB device {device} of bus {bus}"),
                    format!("/dev/bus/usb/{bus:03}/{device:03}").into(),
                ))
            }),
        "mdev" => {
            let uuid = child_attribute(source, "address", "uuid")?;
            Some(HostRequirement::PassthroughDevice(
                format!("mediated device {uuid}"),
                format!("/sys/bus/mdev/devices/{uuid}").into(),
            ))
        }
        _ => None,
    }
}

fn pci_device(source: Node<'_, '_>) -> Option<HostRequirement> {
    let [domain, bus, slot, function] = ["domain", "bus", "slot", "function"]
        .map(|name| child_attribute(source, "address", name).and_then(number));
    let address =
        format!("{:04x}:{:02x}:{:02x}.{:x}", domain.unwrap_or(0), bus?, slot?, function.unwrap_or(0));
    Some(HostRequirement::PassthroughDevice(
        format!("PCI device {address}"),
        format!("/sys/bus/pci/devices/{address}").into(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "\u{feff}<domain type='kvm'>\r\n<name> vm </name><memory unit='G'>1</memory>\
        <os firmware='efi'><type machine='q35'>hvm</type></os><cpu><model>Skylake</model></cpu><devices>\
        <disk device='disk'><driver type='qcow2'/><source file='/srv/a&amp;b'/><target dev='vda'/></disk>\
        <disk device='cdrom'><source file='/iso'/><target dev='sda'/></disk>\
        <interface type='bridge'><source bridge='br0'/></interface>\
        <hostdev type='pci'><source><address bus='0x3b' slot='0' function='0x1'/></source></hostdev>\
        <hostdev type='usb'><source startupPolicy='optional'><vendor id='0x1'/><product id='0x2'/></source></hostdev>\
        <tpm><backend type='emulator'/></tpm></devices></domain>";

    #[test]
    fn a_file_as_people_write_it_tells_what_the_guest_needs() {
        let guest = GuestDefinition::parse(FILE).unwrap();
        assert_eq!(
            (guest.name.as_str(), guest.memory_bytes, guest.has_uefi, guest.tpm_folder),
            ("vm", 1 << 30, true, Some("tpm2"))
        );
        let needs = [
            HostRequirement::Interface("br0".to_owned()),
            HostRequirement::PassthroughDevice(
                "PCI device 0000:3b:00.1".to_owned(),
                "/sys/bus/pci/devices/0000:3b:00.1".into(),
            ),
        ];
        assert_eq!(guest.requirements, needs);
        let kept =
            GuestDefinition::parse(&guest.xml_with_persistent_tpm(Some("3EF2C7A86B0B4A869A390F1C2B7D5E10")))
                .unwrap();
        assert_eq!(kept.uuid.as_deref(), Some("3ef2c7a8-6b0b-4a86-9a39-0f1c2b7d5e10"));
        assert!(kept.xml.contains("<backend persistent_state='yes' type='emulator'/>"));
        assert_eq!(kept.xml_with_persistent_tpm(Some("other")), kept.xml);
    }

    #[test]
    fn a_disk_gets_exactly_one_policy_that_pauses_the_guest() {
        for present in ["", " error_policy='report'", " rerror_policy='ignore' error_policy='stop'"] {
            let guest =
                GuestDefinition::parse(&FILE.replace("<driver", &format!("<driver{present}"))).unwrap();
            assert_eq!(guest.xml_pausing_at_errors(&["vdb"]), guest.xml);
            let pausing = GuestDefinition::parse(&guest.xml_pausing_at_errors(&["vda"])).unwrap();
            assert!(pausing.xml.contains("<driver error_policy='stop' "), "{}", pausing.xml);
            assert_eq!((pausing.xml.matches("error_policy").count(), pausing.disks), (1, guest.disks));
        }
    }

    #[test]
    fn a_cd_is_spare_only_if_the_guest_boots_from_a_disk() {
        for (old, new, is_spare) in [
            ("</os>", "</os>", true),
            ("</os>", "<boot dev='cdrom'/><boot dev='hd'/></os>", true),
            ("</os>", "<boot dev='cdrom'/></os>", false),
            ("<target dev='vda'/>", "<target dev='vda'/><boot order='2'/>", true),
            ("<target dev='sda'/>", "<target dev='sda'/><boot order='1'/>", false),
            ("<target dev='vda'/>", "<target dev='vda'/><readonly/>", false),
        ] {
            let guest = GuestDefinition::parse(&FILE.replace(old, new)).unwrap();
            let spare: Vec<bool> = guest.disks.iter().map(|disk| guest.is_spare_medium(disk)).collect();
            assert_eq!(spare, [false, is_spare], "{new}");
        }
    }

    #[test]
    fn a_disk_whose_copy_would_not_replace_it_is_named() {
        for (disk, why) in [
            ("<disk device='disk'>", None),
            ("<disk device='lun'>", Some("is a SCSI device that is passed through")),
            ("<disk><shareable/>", Some("is shared with other guests")),
            ("<disk><encryption format='luks'/>", Some("is encrypted by QEMU, and its copy would not be")),
            ("<disk><transient/>", Some("loses its changes at each start")),
        ] {
            let guest = GuestDefinition::parse(&FILE.replace("<disk device='disk'>", disk)).unwrap();
            assert_eq!((guest.disks[0].is_writable, guest.disks[0].copy_obstacle), (true, why), "{disk}");
        }
    }

    #[test]
    fn only_what_an_administrator_has_changed_is_a_difference() {
        for (old, new, difference) in [
            ("<memory unit='G'>1<", "<vcpu>1</vcpu><memory unit='KiB'>1048576<", None),
            ("machine='q35'", "machine='pc-q35-7.2'", None),
            ("unit='G'", "unit='GB'", Some("it has 954 MiB of memory instead of 1024")),
            ("a&amp;b", "a.snapshot", Some("its disk vda is /srv/a.snapshot")),
            ("<source file='/iso'/>", "", Some("its disk sda is empty")),
            (
                "<tpm>",
                "<disk><source dev='/dev/x'/><target dev='vdb'/></disk><tpm>",
                Some("it has the disk vdb"),
            ),
            ("<tpm>", "<interface type='user'/><tpm>", Some("it has 2 network interfaces instead of 1")),
        ] {
            let running = GuestDefinition::parse(&FILE.replace(old, new)).unwrap();
            assert_eq!(
                running.differences(&GuestDefinition::parse(FILE).unwrap()),
                Vec::from_iter(difference),
                "{new}"
            );
        }
    }
}
