//! `palisade restore --live`: a virtual machine runs from its backup while its disks are copied into place.
//!
//! The command gives each disk an empty overlay, writes a [`LiveRestore`] record, and starts the machine. The
//! job `live-restore-NAME` does the rest for as long as that record exists, also after a reboot. `source`
//! serves the backup to QEMU, and `copy` has QEMU fill the overlays. An overlay in the place of a qcow2 image
//! simply becomes that image. `relocation` moves any other disk on to its raw file or its device.
//!
//! The machine depends on the job, so the job never ends because of an error. It reports what it is waiting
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
/// The pause after the repository has failed.
const RETRY_DELAY: Duration = Duration::from_secs(2);

struct LiveRestoreJob {
    name: String,
    backup_name: String,
    /// `None`: the configuration no longer has it.
    backup: Option<LocalBackup>,
}

pub(crate) fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    let job = |backup_name: String| {
        let settings = cluster.backups.iter().find(|backup| backup.name == backup_name);
        let backup = settings.map(|settings| LocalBackup::new(cluster, settings, &status.host));
        Box::new(LiveRestoreJob { name: job_name(&backup_name), backup_name, backup }) as Box<dyn Job>
    };
    // The scheduler asks again at its next turn.
    unfinished_backups().unwrap_or_default().into_iter().map(job).collect()
}

impl LocalBackup {
    /// The live restores from which the workload of this backup still reads on this host.
    ///
    /// Only an unreadable record of this very backup is an error. Another unreadable record is reported by
    /// its own job, and must not hold back the backups and restores of other workloads.
    pub(super) fn unfinished_live_restores(&self) -> Result<Vec<LiveRestore>, String> {
        let Some(workload) = &self.workload else { return Ok(Vec::new()) };
        let mut records = Vec::new();
        for backup_name in unfinished_backups()? {
            match LiveRestore::read(&backup_name) {
                Ok(record) => records.extend(record.filter(|record| record.workload == *workload)),
                Err(why) if backup_name == self.settings.name => {
                    return Err(format!("the record of a live restore of {workload} cannot be read: {why}"));
                }
                Err(_) => {}
            }
        }
        Ok(records)
    }

    /// Fails with the reason if the workload may still read from a backup on this host.
    pub(super) fn check_no_live_restore(&self) -> Result<(), String> {
        match self.unfinished_live_restores()?.first() {
            Some(record) => Err(format!("the live restore of {} has not ended", record.workload)),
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
            return Ok("the restore was taken back, or another one has replaced it".to_owned().into());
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
            .unwrap_or_else(|why| eprintln!("warning: this restore is not in the audit log: {why}"));
        Ok(output)
    }
}

/// Returns the record when all disks are in place. `None`: the record was removed or replaced before that.
fn serve_and_copy(
    backup: &LocalBackup,
    record: LiveRestore,
    run: &JobRun<'_>,
) -> Result<Option<LiveRestore>, JobError> {
    let tools = tool::tools_for(backup);
    let tool = tools.iter().find(|tool| tool.repository().location == record.repository);
    let tool = tool.ok_or_else(|| record.missing_settings_message())?;
    // The backup keeps its id and its data, whichever host or server applies the retention.
    let _locks = (snapshot_marks::lock_marks(backup), tool.lock_for_reading());
    let source = Arc::new(BackupSource::default());
    let mut keeper = SourceKeeper::new(backup, tool.as_ref(), &source);
    let mut server = None;
    let copy_status = CopyStatus::default();
    std::thread::scope(|scope| {
        let copier = scope.spawn(|| DiskCopier::new(record.clone(), &copy_status).run());
        while !copier.is_finished() {
            // If the record cannot be read, the machine still needs its disks.
            let latest = record.reread().unwrap_or_else(|_| Some(record.clone()));
            let Some(latest) = latest else { break };
            let served = keeper.maintain(&latest, run).and_then(|disks| {
                if server.is_none() {
                    server = Some(start_server(&record, disks, &source)?);
                }
                Ok(())
            });
            let mut progress = copy_status.progress();
            if let Err(obstacle) = &served {
                progress.step.clone_from(obstacle);
            }
            run.report_progress(&progress.step, progress.done_bytes, progress.total_bytes);
            palisade_os::wait::pause(if served.is_ok() { POLL_INTERVAL } else { RETRY_DELAY });
        }
        // The copier may be waiting for QEMU, and QEMU for a read.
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

/// Only the user under which QEMU writes to the overlay may read what lies below it.
fn may_write_to(peer: &UnixCredentials, overlay: &Path) -> bool {
    const GROUP_WRITE: u32 = 0o020;
    fs::metadata(overlay).is_ok_and(|file| {
        file.uid() == peer.uid() || (file.gid() == peer.gid() && file.mode() & GROUP_WRITE != 0)
    })
}
