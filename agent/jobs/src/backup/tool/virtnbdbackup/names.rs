//! The names that virtnbdbackup gives to its files.
//!
//! Most names contain the backup's libvirt checkpoint, which the functions here take as a number. A backup
//! without a checkpoint (`None`) is a *copy*, on which no increment can build. A file with any other name was
//! added by hand, and is never deleted.

use palisade_libvirt::backup_xml::WritableDisk;

use super::stream::DiskLayer;
use crate::backup::guest::bitmaps::checkpoint_name;

/// The label that stands in for the checkpoint's name if a backup has none.
const COPY_LABEL: &str = "copy";

fn checkpoint_label(number: Option<u32>) -> String {
    number.map_or_else(|| COPY_LABEL.to_owned(), checkpoint_name)
}

pub(super) fn domain_xml_file(number: Option<u32>) -> String {
    format!("vmconfig.{}.xml", checkpoint_label(number))
}

/// Returns the name of the file with the guest's state, which Palisade adds.
pub(super) fn state_file(number: Option<u32>) -> String {
    format!("state.{}.json", checkpoint_label(number))
}

pub(super) fn parse_domain_xml_number(name: &str) -> Option<u32> {
    parse_checkpoint_number(name.strip_prefix("vmconfig.")?.strip_suffix(".xml")?)
}

/// Returns the name of the file with the output of `qemu-img info`.
pub(super) fn image_info_file(target: &str, number: Option<u32>) -> String {
    format!("{target}.{}.qcow.json", checkpoint_label(number))
}

/// Returns the name under which a firmware or kernel file is saved.
pub(super) fn boot_file(name: &str, number: Option<u32>) -> String {
    number.map_or_else(|| name.to_owned(), |number| format!("{name}.{}", checkpoint_name(number)))
}

pub(super) fn disk_layer(disk: &WritableDisk, number: Option<u32>) -> DiskLayer {
    let is_raw = disk.format == "raw";
    let level = match number {
        None => COPY_LABEL.to_owned(),
        Some(_) if is_raw => COPY_LABEL.to_owned(),
        Some(0) => "full".to_owned(),
        Some(number) => format!("inc.{}", checkpoint_name(number)),
    };
    DiskLayer {
        file_name: format!("{}.{level}.data", disk.target),
        disk_target: disk.target.clone(),
        chain_position: number.unwrap_or(0),
        is_raw,
    }
}

pub(super) fn parse_checkpoint_number(name: &str) -> Option<u32> {
    name.rsplit('.').next()?.parse().ok().filter(|number| checkpoint_name(*number) == name)
}

pub(super) fn is_domain_xml_file(name: &str) -> bool {
    name == domain_xml_file(None) || parse_domain_xml_number(name).is_some()
}

/// Whether virtnbdbackup or Palisade gives this name to a file in a chain of the guest `domain`.
pub(super) fn is_backup_file(name: &str, domain: &str, boot_files: &[String]) -> bool {
    let name = [".partial", ".chksum", ".sha256"]
        .iter()
        .find_map(|suffix| name.strip_suffix(suffix))
        .unwrap_or(name);
    let (prefix, rest) = name.split_once('.').unwrap_or_default();

    let is_state = prefix == "state" && rest.strip_suffix(".json").is_some_and(is_checkpoint_label);
    let is_autostart_flag = prefix == "autostart" && is_checkpoint_label(rest);
    let is_log = prefix == "backup" && rest.strip_suffix(".log").is_some_and(is_log_label);
    let is_checkpoint_list = name.strip_suffix(".cpt").is_some_and(|guest| {
        guest == domain || guest == palisade_client::guest_identity::libvirt_name(domain)
    });
    is_disk_file(prefix, rest)
        || is_domain_xml_file(name)
        || is_state
        || is_autostart_flag
        || is_log
        || is_checkpoint_list
        || boot_files.iter().any(|boot_file| is_copy_of_boot_file(name, boot_file))
}

/// Recognises names such as `vda.full.data` and `vda.copy.qcow.json`, which are split at the first dot.
fn is_disk_file(target: &str, rest: &str) -> bool {
    let is_disk = ["vd", "sd", "hd", "xvd", "ubd", "nvme"].iter().any(|bus| target.starts_with(bus));
    let is_data = rest.strip_suffix(".data").is_some_and(|level| {
        ["full", COPY_LABEL].contains(&level)
            || level.strip_prefix("inc.").and_then(parse_checkpoint_number).is_some()
    });
    let is_image_info = rest.strip_suffix(".qcow.json").is_some_and(is_checkpoint_label);
    is_disk && (is_data || is_image_info)
}

fn is_checkpoint_label(text: &str) -> bool {
    text == COPY_LABEL || parse_checkpoint_number(text).is_some()
}

/// Recognises the middle of a name such as `backup.inc.01012026000000.log`.
fn is_log_label(text: &str) -> bool {
    text.split_once('.').is_some_and(|(level, time)| {
        ["full", "inc", COPY_LABEL].contains(&level) && time.bytes().all(|byte| byte.is_ascii_digit())
    })
}

fn is_copy_of_boot_file(name: &str, boot_file: &str) -> bool {
    name.strip_prefix(boot_file)
        .is_some_and(|rest| rest.is_empty() || rest.strip_prefix('.').is_some_and(is_checkpoint_label))
}
