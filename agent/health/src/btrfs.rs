//! Checks each mounted Btrfs file system for missing devices and device errors (btrfs(5), "SYSFS INTERFACE").

use super::disk_use::{Disk, DiskUse};
use super::{
    HostCheckContext, HostCheckResult, PartGroup, PartHealth, PartReading, list_entries, read_attribute,
};

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    let mut parts = Vec::new();
    let disk_use = DiskUse::new(host);
    for (uuid, folder) in host.list_sysfs("fs/btrfs", "")? {
        let devices = list_entries(&folder.join("devinfo"), "")?;
        if devices.is_empty() {
            continue;
        }
        let mut missing = 0;
        let mut errors = 0_u64;
        let mut is_replacing = false;
        for (_, device) in &devices {
            missing += usize::from(read_attribute(device, "missing")? == "1");
            is_replacing |= read_attribute(device, "replace_target")? == "1";
            errors += read_attribute(device, "error_stats")?
                .split_whitespace()
                .filter_map(|word| word.parse::<u64>().ok())
                .sum::<u64>();
        }

        let label = read_attribute(&folder, "label")?;
        let short_uuid = uuid.get(..8).unwrap_or(&uuid);
        let name = format!("Btrfs {}", if label.is_empty() { short_uuid } else { &label });
        let value = format!("{} of {} devices", devices.len() - missing, devices.len());
        let mut part =
            PartReading::ok(PartGroup::Storage, &name, &value).with_id(&format!("btrfs {short_uuid}"));
        let name = part.name.clone();

        // While a device is being replaced, one missing device and its errors are expected, and are not
        // reported.
        if missing > usize::from(is_replacing) {
            let message = format!(
                "{name} is missing {missing} of its {} devices. Another failure can cause data loss",
                devices.len()
            );
            part = part.with_lost_redundancy(true).with_finding(
                PartHealth::Fault,
                &missing.to_string(),
                &message,
            );
        } else if errors > 0 && !is_replacing {
            let message = format!(
                "{name} has recorded {errors} device errors. A device may be failing: see `btrfs device stats`"
            );
            part = part.with_finding(PartHealth::Warning, &errors.to_string(), &message);
        }
        parts.push(disk_use.mark_if_unused(part, Disk::Btrfs(&folder)));
    }
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use super::super::{fake_host, format_states};
    use super::*;

    #[test]
    fn a_missing_device_is_a_fault_until_its_replacement_runs() {
        for (missing, replacing, errors, state) in
            [("0", "0", 0, "ok"), ("1", "0", 0, "fault"), ("1", "1", 9, "ok"), ("0", "0", 9, "warning")]
        {
            let (_folder, host) = fake_host(&[
                ("fs/btrfs/features/raid56", "0"),
                ("fs/btrfs/0a1b2c3d-0000/devinfo/1/missing", missing),
                (
                    "fs/btrfs/0a1b2c3d-0000/devinfo/1/error_stats",
                    &format!("write_errs 0\nread_errs {errors}"),
                ),
                ("fs/btrfs/0a1b2c3d-0000/devinfo/0/replace_target", replacing),
            ]);
            assert_eq!(format_states(&read(&host).unwrap()), format!("btrfs-0a1b2c3d {state}"));
        }
    }
}
