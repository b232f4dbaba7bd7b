//! What libvirt's XML says about a guest and its backup job, and the XML of the guest that a proof starts.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use roxmltree::{Document, Node};

use crate::backup::tool::below;

/// The parts of a description that a proof takes over. Everything else could reach what the live guest uses.
const MACHINE: [&str; 5] = ["memory", "vcpu", "features", "cpu", "clock"];
const FIRMWARE: [&str; 7] = ["type", "firmware", "loader", "kernel", "initrd", "cmdline", "boot"];
const OF_DISK: [&str; 6] = ["target", "address", "serial", "wwn", "boot", "readonly"];

/// A disk that a guest writes to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Disk {
    /// Such as `vda`.
    pub(crate) target: String,
    pub(crate) file: PathBuf,
    /// Such as `qcow2`.
    pub(crate) format: String,
    /// libvirt numbers each image that it opens for a running guest.
    pub(crate) index: String,
    /// The image has a backing file.
    pub(crate) has_backing: bool,
}

fn parse(xml: &str) -> Result<Document<'_>, String> {
    Document::parse(xml)
        .map_err(|error| format!("the description of the virtual machine cannot be read: {error}"))
}

fn children<'a, 'i>(node: Node<'a, 'i>, names: &[&str]) -> Vec<Node<'a, 'i>> {
    node.children().filter(|child| names.contains(&child.tag_name().name())).collect()
}

fn attribute<'a>(node: Node<'a, '_>, child: &str, name: &str) -> Option<&'a str> {
    children(node, &[child]).first()?.attribute(name)
}

fn devices<'a, 'i>(document: &'a Document<'i>, names: &[&str]) -> Vec<Node<'a, 'i>> {
    children(document.root_element(), &["devices"]).into_iter().flat_map(|all| children(all, names)).collect()
}

fn is_written(disk: Node<'_, '_>) -> bool {
    children(disk, &["readonly"]).is_empty() && disk.attribute("device") != Some("cdrom")
}

/// The disks to save, and the targets of those that the guest only reads. A backup that would lack a disk is an error.
pub(crate) fn disks(xml: &str) -> Result<(Vec<Disk>, Vec<String>), String> {
    let document = parse(xml)?;
    let (mut written, mut read) = (Vec::new(), Vec::new());
    for disk in devices(&document, &["disk"]) {
        let target = attribute(disk, "target", "dev").unwrap_or_default().to_owned();
        match attribute(disk, "source", "file") {
            _ if !is_written(disk) => read.push(target),
            Some(file) => written.push(Disk {
                target,
                file: file.into(),
                format: attribute(disk, "driver", "type").unwrap_or("raw").to_owned(),
                index: attribute(disk, "source", "index").unwrap_or_default().to_owned(),
                has_backing: children(disk, &["backingStore"]).iter().any(Node::has_children),
            }),
            None => {
                return Err(format!(
                    "disk {target} is not a file, and virtnbdbackup would leave it out. Use an image file on a file system, or save the guest with `command`"
                ));
            }
        }
    }
    Ok((written, read))
}

/// The names of the firmware and kernel files, of which virtnbdbackup stores copies.
pub(crate) fn boot_files(xml: &str) -> Vec<String> {
    let Ok(document) = parse(xml) else { return Vec::new() };
    let files = children(document.root_element(), &["os"])
        .into_iter()
        .flat_map(|os| children(os, &["loader", "nvram", "kernel", "initrd"]));
    files.filter_map(|file| Some(file.text()?.rsplit('/').next()?.to_owned())).collect()
}

/// Whether the QEMU guest agent runs in the guest.
pub(super) fn has_agent(xml: &str) -> bool {
    let is_agent = |channel: Node<'_, '_>| {
        attribute(channel, "target", "name") == Some("org.qemu.guest_agent.0")
            && attribute(channel, "target", "state") == Some("connected")
    };
    parse(xml).is_ok_and(|document| devices(&document, &["channel"]).into_iter().any(is_agent))
}

/// The socket in the description of a backup job.
pub(super) fn socket(job: &str) -> Option<String> {
    attribute(parse(job).ok()?.root_element(), "server", "socket").map(str::to_owned)
}

/// The scratch file of each disk in the description of a backup job.
pub(super) fn scratch_files(job: &str) -> BTreeMap<String, PathBuf> {
    let Ok(document) = parse(job) else { return BTreeMap::new() };
    let file = |disk: Node<'_, '_>| {
        Some((disk.attribute("name")?.to_owned(), attribute(disk, "scratch", "file")?.into()))
    };
    document.descendants().filter_map(file).collect()
}

/// The description of a guest like this one, with the disks that were restored below `scratch`. It has no network and no device of the host. Its
/// serial console is written to `console`. libvirt creates the file with its UEFI `variables`, unless that was restored too.
pub(super) fn for_proof(
    xml: &str,
    name: &str,
    (scratch, variables): (&Path, &Path),
    console: &Path,
) -> Result<String, String> {
    let document = parse(xml)?;
    let root = document.root_element();
    let copied =
        |nodes: Vec<Node<'_, '_>>| nodes.iter().filter_map(|node| xml.get(node.range())).collect::<String>();
    let with = |name: &str, value: Option<&str>| {
        value.map(|value| format!(" {name}='{}'", escaped(value))).unwrap_or_default()
    };
    let mut text = format!(
        "<domain{}><name>{}</name>{}",
        with("type", root.attribute("type")),
        escaped(name),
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
            let file = escaped(&variables.to_string_lossy());
            let _ = write!(text, "<nvram{}>{file}</nvram>", with("template", live.attribute("template")));
        }
        text += "</os>";
    }
    let _ = write!(text, "<devices>{}", copied(devices(&document, &["emulator", "controller", "video"])));
    for disk in devices(&document, &["disk"]) {
        let Some(file) = attribute(disk, "source", "file").map(Path::new) else { continue };
        let file = if is_written(disk) { below(scratch, file) } else { file.to_owned() };
        let _ = write!(
            text,
            "<disk type='file'{}><driver name='qemu'{}/><source{}/>{}</disk>",
            with("device", disk.attribute("device")),
            with("type", attribute(disk, "driver", "type")),
            with("file", file.to_str()),
            copied(children(disk, &OF_DISK))
        );
    }
    let _ = write!(
        text,
        "<serial type='file'><source{}/></serial>\
         <channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel></devices></domain>",
        with("path", console.to_str())
    );
    Ok(text)
}

fn escaped(text: &str) -> String {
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
        <serial type='file'><source path='/live/log'/></serial></devices></domain>";

    #[test]
    fn the_guest_of_a_proof_reaches_nothing_of_the_live_one() {
        let text = for_proof(
            GUEST,
            "proof",
            (Path::new("/scratch"), Path::new("/scratch/nvram")),
            Path::new("/scratch/console"),
        )
        .unwrap();
        let restored = Disk {
            target: "vda".to_owned(),
            file: "/scratch/live/a&b".into(),
            format: "qcow2".to_owned(),
            index: String::new(),
            has_backing: false,
        };
        assert_eq!(disks(&text), Ok((vec![restored], vec!["sda".to_owned()])));
        let rest = text.replace("/scratch/live/a&amp;b", "");
        assert!(
            !rest.contains("live") && !rest.contains("3ef2c7a8") && rest.contains("<memory unit='KiB'>1024"),
            "{text}"
        );
    }

    #[test]
    fn a_disk_that_would_be_left_out_is_an_error() {
        let why = disks(&GUEST.replace("<source file='/live/a&amp;b'/>", "<source dev='/dev/drbd0'/>"))
            .unwrap_err();
        assert!(why.starts_with("disk vda is not a file"), "{why}");
    }
}
