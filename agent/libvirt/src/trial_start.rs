//! Builds the definition for a *trial start*, which tests whether this host could start a guest.
//!
//! The trial is a paused copy of the guest's virtual hardware that never executes an instruction. The real
//! guest may be running at the same time, so the trial leaves out its disks, network interfaces and host
//! devices, and uses other names for its files.

use std::path::{Path, PathBuf};

use roxmltree::{Document, Node};

use crate::backup_xml::escape_xml;
use crate::xml::{child, child_attribute};

/// The name of every trial in libvirt, and the prefix of the names of the trial's files.
pub const DOMAIN_NAME: &str = ".palisade-trial";
/// All trials share this UUID, so that AppArmor keeps a single profile for them.
pub const UUID: &str = "70616c69-7361-4465-8074-7269616c0001";
/// The children of `<domain>` that the trial copies unchanged.
const MACHINE_ELEMENTS: [&str; 13] = [
    "memory",
    "vcpu",
    "vcpus",
    "iothreads",
    "iothreadids",
    "cputune",
    "numatune",
    "resource",
    "features",
    "cpu",
    "clock",
    "pm",
    "perf",
];
/// The devices that QEMU can emulate without a resource of the real guest.
const EMULATED_DEVICES: [&str; 11] = [
    "emulator",
    "controller",
    "video",
    "input",
    "sound",
    "audio",
    "memballoon",
    "watchdog",
    "panic",
    "iommu",
    "graphics",
];
const CHARACTER_DEVICES: [&str; 4] = ["serial", "console", "parallel", "channel"];
/// Paths below these folders are host devices, or are created by libvirt for one particular guest.
const RESERVED_FOLDERS: [&str; 3] = ["/dev", "/run/libvirt", "/var/lib/libvirt/qemu"];

/// The definition of a trial start, and the host resources that the trial uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrialStartDefinition {
    /// The domain XML of the trial.
    pub xml: String,
    /// The files and sockets that the trial creates next to those of the guest.
    pub created_files: Vec<PathBuf>,
    /// The trial's UEFI variable store. The caller creates this file before the trial, because a real start
    /// also finds the file in place, restored from the guest's saved state.
    pub uefi_variables: Option<PathBuf>,
    /// Whether the trial listens on an address or a port that the definition specifies.
    pub has_listener: bool,
}

impl TrialStartDefinition {
    /// Derives the trial from a guest's definition. `nvram_folder` is libvirt's folder for UEFI variables.
    /// Returns `None` if `xml` is malformed.
    #[must_use]
    pub fn from_guest_xml(xml: &str, nvram_folder: &Path) -> Option<Self> {
        let document = Document::parse(xml).ok()?;
        let root = document.root_element();
        let mut trial = Self::default();

        let mut body = copy_children(xml, root, &MACHINE_ELEMENTS);
        if let Some(os) = child(root, "os") {
            body += &trial.adapt_os(os, xml, nvram_folder);
        }

        body += "<devices>";
        for device in child(root, "devices").into_iter().flat_map(|devices| devices.children()) {
            if is_safe_to_copy(device)
                && let Some(device_xml) = trial.redirect_device_files(device, xml)
            {
                trial.has_listener |= has_fixed_listener(device, &device_xml);
                body += &device_xml;
            }
        }

        let domain_type = escape_xml(root.attribute("type").unwrap_or("kvm"));
        trial.xml = format!(
            "<domain type='{domain_type}'><name>{DOMAIN_NAME}</name><uuid>{UUID}</uuid>{body}</devices></domain>"
        );
        Some(trial)
    }

    /// Returns the trial's `<os>` element, and records the UEFI variable files that the trial may create.
    fn adapt_os(&mut self, os: Node<'_, '_>, xml: &str, nvram_folder: &Path) -> String {
        let firmware = match os.attribute("firmware") {
            Some(kind) => format!(" firmware='{}'", escape_xml(kind)),
            None => String::new(),
        };

        let variables_file = nvram_folder.join(format!("{DOMAIN_NAME}_VARS.fd"));
        let is_raw = child_attribute(os, "loader", "format").is_none_or(|format| format == "raw");
        if is_raw && child_attribute(os, "loader", "type") == Some("pflash") {
            self.uefi_variables = Some(variables_file.clone());
        }
        if self.uefi_variables.is_some() || !firmware.is_empty() || child(os, "nvram").is_some() {
            self.created_files.extend([variables_file.with_extension("qcow2"), variables_file]);
        }

        format!("<os{firmware}>") + &copy_children(xml, os, &["type", "firmware", "loader"]) + "</os>"
    }

    /// Returns the XML of `device`, with each of its files replaced by a trial file in the same folder.
    /// Returns `None` if the trial has to leave the device out.
    fn redirect_device_files(&mut self, device: Node<'_, '_>, xml: &str) -> Option<String> {
        let device_start = device.range().start;
        let mut device_xml = xml.get(device.range())?.to_owned();
        let is_path = |attribute: &roxmltree::Attribute<'_, '_>| {
            ["path", "file", "socket"].contains(&attribute.name()) && attribute.value().starts_with('/')
        };
        let path_attributes: Vec<_> =
            device.descendants().flat_map(|node| node.attributes()).filter(is_path).collect();

        // Replacing from the end keeps the positions of the earlier attributes valid.
        for attribute in path_attributes.into_iter().rev() {
            let path = Path::new(attribute.value());
            if RESERVED_FOLDERS.iter().any(|folder| path.starts_with(folder)) {
                return None;
            }
            let trial_file = path.with_file_name(DOMAIN_NAME);
            device_xml.replace_range(
                attribute.range().start - device_start..attribute.range().end - device_start,
                &format!("{}='{}'", attribute.name(), escape_xml(trial_file.to_str()?)),
            );
            // The trial cannot open a file twice. A duplicate is usually the console of a serial port, which
            // libvirt adds back by itself.
            if self.created_files.contains(&trial_file) {
                return None;
            }
            self.created_files.push(trial_file);
        }
        Some(device_xml)
    }
}

/// Whether `node` has one of these names. Extensions in other namespaces, such as `qemu:`, never match.
fn is_one_of(node: Node<'_, '_>, names: &[&str]) -> bool {
    node.tag_name().namespace().is_none() && names.contains(&node.tag_name().name())
}

fn copy_children(xml: &str, parent: Node<'_, '_>, names: &[&str]) -> String {
    parent
        .children()
        .filter(|node| is_one_of(*node, names))
        .filter_map(|node| xml.get(node.range()))
        .collect()
}

/// Whether the trial can have this device without connecting to something that the real guest uses.
fn is_safe_to_copy(device: Node<'_, '_>) -> bool {
    if is_one_of(device, &EMULATED_DEVICES) {
        return child(device, "source").is_none() && device.attribute("type") != Some("file");
    }
    if !is_one_of(device, &CHARACTER_DEVICES) {
        return false;
    }
    match device.attribute("type") {
        Some("file" | "pty" | "null" | "vc" | "spicevmc") => true,
        Some("unix" | "tcp") => child_attribute(device, "source", "mode") == Some("bind"),
        Some(_) | None => false,
    }
}

/// Whether the device listens on an address or a port that its definition specifies.
fn has_fixed_listener(device: Node<'_, '_>, device_xml: &str) -> bool {
    let has_address = ["listen", "address"].iter().any(|name| device_xml.contains(&format!("{name}=")));
    let has_fixed_port = device.attribute("autoport") == Some("no");
    let is_display = is_one_of(device, &["graphics"]);
    (is_display && (has_address || has_fixed_port)) || device.attribute("type") == Some("tcp")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trial_keeps_the_hardware_but_no_resource_of_the_live_guest() {
        // Everything that the trial must leave out contains the word "live".
        let guest = "<domain type='kvm' xmlns:qemu='q'><name>live</name><uuid>live</uuid><memory>1024</memory><cpu><model>Skylake</model></cpu>\
            <os><type>hvm</type><loader type='pflash'>/CODE.fd</loader><nvram>/live.fd</nvram></os><seclabel><label>live</label></seclabel><devices>\
            <emulator>/opt/qemu</emulator><disk><source file='/live'/></disk><interface type='bridge'><source bridge='live'/></interface>\
            <hostdev mode='live'/><tpm model='live'/><input type='evdev'><source dev='/live'/></input>\
            <serial type='file'><source path='/var/log/a&amp;b/live'/></serial><console type='file'><source path='/var/log/a&amp;b/live'/></console>\
            <serial type='dev'><source path='/dev/live'/></serial><serial type='tcp'><source mode='connect' host='live'/></serial>\
            <graphics type='vnc' port='5910' autoport='no'/></devices><qemu:commandline><qemu:arg value='live'/></qemu:commandline></domain>";
        let trial = TrialStartDefinition::from_guest_xml(guest, Path::new("/nvram")).unwrap();
        assert!(
            !trial.xml.contains("live") && Document::parse(&trial.xml).is_ok() && trial.has_listener,
            "{}",
            trial.xml
        );
        for needed in
            ["Skylake", "/CODE.fd", "/opt/qemu", "port='5910'", "path='/var/log/a&amp;b/.palisade-trial'"]
        {
            assert!(trial.xml.contains(needed), "{needed}: {}", trial.xml);
        }
        assert!(
            trial.created_files.contains(&"/var/log/a&b/.palisade-trial".into())
                && trial.uefi_variables.is_some()
        );
    }
}
