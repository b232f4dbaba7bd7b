//! Extracts from a guest's definition what a host must provide besides the disks: files, networks, devices
//! and secrets.

use roxmltree::Node;

use super::{HostRequirement, LibvirtSecret, parse_number};
use crate::xml::{child, child_attribute, child_text, children, devices};

pub(super) fn host_requirements(root: Node<'_, '_>) -> Vec<HostRequirement> {
    let mut requirements = required_files(root);
    requirements.extend(devices(root, "interface").filter_map(interface_requirement));
    requirements.extend(devices(root, "hostdev").filter_map(host_device));
    let device_nodes = children(root, "devices").flat_map(|devices| devices.descendants());
    requirements.extend(device_nodes.filter_map(referenced_secret).map(HostRequirement::Secret));
    requirements
}

fn required_files(root: Node<'_, '_>) -> Vec<HostRequirement> {
    let emulator = child(root, "devices").and_then(|devices| child_text(devices, "emulator"));
    let mut files = vec![("emulator", emulator)];
    if let Some(os) = child(root, "os") {
        files.push(("firmware", child_text(os, "loader")));
        files.push(("kernel", child_text(os, "kernel")));
        files.push(("initial RAM disk", child_text(os, "initrd")));
    }
    for filesystem in devices(root, "filesystem") {
        files.push(("shared directory", child_attribute(filesystem, "source", "dir")));
    }

    let to_requirement = |(description, path): (&'static str, Option<&str>)| {
        let absolute_path = path.filter(|path| path.starts_with('/'))?;
        Some(HostRequirement::File(description, absolute_path.into()))
    };
    files.into_iter().filter_map(to_requirement).collect()
}

fn interface_requirement(interface: Node<'_, '_>) -> Option<HostRequirement> {
    let source_attribute = |name| child_attribute(interface, "source", name).map(str::to_owned);
    match interface.attribute("type")? {
        "network" => source_attribute("network").map(HostRequirement::Network),
        "bridge" => source_attribute("bridge").map(HostRequirement::Interface),
        "direct" => source_attribute("dev").map(HostRequirement::Interface),
        "hostdev" => child(interface, "source").and_then(pci_device),
        _ => None,
    }
}

fn referenced_secret(node: Node<'_, '_>) -> Option<LibvirtSecret> {
    match node.tag_name().name() {
        "secret" => LibvirtSecret::parse(node),
        "encryption" => node.attribute("secret").map(|uuid| LibvirtSecret::Uuid(uuid.to_owned())),
        _ => None,
    }
}

/// Parses a `<hostdev>` element. An optional device is not a requirement.
fn host_device(node: Node<'_, '_>) -> Option<HostRequirement> {
    let source =
        child(node, "source").filter(|source| source.attribute("startupPolicy") != Some("optional"))?;
    match node.attribute("type")? {
        "pci" => pci_device(source),
        "usb" => usb_device(source),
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

fn usb_device(source: Node<'_, '_>) -> Option<HostRequirement> {
    let number_in = |element, attribute| child_attribute(source, element, attribute).and_then(parse_number);
    if let Some((vendor, product)) = number_in("vendor", "id").zip(number_in("product", "id")) {
        return Some(HostRequirement::PassthroughUsb(vendor, product));
    }
    let bus = number_in("address", "bus")?;
    let device = number_in("address", "device")?;
    Some(HostRequirement::PassthroughDevice(
        format!("USB device {device} of bus {bus}"),
        format!("/dev/bus/usb/{bus:03}/{device:03}").into(),
    ))
}

fn pci_device(source: Node<'_, '_>) -> Option<HostRequirement> {
    let [domain, bus, slot, function] = ["domain", "bus", "slot", "function"]
        .map(|name| child_attribute(source, "address", name).and_then(parse_number));
    let address =
        format!("{:04x}:{:02x}:{:02x}.{:x}", domain.unwrap_or(0), bus?, slot?, function.unwrap_or(0));
    Some(HostRequirement::PassthroughDevice(
        format!("PCI device {address}"),
        format!("/sys/bus/pci/devices/{address}").into(),
    ))
}
