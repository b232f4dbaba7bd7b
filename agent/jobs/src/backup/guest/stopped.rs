//! Reads the disks of a guest (virtual machine) that an operator has stopped.
//!
//! Without a running QEMU, each disk is served by `qemu-nbd`. Such a backup is cancelled as soon as the guest
//! is due to start.

use std::path::{Path, PathBuf};

use palisade_client::Status;
use palisade_config::BackupTool;
use palisade_libvirt::backup_xml::{self, WritableDisk};

use super::export::{NETWORK_DISK_FOLDER, disk_path};
use super::nbd::NbdServer;
use super::restore::RUNTIME_FOLDER;
use crate::backup::LocalBackup;
use crate::job::JobError;
use crate::run::JobRun;

/// A stopped guest, as defined for its next start.
pub(crate) struct StoppedGuest {
    pub(crate) xml: String,
    pub(crate) disks: Vec<WritableDisk>,
    /// The folder that holds the guest's state (its definition and related files), and an archive of that
    /// state.
    pub(crate) state: (PathBuf, Vec<u8>),
}

impl StoppedGuest {
    pub(crate) fn read(name: &str) -> Result<Self, String> {
        let (xml, state) = palisade_guests::backup::capture_stopped_state(name)?;
        let (disks, _) = backup_xml::disks_to_save(&xml, disk_path)?;
        match disks.iter().find(|disk| disk.is_encrypted || disk.file.starts_with(NETWORK_DISK_FOLDER)) {
            Some(disk) => {
                Err(format!("only the running VM can read disk {}. Start {name} first", disk.target))
            }
            None => Ok(Self { xml, disks, state }),
        }
    }
}

/// Serves a disk read-only, and returns the server and the size of the disk.
pub(crate) fn serve_disk(disk: &WritableDisk, run: &JobRun<'_>) -> Result<(NbdServer, u64), JobError> {
    let socket = Path::new(RUNTIME_FOLDER).join(format!("{}-{}.nbd", std::process::id(), disk.target));
    // A block device is read without the page cache, because another host may have written to it.
    let cache = if disk.file.is_file() { "--cache=writeback" } else { "--cache=none" };
    let options = ["--read-only", "--persistent", "--shared=4", cache, "--format", &disk.format];
    NbdServer::start(&disk.file, &options, socket, run)
        .map(|(server, connection)| (server, connection.disk_bytes))
}

impl LocalBackup {
    /// Whether this backup's guest is stopped on all hosts, and this host could run it, and so has access to
    /// its disks.
    #[must_use]
    pub fn has_stopped_guest(&self, status: &Status) -> bool {
        let workload = self.workload.as_ref().and_then(|name| status.workload_named(name));
        matches!(self.settings.tool, BackupTool::ResticGuest { .. })
            && status.quorate
            && workload.is_some_and(|workload| {
                !workload.should_run()
                    && workload.busy_hosts.is_empty()
                    && workload.awaits_fencing_of.is_empty()
                    && workload.takeover_candidates.iter().flatten().any(|host| *host == self.host)
            })
    }
}
