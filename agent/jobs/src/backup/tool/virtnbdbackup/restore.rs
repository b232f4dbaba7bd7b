//! Restores one disk by applying the files of its chain in order.
//!
//! virtnbdrestore is not used, because it exits with status 0 after a damaged file, orders the increments by
//! their file times, fills the holes of an image, and writes missing firmware files to their live paths.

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

/// Restores the saved `disk` to `image_path`, in the format of `restored`. After an error, the image is not
/// usable.
pub(super) fn restore_disk(
    folder: &Path,
    manifest: &BackupManifest,
    disk: &WritableDisk,
    restored: &WritableDisk,
    image_path: &Path,
    socket: PathBuf,
    run: &JobRun<'_>,
) -> Result<(), JobError> {
    let layers = manifest.layers(disk);
    let mut disk_sizes = Vec::new();
    for layer in &layers {
        manifest.check_size(folder, &layer.file_name)?;
        disk_sizes.push(LayerReader::open(&folder.join(&layer.file_name), layer)?.disk_bytes);
    }

    let bytes = manifest
        .images
        .get(&disk.target)
        .map(|image| image.bytes)
        .or(disk_sizes.last().copied())
        .unwrap_or(0);
    let options =
        if restored.format == disk.format { qcow2_options(folder, manifest, restored) } else { Vec::new() };
    let mut image = ImageWriter::create(image_path, restored, bytes, &options, socket, run)?;

    for (index, layer) in layers.iter().enumerate() {
        // Release 0.3.0 continued a chain after the disk was resized. If the disk shrank later, this layer's
        // data beyond the smaller size must not be restored.
        let end = disk_sizes.iter().skip(index).copied().fold(bytes, u64::min);
        let mut writer = LayerWriter { image: &mut image, end, is_first_layer: index == 0 };
        let checksum = LayerReader::open(&folder.join(&layer.file_name), layer)?.read(&mut |extent| {
            writer.write_extent(&extent)?;
            run.pause(Duration::ZERO)
        })?;
        manifest.check_checksum(folder, &layer.file_name, &checksum)?;
    }
    image.finish(run)
}

/// Writes the extents of one file of the chain to the image.
struct LayerWriter<'a> {
    image: &'a mut ImageWriter,
    /// Everything from this offset on is dropped.
    end: u64,
    /// A new image reads as zeros, so the first layer need not write any.
    is_first_layer: bool,
}

impl LayerWriter<'_> {
    fn write_extent(&mut self, extent: &DiskExtent<'_>) -> Result<(), String> {
        let (offset, data) = match *extent {
            DiskExtent::Zeros { offset, length } => return self.write_zeros(offset, length),
            DiskExtent::Data { offset, data } => (offset, data),
        };
        if !blocks::split_at_blocks(offset, data).any(|part| part.is_zero()) {
            return self.write_data(offset, data);
        }

        // Blocks of zeros are written separately, to keep the image sparse.
        for part in blocks::split_at_blocks(offset, data) {
            if part.is_zero() {
                self.write_zeros(part.offset, part.data.len() as u64)?;
            } else {
                self.write_data(part.offset, part.data)?;
            }
        }
        Ok(())
    }

    fn write_data(&mut self, offset: u64, data: &[u8]) -> Result<(), String> {
        let length = self.length_before_end(offset, data.len() as u64);
        if length == 0 {
            return Ok(());
        }
        self.image.write(offset, data.split_at(length as usize).0)
    }

    fn write_zeros(&mut self, offset: u64, length: u64) -> Result<(), String> {
        let length = self.length_before_end(offset, length);
        if length == 0 || self.is_first_layer {
            return Ok(());
        }
        self.image.write_zeros(offset, length)
    }

    fn length_before_end(&self, offset: u64, length: u64) -> u64 {
        length.min(self.end.saturating_sub(offset))
    }
}

/// Returns the `qemu-img create` options that reproduce the saved qcow2 image, as far as its settings are
/// known. The saved image's backing file and separate data file are not reproduced.
fn qcow2_options(folder: &Path, manifest: &BackupManifest, disk: &WritableDisk) -> Vec<String> {
    let name =
        names::image_info_file(&disk.target, names::parse_domain_xml_number(&manifest.domain_xml_file));
    let info: Value =
        serde_json::from_slice(&fs::read(folder.join(name)).unwrap_or_default()).unwrap_or_default();
    let setting = |name: &str| info.pointer("/format-specific/data").and_then(|settings| settings.get(name));
    let is_enabled = |name| setting(name) == Some(&Value::Bool(true));

    let mut options = Vec::new();
    if let Some(bytes) = info.get("cluster-size").and_then(Value::as_u64)
        && bytes.is_power_of_two()
        && (512..=2 << 20).contains(&bytes)
    {
        options.push(format!("cluster_size={bytes}"));
    }
    // qcow2 version 2 has no zero clusters, which an image needs to hide the data of a backing file.
    if setting("compat").is_some_and(|version| version == "0.10") && !disk.has_backing {
        options.push("compat=0.10".to_owned());
    }
    if is_enabled("lazy-refcounts") {
        options.push("lazy_refcounts=on".to_owned());
    }
    if is_enabled("extended-l2") {
        options.push("extended_l2=on".to_owned());
    }
    options
}
