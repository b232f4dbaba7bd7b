//! Checks multipath devices, and LVM's RAIDs and thin pools, by parsing `dmsetup status`
//! (Documentation/admin-guide/device-mapper). NVMe has its own multipathing, which is read from sysfs.

use std::collections::BTreeMap;

use palisade_client::join_with_and;
use palisade_os::{file, program};

use super::disk_use::{Disk, DiskUse};
use super::{
    FillLevel, HostCheckContext, HostCheckResult, PartGroup, PartHealth, PartReading, SpaceLimits,
    TOOL_TIMEOUT, list_entries, read_attribute, tool_command, with_fill_level,
};

/// One path to shared storage.
struct StoragePath {
    device: String,
    is_working: bool,
}

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    let mut parts = read_nvme_subsystems(host)?;
    let mapped_devices = host.list_sysfs("block", "dm-")?;
    if mapped_devices.is_empty() {
        return Ok(parts);
    }
    // Without --noflush, a thin pool would write its metadata for each reading.
    let status =
        program::stdout(&mut tool_command("dmsetup", "dmsetup", &["status", "--noflush"])?, TOOL_TIMEOUT)?;
    let device_name = |number: &str| {
        let target = file::link_target(&host.sysfs.join("dev/block").join(number)).ok().flatten();
        target
            .and_then(|path| Some(path.file_name()?.to_str()?.to_owned()))
            .unwrap_or_else(|| number.to_owned())
    };
    let disk_use = DiskUse::new(host);
    let mut folders_by_name = BTreeMap::new();
    for line in status.lines() {
        let Some(part) = judge_target(line, host.request.space_limits, &device_name) else { continue };
        // Most hosts have only plain volumes, whose names need not be read.
        if folders_by_name.is_empty() {
            for (_, folder) in &mapped_devices {
                // A device that is just being removed has no name. Such a device is then assumed to be in use
                // by a workload.
                folders_by_name.insert(read_attribute(folder, "dm/name").unwrap_or_default(), folder);
            }
        }
        parts.push(match line.split_once(": ").and_then(|(name, _)| folders_by_name.get(name)) {
            Some(folder) => disk_use.mark_if_unused(part, Disk::BlockDevice(folder)),
            None => part,
        });
    }
    Ok(parts)
}

/// Judges one line of `dmsetup status`, which has the form `NAME: START LENGTH TARGET STATUS...`. Returns
/// `None` for a target type that is not checked. `device_name` resolves a device number such as `8:16`.
fn judge_target(
    line: &str,
    limits: SpaceLimits,
    device_name: &dyn Fn(&str) -> String,
) -> Option<PartReading> {
    let (name, rest) = line.split_once(": ")?;
    match rest.split_whitespace().skip(2).collect::<Vec<_>>().as_slice() {
        ["multipath", status @ ..] => {
            // Each path is listed as a device number, followed by A for active or F for failed.
            let paths = status.windows(2).filter_map(|pair| match pair {
                [number, state @ ("A" | "F")] if number.contains(':') => {
                    Some(StoragePath { device: device_name(number), is_working: *state == "A" })
                }
                _ => None,
            });
            Some(judge_paths(&format!("multipath device {name}"), &paths.collect::<Vec<_>>()).with_id(name))
        }
        ["raid", level, _, disk_states, ..] => Some(judge_raid(name, level, disk_states)),
        ["thin-pool", status @ ..] => Some(judge_thin_pool(name.trim_end_matches("-tpool"), status, limits)),
        _ => None,
    }
}

/// `disk_states` has one character for each disk. `D` means failed, and `-` means missing.
fn judge_raid(name: &str, level: &str, disk_states: &str) -> PartReading {
    let total = disk_states.len();
    let failed = disk_states.matches(['D', '-']).count();
    let part =
        PartReading::ok(PartGroup::Storage, name, &format!("{level}, {} of {} disks", total - failed, total));
    if failed == 0 {
        return part;
    }
    let message =
        format!("the RAID {} is missing {failed} of its {} disks. The array is degraded", part.name, total);
    part.with_lost_redundancy(failed < total).with_finding(PartHealth::Fault, disk_states, &message)
}

fn judge_paths(name: &str, paths: &[StoragePath]) -> PartReading {
    let failed: Vec<&str> =
        paths.iter().filter(|path| !path.is_working).map(|path| path.device.as_str()).collect();
    let working = paths.len() - failed.len();
    let part = PartReading::ok(PartGroup::Storage, name, &format!("{working} of {} paths", paths.len()));
    let part = PartReading { link_count: Some(paths.len()), ..part };
    let failed_list =
        if failed.is_empty() { String::new() } else { format!(" (failed: {})", join_with_and(&failed)) };
    let problem = match working {
        0 => format!("has no working path{failed_list}. This host cannot reach that storage"),
        // Having only one path may be intended, so it is no fault. If the kernel removes a path entirely, the
        // agent notices that `link_count` has dropped.
        _ if failed.is_empty() => return part,
        1 => format!("has only one path{failed_list}. It has no redundant path"),
        _ => format!("has {working} of its {} paths{failed_list}", paths.len()),
    };
    let message = format!("the {} {problem}", part.name);
    part.with_lost_redundancy(working > 0).with_finding(PartHealth::Fault, &working.to_string(), &message)
}

/// `status` has the form `TRANSACTION USED/TOTAL USED/TOTAL ROOT MODE ...`, where the first pair counts
/// metadata blocks and the second data blocks. The status of a failed pool is only `Fail`.
fn judge_thin_pool(name: &str, status: &[&str], limits: SpaceLimits) -> PartReading {
    let fill_level_at = |index: usize| {
        let (used, total) = status.get(index)?.split_once('/')?;
        Some(FillLevel { used: used.parse().ok()?, total: total.parse().ok()? })
    };
    let metadata = fill_level_at(1);
    let data = fill_level_at(2);
    let summary = match (data, metadata) {
        (Some(data), Some(metadata)) => {
            format!("data {} %, metadata {} %", data.percent(), metadata.percent())
        }
        _ => String::new(),
    };

    let mut part = PartReading::ok(PartGroup::Storage, &format!("thin pool {name}"), &summary).with_id(name);
    let subject = format!("the {}", part.name);
    let consequence = "When it is full, writes to its volumes will fail";
    for (level, metric, subject) in [
        (data, "pool", format!("{subject} is")),
        (metadata, "metadata", format!("the metadata of {subject} is")),
    ] {
        if let Some(level) = level {
            part = with_fill_level(part, &format!("{metric} {name}"), level, limits, &subject, consequence);
        }
    }

    match status.get(4) {
        Some(&"rw") if !status.contains(&"needs_check") => part,
        Some(&"out_of_data_space") => {
            part.with_finding(PartHealth::Fault, "full", &format!("{subject} has run out of space"))
        }
        _ => part.with_finding(
            PartHealth::Fault,
            "failed",
            &format!("{subject} has failed, is read-only, or needs a repair. See `journalctl -k`"),
        ),
    }
}

/// Checks the paths of NVMe over Fabrics. Local PCIe drives are left to the SMART check.
fn read_nvme_subsystems(host: &HostCheckContext) -> HostCheckResult {
    let mut parts = Vec::new();
    for (_, subsystem) in host.list_sysfs("class/nvme-subsystem", "")? {
        let mut paths = Vec::new();
        for (name, controller) in list_entries(&subsystem, "nvme")? {
            if !["", "pcie"].contains(&read_attribute(&controller, "transport")?.as_str())
                && read_attribute(&controller, "cntrltype")? != "discovery"
            {
                let is_working = read_attribute(&controller, "state")? == "live";
                paths.push(StoragePath { device: name, is_working });
            }
        }
        if !paths.is_empty() {
            let name = read_attribute(&subsystem, "subsysnqn")?;
            parts.push(judge_paths(&format!("NVMe subsystem {name}"), &paths).with_id(&name));
        }
    }
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use super::super::{fake_host, format_states};
    use super::*;

    #[test]
    fn the_status_of_each_target_is_read() {
        for (status, expected) in [
            ("multipath 2 0 0 0 2 1 A 0 1 2 8:16 A 0 0 1 E 0 1 2 8:32 A 0 0 1", "x ok"),
            ("multipath 2 0 0 0 2 1 A 0 1 2 8:16 A 0 0 1 E 0 1 2 8:32 F 1 0 1", "x fault"),
            ("multipath 2 0 0 0 1 1 A 0 1 0 8:16 A 0", "x ok"),
            ("multipath 2 0 0 0 0 0", "x fault"),
            ("raid raid1 2 Aa 100/2048 recover 0 0 -", "x ok"),
            ("raid raid1 2 A- 2048/2048 idle 0 0 -", "x fault"),
            ("raid raid1 2 AD 2048/2048 idle 0 0 -", "x fault"),
            ("thin-pool 1 10/100 50/100 - rw discard_passdown queue_if_no_space - 1024", "x ok"),
            ("thin-pool 1 95/100 50/100 - rw discard_passdown queue_if_no_space - 1024", "x warning"),
            (
                "thin-pool 1 10/100 100/100 - out_of_data_space discard_passdown queue_if_no_space - 1024",
                "x fault",
            ),
            ("thin-pool 1 10/100 50/100 - rw discard_passdown queue_if_no_space needs_check 1024", "x fault"),
            ("thin-pool Fail", "x fault"),
            ("linear", ""),
        ] {
            let part = judge_target(
                &format!("x: 0 2048 {status}"),
                SpaceLimits { warning_permille: 900, fault_permille: 990 },
                &str::to_owned,
            );
            assert_eq!(format_states(part.as_slice()), expected, "{status}");
        }
    }

    #[test]
    fn reconnecting_nvme_path_is_a_fault() {
        for (state, expected) in [("live", "nqn.x ok"), ("connecting", "nqn.x fault")] {
            let (_folder, host) = fake_host(&[
                ("class/nvme-subsystem/s0/subsysnqn", "nqn.x"),
                ("class/nvme-subsystem/s0/nvme0n1/size", "1"),
                ("class/nvme-subsystem/s0/nvme0/transport", "tcp"),
                ("class/nvme-subsystem/s0/nvme0/state", "live"),
                ("class/nvme-subsystem/s0/nvme1/transport", "tcp"),
                ("class/nvme-subsystem/s0/nvme1/state", state),
                ("class/nvme-subsystem/s1/nvme2/transport", "pcie"),
            ]);
            assert_eq!(format_states(&read(&host).unwrap()), expected);
        }
    }
}
