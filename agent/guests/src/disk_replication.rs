//! The steps by which `palisade guest` moves a guest's disks to DRBD volumes that are replicated between two
//! hosts.
//!
//! The command runs these steps on each host over ssh. Each step checks what already exists and does only
//! what is missing, so the command can be interrupted and run again. No step deletes a disk.

mod disks;
mod host;
mod layout;
mod unused_blocks;

pub use disks::{
    DiskCopyProgress, DiskFacts, GuestFacts, attach_or_resize, copy_disks, copy_disks_as_raw,
    disk_destinations, read_guest_facts, start_guest, zero_new_blocks,
};
pub use host::{
    HostStorageFacts, are_volumes_unused, ensure_volume_group, ensure_volumes, read_storage_facts,
    remove_resource, replace_volumes, skip_initial_sync, write_resource_config,
};
pub use layout::{DrbdLayout, DrbdVolume, LayoutHost};
