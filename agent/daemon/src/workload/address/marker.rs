//! Records in a file that the agent has added a virtual IP to this host.
//!
//! The marker lets a restarted agent tell its own addresses from those that it must not touch. The file is in
//! the run directory, so it disappears at the next boot, just as the address does.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use palisade_client::format_versions::ADDRESS_RECORD;
use palisade_os::file::{self, Durability, FileAccess};
use serde::{Deserialize, Serialize};

use crate::identity::boottime_ms;

/// The content of a marker file. Both times are read from CLOCK_BOOTTIME.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AddressMarker {
    #[serde(rename = "added_ms")]
    pub(super) added_at_ms: u64,
    /// The time of the most recent announcement to the network.
    #[serde(rename = "announced_ms")]
    pub(super) last_announced_at_ms: Option<u64>,
}

impl AddressMarker {
    /// Returns `None` if no agent has added the address since the host booted.
    pub(super) fn read(run_dir: &Path, ip: IpAddr) -> Option<Self> {
        let text = std::fs::read(path(run_dir, ip)).ok()?;
        // Even a file that cannot be parsed shows that an agent has added the address.
        Some(ADDRESS_RECORD.decode(&text).unwrap_or_default())
    }

    /// Creates the marker. Call this before adding the address.
    pub(super) fn note_added(run_dir: &Path, ip: IpAddr) -> Result<(), String> {
        let marker = Self { added_at_ms: boottime_ms(), last_announced_at_ms: None };
        marker.write(run_dir, ip).map_err(|error| format!("{}: {error}", path(run_dir, ip).display()))
    }

    /// Records that the address has just been announced.
    pub(super) fn note_announced(run_dir: &Path, ip: IpAddr) -> io::Result<()> {
        let marker = Self::read(run_dir, ip).unwrap_or_default();
        Self { last_announced_at_ms: Some(boottime_ms()), ..marker }.write(run_dir, ip)
    }

    fn write(self, run_dir: &Path, ip: IpAddr) -> io::Result<()> {
        ADDRESS_RECORD.check_file_version(&path(run_dir, ip))?;
        file::replace(
            &path(run_dir, ip),
            &ADDRESS_RECORD.encode(&self)?,
            FileAccess::Private,
            Durability::ProcessCrash,
        )
    }
}

fn path(run_dir: &Path, ip: IpAddr) -> PathBuf {
    run_dir.join(format!("address-{ip}.json"))
}
