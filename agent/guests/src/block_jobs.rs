//! Decides whether a disk is still the right one after its host was lost during `virsh blockcopy` or `virsh blockcommit`.
//!
//! Such a job copies the disk into a target, and the guest then switches ("pivots") to the target. The host may be lost before it has saved
//! that switch. So the disk counts only with evidence that the guest has not written to the target instead:
//!
//! - The target is older than the disk, or has not changed since the state was saved.
//! - The job had not finished its copy at that time, and the target still lacks data that the disk has.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use palisade_os::program::{self, TimeLimit};
use serde::Deserialize;

use crate::image_staleness::{DiskImage, FileStamp};
use crate::requirements::reading::{run_as_owner_if_denied, unlocked_file_options};
use crate::state::GuestState;

/// QEMU reads only the tables of an image for its map.
const MAP_TIMEOUT: TimeLimit = TimeLimit::After(Duration::from_secs(6));

/// A block job after which either of two images may be the right one.
pub(crate) struct UndecidedJob<'a> {
    pub(crate) disk: &'a Path,
    pub(crate) target: &'a Path,
}

/// `lacks_data` is [`target_lacks_data`], or a remembered result of it.
pub(crate) fn find_undecided_job<'a>(
    disks: &'a [DiskImage],
    state: &'a GuestState,
    lacks_data: impl Fn(&DiskImage, &Path, &str) -> bool,
) -> Option<UndecidedJob<'a>> {
    disks.iter().find_map(|disk| {
        let target = state.block_job_targets.get(&disk.path)?;
        let target_stamp = FileStamp::read(target)?;
        let is_written = target_stamp.may_be_newer_than(FileStamp::read(&disk.path)?)
            && state.image_stamps.get(target) != Some(&target_stamp);
        let is_incomplete = || {
            let format = state.incomplete_block_jobs.get(&disk.path);
            format.is_some_and(|format| lacks_data(disk, target, format))
        };
        (is_written && !is_incomplete()).then_some(UndecidedJob { disk: &disk.path, target })
    })
}

/// Whether the disk has data at a place where the target has none. False also if that cannot be read.
pub(crate) fn target_lacks_data(disk: &DiskImage, target: &Path, target_format: &str) -> bool {
    let disk_format = if disk.is_qcow2 { "qcow2" } else { "raw" };
    let Some(copied) = data_ranges(target, target_format) else { return false };
    let Some(needed) = data_ranges(&disk.path, disk_format) else { return false };
    needed.iter().any(|range| {
        let candidate = copied.get(copied.partition_point(|one| one.end <= range.start));
        candidate.is_none_or(|one| one.start > range.start || one.end < range.end)
    })
}

/// One entry in the answer of `qemu-img map`.
#[derive(Deserialize)]
struct Extent {
    start: u64,
    length: u64,
    data: bool,
    zero: bool,
}

/// The ranges in which the image or one of its backing files has data, in order. Adjacent ranges are joined.
fn data_ranges(image: &Path, format: &str) -> Option<Vec<Range<u64>>> {
    let mut command =
        program::command("qemu-img", &["map", "--force-share", "--output=json", "--image-opts"]);
    command.arg(format!("driver={format},{}", unlocked_file_options(image)));
    run_as_owner_if_denied(&mut command, image);
    let extents: Vec<Extent> =
        serde_json::from_str(&program::stdout(&mut command, MAP_TIMEOUT).ok()?).ok()?;
    let mut ranges: Vec<Range<u64>> = Vec::new();
    for extent in extents.iter().filter(|extent| extent.data && !extent.zero) {
        let end = extent.start.checked_add(extent.length)?;
        match ranges.last_mut() {
            Some(last) if last.end == extent.start => last.end = end,
            Some(_) | None => ranges.push(extent.start..end),
        }
    }
    Some(ranges)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_mebibytes(image: &Path, offsets: &[u32]) {
        for offset in offsets {
            let mut command = program::command("qemu-io", &["-c", &format!("write -P 5 {offset}M 1M")]);
            program::stdout(command.arg(image), MAP_TIMEOUT).unwrap();
        }
    }

    #[test]
    #[ignore = "needs qemu-utils"]
    fn a_disk_counts_only_with_evidence_that_the_guest_has_not_switched_to_the_copy() {
        // What the copy has, whether the saved job was incomplete, and whether the copy has changed since the save.
        for (copied, was_incomplete, has_changed, is_undecided) in [
            (&[0][..], true, true, false),
            (&[0, 1], true, true, false),
            (&[0, 1, 5], true, true, true),
            (&[0, 1, 5], false, true, true),
            (&[0, 1, 5], false, false, false),
            // The guest may have discarded these blocks after the switch.
            (&[0], false, true, true),
        ] {
            let folder = tempfile::tempdir().unwrap();
            let [disk, copy] = ["disk", "copy"].map(|name| folder.path().join(name));
            for (image, offsets) in [(&disk, &[0, 1, 5][..]), (&copy, copied)] {
                let mut create = program::command("qemu-img", &["create", "-f", "qcow2"]);
                program::stdout(create.arg(image).arg("8M"), MAP_TIMEOUT).unwrap();
                write_mebibytes(image, offsets);
            }
            let mut state = GuestState::default();
            state.block_job_targets.insert(disk.clone(), copy.clone());
            if was_incomplete {
                state.incomplete_block_jobs.insert(disk.clone(), "qcow2".to_owned());
            }
            if !has_changed {
                state.image_stamps.insert(copy.clone(), FileStamp::read(&copy).unwrap());
            }
            let disks = [DiskImage { path: disk, is_qcow2: true }];
            let job = find_undecided_job(&disks, &state, target_lacks_data);
            assert_eq!(job.is_some(), is_undecided, "{copied:?} {was_incomplete} {has_changed}");
        }
    }
}
