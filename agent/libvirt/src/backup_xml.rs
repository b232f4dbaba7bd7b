//! Reads and writes the libvirt XML that backups need.
//!
//! This module lists the disks to back up, parses the description of a running backup job, and builds the
//! definition of an *isolated clone*: a guest that boots from restored disks while the original, *live* guest
//! keeps running. A clone is used to test a backup, or to let an operator look into it.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use roxmltree::{Document, Node};

use crate::definition::{self, DiskSource, GuestDefinition};
use crate::xml::child_attribute;

/// The children of `<domain>` that a clone copies. Other elements could refer to resources of the live guest.
const MACHINE_ELEMENTS: [&str; 5] = ["memory", "vcpu", "features", "cpu", "clock"];
/// The children of `<os>` that a clone copies.
const FIRMWARE_ELEMENTS: [&str; 7] = ["type", "firmware", "loader", "kernel", "initrd", "cmdline", "boot"];
/// The children of `<disk>` that a clone copies.
const DISK_ELEMENTS: [&str; 6] = ["target", "address", "serial", "wwn", "boot", "readonly"];

/// A disk that a guest writes to, with the file or device that holds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WritableDisk {
    /// The name of the disk in the guest, such as `vda`.
    pub target: String,
    /// The path of the image or device on this host.
    pub file: PathBuf,
    /// The image format, such as `qcow2`.
    pub format: String,
    /// The number that libvirt has assigned to the image while the guest runs.
    pub index: String,
    /// Whether the image has a backing file.
    pub has_backing: bool,
    /// Whether QEMU encrypts the image.
    pub is_encrypted: bool,
}

fn parse(xml: &str) -> Result<Document<'_>, String> {
    Document::parse(xml).map_err(|error| format!("the VM's definition cannot be read: {error}"))
}

/// Returns the children of `node` that have one of these names.
fn children<'a, 'i>(node: Node<'a, 'i>, names: &[&str]) -> Vec<Node<'a, 'i>> {
    node.children().filter(|child| names.contains(&child.tag_name().name())).collect()
}

fn devices<'a, 'i>(document: &'a Document<'i>, names: &[&str]) -> Vec<Node<'a, 'i>> {
    children(document.root_element(), &["devices"])
        .into_iter()
        .flat_map(|devices| children(devices, names))
        .collect()
}

/// Like [`disks_to_save`], but fails if a writable disk is not an image file.
pub fn file_disks_to_save(xml: &str) -> Result<(Vec<WritableDisk>, Vec<String>), String> {
    disks_to_save(xml, |target, source| match source {
        DiskSource::File(file) => Ok(file.into()),
        DiskSource::Device(_) | DiskSource::Volume { .. } | DiskSource::Network(_) | DiskSource::Empty => {
            Err(format!(
                "disk {target} is not a file, and virtnbdbackup would leave it out. Save the VM with `restic`"
            ))
        }
    })
}

/// Returns the writable disks, which have to be backed up, and the target names of the read-only disks.
/// `resolve_path` finds the path of a writable disk from its target name and its source.
pub fn disks_to_save(
    xml: &str,
    resolve_path: impl Fn(&str, &DiskSource) -> Result<PathBuf, String>,
) -> Result<(Vec<WritableDisk>, Vec<String>), String> {
    let guest = GuestDefinition::parse(xml)
        .map_err(|error| format!("the VM's definition cannot be read: {error}"))?;

    let mut writable_disks = Vec::new();
    let mut read_only_targets = Vec::new();
    for disk in guest.disks {
        if disk.is_writable {
            writable_disks.push(WritableDisk {
                file: resolve_path(&disk.target, &disk.source)?,
                target: disk.target,
                format: disk.format,
                index: disk.index,
                has_backing: disk.has_backing,
                is_encrypted: disk.is_encrypted,
            });
        } else {
            read_only_targets.push(disk.target);
        }
    }
    Ok((writable_disks, read_only_targets))
}

/// Returns the file names of the guest's firmware and kernel, which virtnbdbackup copies into its backups.
pub fn boot_files(xml: &str) -> Vec<String> {
    let Ok(document) = parse(xml) else { return Vec::new() };
    let files = children(document.root_element(), &["os"])
        .into_iter()
        .flat_map(|os| children(os, &["loader", "nvram", "kernel", "initrd"]));
    files.filter_map(|file| Some(file.text()?.rsplit('/').next()?.to_owned())).collect()
}

/// Whether the QEMU guest agent runs in the guest.
pub fn has_guest_agent(xml: &str) -> bool {
    let is_agent = |channel: Node<'_, '_>| {
        child_attribute(channel, "target", "name") == Some("org.qemu.guest_agent.0")
            && child_attribute(channel, "target", "state") == Some("connected")
    };
    parse(xml).is_ok_and(|document| devices(&document, &["channel"]).into_iter().any(is_agent))
}

/// Returns the folder that libvirt has created for the sockets of a running guest. `status_xml` is the
/// guest's file in [`crate::STATUS_FOLDER`].
pub fn socket_folder(status_xml: &str) -> Option<PathBuf> {
    child_attribute(parse(status_xml).ok()?.root_element(), "libDir", "path").map(PathBuf::from)
}

/// Returns the NBD socket from the XML of a backup job.
pub fn backup_job_socket(job_xml: &str) -> Option<String> {
    child_attribute(parse(job_xml).ok()?.root_element(), "server", "socket").map(str::to_owned)
}

/// Returns the scratch file of each disk from the XML of a backup job.
pub fn scratch_files(job_xml: &str) -> BTreeMap<String, PathBuf> {
    let Ok(document) = parse(job_xml) else { return BTreeMap::new() };
    let scratch_file_of = |disk: Node<'_, '_>| {
        Some((disk.attribute("name")?.to_owned(), child_attribute(disk, "scratch", "file")?.into()))
    };
    document.descendants().filter_map(scratch_file_of).collect()
}

/// Builds the definition of an isolated clone for an automatic restore test.
///
/// The clone uses the restored `disks`, has no network and no host devices, and logs its serial console to
/// the file `console`. libvirt creates the UEFI variable store at `variables`, unless that file was restored
/// too.
pub fn xml_for_restore_test(
    xml: &str,
    name: &str,
    disks: &[WritableDisk],
    variables: &Path,
    console: &Path,
) -> Result<String, String> {
    let console =
        format!("<serial type='file'><source{}/></serial>", optional_attribute("path", console.to_str()));
    isolated_clone_xml(xml, name, disks, variables, &console)
}

/// Builds the definition of an isolated clone for an operator. This clone also gets a display and a TPM if
/// the original has them. libvirt chooses where to store the clone's UEFI variables and TPM state.
pub fn xml_for_second_guest(xml: &str, name: &str, disks: &[WritableDisk]) -> Result<String, String> {
    let document = parse(xml)?;
    let mut extra_devices = "<serial type='pty'/>".to_owned();
    if !devices(&document, &["graphics"]).is_empty() {
        extra_devices += "<graphics type='vnc' autoport='yes' listen='127.0.0.1'/>";
    }
    for tpm in devices(&document, &["tpm"]) {
        if child_attribute(tpm, "backend", "type") == Some("emulator") {
            let model = optional_attribute("model", tpm.attribute("model"));
            let version = optional_attribute("version", child_attribute(tpm, "backend", "version"));
            let encryption = tpm.descendants().find(|node| node.has_tag_name("encryption"));
            let encryption = encryption.and_then(|node| xml.get(node.range())).unwrap_or_default();
            let _ = write!(
                extra_devices,
                "<tpm{model}><backend type='emulator'{version}>{encryption}</backend></tpm>"
            );
        }
    }
    isolated_clone_xml(xml, name, disks, Path::new(""), &extra_devices)
}

fn isolated_clone_xml(
    xml: &str,
    name: &str,
    disks: &[WritableDisk],
    variables: &Path,
    extra_devices: &str,
) -> Result<String, String> {
    let document = parse(xml)?;
    let root = document.root_element();
    let copy_xml =
        |nodes: Vec<Node<'_, '_>>| nodes.iter().filter_map(|node| xml.get(node.range())).collect::<String>();
    let mut text = format!(
        "<domain{}><name>{}</name>{}",
        optional_attribute("type", root.attribute("type")),
        escape_xml(name),
        copy_xml(children(root, &MACHINE_ELEMENTS))
    );

    for os in children(root, &["os"]) {
        let _ = write!(
            text,
            "<os{}>{}",
            optional_attribute("firmware", os.attribute("firmware")),
            copy_xml(children(os, &FIRMWARE_ELEMENTS))
        );
        for nvram in children(os, &["nvram"]) {
            let file = escape_xml(&variables.to_string_lossy());
            let _ = write!(
                text,
                "<nvram{}>{file}</nvram>",
                optional_attribute("template", nvram.attribute("template"))
            );
        }
        text += "</os>";
    }

    let _ = write!(text, "<devices>{}", copy_xml(devices(&document, &["emulator", "controller", "video"])));
    for disk in devices(&document, &["disk"]) {
        let target = child_attribute(disk, "target", "dev");
        let restored = disks.iter().find(|restored| Some(restored.target.as_str()) == target);
        let file = match restored {
            Some(restored) => restored.file.to_str(),
            // The clone may share a disk with the live guest only if the disk is read-only.
            None if definition::parse_disk(disk).is_writable => None,
            None => child_attribute(disk, "source", "file"),
        };
        let Some(file) = file else { continue };
        let _ = write!(
            text,
            "<disk type='file'{}><driver name='qemu'{}/><source{}/>{}</disk>",
            // A file cannot be passed through as a SCSI device.
            optional_attribute("device", disk.attribute("device").filter(|device| *device != "lun")),
            optional_attribute(
                "type",
                restored.map(|disk| disk.format.as_str()).or(child_attribute(disk, "driver", "type"))
            ),
            optional_attribute("file", Some(file)),
            copy_xml(children(disk, &DISK_ELEMENTS))
        );
    }

    let agent = "<channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>";
    Ok(format!("{text}{extra_devices}{agent}</devices></domain>"))
}

/// Formats an XML attribute with a leading space, or returns an empty string if there is no value.
fn optional_attribute(name: &str, value: Option<&str>) -> String {
    value.map(|value| format!(" {name}='{}'", escape_xml(value))).unwrap_or_default()
}

/// Escapes text for use as the content of an element, or as an attribute value in single quotes.
pub fn escape_xml(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('\'', "&apos;")
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIVE_GUEST_XML: &str = "<domain type='kvm' id='7'><name>vm</name><uuid>3ef2c7a8</uuid><memory unit='KiB'>1024</memory>\
        <os><type>hvm</type><nvram template='/vars'>/live/vars</nvram></os><devices>\
        <disk type='file' device='disk'><driver type='qcow2'/><source file='/live/a&amp;b'/>\
        <backingStore><source file='/live/base'/></backingStore><target dev='vda'/></disk>\
        <disk type='file' device='cdrom'><driver type='raw'/><source file='/iso'/><target dev='sda'/><readonly/></disk>\
        <interface type='bridge'><source bridge='live'/></interface><hostdev mode='live'/><filesystem><source dir='/live'/></filesystem>\
        <tpm model='tpm-crb'><backend type='emulator' version='2.0'><source type='dir' path='/live/tpm'/></backend></tpm>\
        <serial type='file'><source path='/live/log'/></serial></devices></domain>";

    #[test]
    fn clone_uses_no_resource_of_the_live_guest() {
        let restored = WritableDisk {
            target: "vda".to_owned(),
            file: "/scratch/live/a&b".into(),
            format: "qcow2".to_owned(),
            index: String::new(),
            has_backing: false,
            is_encrypted: false,
        };
        let (variables, console) = (Path::new("/scratch/nvram"), Path::new("/scratch/console"));
        let disks = std::slice::from_ref(&restored);
        let operator_clone = xml_for_second_guest(LIVE_GUEST_XML, "second", disks).unwrap();
        assert!(
            operator_clone.contains("<tpm model='tpm-crb'><backend type='emulator' version='2.0'>"),
            "{operator_clone}"
        );
        for text in [
            xml_for_restore_test(LIVE_GUEST_XML, "proof", disks, variables, console).unwrap(),
            operator_clone,
        ] {
            assert_eq!(file_disks_to_save(&text), Ok((disks.to_vec(), vec!["sda".to_owned()])));
            let without_restored_path = text.replace("/scratch/live/a&amp;b", "");
            assert!(
                !without_restored_path.contains("live")
                    && !without_restored_path.contains("3ef2c7a8")
                    && without_restored_path.contains("<memory unit='KiB'>1024"),
                "{text}"
            );
        }
    }

    #[test]
    fn block_device_is_rejected_where_only_files_are_supported() {
        let error = file_disks_to_save(
            &LIVE_GUEST_XML.replace("<source file='/live/a&amp;b'/>", "<source dev='/dev/drbd0'/>"),
        )
        .unwrap_err();
        assert!(error.starts_with("disk vda is not a file"), "{error}");
    }
}
