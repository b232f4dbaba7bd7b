//! The note of the agent about an address that it adds to this host: a file that lasts until the next boot, as the address does. The
//! agent may be restarted meanwhile.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use palisade_client::format_versions::ADDRESS_RECORD;
use palisade_os::file::{self, Durability, FileAccess};
use serde::{Deserialize, Serialize};

use crate::identity::boottime_ms;

/// Both times by CLOCK_BOOTTIME.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AddressMarker {
    #[serde(rename = "added_ms")]
    pub(super) added_at_ms: u64,
    /// The last time.
    #[serde(rename = "announced_ms")]
    pub(super) last_announced_at_ms: Option<u64>,
}

impl AddressMarker {
    /// `None`: no agent has added the address since the host booted.
    pub(super) fn read(run_dir: &Path, ip: IpAddr) -> Option<Self> {
        let text = std::fs::read(path(run_dir, ip)).ok()?;
        // Without its times it says still that an agent has added the address.
        Some(ADDRESS_RECORD.decode(&text).unwrap_or_default())
    }

    /// The address is about to be added.
    pub(super) fn note_added(run_dir: &Path, ip: IpAddr) -> Result<(), String> {
        let mark = Self { added_at_ms: boottime_ms(), last_announced_at_ms: None };
        mark.write(run_dir, ip).map_err(|error| format!("{}: {error}", path(run_dir, ip).display()))
    }

    /// The address was announced just now.
    pub(super) fn note_announced(run_dir: &Path, ip: IpAddr) -> io::Result<()> {
        let mark = Self::read(run_dir, ip).unwrap_or_default();
        Self { last_announced_at_ms: Some(boottime_ms()), ..mark }.write(run_dir, ip)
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
