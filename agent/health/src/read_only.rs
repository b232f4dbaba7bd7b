//! File systems that have turned read-only, or that have errors.

use palisade_os::{file, host};

use super::disk_space::{containing_mount, data_mounts};
use super::disk_use::{Disk, DiskUse};
use super::{HostCheckContext, HostCheckResult, PartGroup, PartHealth, PartReading, read_attribute};

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    let (mounts, mut items) = (host::mounts()?, Vec::new());
    let disk_use = DiskUse::new(host);
    for mount in data_mounts(&mounts, &host.request.writable_folders) {
        let point = mount.mount_point.display().to_string();
        let item = PartReading::ok(PartGroup::Storage, &point, "").with_id(&format!("read-only:{point}"));
        let holds_data = host
            .request
            .writable_folders
            .iter()
            .filter_map(|path| containing_mount(&mounts, path))
            .any(|holder| holder.device == mount.device);
        // An administrator makes the mount read-only too. After an error, the kernel does not.
        if mount.is_fs_read_only && (holds_data || !mount.is_read_only) {
            let how = if mount.is_read_only { "is mounted" } else { "has turned" };
            let what = format!(
                "the file system {} {how} read-only. It takes no writes: see `journalctl -k`",
                item.name
            );
            items.push(
                disk_use.mark(item.with_finding(PartHealth::Fault, "", &what), Disk::FileSystem(mount)),
            );
        } else if mount.fs_type.starts_with("ext") {
            // In some kernels, among them those of Debian 12 and 13, this count is the only sign that ext4 takes no writes.
            let device =
                file::link_target(&host.sysfs.join("dev/block").join(&mount.device))?.unwrap_or_default();
            let errors = read_attribute(
                &host.sysfs.join("fs/ext4").join(device.file_name().unwrap_or_default()),
                "errors_count",
            )?;
            if !["", "0"].contains(&errors.as_str()) {
                let what = format!(
                    "the file system {} has had errors, and may take no writes. Check it with `e2fsck`",
                    item.name
                );
                let item = item.with_finding(PartHealth::Fault, &errors, &what);
                items.push(disk_use.mark(item, Disk::FileSystem(mount)));
            }
        }
    }
    Ok(items)
}
