//! Decides how a resource's state follows volumes that an administrator adds or removes.
//!
//! A volume is identified by its *minor* number in the kernel, and by the ID of its disk in the name of the
//! folder that holds the replica's state.

use palisade_drbd::{DiskState, VolumeStates};

/// Whether the resource can now be managed with the `configured` volumes instead of the `managed` ones.
///
/// A new volume has to have data first, or it would look like a failed disk. SAFE-1: a removed volume has to
/// be secondary, because it will never be demoted afterwards.
pub(super) fn is_change_complete(managed: &[u32], configured: &[u32], kernel: &VolumeStates) -> bool {
    let has_data = |minor: &u32| {
        kernel.combined_state(&[*minor]).is_some_and(|state| state.disk > DiskState::Inconsistent)
    };
    let removed: Vec<u32> = managed.iter().copied().filter(|minor| !configured.contains(minor)).collect();
    let mut added = configured.iter().filter(|minor| !managed.contains(minor));
    added.all(has_data) && !kernel.has_primary_among(&removed)
}

/// Counts the attached disks of all resources. The count changes as soon as `drbdadm adjust` begins to add or
/// remove a volume.
pub(super) fn count_attached(kernel: &VolumeStates) -> usize {
    let states = kernel.minors().filter_map(|minor| kernel.combined_state(&[minor]));
    states.filter(|state| state.disk != DiskState::Absent).count()
}

/// Whether two lists of disk IDs, each joined by `-`, differ only in added or only in removed disks. A
/// replaced disk is both.
pub(super) fn are_disks_added_or_removed(before: &str, after: &str) -> bool {
    let contains_all =
        |all: &str, some: &str| some.split('-').all(|disk| all.split('-').any(|other| other == disk));
    contains_all(before, after) || contains_all(after, before)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_1_a_change_of_volumes_waits_for_the_kernel() {
        let kernel = VolumeStates::parse(
            "version: 8.4.11 (api:1/proto:86-101)\n \
             0: cs:Connected ro:Primary/Secondary ds:UpToDate/UpToDate C r-----\n \
             1: cs:Connected ro:Secondary/Secondary ds:UpToDate/UpToDate C r-----\n \
             2: cs:Connected ro:Secondary/Secondary ds:Inconsistent/Inconsistent C r-----\n",
        )
        .unwrap();
        for (managed, configured, is_complete) in [
            (&[0][..], &[0, 1][..], true),
            (&[0], &[0, 2], false),
            (&[0], &[0, 3], false),
            (&[0, 1], &[0], true),
            (&[0, 3], &[0], true),
            (&[0, 1], &[1], false),
        ] {
            assert_eq!(
                is_change_complete(managed, configured, &kernel),
                is_complete,
                "{managed:?} {configured:?}"
            );
        }
    }

    #[test]
    fn a_replaced_disk_does_not_inherit_the_state() {
        for (before, after, expected) in
            [("A", "A-B-C", true), ("A-B-C", "A-C", true), ("A-B", "A-C", false), ("A", "B", false)]
        {
            assert_eq!(are_disks_added_or_removed(before, after), expected, "{before} {after}");
        }
    }
}
