//! The steps by which `palisade guest` gives a guest disks that DRBD keeps on two hosts. The command runs them on each host over ssh.
//!
//! Each step reads what is there, and does only what is missing, so the command can be interrupted and run again. No step deletes a disk.

mod disks;
mod host;
mod layout;

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub use disks::{DiskFacts, GuestFacts, Progress};
pub use host::HostFacts;
pub use layout::{Layout, Side, Volume};

/// A step on one host.
#[derive(Debug, Serialize, Deserialize)]
pub enum Step {
    /// Returns the [`GuestFacts`] of the running guest with this name.
    ReadGuest(String),
    /// Returns the [`HostFacts`] for the guest with this name, and with this definition if the host is to run it.
    ReadHost(String, Option<String>),
    /// Makes the logical volumes on the host with this name, or enlarges them, and attaches the new ones to DRBD.
    MakeVolumes(Layout, String),
    /// Declares the volumes as equal that have no data on either host. Returns whether both hosts then have all volumes.
    Connect(Layout),
    /// Writes the resource into the configuration of DRBD.
    Configure(Layout),
    /// Goes on copying the guest's disks to these places, and lets the guest use them when all are complete. Returns the [`Progress`].
    Copy {
        /// The guest.
        name: String,
        /// By the names of the disks, such as `vda`.
        places: Vec<(String, PathBuf)>,
        /// Whether a disk without a job gets one. Otherwise its job has failed.
        begins: bool,
    },
    /// Gives the running guest the size of this disk in the layout, or the whole disk if it is new.
    Offer(Layout, String),
    /// Takes the resource out of DRBD. Its logical volumes stay.
    Retire(Layout),
    /// Starts the guest with this name in libvirt.
    Start(String),
}

impl Step {
    /// Returns JSON.
    ///
    /// # Errors
    /// A text for people.
    pub fn take(&self) -> Result<String, String> {
        match self {
            Self::ReadGuest(name) => json(&disks::read(name)?),
            Self::ReadHost(name, xml) => json(&host::read(name, xml.as_deref())?),
            Self::MakeVolumes(layout, me) => json(&host::make_volumes(layout, me)?),
            Self::Connect(layout) => json(&host::connect(layout)?),
            Self::Configure(layout) => json(&host::configure(layout)?),
            Self::Copy { name, places, begins } => json(&disks::copy(name, places, *begins)?),
            Self::Offer(layout, disk) => json(&disks::offer(layout, disk)?),
            Self::Retire(layout) => json(&host::retire(layout)?),
            Self::Start(name) => json(&disks::start(name)?),
        }
    }
}

fn json(value: &impl Serialize) -> Result<String, String> {
    serde_json::to_string(value).map_err(|error| error.to_string())
}
