//! Paths to shared storage, and the RAIDs and thin pools of LVM, by `dmsetup status` (Documentation/admin-guide/device-mapper). The paths of
//! NVMe, which needs no device mapper, are in sysfs.

use std::collections::BTreeMap;

use palisade_client::join_with_and;
use palisade_os::{file, program};

use super::disk_use::{Disk, DiskUse};
use super::{
    HostCheckContext, HostCheckResult, PartGroup, PartHealth, PartReading, SpaceLimits, TOOL_TIMEOUT,
    list_entries, read_attribute, tool_command, with_fill_level,
};

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    let mut items = nvme_paths(host)?;
    let mapped_devices = host.list_sysfs("block", "dm-")?;
    if mapped_devices.is_empty() {
        return Ok(items);
    }
    // Without --noflush, a thin pool would write its metadata for each reading.
    let status =
        program::stdout(&mut tool_command("dmsetup", "dmsetup", &["status", "--noflush"])?, TOOL_TIMEOUT)?;
    let device = |number: &str| {
        let target = file::link_target(&host.sysfs.join("dev/block").join(number)).ok().flatten();
        target
            .and_then(|path| Some(path.file_name()?.to_str()?.to_owned()))
            .unwrap_or_else(|| number.to_owned())
    };
    let disk_use = DiskUse::new(host);
    let mut folders_by_name = BTreeMap::new();
    for line in status.lines() {
        let Some(item) = target(line, host.request.space_limits, &device) else { continue };
        // Most hosts have only plain volumes, whose names need not be read.
        if folders_by_name.is_empty() {
            for (_, folder) in &mapped_devices {
                // A device that is just being removed has no name, and counts as used.
                folders_by_name.insert(read_attribute(folder, "dm/name").unwrap_or_default(), folder);
            }
        }
        items.push(match line.split_once(": ").and_then(|(name, _)| folders_by_name.get(name)) {
            Some(folder) => disk_use.mark(item, Disk::BlockDevice(folder)),
            None => item,
        });
    }
    Ok(items)
}

/// A line is `NAME: START LENGTH TARGET STATUS...`. `device` names a block device by its number.
fn target(line: &str, limits: SpaceLimits, device: &dyn Fn(&str) -> String) -> Option<PartReading> {
    let (name, rest) = line.split_once(": ")?;
    match rest.split_whitespace().skip(2).collect::<Vec<_>>().as_slice() {
        ["multipath", status @ ..] => {
            // A path is its device's number, followed by A for active or F for failed.
            let paths = status.windows(2).filter_map(|pair| match pair {
                [number, state @ ("A" | "F")] if number.contains(':') => {
                    Some((device(number), *state == "A"))
                }
                _ => None,
            });
            Some(with_paths(&format!("multipath device {name}"), &paths.collect::<Vec<_>>()).with_id(name))
        }
        ["raid", level, _, disks, ..] => {
            let failed = disks.matches(['D', '-']).count();
            let item = PartReading::ok(
                PartGroup::Storage,
                name,
                &format!("{level}, {} of {} disks", disks.len() - failed, disks.len()),
            );
            let what = format!(
                "the RAID {} lacks {failed} of its {} disks. The array is degraded",
                item.name,
                disks.len()
            );
            Some(if failed > 0 {
                item.with_lost_redundancy(failed < disks.len()).with_finding(PartHealth::Fault, disks, &what)
            } else {
                item
            })
        }
        ["thin-pool", status @ ..] => Some(thin_pool(name.trim_end_matches("-tpool"), status, limits)),
        _ => None,
    }
}

fn with_paths(name: &str, paths: &[(String, bool)]) -> PartReading {
    let failed: Vec<&str> = paths.iter().filter(|(_, works)| !works).map(|(path, _)| path.as_str()).collect();
    let working = paths.len() - failed.len();
    let item = PartReading::ok(PartGroup::Storage, name, &format!("{working} of {} paths", paths.len()));
    let item = PartReading { link_count: Some(paths.len()), ..item };
    let lost =
        if failed.is_empty() { String::new() } else { format!(" (failed: {})", join_with_and(&failed)) };
    let what = match working {
        0 => format!("has no working path{lost}. This host cannot reach that storage"),
        // A device may have been set up with one path. If the kernel has removed another one, the agent notices that by `link_count`.
        _ if failed.is_empty() => return item,
        1 => format!("has only one path{lost}. It has no spare path"),
        _ => format!("has {working} of its {} paths{lost}", paths.len()),
    };
    let what = format!("the {} {what}", item.name);
    item.with_lost_redundancy(working > 0).with_finding(PartHealth::Fault, &working.to_string(), &what)
}

/// `TRANSACTION USED/TOTAL USED/TOTAL ROOT MODE ...`, with the metadata first. A pool that has failed says only that.
fn thin_pool(name: &str, status: &[&str], limits: SpaceLimits) -> PartReading {
    let blocks = |at: usize| {
        let (used, total) = status.get(at)?.split_once('/')?;
        used.parse::<u64>().ok().zip(total.parse::<u64>().ok())
    };
    let percent = |(used, total): (u64, u64)| used.saturating_mul(100) / total.max(1);
    let value = blocks(1)
        .zip(blocks(2))
        .map(|(metadata, data)| format!("data {} %, metadata {} %", percent(data), percent(metadata)));
    let mut item =
        PartReading::ok(PartGroup::Storage, &format!("thin pool {name}"), &value.unwrap_or_default())
            .with_id(name);
    let subject = format!("the {}", item.name);
    let consequence = "When it is full, its volumes take no writes";
    for (at, metric, subject) in
        [(2, "pool", format!("{subject} is")), (1, "metadata", format!("the metadata of {subject} is"))]
    {
        if let Some(blocks) = blocks(at) {
            item = with_fill_level(item, &format!("{metric} {name}"), blocks, limits, &subject, consequence);
        }
    }
    match status.get(4) {
        Some(&"rw") if !status.contains(&"needs_check") => item,
        Some(&"out_of_data_space") => {
            item.with_finding(PartHealth::Fault, "full", &format!("{subject} has run out of space"))
        }
        _ => item.with_finding(
            PartHealth::Fault,
            "failed",
            &format!("{subject} has failed, is read-only, or needs a repair. See `journalctl -k`"),
        ),
    }
}

/// A local drive has one controller, and is checked by SMART.
fn nvme_paths(host: &HostCheckContext) -> HostCheckResult {
    let mut items = Vec::new();
    for (_, subsystem) in host.list_sysfs("class/nvme-subsystem", "")? {
        let mut paths = Vec::new();
        for (name, controller) in list_entries(&subsystem, "nvme")? {
            if !["", "pcie"].contains(&read_attribute(&controller, "transport")?.as_str())
                && read_attribute(&controller, "cntrltype")? != "discovery"
            {
                paths.push((name, read_attribute(&controller, "state")? == "live"));
            }
        }
        if !paths.is_empty() {
            let name = read_attribute(&subsystem, "subsysnqn")?;
            items.push(with_paths(&format!("NVMe subsystem {name}"), &paths).with_id(&name));
        }
    }
    Ok(items)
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
            let item = target(
                &format!("x: 0 2048 {status}"),
                SpaceLimits { warning_permille: 900, fault_permille: 990 },
                &str::to_owned,
            );
            assert_eq!(format_states(item.as_slice()), expected, "{status}");
        }
    }

    #[test]
    fn an_nvme_path_that_reconnects_is_lost() {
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
