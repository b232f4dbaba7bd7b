//! Has QEMU copy the data of a backup into the *overlays* of a running guest, which are the qcow2 images that
//! it runs from during a live restore.
//!
//! Each step starts by reading the current state, so the copy resumes after any interruption.
//!
//! `virsh blockpull` alone could do the whole copy. At its end, however, QEMU removes the backing file from
//! the overlay's header without first writing its cached tables (`stream_prepare` in `block/stream.c`), so a
//! crash would leave holes in the disk. The copy is therefore a stream job that stops before that step. The
//! overlay is flushed, and only then does `virsh blockpull`, with nothing left to copy, change the header.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

use palisade_client::jobs::{JobFiles, JobProgress};
use palisade_client::restore::RESTORE_JOB;
use palisade_guests::backup::{overlay, saved_definition};
use palisade_libvirt::definition::{GuestDefinition, GuestDisk};
use palisade_libvirt::quote_for_shell;
use palisade_os::sync::lock;
use palisade_os::wait;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{LiveDisk, LiveRestore, relocation};
use crate::backup::guest::{self, bitmaps, export};
use crate::job::JobError;
use crate::leftovers::Leftover;
use crate::run::JobRun;
use crate::{disks, with_path};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a failed step.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// The speed is limited so that the copy needs at least this many seconds to fill the remaining space.
const SECONDS_TO_FILL_MIN: u64 = 5;
/// The storage counts as full if the speed limit falls below this many bytes per second.
const SPEED_MIN: u64 = 256 << 10;
const COPYING_STEP: &str = "copying the disks";
pub(super) const WAITING_FOR_GUEST_STEP: &str = "waiting for the VM to start";

/// The progress of the copy, which the job's main thread reports.
#[derive(Default)]
pub(super) struct CopyStatus(Mutex<JobProgress>);

impl CopyStatus {
    pub(super) fn progress(&self) -> JobProgress {
        lock(&self.0).clone()
    }

    pub(super) fn report(&self, progress: JobProgress) {
        *lock(&self.0) = progress;
    }

    /// Changes the step, but keeps the byte counts.
    fn report_step(&self, step: &str) {
        step.clone_into(&mut lock(&self.0).step);
    }
}

/// The result of one step.
pub(super) enum CopyStep {
    Finished,
    Working(JobProgress),
    /// Nothing can be done yet. The text is a description such as [`WAITING_FOR_GUEST_STEP`].
    Waiting(&'static str),
}

/// An entry in QEMU's answer to `query-block-jobs`.
#[derive(Deserialize)]
struct BlockJob {
    /// The id of the job, despite the field's name.
    device: String,
    status: String,
    offset: u64,
    len: u64,
    error: Option<String>,
}

/// A failed step. The failure is shown in place of the progress until the copy has advanced beyond the point
/// where it failed.
struct CopyFailure {
    message: String,
    progress_before: JobProgress,
}

impl CopyFailure {
    fn is_resolved_by(&self, progress: &JobProgress) -> bool {
        self.progress_before.step != progress.step || self.progress_before.done_bytes < progress.done_bytes
    }
}

pub(super) struct DiskCopier<'a> {
    record: LiveRestore,
    status: &'a CopyStatus,
    run: JobRun<'static>,
    last_failure: Option<CopyFailure>,
    /// Whether we have started a libvirt job that moves a disk from its overlay to a raw file or device, and
    /// expect that job to still exist.
    is_relocating: bool,
}

impl<'a> DiskCopier<'a> {
    pub(super) fn new(record: LiveRestore, status: &'a CopyStatus) -> Self {
        Self { record, status, run: JobRun::for_queries(), last_failure: None, is_relocating: false }
    }

    /// Copies until all disks are in place, and returns the final record. Returns `None` if the record is
    /// removed or replaced before that.
    pub(super) fn run(mut self) -> Option<LiveRestore> {
        let mut last_progress = JobProgress::default();
        self.status.report_step(WAITING_FOR_GUEST_STEP);
        loop {
            if let Ok(stored) = self.record.reread() {
                self.record = stored?;
            }
            match self.take_step() {
                Ok(CopyStep::Finished) => return Some(self.record),
                Ok(CopyStep::Waiting(step)) => self.status.report_step(step),
                Ok(CopyStep::Working(progress)) => {
                    self.last_failure.take_if(|failure| failure.is_resolved_by(&progress));
                    if self.last_failure.is_none() {
                        self.status.report(progress.clone());
                        last_progress = progress;
                    }
                }
                Err(error) => {
                    self.is_relocating = false;
                    let step = format!("trying again after an error: {error}");
                    if self.last_failure.as_ref().is_none_or(|failure| failure.message != step) {
                        eprintln!("palisade-jobs: {step}");
                    }
                    self.status.report_step(&step);
                    self.last_failure =
                        Some(CopyFailure { message: step, progress_before: last_progress.clone() });
                    wait::pause(RETRY_DELAY);
                }
            }
            wait::pause(POLL_INTERVAL);
        }
    }

    /// Advances the restore by one step. All overlays are filled before any disk is relocated, so that the
    /// guest becomes independent of the repository as early as possible.
    fn take_step(&mut self) -> Result<CopyStep, JobError> {
        let running = guest::running_definition(&self.record.domain)?;
        // `palisade restore` may be about to replace the guest's saved definition, so check for that command
        // before reading the definition.
        let is_being_replaced = self.is_being_replaced()?;
        let next_definition = match saved_definition(&self.record.domain) {
            Some(xml) => Some(GuestDefinition::parse(&xml)?),
            // A guest that Palisade no longer protects has no saved definition.
            None => running.clone(),
        };

        let mut used_disks = Vec::new();
        for disk in &self.record.disks {
            if is_being_replaced || !is_abandoned(disk, running.as_ref(), next_definition.as_ref()) {
                used_disks.push(disk.clone());
            }
        }
        for disk in &used_disks {
            if self.depends_on_backup(disk)? {
                return self.fill_overlay(disk, running.as_ref());
            }
        }
        if is_being_replaced {
            return Ok(CopyStep::Waiting(WAITING_FOR_GUEST_STEP));
        }

        for disk in &used_disks {
            // QEMU does not flush the header after removing the backing file from it.
            File::open(&disk.overlay).and_then(|file| file.sync_all()).map_err(with_path(&disk.overlay))?;
        }
        let needs_relocation =
            |disk: &&LiveDisk| disk.final_place.as_ref().is_some_and(|place| place.given_up_reason.is_none());
        if let Some(disk) = used_disks.iter().find(needs_relocation) {
            let may_start_copy = !self.is_relocating;
            self.is_relocating = true;
            let step =
                relocation::take_step(&mut self.record, disk, running.as_ref(), may_start_copy, self.status)?;
            self.is_relocating = matches!(step, CopyStep::Working(_));
            return Ok(step);
        }
        relocation::remove_overlays_of_moved_disks(&self.record, next_definition.as_ref())?;
        Ok(CopyStep::Finished)
    }

    fn depends_on_backup(&self, disk: &LiveDisk) -> Result<bool, String> {
        match overlay::needed_socket(&disk.overlay) {
            Ok(socket) => Ok(socket.as_ref() == Some(&self.record.socket)),
            Err(error) if error.kind() == ErrorKind::NotFound => Err(format!(
                "{} does not exist. Mount its storage. If {} was deleted, delete {}",
                disk.overlay.display(),
                self.record.domain,
                palisade_client::live_restore::record_path(&self.record.backup).display()
            )),
            Err(error) => Err(with_path(&disk.overlay)(error)),
        }
    }

    /// Whether `palisade restore` is replacing this guest's disks, or may still roll them back.
    fn is_being_replaced(&self) -> Result<bool, String> {
        let command = JobFiles(RESTORE_JOB);
        let leftovers: Vec<Leftover> = command.read_leftovers().map_err(|error| error.to_string())?;
        Ok(command.is_running()
            && leftovers.contains(&Leftover::StoppedWorkload(self.record.workload.clone())))
    }

    fn fill_overlay(&self, disk: &LiveDisk, running: Option<&GuestDefinition>) -> Result<CopyStep, JobError> {
        let Some(running) = running else { return Ok(CopyStep::Waiting(WAITING_FOR_GUEST_STEP)) };
        let Some(attached) = find_disk_on(running, &disk.overlay)? else {
            return Err(format!(
                "disk {target} has a snapshot on top of its overlay. To merge it, run `virsh blockcommit {} {target} --active --pivot --base {}`",
                quote_for_shell(&running.name),
                quote_for_shell(&disk.overlay.to_string_lossy()),
                target = disk.target
            )
            .into());
        };
        if !attached.has_backing {
            let target = &disk.target;
            return Err(format!(
                "the VM is running without the backup as the backing image of disk {target}. Remove the `backingStore` of that disk with `virsh edit`, and restore again"
            )
            .into());
        }

        let node = format!("libvirt-{}-format", attached.index);
        let job_id = format!("palisade-restore-{}", disk.target);
        let jobs: Vec<BlockJob> =
            serde_json::from_value(self.run_command("query-block-jobs", &json!({}))?)
                .map_err(|error| format!("QEMU's list of block jobs cannot be read: {error}"))?;
        // The copy slows down as the storage fills up, so that it cannot exhaust the free space between two
        // polls.
        let speed_limit = disks::usable_bytes(&disk.overlay)? / SECONDS_TO_FILL_MIN;
        let has_room = speed_limit >= SPEED_MIN;
        let Some(job) = jobs.into_iter().find(|job| job.device == job_id) else {
            if !has_room {
                return Err(format!("{} has no room to grow. Free some space", disk.overlay.display()).into());
            }
            let arguments = json!({ "job-id": job_id, "device": node, "speed": speed_limit, "auto-finalize": false, "auto-dismiss": false });
            self.run_command("block-stream", &arguments)?;
            return Ok(CopyStep::Working(JobProgress {
                step: COPYING_STEP.to_owned(),
                ..self.status.progress()
            }));
        };

        match job.status.as_str() {
            "concluded" => {
                self.run_command("job-dismiss", &json!({ "id": job_id }))?;
                let reason = job.error.unwrap_or_else(|| "it was cancelled".to_owned());
                return Err(format!("the copy of disk {} has stopped: {reason}", disk.target).into());
            }
            "pending" if !self.is_being_replaced()? => {
                check_no_internal_snapshot(running, disk)?;
                self.detach_backup(&attached.target, &disk.overlay, &node, &job_id)?;
            }
            // A full file system would pause every guest that has an image on it.
            "running" if !has_room => drop(self.run_command("job-cancel", &json!({ "id": job_id }))?),
            "running" => {
                self.run_command("block-job-set-speed", &json!({ "device": job_id, "speed": speed_limit }))?;
            }
            _ => {}
        }

        let step = match self.record.disks.len() {
            1 => COPYING_STEP.to_owned(),
            _ => format!("copying disk {}", disk.target),
        };
        Ok(CopyStep::Working(JobProgress {
            step,
            done_bytes: job.offset,
            total_bytes: job.len,
            unchanged_ms: None,
        }))
    }

    /// Makes the overlay independent of the backup, once the stream job `job_id` has copied everything.
    /// `node` is QEMU's name for the overlay.
    fn detach_backup(&self, target: &str, overlay: &Path, node: &str, job_id: &str) -> Result<(), JobError> {
        let flush = json!({ "command-line": format!("qemu-io {node} flush") });
        if let Some(error) =
            self.run_command("human-monitor-command", &flush)?.as_str().filter(|text| !text.trim().is_empty())
        {
            return Err(format!("QEMU cannot flush disk {target}: {}", error.trim()).into());
        }
        // QEMU's monitor does not report a failed flush, so the result is read back from the file.
        if has_data_in_backing_file(overlay, &self.run)? {
            return Err(format!("QEMU has not written all of the copy to {}", overlay.display()).into());
        }
        // Cancelling fails if the guest has restarted since the job was queried, in which case the flush did
        // not cover the copied data.
        self.run_command("job-cancel", &json!({ "id": job_id }))?;
        self.run_command("job-dismiss", &json!({ "id": job_id }))?;
        self.run.run_checked(&mut guest::virsh_for(
            &self.record.domain,
            &["blockpull", "--wait", "--path", target],
        )?)
    }

    fn run_command(&self, command: &str, arguments: &Value) -> Result<Value, JobError> {
        bitmaps::run_monitor_command(&self.record.domain, command, arguments, &self.run)
    }
}

/// Whether an overlay, as currently stored on disk, still refers to its backing file for any data.
fn has_data_in_backing_file(overlay: &Path, run: &JobRun<'_>) -> Result<bool, JobError> {
    #[derive(Deserialize)]
    struct Extent {
        /// 0 for the overlay itself.
        depth: u32,
        data: bool,
    }

    let mut command = Command::new("qemu-img");
    command.args(["map", "--force-share", "--output=json", "-f", "qcow2", "--"]).arg(overlay);
    let mut is_incomplete = false;
    // The map of a large disk has millions of lines, each with one element of a JSON array.
    let mut check_line = |line: &str| {
        let element = line.trim_matches(['[', ']', ',']);
        match serde_json::from_str::<Extent>(element) {
            Ok(extent) => is_incomplete |= extent.depth > 0 && extent.data,
            Err(_) => is_incomplete |= !element.is_empty(),
        }
    };
    run.run_program(&mut command, &mut check_line)?.check_success()?;
    Ok(is_incomplete)
}

/// Fails if the overlay has an internal qcow2 snapshot. Such a snapshot lacks the data that had not been
/// copied when it was taken, and would read as zeros there once the backup is detached.
fn check_no_internal_snapshot(guest: &GuestDefinition, disk: &LiveDisk) -> Result<(), JobError> {
    let info = read_image_info(&disk.overlay)?;
    let Some(snapshot) = info.pointer("/snapshots/0/name").and_then(Value::as_str) else { return Ok(()) };
    Err(format!(
        "the snapshot {snapshot} was taken during the copy, and would be incomplete without the backup. To finish the restore, run `virsh snapshot-delete {} {}`",
        quote_for_shell(&guest.name),
        quote_for_shell(snapshot)
    )
    .into())
}

/// Finds the writable disk whose top layer is the given file or device.
pub(super) fn find_disk_on<'a>(
    guest: &'a GuestDefinition,
    path: &Path,
) -> Result<Option<&'a GuestDisk>, String> {
    for disk in guest.disks.iter().filter(|disk| disk.is_writable) {
        if is_same_path(&export::disk_path(&disk.target, &disk.source)?, path) {
            return Ok(Some(disk));
        }
    }
    Ok(None)
}

/// Whether the guest uses the overlay neither now nor at its next start. If there is no definition for the
/// next start, the overlay counts as used.
fn is_abandoned(disk: &LiveDisk, running: Option<&GuestDefinition>, next: Option<&GuestDefinition>) -> bool {
    let may_use_overlay = |guest: &GuestDefinition| {
        // An image that is missing now may be a snapshot on top of the overlay.
        overlay::image_layers(guest).iter().any(|layer| is_same_path(layer, &disk.overlay) || !layer.exists())
    };
    !next.is_none_or(may_use_overlay) && !running.is_some_and(may_use_overlay)
}

/// Returns the output of `qemu-img info` for an overlay that may be in use.
pub(super) fn read_image_info(overlay: &Path) -> Result<Value, JobError> {
    let mut command = Command::new("qemu-img");
    command.args(["info", "--force-share", "--output=json", "-f", "qcow2", "--"]).arg(overlay);
    let answer = JobRun::for_queries().query(&mut command)?;
    Ok(serde_json::from_str(&answer).map_err(with_path(overlay))?)
}

/// Compares two paths, either of which may contain symbolic links.
fn is_same_path(first: &Path, second: &Path) -> bool {
    first == second || crate::mounts::are_same_file(first, second)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs qemu-utils"]
    fn an_overlay_is_complete_only_when_its_file_has_every_cluster() {
        let folder = tempfile::tempdir().unwrap();
        let overlay = folder.path().join("overlay");
        let is_incomplete_after = |script: &str| {
            assert!(
                Command::new("sh")
                    .args(["-ec", script])
                    .current_dir(&folder)
                    .output()
                    .unwrap()
                    .status
                    .success()
            );
            has_data_in_backing_file(&overlay, &JobRun::for_queries()).unwrap()
        };
        assert!(is_incomplete_after(
            "head -c 1M /dev/urandom >base; qemu-img create -f qcow2 -b base -F raw overlay"
        ));
        assert!(is_incomplete_after("qemu-io -c 'write 0 512k' -c 'write -z 576k 448k' overlay"));
        assert!(!is_incomplete_after("qemu-io -c 'write 512k 64k' overlay"));
        // The backup has nothing for the new end of a disk that has grown during the copy.
        assert!(!is_incomplete_after("qemu-img resize overlay 2M"));
    }
}
