//! What the shell reports about a virtual machine, beyond whether it runs.

use serde::{Deserialize, Serialize};

/// A report about the guests of one workload. Recordings number the variants, so a new one comes last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestReport {
    /// This host has not read yet what the guest needs.
    #[serde(rename = "Unread")]
    NotReadYet,
    /// The result of the regular check.
    #[serde(rename = "Read")]
    Reading(Box<GuestReading>),
    /// libvirt's reason for the state that the next report has.
    Condition(GuestCondition),
    /// The progress of a live migration from this host, in bytes of memory.
    Migrating {
        /// All of it.
        #[serde(rename = "total")]
        total_bytes: u64,
        /// What is still to be sent.
        #[serde(rename = "remaining")]
        remaining_bytes: u64,
    },
}

/// Whether this host could start a guest, and whether the guest's state is saved.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestReading {
    /// The memory that the guest may use, in bytes. Zero: it is unknown, or consists of reserved huge pages.
    #[serde(rename = "memory")]
    pub memory_bytes: u64,
    /// Why this host could not start the guest, with the way out.
    #[serde(rename = "obstacle")]
    pub start_obstacle: Option<String>,
    /// How the running guest differs from its file `xml`.
    #[serde(rename = "differs")]
    pub difference_from_xml: Option<String>,
    /// Why the guest's newest state does not reach the other hosts.
    #[serde(rename = "unsaved")]
    pub not_saved_reason: Option<String>,
    /// Where the state is.
    #[serde(rename = "places")]
    pub state_locations: Vec<GuestStateLocation>,
    /// The storage that this host cannot read.
    #[serde(default)]
    #[serde(rename = "storage")]
    pub storage_fault: Option<StorageFault>,
    /// Whether the obstacle is a lock that another host holds on a disk.
    #[serde(default)]
    #[serde(rename = "is_locked")]
    pub is_disk_locked_elsewhere: bool,
    /// The name under which the guest runs here, if it was renamed in libvirt.
    #[serde(default)]
    pub new_name: Option<String>,
    /// A CD of the guest that this host cannot read, with the consequence. The guest starts without it.
    #[serde(default)]
    pub missing_medium: Option<String>,
}

/// A storage with a disk or the state of a guest, which this host cannot read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageFault {
    /// A folder or a server. It is the same for all guests on that storage.
    pub name: String,
    /// What the reading has found.
    #[serde(rename = "why")]
    pub reason: String,
    /// What that means for the guest.
    pub impact: StorageFaultImpact,
    /// An unprotected guest whose disks still work, and that a fence of this host would end. Ignored guests do not count.
    #[serde(rename = "bystander")]
    pub unprotected_guest: Option<String>,
}

/// The consequence of a [`StorageFault`], the least one first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StorageFaultImpact {
    /// A file or a device does not exist. That may concern this guest alone.
    #[serde(rename = "Missing")]
    FileMissing,
    /// The guest could not start on this host. If it runs here, its disks work.
    #[serde(rename = "NoStart")]
    PreventsStart,
    /// The guest runs here without a disk, but the other hosts cannot tell yet whether they could read that disk.
    #[serde(rename = "Stalls")]
    IoStalled,
    /// The guest runs here without a disk, and its writes end with its process.
    #[serde(rename = "Fails")]
    IoFails,
    /// The guest runs here without a disk, and the kernel keeps its writes until the storage returns.
    #[serde(rename = "Hangs")]
    IoHangs,
}

/// The place of a guest's saved state. The other hosts learn it from the status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestStateLocation {
    /// The guest's name in libvirt.
    pub domain: String,
    /// The folder.
    pub folder: String,
    /// Tells this state from one that another host has at the same path on its own disk.
    #[serde(rename = "series")]
    pub series_id: String,
}

/// Why a guest is in its state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestCondition {
    /// Nothing to add.
    Ordinary,
    /// QEMU has paused it after a failed read or write: the disk and the error.
    StorageFailed(String),
    /// A person has paused it.
    PausedByHand,
    /// Its system has suspended itself.
    #[serde(rename = "Asleep")]
    SelfSuspended,
    /// Its system has shut down and switched it off.
    ShutDown,
    /// It is off here, because it was migrated to another host.
    MigratedAway,
    /// A migration brings it here, or has brought it here.
    Arrived,
    /// A person has saved its memory to a file, and it has no process.
    #[serde(rename = "Saved")]
    SavedToFile,
}
