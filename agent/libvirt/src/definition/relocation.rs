//! Points a guest's definition at new locations for its disks and its UEFI variables.
//!
//! The XML is edited in place, so that everything else in it stays exactly as it was written.

use std::path::Path;

use roxmltree::Node;

use super::{DiskSource, GuestDefinition, XmlEdit, edit_xml, parse_disk};
use crate::backup_xml::escape_xml;
use crate::xml::{child, devices};

impl GuestDefinition {
    /// Returns the XML with a new source and format for the disk named `target`. The XML is unchanged if
    /// `source` is a network source or empty, because those cannot be expressed here.
    pub fn xml_with_disk(&self, target: &str, source: &DiskSource, format: &str) -> String {
        edit_xml(&self.xml, |root| {
            let disk = devices(root, "disk").find(|disk| parse_disk(*disk).target == target);
            disk.and_then(|disk| disk_edits(disk, source, format)).unwrap_or_default()
        })
    }

    /// Returns the XML with the UEFI variables moved to `file`. The XML is unchanged if it specifies no file
    /// for them.
    pub fn xml_with_uefi_variables(&self, file: &Path) -> String {
        let file = file.to_string_lossy();
        edit_xml(&self.xml, |root| {
            let Some(nvram) = child(root, "os").and_then(|os| child(os, "nvram")) else { return Vec::new() };
            match child(nvram, "source") {
                Some(source) => vec![set_attribute(source, "file", &file)],
                None => {
                    nvram.first_child().map(|text| (text.range(), escape_xml(&file))).into_iter().collect()
                }
            }
        })
    }
}

fn disk_edits(disk: Node<'_, '_>, source: &DiskSource, format: &str) -> Option<Vec<XmlEdit>> {
    let (disk_type, attributes) = match source {
        DiskSource::File(path) => ("file", attribute("file", path.to_str()?)),
        DiskSource::Device(path) => ("block", attribute("dev", path.to_str()?)),
        DiskSource::Volume { pool, volume } => {
            ("volume", format!("{} {}", attribute("pool", pool), attribute("volume", volume)))
        }
        DiskSource::Network(_) | DiskSource::Empty => return None,
    };
    let before = parse_disk(disk);
    let source_range = child(disk, "source")?.range();
    let mut edits = Vec::new();
    if before.source != *source {
        edits.push(set_attribute(disk, "type", disk_type));
        edits.push((source_range.clone(), format!("<source {attributes}/>")));
        edits.extend(child(disk, "auth").map(|auth| (auth.range(), String::new())));
        // A file cannot be passed through as a SCSI device.
        if disk_type == "file" && disk.attribute("device") == Some("lun") {
            edits.push(set_attribute(disk, "device", "disk"));
        }
    }
    if before.format != format {
        if let Some(driver) = child(disk, "driver") {
            edits.push(set_attribute(driver, "type", format));
            // libvirt accepts the following two settings only for qcow2.
            edits.extend(child(driver, "metadata_cache").map(|cache| (cache.range(), String::new())));
            edits.extend(driver.attribute_node("discard_no_unref").map(|flag| (flag.range(), String::new())));
        } else {
            let driver = format!("<driver name='qemu' {}/>", attribute("type", format));
            edits.push((source_range.end..source_range.end, driver));
        }
    }
    Some(edits)
}

fn attribute(name: &str, value: &str) -> String {
    format!("{name}='{}'", escape_xml(value))
}

fn set_attribute(element: Node<'_, '_>, name: &str, value: &str) -> XmlEdit {
    if let Some(old) = element.attribute_node(name) {
        return (old.range(), attribute(name, value));
    }
    let after_name = element.range().start + "<".len() + element.tag_name().name().len();
    (after_name..after_name, format!(" {}", attribute(name, value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guest_with(content: &str) -> GuestDefinition {
        GuestDefinition::parse(&format!("<domain>{content}</domain>")).unwrap()
    }

    #[test]
    fn disk_can_be_moved_to_any_local_source_and_format() {
        let sources = [
            DiskSource::File("/new/a&b".into()),
            DiskSource::Device("/dev/vg/a".into()),
            DiskSource::Volume { pool: "pool".to_owned(), volume: "a".to_owned() },
        ];
        for disk in [
            "<disk type='file'><driver type='qcow2'><metadata_cache/></driver><source file='/old'/>",
            "<disk type='block' device='lun'><driver name='qemu'/><source dev='/dev/sdb'/>",
            "<disk><source protocol='nbd'><host name='nas'/></source>",
        ] {
            let before = guest_with(&format!("<devices>{disk}<target dev='vda'/></disk></devices>"));
            assert_eq!(before.xml_with_disk("vdb", &sources[0], "raw"), before.xml);
            assert_eq!(
                before.xml_with_disk("vda", &before.disks[0].source, &before.disks[0].format),
                before.xml
            );
            for (source, disk_type) in sources.iter().zip(["file", "block", "volume"]) {
                for format in ["raw", "qcow2"] {
                    let after = GuestDefinition::parse(&before.xml_with_disk("vda", source, format)).unwrap();
                    assert_eq!((&after.disks[0].source, after.disks[0].format.as_str()), (source, format));
                    assert!(after.xml.contains(&format!("<disk type='{disk_type}'")), "{}", after.xml);
                    assert!(format != "raw" || !after.xml.contains("metadata_cache"), "{}", after.xml);
                }
            }
        }
    }

    #[test]
    fn uefi_variables_are_moved_in_both_nvram_notations() {
        for nvram in
            ["<nvram template='/t'>/old/a&amp;b</nvram>", "<nvram type='file'> <source file='/old'/></nvram>"]
        {
            let xml =
                guest_with(&format!("<os>{nvram}</os>")).xml_with_uefi_variables(Path::new("/new/vars"));
            assert_eq!(GuestDefinition::parse(&xml).unwrap().uefi_variables, Some("/new/vars".into()));
        }
    }
}
