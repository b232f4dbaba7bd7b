//! Implements `palisade restore --live`, with which a guest (virtual machine) runs from its backup while its
//! disks are copied into place.
//!
//! The command gives each disk an *overlay*: an empty qcow2 image that stores the guest's writes and reads
//! everything else from the backup. It then writes a [`LiveRestore`] record and starts the guest. The job
//! `live-restore-NAME` does the rest, and resumes after a reboot for as long as the record exists. The module
//! `source` serves the backup to QEMU, and `copy` has QEMU fill the overlays. The overlay of a qcow2 disk
//! simply becomes that disk, whereas `relocation` moves any other disk to its raw file or device.
//!
//! The guest depends on the job, so the job does not give up after an error. It reports what it is waiting
//! for, and tries again.

mod copy;
mod read_ahead;
mod record;
mod relocation;
mod source;

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use copy::{CopyStatus, DiskCopier};
use nix::sys::socket::UnixCredentials;
use palisade_client::Status;
use palisade_client::live_restore::{job_name, unfinished_backups};
use palisade_config::Cluster;
use palisade_guests::backup::overlay::SOCKETS_FOLDER;
use read_ahead::ReadAhead;
pub(super) use record::{FinalPlace, LiveDisk};
pub use record::{LiveRestore, ReplacedRecord};
use source::{BackupSource, SourceKeeper};

use super::guest::nbd_server::DiskServer;
use super::tool::restic::ViewedDisk;
use super::{LocalBackup, snapshot_marks, tool};
use crate::job::{Job, JobAssignment, JobError, JobOutput, ON_DEMAND_INTERVAL};
use crate::run::JobRun;
use crate::{time, with_path};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The delay before a failed repository is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(2);

struct LiveRestoreJob {
    name: String,
    backup_name: String,
    /// `None` if the backup has been removed from the configuration.
    backup: Option<LocalBackup>,
}

pub(crate) fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    let job = |backup_name: String| {
        let settings = cluster.backups.iter().find(|backup| backup.name == backup_name);
        let backup = settings.map(|settings| LocalBackup::new(cluster, settings, &status.host));
        Box::new(LiveRestoreJob { name: job_name(&backup_name), backup_name, backup }) as Box<dyn Job>
    };
    // After an error, the scheduler tries again on its next pass.
    unfinished_backups().unwrap_or_default().into_iter().map(job).collect()
}

impl LocalBackup {
    /// Returns the live restores on this host from which this backup's workload is still reading.
    ///
    /// This fails only if this backup's own record is unreadable. An unreadable record of another backup is
    /// reported by its own job, and must not hold back the backups and restores of other workloads.
    pub(super) fn unfinished_live_restores(&self) -> Result<Vec<LiveRestore>, String> {
        let Some(workload) = &self.workload else { return Ok(Vec::new()) };
        let mut records = Vec::new();
        for backup_name in unfinished_backups()? {
            match LiveRestore::read(&backup_name) {
                Ok(record) => records.extend(record.filter(|record| record.workload == *workload)),
                Err(error) if backup_name == self.settings.name => {
                    return Err(format!(
                        "the record of a live restore of {workload} cannot be read: {error}"
                    ));
                }
                Err(_) => {}
            }
        }
        Ok(records)
    }

    /// Fails with the reason if the workload may still read from a backup on this host.
    pub(super) fn check_no_live_restore(&self) -> Result<(), String> {
        match self.unfinished_live_restores()?.first() {
            Some(record) => Err(format!("the live restore of {} has not finished", record.workload)),
            None => Ok(()),
        }
    }
}

impl Job for LiveRestoreJob {
    fn name(&self) -> &str {
        &self.name
    }

    fn interval(&self) -> Duration {
        ON_DEMAND_INTERVAL
    }

    fn time_limit(&self) -> Duration {
        ON_DEMAND_INTERVAL
    }

    fn assignment(&self, _: &Status) -> JobAssignment {
        JobAssignment::Assigned
    }

    fn should_start(&self, _: bool) -> bool {
        true
    }

    fn retry_delay(&self) -> Duration {
        RETRY_DELAY
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let Some(record) = LiveRestore::read(&self.backup_name)? else {
            return Ok("the restore has already ended".to_owned().into());
        };
        let Some(backup) = &self.backup else { return Err(record.missing_settings_message().into()) };
        let Some(finished) = serve_and_copy(backup, record, run)? else {
            return Ok("the restore was rolled back, or another one has replaced it".to_owned().into());
        };
        finished.remove()?;
        let output = finished.describe_result();
        let text = format!(
            "the live restore of backup {} of {} has ended: {}",
            self.backup_name,
            time::format_utc_ms(finished.snapshot_time_ms),
            output.summary
        );
        backup
            .write_to_journal(&text)
            .unwrap_or_else(|error| eprintln!("warning: this restore is not in the audit log: {error}"));
        Ok(output)
    }
}

/// Serves the backup until all disks are in place, and returns the final record. Returns `None` if the record
/// is removed or replaced before that.
fn serve_and_copy(
    backup: &LocalBackup,
    record: LiveRestore,
    run: &JobRun<'_>,
) -> Result<Option<LiveRestore>, JobError> {
    let tools = tool::tools_for(backup);
    let tool = tools.iter().find(|tool| tool.repository().location == record.repository);
    let tool = tool.ok_or_else(|| record.missing_settings_message())?;
    // The locks keep the snapshot from being retagged, which changes its id, and from being deleted.
    let _locks = (snapshot_marks::lock_marks(backup), tool.lock_for_reading());
    let source = Arc::new(BackupSource::default());
    let mut keeper = SourceKeeper::new(backup, tool.as_ref(), &source);
    let mut server = None;
    let copy_status = CopyStatus::default();

    std::thread::scope(|scope| {
        let copier = scope.spawn(|| DiskCopier::new(record.clone(), &copy_status).run());
        while !copier.is_finished() {
            // Keep serving the backup even if the record cannot be read, because the guest depends on it.
            let latest = record.reread().unwrap_or_else(|_| Some(record.clone()));
            let Some(latest) = latest else { break };
            let serve_result = keeper.maintain(&latest, run).and_then(|disks| {
                if server.is_none() {
                    server = Some(start_server(&record, disks, &source)?);
                }
                Ok(())
            });
            let mut progress = copy_status.progress();
            if let Err(obstacle) = &serve_result {
                progress.step.clone_from(obstacle);
            }
            run.report_progress(&progress.step, progress.done_bytes, progress.total_bytes);
            palisade_os::wait::pause(if serve_result.is_ok() { POLL_INTERVAL } else { RETRY_DELAY });
        }
        // Pending reads have to fail first, because the copier may be waiting for QEMU, and QEMU for a read.
        source.shut_down();
        Ok(copier.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

fn start_server(
    record: &LiveRestore,
    disks: Vec<ViewedDisk>,
    source: &Arc<BackupSource>,
) -> Result<DiskServer, String> {
    let folder = Path::new(SOCKETS_FOLDER);
    fs::create_dir_all(folder)
        .and_then(|()| fs::set_permissions(folder, fs::Permissions::from_mode(0o711)))
        .map_err(with_path(folder))?;
    let source = Arc::clone(source);
    let sizes = disks.iter().map(|disk| disk.bytes).collect();
    let cache =
        ReadAhead::new(sizes, move |disk, buffer: &mut [u8], offset| source.read(disk, buffer, offset));
    let overlays: Vec<PathBuf> = record.disks.iter().map(|disk| disk.overlay.clone()).collect();
    DiskServer::start(
        &record.socket,
        disks,
        move |disk, buffer, offset| cache.read(disk, buffer, offset),
        move |peer| overlays.iter().any(|overlay| may_write_to(peer, overlay)),
    )
}

/// Whether the client `peer` has permission to write to `overlay`, as QEMU's user does. Only such clients may
/// read the backup.
fn may_write_to(peer: &UnixCredentials, overlay: &Path) -> bool {
    const GROUP_WRITE: u32 = 0o020;
    fs::metadata(overlay).is_ok_and(|file| {
        file.uid() == peer.uid() || (file.gid() == peer.gid() && file.mode() & GROUP_WRITE != 0)
    })
}
