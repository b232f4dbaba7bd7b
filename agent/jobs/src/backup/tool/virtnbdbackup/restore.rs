//! Restores one disk. virtnbdrestore is not used for that: it ends with status 0 after a damaged file, orders the increments by their file
//! times, fills the holes of an image, and writes missing firmware files to their live paths.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use palisade_libvirt::backup_xml::WritableDisk;
use serde_json::Value;

use super::manifest::BackupManifest;
use super::stream::{DiskExtent, LayerReader};
use super::{blocks, names};
use crate::backup::guest::image::ImageWriter;
use crate::job::JobError;
use crate::run::JobRun;

/// Makes the image `target` of a saved `disk`, in the format of `restored`. If a file of the backup is damaged, the image is not usable.
pub(super) fn restore_disk(
    folder: &Path,
    point: &BackupManifest,
    disk: &WritableDisk,
    restored: &WritableDisk,
    target: &Path,
    socket: PathBuf,
    run: &JobRun<'_>,
) -> Result<(), JobError> {
    let layers = point.layers(disk);
    let mut sizes = Vec::new();
    for layer in &layers {
        point.check_size(folder, &layer.file_name)?;
        sizes.push(LayerReader::open(&folder.join(&layer.file_name), layer)?.disk_bytes);
    }
    let bytes =
        point.images.get(&disk.target).map(|image| image.bytes).or(sizes.last().copied()).unwrap_or(0);
    let options = if restored.format == disk.format { options(folder, point, restored) } else { Vec::new() };
    let mut image = ImageWriter::create(target, restored, bytes, &options, socket, run)?;
    for (place, layer) in layers.iter().enumerate() {
        // Release 0.3.0 has continued a chain after a disk was resized.
        let end = sizes.iter().skip(place).copied().fold(bytes, u64::min);
        let sum = LayerReader::open(&folder.join(&layer.file_name), layer)?.read(&mut |piece| {
            write(&mut image, &piece, end, place == 0)?;
            run.pause(Duration::ZERO)
        })?;
        point.check_checksum(folder, &layer.file_name, &sum)?;
    }
    image.finish(run)
}

/// Writes a piece as far as it lies before `end`. An image that `is_new` has zeros already.
fn write(image: &mut ImageWriter, piece: &DiskExtent<'_>, end: u64, is_new: bool) -> Result<(), String> {
    let mut put = |offset: u64, length: u64, data: Option<&[u8]>| match (
        length.min(end.saturating_sub(offset)),
        data,
    ) {
        (0, _) => Ok(()),
        (length, Some(data)) => image.write(offset, data.split_at(length as usize).0),
        (_, None) if is_new => Ok(()),
        (length, None) => image.write_zeros(offset, length),
    };
    match *piece {
        DiskExtent::Zeros(offset, length) => put(offset, length, None),
        DiskExtent::Data(offset, data)
            if blocks::split_at_blocks(offset, data).all(|(.., is_zero)| !is_zero) =>
        {
            put(offset, data.len() as u64, Some(data))
        }
        DiskExtent::Data(offset, data) => {
            blocks::split_at_blocks(offset, data).try_for_each(|(offset, part, is_zero)| {
                put(offset, part.len() as u64, (!is_zero).then_some(part))
            })
        }
    }
}

/// The settings of the saved qcow2 image, as far as they are known. The new image has neither a backing file nor a separate data file.
fn options(folder: &Path, point: &BackupManifest, disk: &WritableDisk) -> Vec<String> {
    let name = names::image_info_file(&disk.target, names::parse_domain_xml_number(&point.domain_xml_file));
    let info: Value =
        serde_json::from_slice(&fs::read(folder.join(name)).unwrap_or_default()).unwrap_or_default();
    let setting = |name: &str| info.pointer("/format-specific/data").and_then(|settings| settings.get(name));
    let is_cluster = |bytes: &u64| bytes.is_power_of_two() && (512..=2 << 20).contains(bytes);
    let cluster = info.get("cluster-size").and_then(Value::as_u64).filter(is_cluster);
    // Version 2 cannot note zeros.
    let is_old = setting("compat").is_some_and(|version| version == "0.10") && !disk.has_backing;
    let is_on = |name| setting(name) == Some(&Value::Bool(true));
    let switches = [
        (is_old, "compat=0.10"),
        (is_on("lazy-refcounts"), "lazy_refcounts=on"),
        (is_on("extended-l2"), "extended_l2=on"),
    ];
    let switches = switches.into_iter().filter(|(is_on, _)| *is_on).map(|(_, option)| option.to_owned());
    cluster.map(|bytes| format!("cluster_size={bytes}")).into_iter().chain(switches).collect()
}
