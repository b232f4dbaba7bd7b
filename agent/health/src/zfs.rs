//! The imported pools of ZFS, by `zpool` (zpool-list(8), zpool-status(8), zpoolconcepts(7)).

use palisade_client::health::sanitize_device_text;
use palisade_client::{format_size, join_with_and};
use palisade_os::{file, program};

use super::disk_use::{Disk, DiskUse};
use super::{
    HostCheckContext, HostCheckResult, PartGroup, PartHealth, PartReading, SpaceLimits, TOOL_TIMEOUT,
    tool_command, with_fill_level,
};

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    // Without the module there is no pool, and `zpool` would load it.
    if !file::exists(&host.sysfs.join("module/zfs"))? {
        return Ok(Vec::new());
    }
    let zpool = |arguments: &[&str]| {
        Ok::<_, super::HostCheckError>(program::stdout(
            &mut tool_command("zpool", "zfsutils-linux", arguments)?,
            TOOL_TIMEOUT,
        )?)
    };
    let mut items = Vec::new();
    let disk_use = DiskUse::new(host);
    for line in zpool(&["list", "-H", "-p", "-o", "name,health,allocated,size"])?.lines() {
        let [name, health, allocated, total] = line.split('\t').collect::<Vec<_>>()[..] else { continue };
        // A suspended pool may never tell more.
        let status =
            if ["ONLINE", "DEGRADED"].contains(&health) { zpool(&["status", name])? } else { String::new() };
        let item = pool(
            name,
            health,
            &status,
            allocated.parse().ok().zip(total.parse().ok()),
            host.request.space_limits,
        );
        items.push(disk_use.mark(item, Disk::ZfsPool(name)));
    }
    Ok(items)
}

/// A line of the tree of devices.
struct Device<'a> {
    depth: usize,
    name: &'a str,
    state: &'a str,
    has_errors: bool,
    is_resilvering: bool,
    /// The device is a read cache (L2ARC). The pool loses neither data nor redundancy without it.
    is_cache: bool,
}

fn pool(
    name: &str,
    health: &str,
    status: &str,
    space: Option<(u64, u64)>,
    limits: SpaceLimits,
) -> PartReading {
    let devices = devices(status);
    let (mut lost, mut replaced, mut erring) = (Vec::new(), Vec::new(), Vec::new());
    let mut lost_caches = Vec::new();
    let is_resilvering = status.contains("resilver in progress") || status.contains(") in progress");
    for (at, device) in devices.iter().enumerate() {
        let is_leaf = devices.get(at + 1).is_none_or(|next| next.depth <= device.depth);
        let parent = devices
            .iter()
            .take(at)
            .rfind(|other| other.depth < device.depth)
            .map_or("", |parent| parent.name);
        match device.state {
            _ if !is_leaf => {}
            "ONLINE" if device.is_cache => {}
            _ if device.is_cache => lost_caches.push(device.name),
            "ONLINE" | "AVAIL" | "INUSE" => {
                erring.extend((device.has_errors && !device.is_resilvering).then_some(device.name))
            }
            _ if parent.starts_with("replacing") && is_resilvering => {}
            _ if parent.starts_with("spare-") => replaced.push(device.name),
            _ => lost.push(device.name),
        }
    }
    let mut value = space
        .map(|(used, total)| format!(", {} of {} used", format_size(used), format_size(total)))
        .unwrap_or_default();
    if !lost_caches.is_empty() {
        value += &format!(", without the cache {}", join_with_and(&lost_caches));
    }
    let mut item = PartReading::ok(
        PartGroup::Storage,
        &format!("ZFS pool {name}"),
        &format!("{}{value}", health.to_lowercase()),
    )
    .with_id(&format!("zfs {name}"));
    let subject = format!("the {}", item.name);
    let mut add = |state, devices: &[&str], what: &str, consequence: &str| {
        if !devices.is_empty() {
            let devices = sanitize_device_text(&join_with_and(devices));
            item = item.clone().with_finding(
                state,
                &devices,
                &format!("{subject} {what} {devices}. {consequence}"),
            );
        }
    };
    let consequence = if health == "ONLINE" { "It has one spare less" } else { "The pool is degraded" };
    add(PartHealth::Fault, &lost, "lacks the device", consequence);
    add(PartHealth::Warning, &replaced, "has put a spare in the place of", "Replace that device");
    add(
        PartHealth::Warning,
        &erring,
        "has counted errors of",
        "The device may be failing: see `zpool status`",
    );
    let is_explained = health == "DEGRADED" && (is_resilvering || !lost.is_empty() || !replaced.is_empty());
    if health != "ONLINE" && !is_explained {
        item = item.with_finding(
            PartHealth::Fault,
            health,
            &format!("{subject} is {}. See `zpool status`", sanitize_device_text(&health.to_lowercase())),
        );
    }
    let has_lost_data =
        status.lines().any(|line| line.starts_with("errors:") && !line.contains("No known data errors"));
    item.has_lost_redundancy = health == "DEGRADED" && !lost.is_empty() && !has_lost_data;
    if has_lost_data {
        item = item.with_finding(
            PartHealth::Fault,
            "data",
            &format!("{subject} has lost data. `zpool status -v` lists the files"),
        );
    }
    match space {
        Some(space) => with_fill_level(
            item,
            &format!("pool {name}"),
            space,
            limits,
            &format!("{subject} is"),
            "A full pool takes no writes",
        ),
        None => item,
    }
}

/// The lines between `NAME STATE READ WRITE CKSUM` and the next empty one. Headings such as `spares` have no state.
fn devices(status: &str) -> Vec<Device<'_>> {
    let lines = status.lines().skip_while(|line| !line.trim_start().starts_with("NAME ")).skip(1);
    let mut devices = Vec::new();
    let mut heading = "";
    for line in lines.take_while(|line| !line.trim().is_empty()) {
        match device(line, heading == "cache") {
            Some(device) => devices.push(device),
            None => heading = line.trim(),
        }
    }
    devices
}

fn device(line: &str, is_cache: bool) -> Option<Device<'_>> {
    let mut words = line.split_whitespace();
    let (name, state) = (words.next()?, words.next()?);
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
    fn a_scrub_and_a_resilver_are_no_fault() {
        const REPLACING: &str = "    replacing-1 DEGRADED 0 0 0\n\t      old UNAVAIL 0 0 0  was /dev/sdb1\n\t      sdc ONLINE 0 0 0  (resilvering)";
        const SPARE: &str = "    spare-1 DEGRADED 0 0 0\n\t      sdb FAULTED 3 9 0\n\t      sdc ONLINE 0 0 0\n\tspares\n\t  sdc INUSE currently in use";
        let clean = "No known data errors";
        for (health, scan, second, errors, state, condition) in [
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
                 \t  mirror-0 {health} 0 0 0\n\t    sda ONLINE 0 0 0\n\t{second}\n\nerrors: {errors}\n"
            );
            let item = pool(
                "tank",
                health,
                &status,
                Some((50, 100)),
                SpaceLimits { warning_permille: 900, fault_permille: 990 },
            );
            assert_eq!((item.state, item.finding_key.as_str()), (state, condition), "{status}");
        }
    }
}
