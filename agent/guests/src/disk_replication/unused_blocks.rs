//! The blocks that may be overwritten, because no guest has ever had them. Nothing else zeroes a volume.

use palisade_os::program::TimeLimit::Unlimited;
use palisade_os::program::{command, stdout};

use super::host::{LogicalVolume, run_drbdadm};
use super::{DrbdLayout, DrbdVolume};

/// A logical volume has this tag until DRBD's data is written on it. Before that, it may hold such data of an earlier volume.
pub(super) const UNUSED_TAG: &str = "palisade-new";

/// SAFE-14: the two logical volumes of a volume, which LVM lists with the guest's tag and as never used.
pub(super) struct UnusedVolume<'a> {
    layout: &'a DrbdLayout,
    number: usize,
    /// Of the data, and of DRBD's own data.
    paths: [String; 2],
    /// If only the other one is new, the data stays.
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
            let found = listed.iter().find(|one| one.group == group && one.name == *name);
            found.map(|one| one.tags.as_slice()).unwrap_or_default()
        });
        let [is_data_new, is_meta_new] = tags.map(|tags| tags.iter().any(|tag| tag == UNUSED_TAG));
        let paths = names.map(|name| format!("{group}/{name}"));
        (tags.iter().all(|tags| tags.contains(&layout.lvm_tag())) && (is_data_new || is_meta_new))
            .then_some(Self { layout, number, paths, is_data_new })
    }

    /// Writes DRBD's own data.
    pub(super) fn create_metadata(self) -> Result<(), String> {
        let [data, meta] = &self.paths;
        // Each block of a disk is written later, through DRBD. Those of the state are not.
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

/// SAFE-14: the end of a volume, from the first byte that no guest has been offered.
pub(super) struct UnusedBlocks<'a> {
    volume: &'a DrbdVolume,
    first: u64,
}

impl<'a> UnusedBlocks<'a> {
    /// `seen` is the size of the disk in the guest, if it is attached.
    pub(super) fn find(layout: &DrbdLayout, volume: &'a DrbdVolume, seen: Option<u64>) -> Option<Self> {
        let is_unused = layout.unattached_disk.as_ref() == Some(&volume.disk);
        let first = seen.max(is_unused.then(|| layout.zeroed_bytes.unwrap_or(0)))?;
        (first < volume.bytes).then_some(Self { volume, first })
    }

    pub(super) fn zero(self) -> Result<(), String> {
        let (offset, device) = (format!("--offset={}", self.first), self.volume.device());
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
        for (unused, zeroed_bytes, seen, first) in [
            (Some("vdb"), None, None, Some(0)),
            // The command was interrupted after the guest had got the disk, which was detached later.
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
            let found = UnusedBlocks::find(&layout, &volume, seen).map(|blocks| blocks.first);
            assert_eq!(found, first, "{unused:?} {zeroed_bytes:?} {seen:?}");
        }
    }

    #[test]
    fn safe_14_a_volume_is_new_only_by_the_tags_that_lvm_lists() {
        let layout = DrbdLayout::for_tests();
        for (of_data, of_meta, is_data_new) in [
            ("palisade-1,palisade-new", "palisade-1,palisade-new", Some(true)),
            ("palisade-1", "palisade-1,palisade-new", Some(false)),
            ("palisade-1", "palisade-1", None),
            ("", "palisade-1,palisade-new", None),
            ("palisade-2,palisade-new", "palisade-2,palisade-new", None),
        ] {
            let listed =
                [("erp-state", of_data), ("erp-state-meta", of_meta)].map(|(name, tags)| LogicalVolume {
                    group: "data".to_owned(),
                    name: name.to_owned(),
                    bytes: 0,
                    is_partial: false,
                    tags: tags.split(',').map(str::to_owned).collect(),
                });
            let found = UnusedVolume::find(&layout, 0, "data", &listed);
            assert_eq!(found.map(|new| new.is_data_new), is_data_new, "{of_data} {of_meta}");
        }
    }
}
