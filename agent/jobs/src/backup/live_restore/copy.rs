//! Has QEMU fill the overlays of a running guest from its backup. Each step reads what is there, so the copy
//! resumes after any interruption.
//!
//! `virsh blockpull` alone would do the whole copy, but at its end QEMU removes the backing file from the
//! overlay's header without first writing its cached tables (`stream_prepare` in `block/stream.c`). A crash
//! would then leave holes in the disk. So the copy is a stream job that stops before that step. The overlay
//! is flushed, and only then does `virsh blockpull`, which finds nothing left to copy, change the header.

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
/// At its speed limit, the copy would need this many seconds to fill the storage.
const SECONDS_TO_FILL_MIN: u64 = 5;
/// Below this many bytes in a second, the storage counts as full.
const SPEED_MIN: u64 = 256 << 10;
const COPYING_STEP: &str = "copying the disks";
pub(super) const WAITING_FOR_GUEST_STEP: &str = "waiting until the virtual machine runs";

/// What the copier is doing, for the job's own thread.
#[derive(Default)]
pub(super) struct CopyStatus(Mutex<JobProgress>);

impl CopyStatus {
    pub(super) fn progress(&self) -> JobProgress {
        lock(&self.0).clone()
    }

    pub(super) fn report(&self, progress: JobProgress) {
        *lock(&self.0) = progress;
    }

    /// Keeps the bytes of the last report.
    fn report_step(&self, step: &str) {
        step.clone_into(&mut lock(&self.0).step);
    }
}

/// The result of one step.
pub(super) enum CopyStep {
    Finished,
    Working(JobProgress),
    /// With a phrase such as [`WAITING_FOR_GUEST_STEP`].
    Waiting(&'static str),
}

/// An entry in QEMU's answer to `query-block-jobs`.
#[derive(Deserialize)]
struct BlockJob {
    /// The id of the job.
    device: String,
    status: String,
    offset: u64,
    len: u64,
    error: Option<String>,
}

pub(super) struct DiskCopier<'a> {
    record: LiveRestore,
    status: &'a CopyStatus,
    run: JobRun<'static>,
    /// The last failure, and how far the copy had got by then. It is shown until the copy gets further.
    setback: Option<(String, JobProgress)>,
    /// Whether libvirt should have a job that moves a disk to its final place.
    is_relocating: bool,
}

impl<'a> DiskCopier<'a> {
    pub(super) fn new(record: LiveRestore, status: &'a CopyStatus) -> Self {
        Self { record, status, run: JobRun::for_queries(), setback: None, is_relocating: false }
    }

    /// Returns the record when all disks are in place. `None`: the record was removed or replaced before
    /// that.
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
                    self.setback
                        .take_if(|(_, at)| at.step != progress.step || at.done_bytes < progress.done_bytes);
                    if self.setback.is_none() {
                        self.status.report(progress.clone());
                        last_progress = progress;
                    }
                }
                Err(error) => {
                    self.is_relocating = false;
                    let step = format!("trying again after an error: {error}");
                    if self.setback.as_ref().is_none_or(|(known, _)| *known != step) {
                        eprintln!("palisade-jobs: {step}");
                    }
                    self.status.report_step(&step);
                    self.setback = Some((step, last_progress.clone()));
                    wait::pause(RETRY_DELAY);
                }
            }
            wait::pause(POLL_INTERVAL);
        }
    }

    /// All overlays are filled before any disk moves on, because that ends the guest's need for the
    /// repository.
    fn take_step(&mut self) -> Result<CopyStep, JobError> {
        let running = guest::running_definition(&self.record.domain)?;
        // This is read before the definition, which the command may still have to put into its place.
        let is_being_replaced = self.is_being_replaced()?;
        let next = match saved_definition(&self.record.domain) {
            Some(xml) => Some(GuestDefinition::parse(&xml)?),
            // The guest may no longer be protected.
            None => running.clone(),
        };
        let mut used = Vec::new();
        for disk in &self.record.disks {
            if is_being_replaced || !is_abandoned(disk, running.as_ref(), next.as_ref()) {
                used.push(disk.clone());
            }
        }
        for disk in &used {
            if self.needs_backup(disk)? {
                return self.fill_overlay(disk, running.as_ref());
            }
        }
        if is_being_replaced {
            return Ok(CopyStep::Waiting(WAITING_FOR_GUEST_STEP));
        }
        for disk in &used {
            // QEMU does not flush the header from which it has removed the backing file.
            File::open(&disk.overlay).and_then(|file| file.sync_all()).map_err(with_path(&disk.overlay))?;
        }
        let must_move =
            |disk: &&LiveDisk| disk.final_place.as_ref().is_some_and(|place| place.given_up_reason.is_none());
        if let Some(disk) = used.iter().find(must_move) {
            let begins = !std::mem::replace(&mut self.is_relocating, true);
            let step = relocation::take_step(&mut self.record, disk, running.as_ref(), begins, self.status)?;
            self.is_relocating = matches!(step, CopyStep::Working(_));
            return Ok(step);
        }
        relocation::remove_used_overlays(&self.record, next.as_ref())?;
        Ok(CopyStep::Finished)
    }

    fn needs_backup(&self, disk: &LiveDisk) -> Result<bool, String> {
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

    /// Whether `palisade restore` is exchanging the disks of this guest, or may still take them back.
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
                "the guest runs without the backup below disk {target}. Remove the `backingStore` of that disk with `virsh edit`, and restore again"
            )
            .into());
        }
        let node = format!("libvirt-{}-format", attached.index);
        let id = format!("palisade-restore-{}", disk.target);
        let jobs: Vec<BlockJob> =
            serde_json::from_value(self.run_command("query-block-jobs", &json!({}))?)
                .map_err(|error| format!("QEMU's list of block jobs cannot be read: {error}"))?;
        // The copy slows down as the storage fills up, so that it cannot use up the reserve between two
        // polls.
        let speed_limit = disks::usable_bytes(&disk.overlay)? / SECONDS_TO_FILL_MIN;
        let has_room = speed_limit >= SPEED_MIN;
        let Some(job) = jobs.into_iter().find(|job| job.device == id) else {
            if !has_room {
                return Err(format!("{} has no room to grow. Free some space", disk.overlay.display()).into());
            }
            let arguments = json!({ "job-id": id, "device": node, "speed": speed_limit, "auto-finalize": false, "auto-dismiss": false });
            self.run_command("block-stream", &arguments)?;
            return Ok(CopyStep::Working(JobProgress {
                step: COPYING_STEP.to_owned(),
                ..self.status.progress()
            }));
        };
        match job.status.as_str() {
            "concluded" => {
                self.run_command("job-dismiss", &json!({ "id": id }))?;
                let reason = job.error.unwrap_or_else(|| "it was cancelled".to_owned());
                return Err(format!("the copy of disk {} has stopped: {reason}", disk.target).into());
            }
            "pending" if !self.is_being_replaced()? => {
                check_no_internal_snapshot(running, disk)?;
                self.detach_backup(&attached.target, &disk.overlay, &node, &id)?;
            }
            // Each guest with an image on a full file system would stand still.
            "running" if !has_room => drop(self.run_command("job-cancel", &json!({ "id": id }))?),
            "running" => {
                self.run_command("block-job-set-speed", &json!({ "device": id, "speed": speed_limit }))?;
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

    /// The stream job `id` has copied everything into the overlay, which QEMU knows as `node`.
    fn detach_backup(&self, target: &str, overlay: &Path, node: &str, id: &str) -> Result<(), JobError> {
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
        // This fails if the guest has restarted since the job was read, so that the flush has not covered the
        // copy.
        self.run_command("job-cancel", &json!({ "id": id }))?;
        self.run_command("job-dismiss", &json!({ "id": id }))?;
        self.run.run_checked(&mut guest::virsh_for(
            &self.record.domain,
            &["blockpull", "--wait", "--path", target],
        )?)
    }

    fn run_command(&self, command: &str, arguments: &Value) -> Result<Value, JobError> {
        bitmaps::run_monitor_command(&self.record.domain, command, arguments, &self.run)
    }
}

/// Whether the tables in the file of an overlay still leave any data to its backing file.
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

/// An internal snapshot lacks whatever had not been copied when it was taken, and would show zeros there
/// without the backup.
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

/// The disk that has this file or device as its top layer.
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

/// Whether the guest has left this overlay, both as it runs and for its next start. Without a definition,
/// that is not known.
fn is_abandoned(disk: &LiveDisk, running: Option<&GuestDefinition>, next: Option<&GuestDefinition>) -> bool {
    let may_use_overlay = |guest: &GuestDefinition| {
        // An image that is missing now may be a snapshot on top of the overlay.
        overlay::image_layers(guest).iter().any(|layer| is_same_path(layer, &disk.overlay) || !layer.exists())
    };
    !next.is_none_or(may_use_overlay) && !running.is_some_and(may_use_overlay)
}

/// What `qemu-img info` says about an overlay that is in use.
pub(super) fn read_image_info(overlay: &Path) -> Result<Value, JobError> {
    let mut command = Command::new("qemu-img");
    command.args(["info", "--force-share", "--output=json", "-f", "qcow2", "--"]).arg(overlay);
    let answer = JobRun::for_queries().query(&mut command)?;
    Ok(serde_json::from_str(&answer).map_err(with_path(overlay))?)
}

/// Either path may lead through a link.
fn is_same_path(one: &Path, other: &Path) -> bool {
    one == other || crate::mounts::are_same_file(one, other)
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
