//! Checks the kernel's software RAID arrays through sysfs (Documentation/admin-guide/md.rst).

use std::path::Path;

use palisade_client::join_with_and;

use super::disk_use::{Disk, DiskUse};
use super::{
    HostCheckContext, HostCheckError, HostCheckResult, PartGroup, PartHealth, PartReading, list_entries,
    read_attribute,
};

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    let mut parts = Vec::new();
    let disk_use = DiskUse::new(host);
    for (name, device) in host.list_sysfs("block", "md")? {
        let part = read_array(&name, &device.join("md"))?;
        parts.extend(part.map(|part| disk_use.mark_if_unused(part, Disk::BlockDevice(&device))));
    }
    Ok(parts)
}

/// Reads the state of an array. Returns `None` for an array without redundancy, and for a container that only
/// describes other arrays.
fn read_array(name: &str, md: &Path) -> Result<Option<PartReading>, HostCheckError> {
    let part = PartReading::ok(PartGroup::Storage, name, "");
    match read_attribute(md, "array_state")?.as_str() {
        "broken" => {
            return Ok(Some(part.with_finding(
                PartHealth::Fault,
                "broken",
                &format!("the RAID {name} has failed. Its data cannot be used"),
            )));
        }
        "inactive" if !read_attribute(md, "metadata_version")?.starts_with("external:") => {
            return Ok(Some(part.with_finding(
                PartHealth::Warning,
                "inactive",
                &format!("the RAID {name} has not started, and may be missing disks"),
            )));
        }
        _ => {}
    }
    let Ok(degraded) = read_attribute(md, "degraded")?.parse::<usize>() else { return Ok(None) };
    // During a reshape, the previous number of disks follows in parentheses.
    let disks: usize =
        read_attribute(md, "raid_disks")?.split(' ').next().and_then(|disks| disks.parse().ok()).unwrap_or(0);
    let level = read_attribute(md, "level")?;
    let action = read_attribute(md, "sync_action")?;
    let members = read_members(md)?;

    let activity = if ["idle", ""].contains(&action.as_str()) {
        String::new()
    } else {
        format!(", {action} in progress")
    };
    let value = format!("{level}, {} of {disks} disks{activity}", disks.saturating_sub(degraded));
    let mut part = PartReading::ok(PartGroup::Storage, name, &value);
    // Identify the array by its UUID, because a name such as `md127` can change at a reboot.
    let uuid = read_attribute(md, "uuid")?;
    if let Some(prefix) = uuid.get(..8)
        && prefix != "00000000"
    {
        part = part.with_id(&format!("md {prefix}"));
    }

    Ok(Some(judge_array(part, &Array { name, level, disks, degraded, members })))
}

struct Array<'a> {
    name: &'a str,
    level: String,
    /// The number of disks in the complete array.
    disks: usize,
    /// The number of disks that are missing or still being rebuilt.
    degraded: usize,
    members: Members,
}

#[derive(Default)]
struct Members {
    failed: Vec<String>,
    rebuilding: usize,
}

fn read_members(md: &Path) -> Result<Members, HostCheckError> {
    let mut members = Members::default();
    for (member, folder) in list_entries(md, "dev-")? {
        let state = read_attribute(&folder, "state")?;
        let has_flag = |wanted| state.split(',').any(|flag| flag == wanted);
        if has_flag("faulty") {
            members.failed.push(member.trim_start_matches("dev-").to_owned());
        } else if !has_flag("in_sync")
            && !has_flag("journal")
            && !has_flag("replacement")
            && read_attribute(&folder, "slot")? != "none"
        {
            members.rebuilding += 1;
        }
    }
    Ok(members)
}

fn judge_array(part: PartReading, array: &Array<'_>) -> PartReading {
    let Array { name, disks, degraded, .. } = *array;
    let failed = &array.members.failed;
    let missing = degraded.saturating_sub(array.members.rebuilding);
    let tolerated_losses = match array.level.as_str() {
        "raid1" => disks.saturating_sub(1),
        "raid6" => 2,
        _ => 1,
    };
    // Whether RAID 10 survives several losses depends on which disks are lost.
    let has_lost_data = degraded > tolerated_losses && array.level != "raid10";

    let failed_list =
        if failed.is_empty() { String::new() } else { format!(" (failed: {})", join_with_and(failed)) };
    if missing > 0 {
        let consequence = if has_lost_data {
            "Its data is lost"
        } else if degraded < tolerated_losses {
            "The RAID can survive the loss of one more disk"
        } else {
            "Another disk failure can cause data loss"
        };
        part.with_lost_redundancy(!has_lost_data).with_finding(
            PartHealth::Fault,
            &missing.to_string(),
            &format!("the RAID {name} is missing {missing} of its {disks} disks{failed_list}. {consequence}"),
        )
    } else if !failed.is_empty() {
        part.with_finding(
            PartHealth::Warning,
            &failed.len().to_string(),
            &format!(
                "the RAID {name} has activated a spare for a failed disk{failed_list}. Replace that disk"
            ),
        )
    } else {
        part
    }
}

#[cfg(test)]
mod tests {
    use super::super::{fake_host, format_states};
    use super::*;

    #[test]
    fn inactive_array_is_reported_unless_it_is_a_container() {
        for (state, metadata, expected) in [
            ("broken", "1.2", "md0 fault"),
            ("inactive", "1.2", "md0 warning"),
            ("inactive", "external:imsm", ""),
        ] {
            let (_folder, host) = fake_host(&[
                ("block/md0/md/array_state", state),
                ("block/md0/md/metadata_version", metadata),
            ]);
            assert_eq!(format_states(&read(&host).unwrap()), expected);
        }
    }

    #[test]
    fn rebuild_is_not_a_fault_unless_another_disk_is_missing() {
        for (degraded, state, slot, expected) in [
            ("0", "in_sync", "1", "md0 ok"),
            ("0", "spare", "none", "md0 ok"),
            ("1", "spare", "1", "md0 ok"),
            ("2", "spare", "1", "md0 fault"),
            ("1", "spare", "none", "md0 fault"),
            ("1", "faulty,write_error", "1", "md0 fault"),
            ("0", "faulty", "none", "md0 warning"),
            ("", "in_sync", "1", ""),
        ] {
            let (_folder, host) = fake_host(&[
                ("block/md0/md/degraded", degraded),
                ("block/md0/md/raid_disks", "4"),
                ("block/md0/md/level", "raid6"),
                ("block/md0/md/dev-sdb/state", state),
                ("block/md0/md/dev-sdb/slot", slot),
            ]);
            assert_eq!(format_states(&read(&host).unwrap()), expected, "{degraded} {state} {slot}");
        }
    }
}
