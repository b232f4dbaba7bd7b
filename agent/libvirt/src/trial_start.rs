//! The definition for a trial start: a guest's machine without all that the guest itself may be using. It never runs an instruction.

use std::path::{Path, PathBuf};

use roxmltree::{Document, Node};

use crate::backup_xml::escape_xml;
use crate::xml::{child, child_attribute};

/// The name of each trial in libvirt. It also begins the names of the trial's files.
pub const DOMAIN_NAME: &str = ".palisade-trial";
/// Each trial has this UUID, so AppArmor keeps one profile for all of them.
pub const UUID: &str = "70616c69-7361-4465-8074-7269616c0001";
const MACHINE: [&str; 13] = [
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
const DEVICES: [&str; 11] = [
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

/// A trial start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrialStartDefinition {
    /// Its definition.
    pub xml: String,
    /// The files and sockets that it makes beside those of the guest.
    pub created_files: Vec<PathBuf>,
    /// The file for its UEFI variables. It is made beforehand, because a real start gets the variables from the saved state.
    pub uefi_variables: Option<PathBuf>,
    /// Whether it listens at an address or a port of its own choice.
    pub has_listener: bool,
}

impl TrialStartDefinition {
    /// `nvram` is libvirt's folder for UEFI variables. `None`: the text is not XML.
    #[must_use]
    pub fn from_guest_xml(xml: &str, nvram: &Path) -> Option<Self> {
        let document = Document::parse(xml).ok()?;
        let (root, mut trial, mut text) = (document.root_element(), Self::default(), String::new());
        let whole = |node: Node<'_, '_>| xml.get(node.range()).unwrap_or_default();
        let is_any = |node: &Node<'_, '_>, names: &[&str]| {
            node.tag_name().namespace().is_none() && names.contains(&node.tag_name().name())
        };
        text.extend(root.children().filter(|node| is_any(node, &MACHINE)).map(whole));
        if let Some(os) = child(root, "os") {
            let firmware = os
                .attribute("firmware")
                .map(|kind| format!(" firmware='{}'", escape_xml(kind)))
                .unwrap_or_default();
            text += &format!("<os{firmware}>");
            text.extend(
                os.children().filter(|node| is_any(node, &["type", "firmware", "loader"])).map(whole),
            );
            let file = nvram.join(format!("{DOMAIN_NAME}_VARS.fd"));
            let is_raw = child_attribute(os, "loader", "format").is_none_or(|format| format == "raw");
            trial.uefi_variables = Some(file.clone())
                .filter(|_| is_raw && child_attribute(os, "loader", "type") == Some("pflash"));
            if trial.uefi_variables.is_some() || !firmware.is_empty() || child(os, "nvram").is_some() {
                trial.created_files.extend([file.with_extension("qcow2"), file]);
            }
            text += "</os>";
        }
        text += "<devices>";
        for device in child(root, "devices").into_iter().flat_map(|all| all.children()) {
            let is_server = child_attribute(device, "source", "mode") == Some("bind");
            let is_harmless = match device.attribute("type") {
                _ if is_any(&device, &DEVICES) => {
                    child(device, "source").is_none() && device.attribute("type") != Some("file")
                }
                _ if !is_any(&device, &CHARACTER_DEVICES) => false,
                Some("file" | "pty" | "null" | "vc" | "spicevmc") => true,
                Some("unix" | "tcp") => is_server,
                Some(_) | None => false,
            };
            if let Some(own) = is_harmless.then(|| trial.with_own_files(device, xml)).flatten() {
                let listens = ["listen", "address"].iter().any(|name| own.contains(&format!("{name}=")));
                trial.has_listener |= (is_any(&device, &["graphics"])
                    && (listens || device.attribute("autoport") == Some("no")))
                    || device.attribute("type") == Some("tcp");
                text += &own;
            }
        }
        let kind = escape_xml(root.attribute("type").unwrap_or("kvm"));
        trial.xml = format!(
            "<domain type='{kind}'><name>{DOMAIN_NAME}</name><uuid>{UUID}</uuid>{text}</devices></domain>"
        );
        Some(trial)
    }

    /// A device with other files in the same folders. `None`: it uses a device of the host, or a folder that libvirt makes for the guest.
    fn with_own_files(&mut self, device: Node<'_, '_>, xml: &str) -> Option<String> {
        let (start, mut text) = (device.range().start, xml.get(device.range())?.to_owned());
        let is_file = |one: &roxmltree::Attribute<'_, '_>| {
            ["path", "file", "socket"].contains(&one.name()) && one.value().starts_with('/')
        };
        let named: Vec<_> = device.descendants().flat_map(|node| node.attributes()).filter(is_file).collect();
        for one in named.into_iter().rev() {
            let path = Path::new(one.value());
            if ["/dev", "/run/libvirt", "/var/lib/libvirt/qemu"].iter().any(|folder| path.starts_with(folder))
            {
                return None;
            }
            let own = path.with_file_name(DOMAIN_NAME);
            text.replace_range(
                one.range().start - start..one.range().end - start,
                &format!("{}='{}'", one.name(), escape_xml(own.to_str()?)),
            );
            // One trial cannot open a file twice. libvirt adds the console of a serial port by itself.
            if self.created_files.contains(&own) {
                return None;
            }
            self.created_files.push(own);
        }
        Some(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trial_has_what_the_host_must_provide_and_nothing_that_the_guest_uses() {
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
