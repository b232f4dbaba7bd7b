//! Checks the imported ZFS pools by parsing the output of `zpool` (zpool-list(8), zpool-status(8) and
//! zpoolconcepts(7)).

use palisade_client::health::sanitize_device_text;
use palisade_client::{format_size, join_with_and};
use palisade_os::{file, program};

use super::disk_use::{Disk, DiskUse};
use super::{
    FillLevel, HostCheckContext, HostCheckError, HostCheckResult, PartGroup, PartHealth, PartReading,
    SpaceLimits, TOOL_TIMEOUT, tool_command, with_fill_level,
};

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    // If the kernel module is not loaded, there are no pools. Do not run `zpool` then, because it would load
    // the module.
    if !file::exists(&host.sysfs.join("module/zfs"))? {
        return Ok(Vec::new());
    }
    let mut parts = Vec::new();
    let disk_use = DiskUse::new(host);
    for line in zpool(&["list", "-H", "-p", "-o", "name,health,allocated,size"])?.lines() {
        let [name, health, allocated, total] = line.split('\t').collect::<Vec<_>>()[..] else { continue };
        // `zpool status` can hang on a suspended pool.
        let status =
            if ["ONLINE", "DEGRADED"].contains(&health) { zpool(&["status", name])? } else { String::new() };
        let space = match (allocated.parse(), total.parse()) {
            (Ok(used), Ok(total)) => Some(FillLevel { used, total }),
            _ => None,
        };
        let part = judge_pool(name, health, &status, space, host.request.space_limits);
        parts.push(disk_use.mark_if_unused(part, Disk::ZfsPool(name)));
    }
    Ok(parts)
}

fn zpool(arguments: &[&str]) -> Result<String, HostCheckError> {
    Ok(program::stdout(&mut tool_command("zpool", "zfsutils-linux", arguments)?, TOOL_TIMEOUT)?)
}

/// One line of the device tree that `zpool status` prints.
struct Device<'a> {
    depth: usize,
    name: &'a str,
    state: &'a str,
    has_errors: bool,
    is_resilvering: bool,
    /// The device is a read cache (L2ARC). The pool loses neither data nor redundancy without it.
    is_cache: bool,
}

/// The names of a pool's devices that need attention.
#[derive(Default)]
struct DeviceProblems<'a> {
    lost: Vec<&'a str>,
    replaced_by_spare: Vec<&'a str>,
    with_errors: Vec<&'a str>,
    lost_caches: Vec<&'a str>,
}

fn find_problems<'a>(devices: &[Device<'a>], is_pool_resilvering: bool) -> DeviceProblems<'a> {
    let mut problems = DeviceProblems::default();
    for (index, device) in devices.iter().enumerate() {
        let is_leaf = devices.get(index + 1).is_none_or(|next| next.depth <= device.depth);
        if !is_leaf {
            continue;
        }
        let parent = devices
            .iter()
            .take(index)
            .rfind(|other| other.depth < device.depth)
            .map_or("", |parent| parent.name);
        let is_being_replaced = parent.starts_with("replacing") && is_pool_resilvering;

        if device.is_cache {
            if device.state != "ONLINE" {
                problems.lost_caches.push(device.name);
            }
        } else if matches!(device.state, "ONLINE" | "AVAIL" | "INUSE") {
            if device.has_errors && !device.is_resilvering {
                problems.with_errors.push(device.name);
            }
        } else if parent.starts_with("spare-") {
            problems.replaced_by_spare.push(device.name);
        } else if !is_being_replaced {
            problems.lost.push(device.name);
        }
    }
    problems
}

/// Derives the state of a pool. `health` and `space` come from `zpool list`, and `status` is the output of
/// `zpool status`.
fn judge_pool(
    name: &str,
    health: &str,
    status: &str,
    space: Option<FillLevel>,
    limits: SpaceLimits,
) -> PartReading {
    let is_resilvering = status.contains("resilver in progress") || status.contains(") in progress");
    let DeviceProblems { lost, replaced_by_spare, with_errors, lost_caches } =
        find_problems(&parse_devices(status), is_resilvering);

    let mut value = space
        .map(|space| format!(", {} of {} used", format_size(space.used), format_size(space.total)))
        .unwrap_or_default();
    if !lost_caches.is_empty() {
        value += &format!(", without the cache {}", join_with_and(&lost_caches));
    }
    let mut part = PartReading::ok(
        PartGroup::Storage,
        &format!("ZFS pool {name}"),
        &format!("{}{value}", health.to_lowercase()),
    )
    .with_id(&format!("zfs {name}"));

    let subject = format!("the {}", part.name);
    let mut report_devices = |state, devices: &[&str], problem: &str, consequence: &str| {
        if !devices.is_empty() {
            let devices = sanitize_device_text(&join_with_and(devices));
            part = part.clone().with_finding(
                state,
                &devices,
                &format!("{subject} {problem} {devices}. {consequence}"),
            );
        }
    };
    let consequence = if health == "ONLINE" { "It has one spare fewer" } else { "The pool is degraded" };
    report_devices(PartHealth::Fault, &lost, "is missing the device", consequence);
    report_devices(
        PartHealth::Warning,
        &replaced_by_spare,
        "has activated a spare for",
        "Replace that device",
    );
    report_devices(
        PartHealth::Warning,
        &with_errors,
        "has recorded errors on",
        "The device may be failing: see `zpool status`",
    );

    let is_explained =
        health == "DEGRADED" && (is_resilvering || !lost.is_empty() || !replaced_by_spare.is_empty());
    if health != "ONLINE" && !is_explained {
        part = part.with_finding(
            PartHealth::Fault,
            health,
            &format!("{subject} is {}. See `zpool status`", sanitize_device_text(&health.to_lowercase())),
        );
    }
    let has_lost_data =
        status.lines().any(|line| line.starts_with("errors:") && !line.contains("No known data errors"));
    part.has_lost_redundancy = health == "DEGRADED" && !lost.is_empty() && !has_lost_data;
    if has_lost_data {
        part = part.with_finding(
            PartHealth::Fault,
            "data",
            &format!("{subject} has lost data. Run `zpool status -v` to list the files"),
        );
    }
    match space {
        Some(space) => with_fill_level(
            part,
            &format!("pool {name}"),
            space,
            limits,
            &format!("{subject} is"),
            "When it is full, writes will fail",
        ),
        None => part,
    }
}

/// Parses the lines between `NAME STATE READ WRITE CKSUM` and the next empty one. A line without a state is a
/// heading, such as `spares`.
fn parse_devices(status: &str) -> Vec<Device<'_>> {
    let lines = status.lines().skip_while(|line| !line.trim_start().starts_with("NAME ")).skip(1);
    let mut devices = Vec::new();
    let mut heading = "";
    for line in lines.take_while(|line| !line.trim().is_empty()) {
        match parse_device(line, heading == "cache") {
            Some(device) => devices.push(device),
            None => heading = line.trim(),
        }
    }
    devices
}

fn parse_device(line: &str, is_cache: bool) -> Option<Device<'_>> {
    let mut words = line.split_whitespace();
    let name = words.next()?;
    let state = words.next()?;
    let has_errors =
        words.take(3).any(|count| count.starts_with(|digit: char| digit.is_ascii_digit()) && count != "0");
    Some(Device {
        depth: line.len() - line.trim_start().len(),
        name,
        state,
        has_errors,
        is_resilvering: line.contains("(resilvering)"),
        is_cache,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_state_is_derived_from_zpool_status() {
        const REPLACING: &str = "    replacing-1 DEGRADED 0 0 0\n\t      old UNAVAIL 0 0 0  was /dev/sdb1\n\t      sdc ONLINE 0 0 0  (resilvering)";
        const SPARE: &str = "    spare-1 DEGRADED 0 0 0\n\t      sdb FAULTED 3 9 0\n\t      sdc ONLINE 0 0 0\n\tspares\n\t  sdc INUSE currently in use";
        let clean = "No known data errors";
        for (health, scan, second_device, errors, state, finding_key) in [
            (
                "ONLINE",
                "scrub in progress since Sun",
                "    sdb ONLINE 0 0 0\n\tspares\n\t  sdc AVAIL",
                clean,
                PartHealth::Ok,
                "",
            ),
            ("DEGRADED", "resilver in progress since Sun", REPLACING, clean, PartHealth::Ok, ""),
            ("DEGRADED", "resilvered 1G", REPLACING, clean, PartHealth::Fault, "old"),
            (
                "DEGRADED",
                "resilver in progress since Sun",
                "    sdb FAULTED 0 1.2K 0  too many errors",
                clean,
                PartHealth::Fault,
                "sdb",
            ),
            ("DEGRADED", "resilvered 1G", SPARE, clean, PartHealth::Warning, "sdb"),
            ("ONLINE", "none requested", "    sdb ONLINE 0 0 2", clean, PartHealth::Warning, "sdb"),
            (
                "ONLINE",
                "none requested",
                "    sdb ONLINE 0 0 0",
                "3 data errors, use '-v' for a list",
                PartHealth::Fault,
                "data",
            ),
            (
                "ONLINE",
                "none requested",
                "    sdb ONLINE 0 0 0\n\tcache\n\t  sdc UNAVAIL 0 0 0\n\t  sdd ONLINE 0 0 7",
                clean,
                PartHealth::Ok,
                "",
            ),
            (
                "ONLINE",
                "none requested",
                "    sdb ONLINE 0 0 0\n\tcache\n\t  sdc FAULTED 0 9 0\n\tspares\n\t  sdd UNAVAIL",
                clean,
                PartHealth::Fault,
                "sdd",
            ),
            ("SUSPENDED", "none requested", "    sdb ONLINE 0 0 0", clean, PartHealth::Fault, "SUSPENDED"),
        ] {
            let status = format!(
                "  pool: tank\n state: {health}\n  scan: {scan}\nconfig:\n\n\tNAME STATE READ WRITE CKSUM\n\ttank {health} 0 0 0\n\
                 \t  mirror-0 {health} 0 0 0\n\t    sda ONLINE 0 0 0\n\t{second_device}\n\nerrors: {errors}\n"
            );
            let part = judge_pool(
                "tank",
                health,
                &status,
                Some(FillLevel { used: 50, total: 100 }),
                SpaceLimits { warning_permille: 900, fault_permille: 990 },
            );
            assert_eq!((part.state, part.finding_key.as_str()), (state, finding_key), "{status}");
        }
    }
}
