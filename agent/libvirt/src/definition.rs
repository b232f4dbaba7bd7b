//! Parses and edits a guest's *definition*, which is libvirt's domain XML.
//!
//! [`GuestDefinition`] extracts what Palisade needs to know about a guest: its disks, its firmware state, and
//! what it requires of a host. The `xml_*` methods return edited copies of the original text, so that
//! settings unknown to Palisade are preserved. This module does no I/O.

mod network_disk;
mod relocation;
mod requirements;

use std::ops::Range;
use std::path::PathBuf;

pub use network_disk::{LibvirtSecret, NetworkDisk};
use roxmltree::{Document, Node};

use crate::backup_xml::escape_xml;
use crate::xml::{child, child_attribute, child_text, children, devices};

/// The size limit for a definition, which bounds the memory that bad input can take (SAFE-12). A real
/// definition has a few tens of KiB.
pub const MAX_XML_LEN: usize = 1 << 20;

/// A byte range of an XML text, and the text that replaces it.
type XmlEdit = (Range<usize>, String);

/// A parsed guest definition, together with its XML.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GuestDefinition {
    /// The complete XML.
    pub xml: String,
    /// The guest's name, or an empty string if the definition has none.
    pub name: String,
    /// The guest's UUID in libvirt's canonical form: lower case, with hyphens.
    pub uuid: Option<String>,
    /// The size of the guest's memory, or zero if the definition does not state it.
    pub memory_bytes: u64,
    /// Whether the guest's memory is backed by huge pages.
    pub has_huge_pages: bool,
    vcpu_count: u64,
    /// All disks and drives, including read-only ones.
    pub disks: Vec<GuestDisk>,
    interface_count: usize,
    /// The file that stores the UEFI variables, if the definition specifies one.
    pub uefi_variables: Option<PathBuf>,
    /// Whether the guest boots with UEFI.
    pub has_uefi: bool,
    /// The subfolder in which libvirt stores the guest's emulated TPM, relative to `swtpm/UUID`.
    pub tpm_folder: Option<&'static str>,
    /// Whether the boot order includes a writable disk, as opposed to only CDs or the network.
    boots_from_disk: bool,
    /// What the guest requires of a host, apart from its disks.
    pub requirements: Vec<HostRequirement>,
}

/// A disk or a drive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuestDisk {
    /// The name of the disk in the guest, such as `vda`.
    pub target: String,
    /// Where the disk's data is stored.
    pub source: DiskSource,
    /// How QEMU reaches a [`DiskSource::Network`].
    pub network_disk: Option<NetworkDisk>,
    /// The image format, such as `qcow2`.
    pub format: String,
    /// The number that libvirt has assigned to the image. Empty unless the guest is running.
    pub index: String,
    /// Whether the image has a backing file.
    pub has_backing: bool,
    /// The backing files that the definition lists, nearest first. The list is complete for a running guest.
    pub backing_files: Vec<PathBuf>,
    /// The secret with the passphrase of an image that is encrypted with LUKS.
    pub passphrase: Option<LibvirtSecret>,
    /// Whether QEMU encrypts the image. Backups contain the decrypted data.
    pub is_encrypted: bool,
    /// False for a CD-ROM, and for a disk that is read-only.
    pub is_writable: bool,
    /// Whether libvirt starts the guest even if this disk is missing.
    pub is_optional: bool,
    /// Whether this is a CD or floppy drive, which may be empty.
    pub is_removable: bool,
    /// The destination file of a running block job. The guest may switch to this file at any time.
    pub mirror_file: Option<PathBuf>,
    /// The format of the block job's destination, present only until the job first becomes ready. Before
    /// that, the guest cannot switch to the destination.
    pub incomplete_mirror_format: Option<String>,
    /// The destination file or device of a running block job, and whether the copy is complete.
    pub copy_destination: Option<(PathBuf, bool)>,
    /// Why the disk cannot be replaced by a block-level copy, worded to follow the disk's name.
    pub copy_obstacle: Option<&'static str>,
}

/// Where a disk is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskSource {
    /// An image file.
    File(PathBuf),
    /// A block device.
    Device(PathBuf),
    /// A volume in a storage pool of libvirt.
    Volume {
        /// The name of the pool.
        pool: String,
        /// The name of the volume within the pool.
        volume: String,
    },
    /// A network disk, given as `protocol:name`.
    Network(String),
    /// A drive without a medium.
    Empty,
}

/// Something that the host must have, besides the disks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostRequirement {
    /// A file or directory, given as a description (such as "firmware") and a path.
    File(&'static str, PathBuf),
    /// A bridge, or the host interface that a macvtap device uses.
    Interface(String),
    /// A libvirt virtual network.
    Network(String),
    /// A libvirt secret, which must also have a value.
    Secret(LibvirtSecret),
    /// A passed-through host device, given as a description and a path in `/sys` or `/dev`.
    PassthroughDevice(String, PathBuf),
    /// A passed-through USB device, given as its vendor id and product id.
    PassthroughUsb(u64, u64),
}

/// Parses a decimal number, or a hexadecimal one with the prefix `0x`.
fn parse_number(text: &str) -> Option<u64> {
    match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16).ok(),
        None => text.parse().ok(),
    }
}

impl GuestDefinition {
    /// Parses a definition. A leading byte order mark, which some editors add, is ignored.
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
        // A TPM with a `<source>` is stored at a path of the administrator's choice, outside libvirt's
        // folder.
        let tpm = emulated_tpms(root).find(|backend| child(*backend, "source").is_none());

        Ok(Self {
            xml: xml.to_owned(),
            name: child_text(root, "name").unwrap_or_default().to_owned(),
            uuid: child_text(root, "uuid").and_then(canonical_uuid),
            memory_bytes: child(root, "memory").and_then(parse_memory_bytes).unwrap_or(0),
            has_huge_pages: child(root, "memoryBacking")
                .is_some_and(|backing| child(backing, "hugepages").is_some()),
            vcpu_count: child_text(root, "vcpu").and_then(parse_number).unwrap_or(1),
            disks: devices(root, "disk").map(parse_disk).collect(),
            interface_count: devices(root, "interface").count(),
            uefi_variables: variables.map(PathBuf::from),
            has_uefi: has_flash || variables.is_some(),
            tpm_folder: tpm
                .map(|backend| if backend.attribute("version") == Some("1.2") { "tpm1.2" } else { "tpm2" }),
            boots_from_disk: boots_from_disk(root),
            requirements: requirements::host_requirements(root),
        })
    }

    /// Extracts the definition of a running guest from libvirt's status file.
    pub fn from_status_xml(status_xml: &str) -> Option<Self> {
        let start = status_xml.find("<domain ")?;
        let end = status_xml.rfind("</domstatus>")?;
        Self::parse(status_xml.get(start..end)?).ok()
    }

    /// Whether both definitions have the same writable disks.
    pub fn has_same_disks(&self, other: &Self) -> bool {
        self.includes_disks_of(other) && other.includes_disks_of(self)
    }

    /// Whether this definition has every writable disk of `other`.
    #[must_use]
    pub fn includes_disks_of(&self, other: &Self) -> bool {
        other.disks.iter().filter(|disk| disk.is_writable).all(|disk| {
            self.disks.iter().any(|candidate| {
                candidate.is_writable && candidate.target == disk.target && candidate.source == disk.source
            })
        })
    }

    /// Whether `disk` is a drive with a read-only CD or floppy disk that the guest does not need in order to
    /// boot.
    #[must_use]
    pub fn is_spare_medium(&self, disk: &GuestDisk) -> bool {
        self.boots_from_disk && disk.is_removable && !disk.is_writable && disk.source != DiskSource::Empty
    }

    /// Returns the number of host devices that are passed through to the guest.
    pub fn passthrough_device_count(&self) -> usize {
        self.requirements
            .iter()
            .filter(|requirement| {
                matches!(
                    requirement,
                    HostRequirement::PassthroughDevice(..) | HostRequirement::PassthroughUsb(..)
                )
            })
            .count()
    }

    /// Describes how this guest differs from the definition in an administrator's `file`. libvirt adds many
    /// defaults to a definition, so only the settings that administrators commonly change are compared.
    pub fn differences(&self, file: &Self) -> Vec<String> {
        let mut differences = Vec::new();
        for GuestDisk { target, source, .. } in &self.disks {
            match file.disk_source(target) {
                None => differences.push(format!("it has the disk {target}")),
                Some(expected) if expected != source => {
                    differences.push(format!("its disk {target} is {source}"))
                }
                Some(_) => {}
            }
        }
        for disk in &file.disks {
            if !disk.is_optional && self.disk_source(&disk.target).is_none() {
                differences.push(format!("it is missing the disk {}", disk.target));
            }
        }

        let memory_mib = |definition: &Self| definition.memory_bytes.div_ceil(1 << 20);
        let counts = [
            (memory_mib(self), memory_mib(file), "MiB of memory"),
            (self.vcpu_count, file.vcpu_count, "processors"),
            (self.interface_count as u64, file.interface_count as u64, "network interfaces"),
            (self.passthrough_device_count() as u64, file.passthrough_device_count() as u64, "host devices"),
        ];
        for (actual, expected, unit) in counts {
            // A file may omit the memory size and let libvirt derive it from the NUMA cells. In such a file,
            // a count of zero is treated as unspecified.
            let is_unspecified = expected == 0 && file.memory_bytes == 0;
            if actual != expected && !is_unspecified {
                differences.push(format!("it has {actual} {unit} instead of {expected}"));
            }
        }
        differences
    }

    fn disk_source(&self, target: &str) -> Option<&DiskSource> {
        self.disks.iter().find(|disk| disk.target == target).map(|disk| &disk.source)
    }

    /// Returns the XML for a transient guest whose TPM has to survive a shutdown. libvirt keeps the TPM of
    /// such a guest only with `persistent_state`, and finds it again by the guest's UUID. So `uuid` is
    /// inserted if the definition has none.
    pub fn xml_with_persistent_tpm(&self, uuid: Option<&str>) -> String {
        edit_xml(&self.xml, |root| {
            let mut edits = Vec::new();
            for backend in emulated_tpms(root).filter(|backend| !backend.has_attribute("persistent_state")) {
                let after_tag_name = backend.range().start + "<backend".len();
                edits.push((after_tag_name..after_tag_name, " persistent_state='yes'".to_owned()));
            }
            if self.uuid.is_none()
                && let Some(uuid) = uuid
                && let Some(name) = child(root, "name")
            {
                edits.push((name.range().end..name.range().end, format!("<uuid>{uuid}</uuid>")));
            }
            edits
        })
    }

    /// Returns the XML with some disks replaced by image files. `images` pairs target names with their files.
    pub fn xml_with_images(&self, images: &[(String, PathBuf)]) -> String {
        edit_xml(&self.xml, |root| {
            let edits_for_disk = |disk: Node<'_, '_>| {
                let (_, image) = images
                    .iter()
                    .find(|(target, _)| child_attribute(disk, "target", "dev") == Some(target))?;
                let source = format!("<source file='{}'/>", escape_xml(image.to_str()?));
                Some([
                    (disk.attribute_node("type")?.range(), "type='file'".to_owned()),
                    (child(disk, "source")?.range(), source),
                ])
            };
            devices(root, "disk").filter_map(edits_for_disk).flatten().collect()
        })
    }

    /// Returns the XML with an error policy that pauses the guest when I/O fails on one of these disks,
    /// instead of reporting the error to the guest.
    pub fn xml_pausing_at_errors(&self, targets: &[&str]) -> String {
        edit_xml(&self.xml, |root| {
            let mut edits = Vec::new();
            for disk in devices(root, "disk") {
                let is_selected =
                    child_attribute(disk, "target", "dev").is_some_and(|target| targets.contains(&target));
                if !is_selected {
                    continue;
                }
                let Some(driver) = child(disk, "driver") else { continue };
                let old_policies = ["error_policy", "rerror_policy"].map(|name| driver.attribute_node(name));
                edits
                    .extend(old_policies.into_iter().flatten().map(|policy| (policy.range(), String::new())));
                // Without `rerror_policy`, this policy applies to reads too.
                let after_tag_name = driver.range().start + "<driver".len();
                edits.push((after_tag_name..after_tag_name, " error_policy='stop'".to_owned()));
            }
            edits
        })
    }

    /// Returns the XML with the guest renamed to `name`.
    pub fn xml_with_name(&self, name: &str) -> String {
        edit_xml(&self.xml, |root| match child(root, "name") {
            Some(old_name) => vec![(old_name.range(), format!("<name>{}</name>", escape_xml(name)))],
            None => Vec::new(),
        })
    }

    /// Returns the XML with the media removed from these drives.
    pub fn xml_with_empty_drives<'a>(&self, targets: impl Iterator<Item = &'a str>) -> String {
        // libvirt interprets an empty file name as an empty drive.
        self.xml_with_images(&targets.map(|target| (target.to_owned(), PathBuf::new())).collect::<Vec<_>>())
    }

    /// Returns the XML without backing chains and block jobs, because restored images are self-contained.
    pub fn xml_without_backing_files(&self) -> String {
        edit_xml(&self.xml, |root| {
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

/// Applies the edits that `find_edits` computes from the root element. Malformed XML is returned unchanged.
fn edit_xml(xml: &str, find_edits: impl Fn(Node<'_, '_>) -> Vec<XmlEdit>) -> String {
    let mut edits =
        Document::parse(xml).map(|document| find_edits(document.root_element())).unwrap_or_default();
    // Editing from the end keeps the earlier ranges valid.
    edits.sort_by_key(|(range, _)| std::cmp::Reverse(range.start));

    let mut xml = xml.to_owned();
    for (range, replacement) in edits {
        xml.replace_range(range, &replacement);
    }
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
    if digits.len() != 32 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    let groups = [0..8, 8..12, 12..16, 16..20, 20..32].map(|range| digits.get(range).unwrap_or_default());
    Some(groups.join("-"))
}

/// Converts a `<memory>` element to bytes. As in libvirt's `virScaleInteger`, the first letter of the unit
/// selects the power. Two-letter units such as `GB` are decimal, while `G` and `GiB` are binary.
fn parse_memory_bytes(memory: Node<'_, '_>) -> Option<u64> {
    const UNIT_PREFIXES: &str = "bkmgtpe";
    let unit = memory.attribute("unit").unwrap_or("k").to_ascii_lowercase();
    let power = u32::try_from(UNIT_PREFIXES.find(unit.get(..1)?)?).ok()?;
    let base: u64 = if unit.len() == 2 { 1000 } else { 1024 };
    parse_number(memory.text()?.trim())?.checked_mul(base.checked_pow(power)?)
}

pub(crate) fn parse_disk(disk: Node<'_, '_>) -> GuestDisk {
    let is_encrypted = disk.descendants().any(|node| node.has_tag_name("encryption"));
    let backing_stores =
        std::iter::successors(child(disk, "backingStore"), |store| child(*store, "backingStore"));
    let mirror = child(disk, "mirror");
    GuestDisk {
        target: child_attribute(disk, "target", "dev").unwrap_or_default().to_owned(),
        source: parse_disk_source(disk),
        network_disk: NetworkDisk::parse(disk),
        format: child_attribute(disk, "driver", "type").unwrap_or("raw").to_owned(),
        index: child_attribute(disk, "source", "index").unwrap_or_default().to_owned(),
        has_backing: children(disk, "backingStore").any(|store| store.has_children()),
        backing_files: backing_stores.filter_map(source_path).collect(),
        passphrase: passphrase(disk),
        is_encrypted,
        is_writable: child(disk, "readonly").is_none() && disk.attribute("device") != Some("cdrom"),
        is_optional: child_attribute(disk, "source", "startupPolicy") == Some("optional"),
        is_removable: matches!(disk.attribute("device"), Some("cdrom" | "floppy")),
        mirror_file: mirror.and_then(|mirror| child_attribute(mirror, "source", "file")).map(PathBuf::from),
        incomplete_mirror_format: mirror
            .filter(|mirror| !mirror.has_attribute("ready"))
            .and_then(|mirror| child_attribute(mirror, "format", "type"))
            .map(str::to_owned),
        copy_destination: mirror
            .and_then(|mirror| Some((source_path(mirror)?, mirror.attribute("ready") == Some("yes")))),
        copy_obstacle: copy_obstacle(disk, is_encrypted),
    }
}

fn parse_disk_source(disk: Node<'_, '_>) -> DiskSource {
    let attribute = |name| child_attribute(disk, "source", name);
    if let Some((pool, volume)) = attribute("pool").zip(attribute("volume")) {
        DiskSource::Volume { pool: pool.to_owned(), volume: volume.to_owned() }
    } else if let Some(file) = attribute("file").filter(|file| !file.is_empty()) {
        DiskSource::File(file.into())
    } else if let Some(device) = attribute("dev") {
        DiskSource::Device(device.into())
    } else if let Some(protocol) = attribute("protocol") {
        DiskSource::Network(format!("{protocol}:{}", attribute("name").unwrap_or_default()))
    } else {
        DiskSource::Empty
    }
}

/// Returns the file or device in the `<source>` child of `element`.
fn source_path(element: Node<'_, '_>) -> Option<PathBuf> {
    child_attribute(element, "source", "file")
        .or_else(|| child_attribute(element, "source", "dev"))
        .map(PathBuf::from)
}

fn copy_obstacle(disk: Node<'_, '_>, is_encrypted: bool) -> Option<&'static str> {
    if child(disk, "shareable").is_some() {
        Some("is shared with other VMs")
    } else if disk.attribute("device") == Some("lun") {
        Some("is a SCSI passthrough device")
    } else if is_encrypted {
        Some("is encrypted by QEMU, and its copy would not be")
    } else if child(disk, "transient").is_some() {
        Some("loses its changes at each start")
    } else {
        None
    }
}

/// Returns the LUKS secret of a disk. libvirt accepts `<encryption>` both in `<disk>` and in its `<source>`.
fn passphrase(disk: Node<'_, '_>) -> Option<LibvirtSecret> {
    let encryption = child(disk, "encryption").or_else(|| child(child(disk, "source")?, "encryption"))?;
    if encryption.attribute("format") != Some("luks") {
        return None;
    }
    LibvirtSecret::parse(child(encryption, "secret")?)
}

/// Whether the boot order includes a writable disk. libvirt takes the boot order either from `<boot>`
/// elements in the devices, or from a list in `<os>`. If neither exists, the guest boots from its first disk.
fn boots_from_disk(root: Node<'_, '_>) -> bool {
    let disks: Vec<_> = devices(root, "disk").filter(|disk| parse_disk(*disk).is_writable).collect();
    let mut all_devices = children(root, "devices").flat_map(|devices| devices.children());
    if all_devices.any(|device| child(device, "boot").is_some()) {
        return disks.iter().any(|disk| child(*disk, "boot").is_some());
    }
    let order: Vec<_> = children(root, "os").flat_map(|os| children(os, "boot")).collect();
    !disks.is_empty() && (order.is_empty() || order.iter().any(|boot| boot.attribute("dev") == Some("hd")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HANDWRITTEN_XML: &str = "\u{feff}<domain type='kvm'>\r\n<name> vm </name><memory unit='G'>1</memory>\
        <os firmware='efi'><type machine='q35'>hvm</type></os><cpu><model>Skylake</model></cpu><devices>\
        <disk device='disk'><driver type='qcow2'/><source file='/srv/a&amp;b'/><target dev='vda'/></disk>\
        <disk device='cdrom'><source file='/iso'/><target dev='sda'/></disk>\
        <interface type='bridge'><source bridge='br0'/></interface>\
        <hostdev type='pci'><source><address bus='0x3b' slot='0' function='0x1'/></source></hostdev>\
        <hostdev type='usb'><source startupPolicy='optional'><vendor id='0x1'/><product id='0x2'/></source></hostdev>\
        <tpm><backend type='emulator'/></tpm></devices></domain>";

    #[test]
    fn handwritten_definition_is_parsed_and_gets_a_persistent_tpm() {
        let guest = GuestDefinition::parse(HANDWRITTEN_XML).unwrap();
        assert_eq!(
            (guest.name.as_str(), guest.memory_bytes, guest.has_uefi, guest.tpm_folder),
            ("vm", 1 << 30, true, Some("tpm2"))
        );
        let requirements = [
            HostRequirement::Interface("br0".to_owned()),
            HostRequirement::PassthroughDevice(
                "PCI device 0000:3b:00.1".to_owned(),
                "/sys/bus/pci/devices/0000:3b:00.1".into(),
            ),
        ];
        assert_eq!(guest.requirements, requirements);
        let persistent =
            GuestDefinition::parse(&guest.xml_with_persistent_tpm(Some("3EF2C7A86B0B4A869A390F1C2B7D5E10")))
                .unwrap();
        assert_eq!(persistent.uuid.as_deref(), Some("3ef2c7a8-6b0b-4a86-9a39-0f1c2b7d5e10"));
        assert!(persistent.xml.contains("<backend persistent_state='yes' type='emulator'/>"));
        assert_eq!(persistent.xml_with_persistent_tpm(Some("other")), persistent.xml);
    }

    #[test]
    fn a_disk_gets_exactly_one_policy_that_pauses_the_guest() {
        for old_policy in ["", " error_policy='report'", " rerror_policy='ignore' error_policy='stop'"] {
            let guest =
                GuestDefinition::parse(&HANDWRITTEN_XML.replace("<driver", &format!("<driver{old_policy}")))
                    .unwrap();
            assert_eq!(guest.xml_pausing_at_errors(&["vdb"]), guest.xml);
            let pausing = GuestDefinition::parse(&guest.xml_pausing_at_errors(&["vda"])).unwrap();
            assert!(pausing.xml.contains("<driver error_policy='stop' "), "{}", pausing.xml);
            assert_eq!((pausing.xml.matches("error_policy").count(), pausing.disks), (1, guest.disks));
        }
    }

    #[test]
    fn cd_is_not_needed_if_the_guest_boots_from_a_disk() {
        for (old, new, is_spare) in [
            ("</os>", "</os>", true),
            ("</os>", "<boot dev='cdrom'/><boot dev='hd'/></os>", true),
            ("</os>", "<boot dev='cdrom'/></os>", false),
            ("<target dev='vda'/>", "<target dev='vda'/><boot order='2'/>", true),
            ("<target dev='sda'/>", "<target dev='sda'/><boot order='1'/>", false),
            ("<target dev='vda'/>", "<target dev='vda'/><readonly/>", false),
        ] {
            let guest = GuestDefinition::parse(&HANDWRITTEN_XML.replace(old, new)).unwrap();
            let spare: Vec<bool> = guest.disks.iter().map(|disk| guest.is_spare_medium(disk)).collect();
            assert_eq!(spare, [false, is_spare], "{new}");
        }
    }

    #[test]
    fn special_disks_have_a_copy_obstacle() {
        for (disk, obstacle) in [
            ("<disk device='disk'>", None),
            ("<disk device='lun'>", Some("is a SCSI passthrough device")),
            ("<disk><shareable/>", Some("is shared with other VMs")),
            ("<disk><encryption format='luks'/>", Some("is encrypted by QEMU, and its copy would not be")),
            ("<disk><transient/>", Some("loses its changes at each start")),
        ] {
            let guest =
                GuestDefinition::parse(&HANDWRITTEN_XML.replace("<disk device='disk'>", disk)).unwrap();
            assert_eq!(
                (guest.disks[0].is_writable, guest.disks[0].copy_obstacle),
                (true, obstacle),
                "{disk}"
            );
        }
    }

    #[test]
    fn differences_ignore_defaults_that_libvirt_adds() {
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
            let running = GuestDefinition::parse(&HANDWRITTEN_XML.replace(old, new)).unwrap();
            assert_eq!(
                running.differences(&GuestDefinition::parse(HANDWRITTEN_XML).unwrap()),
                Vec::from_iter(difference),
                "{new}"
            );
        }
    }
}
