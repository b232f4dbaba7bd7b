//! Finds file systems that have become read-only, and ext file systems that have recorded errors.

use palisade_os::{file, host};

use super::disk_space::{containing_mount, data_mounts};
use super::disk_use::{Disk, DiskUse};
use super::{HostCheckContext, HostCheckResult, PartGroup, PartHealth, PartReading, read_attribute};

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    let mounts = host::mounts()?;
    let mut parts = Vec::new();
    let disk_use = DiskUse::new(host);
    for mount in data_mounts(&mounts, &host.request.writable_folders) {
        let mount_point = mount.mount_point.display().to_string();
        let part = PartReading::ok(PartGroup::Storage, &mount_point, "")
            .with_id(&format!("read-only:{mount_point}"));
        let holds_data = host
            .request
            .writable_folders
            .iter()
            .filter_map(|path| containing_mount(&mounts, path))
            .any(|holder| holder.device == mount.device);
        // If an administrator made the file system read-only, the mount is read-only too. After an error,
        // the kernel leaves the mount's flag unchanged.
        if mount.is_fs_read_only && (holds_data || !mount.is_read_only) {
            let how = if mount.is_read_only { "is mounted" } else { "has become" };
            let message = format!(
                "the file system {} {how} read-only. Writes to it fail: see `journalctl -k`",
                part.name
            );
            parts.push(
                disk_use.mark_if_unused(
                    part.with_finding(PartHealth::Fault, "", &message),
                    Disk::FileSystem(mount),
                ),
            );
        } else if mount.fs_type.starts_with("ext") {
            // In some kernels, among them those of Debian 12 and 13, the error count is the only sign that
            // ext4 has stopped accepting writes.
            let device =
                file::link_target(&host.sysfs.join("dev/block").join(&mount.device))?.unwrap_or_default();
            let errors = read_attribute(
                &host.sysfs.join("fs/ext4").join(device.file_name().unwrap_or_default()),
                "errors_count",
            )?;
            if !["", "0"].contains(&errors.as_str()) {
                let message = format!(
                    "the file system {} has had errors, and may reject writes. Check it with `e2fsck`",
                    part.name
                );
                let part = part.with_finding(PartHealth::Fault, &errors, &message);
                parts.push(disk_use.mark_if_unused(part, Disk::FileSystem(mount)));
            }
        }
    }
    Ok(parts)
}
