//! The XML that backups need: the disks to save, the backup job, and a restored guest that runs beside the live one.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use roxmltree::{Document, Node};

use crate::definition::{self, DiskSource, GuestDefinition, GuestDisk};
use crate::xml::child_attribute;

/// The parts of a description that such a guest takes over. Everything else could reach what the live guest uses.
const MACHINE: [&str; 5] = ["memory", "vcpu", "features", "cpu", "clock"];
const FIRMWARE: [&str; 7] = ["type", "firmware", "loader", "kernel", "initrd", "cmdline", "boot"];
const OF_DISK: [&str; 6] = ["target", "address", "serial", "wwn", "boot", "readonly"];

/// A disk that a guest writes to, with the file or device that holds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WritableDisk {
    /// As in [`GuestDisk`].
    pub target: String,
    /// Its path on this host.
    pub file: PathBuf,
    /// As in [`GuestDisk`].
    pub format: String,
    /// As in [`GuestDisk`].
    pub index: String,
    /// As in [`GuestDisk`].
    pub has_backing: bool,
    /// As in [`GuestDisk`].
    pub is_encrypted: bool,
}

fn parse(xml: &str) -> Result<Document<'_>, String> {
    Document::parse(xml)
        .map_err(|error| format!("the description of the virtual machine cannot be read: {error}"))
}

/// The children with any of these names.
fn children<'a, 'i>(node: Node<'a, 'i>, names: &[&str]) -> Vec<Node<'a, 'i>> {
    node.children().filter(|child| names.contains(&child.tag_name().name())).collect()
}

fn devices<'a, 'i>(document: &'a Document<'i>, names: &[&str]) -> Vec<Node<'a, 'i>> {
    children(document.root_element(), &["devices"]).into_iter().flat_map(|all| children(all, names)).collect()
}

/// The disks to save, and the targets of those that the guest only reads. A disk that is not a file is an error.
pub fn file_disks_to_save(xml: &str) -> Result<(Vec<WritableDisk>, Vec<String>), String> {
    disks_to_save(xml, |target, source| match source {
        DiskSource::File(file) => Ok(file.into()),
        DiskSource::Device(_) | DiskSource::Volume { .. } | DiskSource::Network(_) | DiskSource::Empty => {
            Err(format!(
                "disk {target} is not a file, and virtnbdbackup would leave it out. Save the guest with `restic`"
            ))
        }
    })
}

/// The disks to save, of any kind, and the targets of those that the guest only reads. `path` gets the target and the source of each.
pub fn disks_to_save(
    xml: &str,
    path: impl Fn(&str, &DiskSource) -> Result<PathBuf, String>,
) -> Result<(Vec<WritableDisk>, Vec<String>), String> {
    let guest = GuestDefinition::parse(xml)
        .map_err(|why| format!("the description of the virtual machine cannot be read: {why}"))?;
    let (mut written, mut read) = (Vec::new(), Vec::new());
    for GuestDisk {
        target, source, format, index, has_backing, is_encrypted, is_writable: is_written, ..
    } in guest.disks
    {
        if is_written {
            written.push(WritableDisk {
                file: path(&target, &source)?,
                target,
                format,
                index,
                has_backing,
                is_encrypted,
            });
        } else {
            read.push(target);
        }
    }
    Ok((written, read))
}

/// The names of the firmware and kernel files, of which virtnbdbackup stores copies.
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

/// The folder that libvirt has made for the sockets of a running guest, by the guest's file in [`crate::STATUS_FOLDER`].
pub fn socket_folder(status: &str) -> Option<PathBuf> {
    child_attribute(parse(status).ok()?.root_element(), "libDir", "path").map(PathBuf::from)
}

/// The socket in the description of a backup job.
pub fn backup_job_socket(job: &str) -> Option<String> {
    child_attribute(parse(job).ok()?.root_element(), "server", "socket").map(str::to_owned)
}

/// The scratch file of each disk in the description of a backup job.
pub fn scratch_files(job: &str) -> BTreeMap<String, PathBuf> {
    let Ok(document) = parse(job) else { return BTreeMap::new() };
    let file = |disk: Node<'_, '_>| {
        Some((disk.attribute("name")?.to_owned(), child_attribute(disk, "scratch", "file")?.into()))
    };
    document.descendants().filter_map(file).collect()
}

/// The description of a guest like this one, with the restored `disks`. It has no network and no device of the host. Its serial console is
/// written to `console`. libvirt creates the file with its UEFI `variables`, unless that was restored too.
pub fn xml_for_restore_test(
    xml: &str,
    name: &str,
    disks: &[WritableDisk],
    variables: &Path,
    console: &Path,
) -> Result<String, String> {
    let console = format!("<serial type='file'><source{}/></serial>", with("path", console.to_str()));
    apart(xml, name, disks, variables, &console)
}

/// The description of a restored guest for an operator, who also gets the screen. libvirt chooses the places of the variables and the TPM.
pub fn xml_for_second_guest(xml: &str, name: &str, disks: &[WritableDisk]) -> Result<String, String> {
    let (document, mut more) = (parse(xml)?, "<serial type='pty'/>".to_owned());
    if !devices(&document, &["graphics"]).is_empty() {
        more += "<graphics type='vnc' autoport='yes' listen='127.0.0.1'/>";
    }
    for tpm in devices(&document, &["tpm"]) {
        if child_attribute(tpm, "backend", "type") == Some("emulator") {
            let model = with("model", tpm.attribute("model"));
            let version = with("version", child_attribute(tpm, "backend", "version"));
            let secret = tpm.descendants().find(|node| node.has_tag_name("encryption"));
            let secret = secret.and_then(|secret| xml.get(secret.range())).unwrap_or_default();
            let _ = write!(more, "<tpm{model}><backend type='emulator'{version}>{secret}</backend></tpm>");
        }
    }
    apart(xml, name, disks, Path::new(""), &more)
}

fn apart(
    xml: &str,
    name: &str,
    disks: &[WritableDisk],
    variables: &Path,
    more_devices: &str,
) -> Result<String, String> {
    let document = parse(xml)?;
    let root = document.root_element();
    let copied =
        |nodes: Vec<Node<'_, '_>>| nodes.iter().filter_map(|node| xml.get(node.range())).collect::<String>();
    let mut text = format!(
        "<domain{}><name>{}</name>{}",
        with("type", root.attribute("type")),
        escape_xml(name),
        copied(children(root, &MACHINE))
    );
    for os in children(root, &["os"]) {
        let _ = write!(
            text,
            "<os{}>{}",
            with("firmware", os.attribute("firmware")),
            copied(children(os, &FIRMWARE))
        );
        for live in children(os, &["nvram"]) {
            let file = escape_xml(&variables.to_string_lossy());
            let _ = write!(text, "<nvram{}>{file}</nvram>", with("template", live.attribute("template")));
        }
        text += "</os>";
    }
    let _ = write!(text, "<devices>{}", copied(devices(&document, &["emulator", "controller", "video"])));
    for disk in devices(&document, &["disk"]) {
        let restored =
            disks.iter().find(|one| Some(one.target.as_str()) == child_attribute(disk, "target", "dev"));
        let only_read =
            child_attribute(disk, "source", "file").filter(|_| !definition::parse_disk(disk).is_writable);
        let Some(file) = restored.map_or(only_read, |disk| disk.file.to_str()) else { continue };
        let _ = write!(
            text,
            "<disk type='file'{}><driver name='qemu'{}/><source{}/>{}</disk>",
            // A file cannot be passed through as a SCSI device.
            with("device", disk.attribute("device").filter(|device| *device != "lun")),
            with(
                "type",
                restored.map(|disk| disk.format.as_str()).or(child_attribute(disk, "driver", "type"))
            ),
            with("file", Some(file)),
            copied(children(disk, &OF_DISK))
        );
    }
    let agent = "<channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>";
    Ok(format!("{text}{more_devices}{agent}</devices></domain>"))
}

/// An attribute, if it has a value.
fn with(name: &str, value: Option<&str>) -> String {
    value.map(|value| format!(" {name}='{}'", escape_xml(value))).unwrap_or_default()
}

/// A text for the content of an element, or for an attribute in single quotes.
pub fn escape_xml(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('\'', "&apos;")
}

#[cfg(test)]
mod tests {
    use super::*;

    const GUEST: &str = "<domain type='kvm' id='7'><name>vm</name><uuid>3ef2c7a8</uuid><memory unit='KiB'>1024</memory>\
        <os><type>hvm</type><nvram template='/vars'>/live/vars</nvram></os><devices>\
        <disk type='file' device='disk'><driver type='qcow2'/><source file='/live/a&amp;b'/>\
        <backingStore><source file='/live/base'/></backingStore><target dev='vda'/></disk>\
        <disk type='file' device='cdrom'><driver type='raw'/><source file='/iso'/><target dev='sda'/><readonly/></disk>\
        <interface type='bridge'><source bridge='live'/></interface><hostdev mode='live'/><filesystem><source dir='/live'/></filesystem>\
        <tpm model='tpm-crb'><backend type='emulator' version='2.0'><source type='dir' path='/live/tpm'/></backend></tpm>\
        <serial type='file'><source path='/live/log'/></serial></devices></domain>";

    #[test]
    fn a_restored_guest_reaches_nothing_of_the_live_one() {
        let restored = WritableDisk {
            target: "vda".to_owned(),
            file: "/scratch/live/a&b".into(),
            format: "qcow2".to_owned(),
            index: String::new(),
            has_backing: false,
            is_encrypted: false,
        };
        let (variables, console) = (Path::new("/scratch/nvram"), Path::new("/scratch/console"));
        let only = std::slice::from_ref(&restored);
        let second = xml_for_second_guest(GUEST, "second", only).unwrap();
        assert!(second.contains("<tpm model='tpm-crb'><backend type='emulator' version='2.0'>"), "{second}");
        for text in [xml_for_restore_test(GUEST, "proof", only, variables, console).unwrap(), second] {
            assert_eq!(file_disks_to_save(&text), Ok((only.to_vec(), vec!["sda".to_owned()])));
            let rest = text.replace("/scratch/live/a&amp;b", "");
            assert!(
                !rest.contains("live")
                    && !rest.contains("3ef2c7a8")
                    && rest.contains("<memory unit='KiB'>1024"),
                "{text}"
            );
        }
    }

    #[test]
    fn a_disk_that_would_be_left_out_is_an_error() {
        let why = file_disks_to_save(
            &GUEST.replace("<source file='/live/a&amp;b'/>", "<source dev='/dev/drbd0'/>"),
        )
        .unwrap_err();
        assert!(why.starts_with("disk vda is not a file"), "{why}");
    }
}
