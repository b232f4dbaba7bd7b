//! What the shell reports about a virtual machine, beyond whether it runs.

use serde::{Deserialize, Serialize};

/// A report about the guests of one workload. Recordings number the variants, so a new one comes last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestReport {
    /// This host has not read yet what the guest needs.
    Unread,
    /// The result of the regular check.
    Read(GuestReading),
    /// libvirt's reason for the state that the next report has.
    Condition(Condition),
    /// The progress of a live migration from this host, in bytes of memory.
    Migrating {
        /// All of it.
        total: u64,
        /// What is still to be sent.
        remaining: u64,
    },
}

/// Whether this host could start a guest, and whether the guest's state is saved.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestReading {
    /// The memory that the guest may use, in bytes. Zero: it is unknown, or consists of reserved huge pages.
    pub memory: u64,
    /// Why this host could not start the guest, with the way out.
    pub obstacle: Option<String>,
    /// Whether this host lacks a disk or the state of the guest. That counts only if QEMU has paused the guest, which keeps its files open.
    pub has_lost_storage: bool,
    /// How the running guest differs from its file `xml`.
    pub differs: Option<String>,
    /// Why the guest's newest state does not reach the other hosts.
    pub unsaved: Option<String>,
    /// Where the state is.
    pub places: Vec<StatePlace>,
    /// The storage that this host cannot read.
    #[serde(default)]
    pub storage: Option<StorageFault>,
    /// Whether the obstacle is a lock that another host holds on a disk.
    #[serde(default)]
    pub is_locked: bool,
}

/// A storage with a disk or the state of a guest, which this host cannot read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageFault {
    /// A folder or a server. It is the same for all guests on that storage.
    pub name: String,
    /// What the reading has found.
    pub why: String,
    /// What that means for the guest.
    pub impact: Impact,
    /// A running guest that Palisade does not protect, and that a reboot of this host would end.
    pub bystander: Option<String>,
}

/// The consequence of a [`StorageFault`], the least one first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Impact {
    /// A file or a device does not exist. That may concern this guest alone.
    Missing,
    /// The guest could not start on this host. If it runs here, its disks work.
    NoStart,
    /// The guest runs here without a disk, but the storage may still be changing to another path.
    Stalls,
    /// The guest runs here without a disk, and its writes end with its process.
    Fails,
    /// The guest runs here without a disk, and the kernel keeps its writes until the storage returns.
    Hangs,
}

/// The place of a guest's saved state. The other hosts learn it from the status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatePlace {
    /// The guest's name in libvirt.
    pub domain: String,
    /// The folder.
    pub folder: String,
    /// Tells this state from one that another host has at the same path on its own disk.
    pub series: String,
}

/// Why a guest is in its state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// Nothing to add.
    Ordinary,
    /// QEMU has paused it after a failed read or write: the disk and the error.
    StorageFailed(String),
    /// A person has paused it.
    PausedByHand,
    /// Its system has suspended itself.
    Asleep,
    /// Its system has shut down and switched it off.
    ShutDown,
    /// It is off here, because it was migrated to another host.
    MigratedAway,
    /// A migration brings it here, or has brought it here.
    Arrived,
    /// A person has saved its memory to a file, and it has no process.
    Saved,
}
