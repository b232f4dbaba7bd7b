//! Exports a point-in-time view of a running guest's disks over NBD, regardless of where they are stored.
//!
//! libvirt calls this a backup job in pull mode (see `formatbackup.html`). If the guest has a guest agent,
//! its file systems are frozen while the job begins.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use palisade_libvirt::backup_xml::{self, WritableDisk, escape_xml};
use palisade_libvirt::definition::DiskSource;
use palisade_os::destroy::WORK_NAME_MARKER;

use super::freeze::{FreezeState, thaw};
use super::nbd::NbdAddress;
use super::overwritten::ScratchFolder;
use super::{VIRSH_TIMEOUT, backup_socket_path, query_guest, virsh, virsh_for};
use crate::job::JobError;
use crate::leftovers;
use crate::run::JobRun;

/// The nonexistent folder under which a backup lists network disks, because they have no path of their own.
pub(crate) const NETWORK_DISK_FOLDER: &str = "/dev/network";

/// The disks of a running guest.
pub(crate) struct DiskExport<'a> {
    pub(super) guest_name: &'a str,
    pub(crate) xml: String,
    pub(crate) disks: Vec<WritableDisk>,
    /// The size of each disk in bytes, by target name.
    pub(crate) disk_sizes: BTreeMap<String, u64>,
}

impl<'a> DiskExport<'a> {
    pub(crate) fn read(name: &'a str, run: &JobRun<'_>) -> Result<Self, JobError> {
        let xml = run.query(&mut virsh_for(name, &["dumpxml"])?)?;
        let (disks, _) = backup_xml::disks_to_save(&xml, disk_path)?;
        if disks.is_empty() {
            return Err(format!("{name} has no writable disk. Remove its backup").into());
        }
        let mut sizes = BTreeMap::new();
        for WritableDisk { target, .. } in &disks {
            let answer = run.query(&mut virsh_for(name, &["domblkinfo", "--device", target])?)?;
            let size = palisade_libvirt::parse_disk_capacity(&answer)
                .ok_or_else(|| format!("libvirt does not report the size of disk {target}"))?;
            sizes.insert(target.clone(), size);
        }
        Ok(Self { guest_name: name, xml, disks, disk_sizes: sizes })
    }

    /// Begins libvirt's backup job. The caller must end it through a
    /// [`GuestBackupGuard`](super::guard::GuestBackupGuard).
    pub(crate) fn begin(&self, folder: &ScratchFolder, run: &JobRun<'_>) -> Result<(), JobError> {
        let socket = escape_xml(&backup_socket_path(self.guest_name)?.to_string_lossy());
        let mut job_xml =
            format!("<domainbackup mode='pull'><server transport='unix' socket='{socket}'/><disks>");
        for WritableDisk { target, .. } in &self.disks {
            let scratch =
                folder.path.join(format!("backup-{}{WORK_NAME_MARKER}{target}", std::process::id()));
            leftovers::remove(&scratch)?;
            let target = escape_xml(target);
            let scratch = escape_xml(&scratch.to_string_lossy());
            let _ = write!(
                job_xml,
                "<disk name='{target}' backup='yes' type='file'><scratch file='{scratch}'/></disk>"
            );
        }
        job_xml += "</disks></domainbackup>";

        let mut begin = virsh_for(self.guest_name, &["backup-begin", "--backupxml", "/dev/stdin"])?;
        let (needs_thaw, freeze_error) = match FreezeState::read(self.guest_name) {
            FreezeState::Thawed | FreezeState::Frozen => {
                (true, query_guest(self.guest_name, &["domfsfreeze"]).err())
            }
            FreezeState::Unavailable => (false, None),
            FreezeState::Unknown(error) => (false, Some(error)),
        };
        if let Some(error) = freeze_error {
            eprintln!("the backup is only crash-consistent, because the file system freeze failed: {error}");
        }

        let begin_result = run.run_within(VIRSH_TIMEOUT, &mut begin, job_xml.as_bytes());
        if needs_thaw {
            thaw(self.guest_name)?;
        }
        begin_result?.0.check_success()?;

        // If a snapshot was taken just before the job began, the exported disks differ from the ones in
        // `self`.
        let current = Self::read(self.guest_name, run)?;
        if current.disks != self.disks || current.disk_sizes != self.disk_sizes {
            return Err("nothing was saved: the VM's disks have just changed".to_owned().into());
        }
        Ok(())
    }

    /// Returns the address at which the backup job serves `disk`.
    pub(crate) fn address(&self, disk: &WritableDisk) -> Result<NbdAddress, String> {
        Ok(NbdAddress { socket: backup_socket_path(self.guest_name)?, export_name: disk.target.clone() })
    }
}

/// Returns the local files and devices that hold the given disks.
pub(crate) fn disk_paths(disks: Vec<WritableDisk>) -> Vec<PathBuf> {
    let paths = disks.into_iter().map(|disk| disk.file).filter(|path| !path.starts_with(NETWORK_DISK_FOLDER));
    paths.map(|path| path.canonicalize().unwrap_or(path)).collect()
}

/// Returns the path that identifies a disk in a backup.
pub(in crate::backup) fn disk_path(target: &str, source: &DiskSource) -> Result<PathBuf, String> {
    let path = match source {
        DiskSource::File(path) | DiskSource::Device(path) => path.to_owned(),
        DiskSource::Volume { pool, volume } => {
            let path = super::run_virsh(&mut virsh(&["vol-path", "--pool", pool, "--vol", volume]))?;
            path.trim_end_matches('\n').into()
        }
        DiskSource::Network(_) | DiskSource::Empty => PathBuf::new(),
    };
    if path.is_absolute() { Ok(path) } else { Ok(Path::new(NETWORK_DISK_FOLDER).join(target)) }
}
