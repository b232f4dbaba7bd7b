//! Checks whether the block devices that a workload mounts exist. A device on shared storage can be missing,
//! for example because an iSCSI login has failed.

use std::path::PathBuf;

use palisade_config::{PartKind, Workload, part};
use palisade_os::sync::lock;

use super::CanStart;
use crate::bus::BusError;
use crate::workload::STATUS_TIMEOUT;
use crate::workload::driver::{ProcessTracking, SharedDriverState};
use crate::workload::parts::may_provide_resources;
use crate::workload::unit::unit_names;

/// The resource agents that need an existing device, each with the option that specifies that device.
const DEVICE_OPTIONS: [(&str, &str); 3] =
    [("Filesystem", "device"), ("crypt", "encrypted_dev"), ("iSCSILogicalUnit", "path")];

/// Returns `Doubtful`, with a message for each missing device, if any device is missing. Skips the devices
/// that an earlier part or workload could create. A logical volume, for example, appears only when a part
/// activates it.
pub(super) async fn check(workload: &Workload, shared: &SharedDriverState) -> CanStart {
    let mut can_start = CanStart::Yes;
    if !workload.start_after.is_empty() {
        return can_start;
    }
    for part in &workload.parts {
        for device in devices_of(&part.kind, workload, shared).await {
            if shared.is_file_missing(device.clone()).await {
                can_start = can_start
                    .and(CanStart::Doubtful(format!("the device {} does not exist", device.display())));
            }
        }
        if may_provide_resources(&part.kind) {
            break;
        }
    }
    can_start
}

/// Returns the devices that a part needs. Virtual machines and replicas are skipped, because the processes
/// that manage them check their disks.
async fn devices_of(kind: &PartKind, workload: &Workload, shared: &SharedDriverState) -> Vec<PathBuf> {
    if let PartKind::Ocf(resource) = kind {
        return device_of_resource(resource).into_iter().collect();
    }
    if let (PartKind::Systemd(service), ProcessTracking::SystemdUnits) = (kind, &shared.process_tracking) {
        // An error is ignored here, because polling the unit reports it too.
        return shared
            .run_on_bus(STATUS_TIMEOUT, devices_of_unit(&service.unit, workload, shared))
            .await
            .unwrap_or_default();
    }
    Vec::new()
}

fn device_of_resource(resource: &part::Ocf) -> Option<PathBuf> {
    let (_, option) = DEVICE_OPTIONS.iter().find(|(agent, _)| *agent == resource.agent)?;
    device_path(resource.options.get(*option)?)
}

/// The devices of the file systems that are mounted only for this unit and its workload.
async fn devices_of_unit(
    unit: &str,
    workload: &Workload,
    shared: &SharedDriverState,
) -> Result<Vec<PathBuf>, BusError> {
    let systemd = shared.systemd().await?;
    let mut devices = Vec::new();
    let workload_units = unit_names(workload.parts.iter().map(|part| &part.kind));
    let managed_units = lock(&shared.managed_units).clone();
    for mount in systemd.exclusive_mounts(unit, &workload_units, &managed_units).await? {
        devices.extend(device_path(&systemd.mount_source(&mount.unit).await?));
    }
    Ok(devices)
}

/// Returns the device path for the source of a mount. A network share has none.
fn device_path(source: &str) -> Option<PathBuf> {
    let source = source.trim();
    for (prefix, folder) in [("UUID=", "uuid"), ("-U", "uuid"), ("LABEL=", "label"), ("-L", "label")] {
        if let Some(name) = source.strip_prefix(prefix).map(str::trim) {
            // udev escapes special characters in its symlinks, so only a plain name maps directly to a path.
            let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
            if !is_plain {
                return None;
            }
            return Some(format!("/dev/disk/by-{folder}/{name}").into());
        }
    }
    let is_local_path = source.starts_with('/') && !source.starts_with("//");
    if is_local_path { Some(source.into()) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_sources_are_mapped_to_device_paths() {
        for (source, path) in [
            ("/dev/sdb1", Some("/dev/sdb1")),
            ("UUID=0a-1b", Some("/dev/disk/by-uuid/0a-1b")),
            ("-L www", Some("/dev/disk/by-label/www")),
            ("LABEL=my disk", None),
            ("nas:/www", None),
            ("//nas/www", None),
        ] {
            assert_eq!(device_path(source), path.map(PathBuf::from), "{source}");
        }
    }
}
