//! Identifies the blocks that may be overwritten because no guest has ever used them.
//!
//! The two types here are proofs (SAFE-14): they can only be obtained by checking that the blocks are unused,
//! and no other code zeroes a volume.

use palisade_os::program::TimeLimit::Unlimited;
use palisade_os::program::{command, stdout};

use super::host::{LogicalVolume, run_drbdadm};
use super::{DrbdLayout, DrbdVolume};

/// The LVM tag that a logical volume carries until DRBD's metadata has been created. Until then, the volume
/// may contain stale metadata of an earlier volume.
pub(super) const UNUSED_TAG: &str = "palisade-new";

/// SAFE-14: a DRBD volume whose two logical volumes both have the guest's tag, and of which at least one is
/// tagged as unused.
pub(super) struct UnusedVolume<'a> {
    layout: &'a DrbdLayout,
    number: usize,
    /// The logical volumes for the data and for DRBD's metadata.
    paths: [String; 2],
    /// False if only the metadata volume is new, in which case the data is kept.
    is_data_new: bool,
}

impl<'a> UnusedVolume<'a> {
    pub(super) fn find(
        layout: &'a DrbdLayout,
        number: usize,
        group: &str,
        listed: &[LogicalVolume],
    ) -> Option<Self> {
        let names = layout.logical_volumes(layout.volumes.get(number)?).map(|(name, _)| name);
        let tags = names.each_ref().map(|name| {
            let found = listed.iter().find(|volume| volume.group == group && volume.name == *name);
            found.map(|volume| volume.tags.as_slice()).unwrap_or_default()
        });
        let [is_data_new, is_meta_new] = tags.map(|tags| tags.iter().any(|tag| tag == UNUSED_TAG));
        let paths = names.map(|name| format!("{group}/{name}"));
        let belongs_to_guest = tags.iter().all(|tags| tags.contains(&layout.lvm_tag()));
        if belongs_to_guest && (is_data_new || is_meta_new) {
            Some(Self { layout, number, paths, is_data_new })
        } else {
            None
        }
    }

    /// Initializes DRBD's metadata, and removes the tag [`UNUSED_TAG`].
    pub(super) fn create_metadata(self) -> Result<(), String> {
        let [data, meta] = &self.paths;
        // Volume 0 holds the guest's state, and has to start out blank. The disks need no zeroing, because
        // all of their blocks are later written through DRBD.
        if self.number == 0 && self.is_data_new {
            stdout(
                &mut command("blkdiscard", &["--force", "--zeroout", &format!("/dev/{data}")]),
                Unlimited,
            )?;
        }
        run_drbdadm(self.layout, &["create-md", "--force"], Some(self.number))?;
        stdout(&mut command("lvchange", &["--deltag", UNUSED_TAG, data, meta]), Unlimited)?;
        Ok(())
    }
}

/// SAFE-14: the end of a volume, starting at the first byte that no guest has ever had access to.
pub(super) struct UnusedBlocks<'a> {
    volume: &'a DrbdVolume,
    first_byte: u64,
}

impl<'a> UnusedBlocks<'a> {
    /// Finds the unused blocks at the end of `volume`, if any. `size_in_guest` is `None` if the disk is not
    /// attached.
    pub(super) fn find(
        layout: &DrbdLayout,
        volume: &'a DrbdVolume,
        size_in_guest: Option<u64>,
    ) -> Option<Self> {
        let mut first_byte = size_in_guest;
        if layout.unattached_disk.as_ref() == Some(&volume.disk) {
            // Skip the part that an earlier command has zeroed. That command may also have attached the disk,
            // so the guest may have written to that part.
            first_byte = first_byte.max(Some(layout.zeroed_bytes.unwrap_or(0)));
        }
        let first_byte = first_byte?;
        if first_byte < volume.bytes { Some(Self { volume, first_byte }) } else { None }
    }

    pub(super) fn zero(self) -> Result<(), String> {
        let offset = format!("--offset={}", self.first_byte);
        let device = self.volume.device();
        stdout(
            &mut command("blkdiscard", &["--force", "--zeroout", &offset, &device.display().to_string()]),
            Unlimited,
        )?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_14_no_block_that_the_guest_may_have_written_is_zeroed() {
        let volume = DrbdVolume { disk: "vdb".to_owned(), minor: 102, bytes: 64 };
        for (unused, zeroed_bytes, size_in_guest, first_byte) in [
            (Some("vdb"), None, None, Some(0)),
            // The command was interrupted after the guest was given the disk, and the disk was later
            // detached.
            (Some("vdb"), Some(8), None, Some(8)),
            (Some("vdb"), Some(8), Some(16), Some(16)),
            (Some("vdc"), Some(32), Some(16), Some(16)),
            (Some("vdc"), None, None, None),
            (None, None, Some(64), None),
        ] {
            let layout = DrbdLayout {
                unattached_disk: unused.map(str::to_owned),
                zeroed_bytes,
                ..DrbdLayout::for_tests()
            };
            let found = UnusedBlocks::find(&layout, &volume, size_in_guest).map(|blocks| blocks.first_byte);
            assert_eq!(found, first_byte, "{unused:?} {zeroed_bytes:?} {size_in_guest:?}");
        }
    }

    #[test]
    fn safe_14_volume_counts_as_unused_only_with_both_lvm_tags() {
        let layout = DrbdLayout::for_tests();
        for (data_tags, meta_tags, is_data_new) in [
            ("palisade-1,palisade-new", "palisade-1,palisade-new", Some(true)),
            ("palisade-1", "palisade-1,palisade-new", Some(false)),
            ("palisade-1", "palisade-1", None),
            ("", "palisade-1,palisade-new", None),
            ("palisade-2,palisade-new", "palisade-2,palisade-new", None),
        ] {
            let listed =
                [("erp-state", data_tags), ("erp-state-meta", meta_tags)].map(|(name, tags)| LogicalVolume {
                    group: "data".to_owned(),
                    name: name.to_owned(),
                    bytes: 0,
                    is_partial: false,
                    tags: tags.split(',').map(str::to_owned).collect(),
                });
            let found = UnusedVolume::find(&layout, 0, "data", &listed);
            assert_eq!(found.map(|new| new.is_data_new), is_data_new, "{data_tags} {meta_tags}");
        }
    }
}
