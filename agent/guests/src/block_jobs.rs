//! Decides whether a disk is still current after its host failed during `virsh blockcopy` or `virsh
//! blockcommit`.
//!
//! Such a block job copies the disk into a target, and the guest then switches ("pivots") to the target. The
//! host may fail before it has saved that switch. So the disk is only used if one of these facts shows that
//! the guest has not written to the target instead:
//!
//! - The target is older than the disk, or has not changed since the state was saved.
//! - The job had not finished its copy at that time, and the target still lacks data that the disk has.
//! - The job merges a layer below the top one, which never replaces the disk.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use palisade_os::program::{self, TimeLimit};
use serde::Deserialize;

use crate::image_staleness::{DiskImage, FileStamp};
use crate::requirements::reading::{run_as_owner_if_denied, unlocked_file_options};
use crate::state::GuestState;

/// The time limit for `qemu-img map`, which is fast because it reads only the allocation tables of an image.
const MAP_TIMEOUT: TimeLimit = TimeLimit::After(Duration::from_secs(6));

/// A block job for which it is unknown whether the guest's latest data is in the disk or in the target.
pub(crate) struct UndecidedJob<'a> {
    pub(crate) disk: &'a Path,
    pub(crate) target: PathBuf,
}

/// Finds the first disk that a block job may have replaced. `lacks_data` is [`target_lacks_data`], or a
/// cached version of it.
pub(crate) fn find_undecided_job<'a>(
    disks: &'a [DiskImage],
    state: &'a GuestState,
    lacks_data: impl Fn(&DiskImage, &Path, &str) -> bool,
) -> Option<UndecidedJob<'a>> {
    disks.iter().find_map(|disk| {
        let disk_stamp = FileStamp::read(&disk.path)?;
        let may_be_in_use = |image: &Path| {
            FileStamp::read(image).is_some_and(|stamp| {
                stamp.may_be_newer_than(disk_stamp) && state.image_stamps.get(image) != Some(&stamp)
            })
        };
        let known_target = state.block_job_targets.get(&disk.path);
        if let Some(target) = known_target.filter(|target| may_be_in_use(target)) {
            let format = state.incomplete_block_jobs.get(&disk.path);
            if !format.is_some_and(|format| lacks_data(disk, target, format)) {
                return Some(UndecidedJob { disk: &disk.path, target: target.clone() });
            }
        }
        // Only a commit job writes to a backing file. If a backing file has changed and the saved state
        // records no such job, the guest may have pivoted to that file.
        let chain = disk.backing_chain();
        if state.inner_commits.get(&disk.path) == Some(&chain) {
            return None;
        }
        let mut stamped_backing_files = chain
            .into_iter()
            .filter(|image| Some(image) != known_target && state.image_stamps.contains_key(image));
        stamped_backing_files
            .find(|image| may_be_in_use(image))
            .map(|target| UndecidedJob { disk: &disk.path, target })
    })
}

/// Whether the disk has data in a range where the target has none. Returns false if either image is
/// unreadable.
pub(crate) fn target_lacks_data(disk: &DiskImage, target: &Path, target_format: &str) -> bool {
    let Some(copied) = read_map(target, target_format) else { return false };
    let Some(original) = read_map(&disk.path, if disk.is_qcow2 { "qcow2" } else { "raw" }) else {
        return false;
    };
    // The first comparison includes all backing files. The second one leaves them out, because backing files
    // that the target shares with the disk say nothing about the progress of the copy.
    [u32::MAX, 0].into_iter().any(|max_depth| {
        let copied = data_ranges(&copied, max_depth);
        data_ranges(&original, max_depth).iter().any(|range| {
            let candidate =
                copied.get(copied.partition_point(|copied_range| copied_range.end <= range.start));
            candidate
                .is_none_or(|copied_range| copied_range.start > range.start || copied_range.end < range.end)
        })
    })
}

/// One entry in the output of `qemu-img map`.
#[derive(Deserialize)]
struct Extent {
    start: u64,
    length: u64,
    /// 0 for the image itself, 1 for its backing file, and so on.
    depth: u32,
    data: bool,
    zero: bool,
}

fn read_map(image: &Path, format: &str) -> Option<Vec<Extent>> {
    let mut command =
        program::command("qemu-img", &["map", "--force-share", "--output=json", "--image-opts"]);
    command.arg(format!("driver={format},{}", unlocked_file_options(image)));
    run_as_owner_if_denied(&mut command, image);
    serde_json::from_str(&program::stdout(&mut command, MAP_TIMEOUT).ok()?).ok()
}

/// The ranges that have data in the layers down to `max_depth`, in order. Adjacent ranges are joined.
fn data_ranges(map: &[Extent], max_depth: u32) -> Vec<Range<u64>> {
    let mut ranges: Vec<Range<u64>> = Vec::new();
    for extent in map.iter().filter(|extent| extent.data && !extent.zero && extent.depth <= max_depth) {
        let end = extent.start.saturating_add(extent.length);
        match ranges.last_mut() {
            Some(last) if last.end == extent.start => last.end = end,
            Some(_) | None => ranges.push(extent.start..end),
        }
    }
    ranges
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
    fn disk_is_used_only_with_evidence_that_the_guest_has_not_pivoted() {
        // Each case lists the offsets in MiB that the copy contains, whether the job was incomplete when the
        // state was saved, whether the copy has changed since, and the expected result.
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

    #[test]
    #[ignore = "needs qemu-utils"]
    fn modified_backing_file_is_accepted_only_with_a_recorded_job() {
        let folder = tempfile::tempdir().unwrap();
        let [base, top] = ["base", "top"].map(|name| folder.path().join(name));
        for (image, options) in [(&base, "compat=1.1"), (&top, "backing_file=base,backing_fmt=qcow2")] {
            let mut create = program::command("qemu-img", &["create", "-f", "qcow2", "-o", options]);
            program::stdout(create.arg(image).arg("8M"), MAP_TIMEOUT).unwrap();
        }
        write_mebibytes(&top, &[0, 5]);
        let disks = [DiskImage { path: top.clone(), is_qcow2: true }];
        let mut state = GuestState::default();
        state.image_stamps.insert(base.clone(), FileStamp::read(&base).unwrap());
        let undecided =
            |state: &GuestState| find_undecided_job(&disks, state, target_lacks_data).map(|job| job.target);
        assert_eq!(undecided(&state), None);

        write_mebibytes(&base, &[0]);
        assert_eq!(undecided(&state), Some(base.clone()));
        let inner_commit =
            GuestState { inner_commits: [(top.clone(), vec![base.clone()])].into(), ..state.clone() };
        assert_eq!(undecided(&inner_commit), None);
        state.block_job_targets.insert(top.clone(), base.clone());
        state.incomplete_block_jobs.insert(top, "qcow2".to_owned());
        assert_eq!(undecided(&state), None);
    }
}
