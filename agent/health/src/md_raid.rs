//! The kernel's software RAID (Documentation/admin-guide/md.rst).

use std::path::Path;

use palisade_client::join_with_and;

use super::disk_use::{Disk, DiskUse};
use super::{
    HostCheckContext, HostCheckError, HostCheckResult, PartGroup, PartHealth, PartReading, list_entries,
    read_attribute,
};

pub(super) fn read(host: &HostCheckContext) -> HostCheckResult {
    let mut items = Vec::new();
    let disk_use = DiskUse::new(host);
    for (name, device) in host.list_sysfs("block", "md")? {
        let item = array(&name, &device.join("md"))?;
        items.extend(item.map(|item| disk_use.mark(item, Disk::BlockDevice(&device))));
    }
    Ok(items)
}

/// `None`: it has no redundancy to lose, or only describes other arrays.
fn array(name: &str, md: &Path) -> Result<Option<PartReading>, HostCheckError> {
    let item = PartReading::ok(PartGroup::Storage, name, "");
    match read_attribute(md, "array_state")?.as_str() {
        "broken" => {
            return Ok(Some(item.with_finding(
                PartHealth::Fault,
                "broken",
                &format!("the RAID {name} has failed. Its data cannot be used"),
            )));
        }
        "inactive" if !read_attribute(md, "metadata_version")?.starts_with("external:") => {
            return Ok(Some(item.with_finding(
                PartHealth::Warning,
                "inactive",
                &format!("the RAID {name} has not started, and may lack disks"),
            )));
        }
        _ => {}
    }
    let Ok(degraded) = read_attribute(md, "degraded")?.parse::<usize>() else { return Ok(None) };
    // During a reshape, the old number follows in brackets.
    let disks: usize =
        read_attribute(md, "raid_disks")?.split(' ').next().and_then(|disks| disks.parse().ok()).unwrap_or(0);
    let (level, action) = (read_attribute(md, "level")?, read_attribute(md, "sync_action")?);
    let (mut failed, mut rebuilt) = (Vec::new(), 0);
    for (member, folder) in list_entries(md, "dev-")? {
        let state = read_attribute(&folder, "state")?;
        let is = |flag| state.split(',').any(|one| one == flag);
        if is("faulty") {
            failed.push(member.trim_start_matches("dev-").to_owned());
        } else if !is("in_sync")
            && !is("journal")
            && !is("replacement")
            && read_attribute(&folder, "slot")? != "none"
        {
            rebuilt += 1;
        }
    }
    let missing = degraded.saturating_sub(rebuilt);
    let work = if ["idle", ""].contains(&action.as_str()) {
        String::new()
    } else {
        format!(", {action} in progress")
    };
    let value = format!("{level}, {} of {disks} disks{work}", disks.saturating_sub(degraded));
    let item = PartReading::ok(PartGroup::Storage, name, &value);
    // The kernel's number can change at a boot.
    let uuid = read_attribute(md, "uuid")?;
    let item = match uuid.get(..8).filter(|start| *start != "00000000") {
        Some(start) => item.with_id(&format!("md {start}")),
        None => item,
    };
    let tolerated_losses = match level.as_str() {
        "raid1" => disks.saturating_sub(1),
        "raid6" => 2,
        _ => 1,
    };
    let has_lost_data = degraded > tolerated_losses && level != "raid10";
    let consequence = match () {
        () if has_lost_data => "Its data is lost",
        () if degraded < tolerated_losses => "The RAID can survive the loss of one more disk",
        () => "The next disk that fails can lose its data",
    };
    let named =
        if failed.is_empty() { String::new() } else { format!(" (failed: {})", join_with_and(&failed)) };
    Ok(Some(match () {
        () if missing > 0 => item.with_lost_redundancy(!has_lost_data).with_finding(
            PartHealth::Fault,
            &missing.to_string(),
            &format!("the RAID {name} lacks {missing} of its {disks} disks{named}. {consequence}"),
        ),
        () if !failed.is_empty() => item.with_finding(
            PartHealth::Warning,
            &failed.len().to_string(),
            &format!("the RAID {name} has put a spare in the place of a disk{named}. Replace that disk"),
        ),
        () => item,
    }))
}

#[cfg(test)]
mod tests {
    use super::super::{fake_host, format_states};
    use super::*;

    #[test]
    fn an_array_that_does_not_run_is_found_unless_it_is_a_container() {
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
    fn a_rebuild_is_no_fault_unless_another_disk_is_missing() {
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
