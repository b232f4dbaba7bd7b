//! Detailed reports about virtual machines, which the daemon passes to the engine.
//!
//! A *guest* is a virtual machine under libvirt. Besides its disks, a guest has *saved state*, such as its
//! libvirt definition, which the host that runs it stores where the other hosts can read it. The engine uses
//! these reports to decide where a guest can start and how to react to a storage failure.

use serde::{Deserialize, Serialize};

/// A report about the guests of one workload.
///
/// Recordings of the engine's inputs identify the variants by position, so add new variants at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestReport {
    /// This host has not yet determined the guest's requirements.
    #[serde(rename = "Unread")]
    NotReadYet,
    /// The result of the periodic check of the guest.
    #[serde(rename = "Read")]
    Reading(Box<GuestReading>),
    /// The reason that libvirt gives for the guest being running, paused or off. The state itself follows in
    /// the next report about the workload.
    Condition(GuestCondition),
    /// The progress of a live migration away from this host.
    Migrating {
        /// The size of the guest's memory.
        #[serde(rename = "total")]
        total_bytes: u64,
        /// The amount of memory that has yet to be transferred.
        #[serde(rename = "remaining")]
        remaining_bytes: u64,
    },
}

/// The result of checking whether this host could start a guest, and whether the guest's state is saved.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestReading {
    /// The memory that the guest may use. Zero if the size is unknown, or if the guest uses reserved huge
    /// pages.
    #[serde(rename = "memory")]
    pub memory_bytes: u64,
    /// Why this host could not start the guest, and how to fix that.
    #[serde(rename = "obstacle")]
    pub start_obstacle: Option<String>,
    /// How the running guest differs from the definition in the file named by its `xml` setting.
    #[serde(rename = "differs")]
    pub difference_from_xml: Option<String>,
    /// Why the guest's latest state is not available to the other hosts.
    #[serde(rename = "unsaved")]
    pub not_saved_reason: Option<String>,
    /// Where the guest's state is saved.
    #[serde(rename = "places")]
    pub state_locations: Vec<GuestStateLocation>,
    /// Storage that the guest needs, and that this host cannot read.
    #[serde(default)]
    #[serde(rename = "storage")]
    pub storage_fault: Option<StorageFault>,
    /// Whether `start_obstacle` is a lock that another host holds on one of the disks.
    #[serde(default)]
    #[serde(rename = "is_locked")]
    pub is_disk_locked_elsewhere: bool,
    /// The guest's current name on this host, if it has been renamed in libvirt.
    #[serde(default)]
    pub new_name: Option<String>,
    /// A message about a CD image that this host cannot read. The guest can start without the image.
    #[serde(default)]
    pub missing_medium: Option<String>,
}

/// A failure of the storage that holds a guest's disk or saved state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageFault {
    /// The folder or server that has failed. All guests on that storage report the same name.
    pub name: String,
    /// The error that the check has found.
    #[serde(rename = "why")]
    pub reason: String,
    /// How the failure affects the guest.
    pub impact: StorageFaultImpact,
    /// The name of a healthy guest on this host that Palisade does not manage, and that would be killed if
    /// this host were fenced. Guests that an operator has marked as ignored are not considered.
    #[serde(rename = "bystander")]
    pub unprotected_guest: Option<String>,
}

/// The effect of a [`StorageFault`] on a guest, ordered from least to most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StorageFaultImpact {
    /// A file or device does not exist. Other guests on the same storage may be unaffected.
    #[serde(rename = "Missing")]
    FileMissing,
    /// The guest could not be started on this host. If it is already running here, its disks still work.
    #[serde(rename = "NoStart")]
    PreventsStart,
    /// The running guest has lost a disk, and the other hosts cannot yet check whether they can still read
    /// that disk.
    #[serde(rename = "Stalls")]
    IoStalled,
    /// The running guest has lost a disk. Its pending writes are discarded when its process ends.
    #[serde(rename = "Fails")]
    IoFails,
    /// The running guest has lost a disk. The kernel holds its pending writes until the storage returns.
    #[serde(rename = "Hangs")]
    IoHangs,
}

/// The location of a guest's saved state, which this host publishes in its status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestStateLocation {
    /// The guest's name in libvirt.
    pub domain: String,
    /// The folder that contains the state.
    pub folder: String,
    /// The id of this saved state. Two hosts may have different states at the same path on their local disks,
    /// and the id tells them apart.
    #[serde(rename = "series")]
    pub series_id: String,
}

/// The reason why a guest is running, paused or off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestCondition {
    /// There is no special reason.
    Ordinary,
    /// QEMU has paused the guest after an I/O error. The string names the disk and the error.
    StorageFailed(String),
    /// An administrator has paused the guest.
    PausedByHand,
    /// The guest's operating system has suspended itself.
    #[serde(rename = "Asleep")]
    SelfSuspended,
    /// The guest's operating system has shut down.
    ShutDown,
    /// The guest is off on this host because it has been migrated to another host.
    MigratedAway,
    /// The guest is being migrated to this host, or has been.
    Arrived,
    /// An administrator has saved the guest's memory to a file, and its process has ended.
    #[serde(rename = "Saved")]
    SavedToFile,
    /// The guest has not crashed, but was powered off by an administrator or by its own operating system.
    PoweredOff,
    /// The guest is arriving by a post-copy migration, so the sender still has a part of its memory.
    ArrivingByPostCopy,
    /// The guest is paused on this host, because its post-copy migration to another host has failed.
    PostCopyFailed,
}
