//! The names that virtnbdbackup gives its files. A file with another name was put there by hand, and is never deleted.

use palisade_libvirt::backup_xml::WritableDisk;

use super::stream::DiskLayer;
use crate::backup::guest::bitmaps::checkpoint_name;

/// Stands in names for the checkpoint, if a backup has none.
const COPY: &str = "copy";

/// `number`: of the backup's checkpoint, if it has one.
fn backup(number: Option<u32>) -> String {
    number.map_or_else(|| COPY.to_owned(), checkpoint_name)
}

pub(super) fn domain_xml_file(number: Option<u32>) -> String {
    format!("vmconfig.{}.xml", backup(number))
}

/// The file with the guest's state, which Palisade adds.
pub(super) fn state_file(number: Option<u32>) -> String {
    format!("state.{}.json", backup(number))
}

pub(super) fn parse_domain_xml_number(name: &str) -> Option<u32> {
    parse_checkpoint_number(name.strip_prefix("vmconfig.")?.strip_suffix(".xml")?)
}

/// The file with the answer of `qemu-img info`.
pub(super) fn image_info_file(target: &str, number: Option<u32>) -> String {
    format!("{target}.{}.qcow.json", backup(number))
}

/// The copy of a firmware or kernel file.
pub(super) fn boot_file(name: &str, number: Option<u32>) -> String {
    number.map_or_else(|| name.to_owned(), |number| format!("{name}.{}", checkpoint_name(number)))
}

pub(super) fn disk_layer(disk: &WritableDisk, number: Option<u32>) -> DiskLayer {
    let is_raw = disk.format == "raw";
    let level = match number.filter(|_| !is_raw) {
        None => COPY.to_owned(),
        Some(0) => "full".to_owned(),
        Some(number) => format!("inc.{}", checkpoint_name(number)),
    };
    let name = format!("{}.{level}.data", disk.target);
    DiskLayer {
        file_name: name,
        disk_target: disk.target.clone(),
        chain_position: number.unwrap_or(0),
        is_raw,
    }
}

/// The number in the name of a checkpoint.
pub(super) fn parse_checkpoint_number(name: &str) -> Option<u32> {
    name.rsplit('.').next()?.parse().ok().filter(|number| checkpoint_name(*number) == name)
}

pub(super) fn is_domain_xml_file(name: &str) -> bool {
    name == domain_xml_file(None) || parse_domain_xml_number(name).is_some()
}

/// Whether the tool, or a copy into a second repository, has made this file in a chain of this guest.
pub(super) fn is_backup_file(name: &str, domain: &str, boot_files: &[String]) -> bool {
    let name =
        [".partial", ".chksum", ".sha256"].iter().find_map(|end| name.strip_suffix(end)).unwrap_or(name);
    let is_backup = |text: &str| text == COPY || parse_checkpoint_number(text).is_some();
    let is_level = |text: &str| {
        ["full", COPY].contains(&text)
            || text.strip_prefix("inc.").and_then(parse_checkpoint_number).is_some()
    };
    let is_log = |text: &str| {
        text.split_once('.').is_some_and(|(level, time)| {
            ["full", "inc", COPY].contains(&level) && time.bytes().all(|byte| byte.is_ascii_digit())
        })
    };
    let is_boot_file = |file: &String| {
        name.strip_prefix(file)
            .is_some_and(|rest| rest.is_empty() || rest.strip_prefix('.').is_some_and(is_backup))
    };
    let (first, rest) = name.split_once('.').unwrap_or_default();
    let is_disk = ["vd", "sd", "hd", "xvd", "ubd", "nvme"].iter().any(|bus| first.starts_with(bus));
    is_disk
        && (rest.strip_suffix(".data").is_some_and(is_level)
            || rest.strip_suffix(".qcow.json").is_some_and(is_backup))
        || is_domain_xml_file(name)
        || first == "state" && rest.strip_suffix(".json").is_some_and(is_backup)
        || first == "autostart" && is_backup(rest)
        || first == "backup" && rest.strip_suffix(".log").is_some_and(is_log)
        || name.strip_suffix(".cpt").is_some_and(|guest| {
            guest == domain || guest == palisade_client::guest_identity::libvirt_name(domain)
        })
        || boot_files.iter().any(is_boot_file)
}
