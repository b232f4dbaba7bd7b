//! Backs up a running or stopped virtual machine with restic.
//!
//! QEMU serves the disks over NBD, and restic reads them through a FUSE directory as files of a fixed size,
//! called *pieces*. QEMU's dirty bitmaps tell which pieces have changed since the *baseline*, which describes
//! the previous backup. The snapshot is accepted only if restic has read every changed piece and stored the
//! expected number of bytes.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use palisade_libvirt::backup_xml::WritableDisk;

use super::archive::{ArchiveHeader, GuestManifest, SavedDisk};
use super::baseline::{self, BackupBaseline};
use super::pieces::{self, DiskPieces, PreviousPieces};
use super::tree::VirtualGuestTree;
use super::{ResticGuest, path_tag};
use crate::backup::guest::changes::ChangeBitmaps;
use crate::backup::guest::export::DiskExport;
use crate::backup::guest::guard::GuestBackupGuard;
use crate::backup::guest::nbd::{NbdAddress, NbdConnection};
use crate::backup::guest::overwritten::ScratchFolder;
use crate::backup::guest::stopped::{self, StoppedGuest};
use crate::backup::guest::{self, restore};
use crate::backup::ledger::BackupLedger;
use crate::backup::save::SAVING_STEP;
use crate::backup::tool::restic::Restic;
use crate::backup::tool::restic::save::{BackupOutputLine, BackupSummary, LOCK_TIMEOUT};
use crate::backup::tool::{BackupSnapshot, RepositoryTool, SavedBackup};
use crate::job::JobError;
use crate::run::JobRun;

/// A backup in progress. The maps are keyed by the device name of the disk, such as `vda`.
struct GuestBackup<'a> {
    restic: &'a Restic<'a>,
    run: &'a JobRun<'a>,
    /// The id of the previous snapshot, or an empty string if there is no usable one.
    parent_id: &'a str,
    /// The baseline that this backup leaves for the next one.
    baseline: BackupBaseline,
    /// The pieces of the previous backup, for the disks that have a usable dirty bitmap.
    previous_pieces: BTreeMap<String, PreviousPieces>,
    connections: BTreeMap<String, NbdConnection>,
    disks: Vec<SavedDisk>,
}

/// Whether restic has processed more data since it was last polled.
#[derive(Clone, Copy)]
enum Progress {
    Advanced,
    Stalled,
}

impl ResticGuest<'_> {
    pub(super) fn back_up(
        &self,
        earlier: &[BackupSnapshot],
        run: &JobRun<'_>,
    ) -> Result<SavedBackup, JobError> {
        let restic = &self.restic;
        let is_repository_damaged =
            || BackupLedger::read(restic.backup).damage(restic.backup, self).is_some();
        let parent = if earlier.is_empty() || is_repository_damaged() { None } else { earlier.last() };
        let previous_baseline = BackupBaseline::take(restic, parent)?;

        // This command takes the same kind of lock as a backup. If another host is pruning, we wait for it
        // now, before the guest is affected.
        let mut lock_probe = restic.command(&["cat", "config"])?;
        restic.check_exit(&restic.run_when_unlocked(run, LOCK_TIMEOUT, &mut lock_probe, &mut |_| {})?)?;

        let mut backup = GuestBackup {
            restic,
            run,
            parent_id: parent.map_or("", |parent| &parent.id),
            baseline: previous_baseline.next(),
            previous_pieces: BTreeMap::new(),
            connections: BTreeMap::new(),
            disks: Vec::new(),
        };
        let (summary, tree) = if self.is_stopped() {
            self.save_stopped(&mut backup)?
        } else {
            self.save_running(previous_baseline, &mut backup)?
        };
        backup.verify_and_finish(summary, &tree)
    }

    pub(super) fn is_stopped(&self) -> bool {
        crate::agent::status().is_ok_and(|status| self.restic.backup.has_stopped_guest(&status))
    }

    fn save_running(
        &self,
        mut previous: BackupBaseline,
        backup: &mut GuestBackup<'_>,
    ) -> Result<(BackupSummary, VirtualGuestTree), JobError> {
        let run = backup.run;
        guest::check_no_backup_job(self.domain)?;
        let export = DiskExport::read(self.domain, run)?;
        let scratch = ScratchFolder::choose(self.domain, &export.disks, &export.disk_sizes, run)?;
        let state = palisade_guests::backup::capture_state(self.domain)?;
        let series = baseline::series_name(&self.restic);
        let bitmaps = ignore_bitmap_failure(ChangeBitmaps::track(
            &export,
            &series,
            &previous.token,
            &backup.baseline.token,
            run,
        ))?;

        GuestBackupGuard::run_guarded(self.domain, &export.disk_sizes, &scratch, run, |guard| {
            export.begin(&scratch, run)?;
            for disk in &export.disks {
                let bytes = export.disk_sizes.get(&disk.target).copied().unwrap_or_default();
                if let Some(pieces) = previous.disks.remove(&disk.target)
                    && pieces.bytes == bytes
                    && let Some(changed_ranges) =
                        ignore_bitmap_failure(bitmaps.changed_ranges(disk, &export, run))?
                {
                    let changed_numbers =
                        changed_ranges.into_iter().flat_map(pieces::overlapping_pieces).collect();
                    backup
                        .previous_pieces
                        .insert(disk.target.clone(), PreviousPieces { pieces, changed_numbers });
                }
                backup.add_disk(disk, bytes, &export.address(disk)?)?;
                guard.record_repository_response(run)?;
            }
            backup.run_restic(&export.xml, state, &|progress| match progress {
                Progress::Advanced => guard.record_repository_response(run),
                Progress::Stalled => guard.check_may_continue(run),
            })
        })
    }

    fn save_stopped(
        &self,
        backup: &mut GuestBackup<'_>,
    ) -> Result<(BackupSummary, VirtualGuestTree), JobError> {
        let StoppedGuest { xml, disks, state } = StoppedGuest::read(self.domain)?;
        let mut servers = Vec::new();
        for disk in &disks {
            let (server, bytes) = stopped::serve_disk(disk, backup.run)?;
            backup.add_disk(disk, bytes, &server.address)?;
            servers.push(server);
        }

        let started_message =
            format!("{} may have been started during its backup. Run the command again", self.domain);
        let (summary, tree) = backup.run_restic(&xml, state, &|_| {
            if self.is_stopped() { Ok(()) } else { Err(started_message.clone().into()) }
        })?;
        if !self.is_stopped() {
            return Err(self.restic.mark_incomplete(&summary.snapshot_id, &started_message));
        }
        Ok((summary, tree))
    }
}

/// Turns a failure into the default value. Without a bitmap the whole disk is read, which is slower but still
/// correct.
fn ignore_bitmap_failure<T: Default>(result: Result<T, JobError>) -> Result<T, JobError> {
    let Err(JobError::Failed(error)) = &result else { return result };
    eprintln!("the disk is read in full, because its bitmap cannot be used: {error}");
    Ok(T::default())
}

impl GuestBackup<'_> {
    /// Connects to the NBD export of a disk, and plans its pieces.
    fn add_disk(&mut self, disk: &WritableDisk, bytes: u64, address: &NbdAddress) -> Result<(), JobError> {
        const NBD_STATE_ZERO: u64 = 2;
        let target = &disk.target;
        let mut numbers_with_data = BTreeSet::new();
        address.for_each_extent("base:allocation", bytes, self.run, |range, flags| {
            if flags & NBD_STATE_ZERO == 0 {
                numbers_with_data.extend(pieces::overlapping_pieces(range));
            }
        })?;

        let connection =
            address.connect().map_err(|error| format!("QEMU is not serving disk {target}: {error}"))?;
        if connection.disk_bytes != bytes {
            return Err(format!(
                "QEMU serves {} of the {bytes} bytes of disk {target}",
                connection.disk_bytes
            )
            .into());
        }

        let pieces = DiskPieces::plan(
            bytes,
            numbers_with_data,
            self.previous_pieces.get(target),
            self.baseline.time_s,
        );
        self.disks.push(SavedDisk {
            target: target.clone(),
            path: disk.file.clone(),
            bytes,
            ownership: restore::read_ownership(&disk.file),
            pieces: Some(pieces.number_ranges()),
        });
        self.connections.insert(target.clone(), connection);
        self.baseline.disks.insert(target.clone(), pieces);
        Ok(())
    }

    /// Runs `restic backup`. `on_poll` is called regularly, and aborts the backup by returning an error.
    fn run_restic(
        &mut self,
        domain_xml: &str,
        (state_folder, guest_state): (PathBuf, Vec<u8>),
        on_poll: &dyn Fn(Progress) -> Result<(), JobError>,
    ) -> Result<(BackupSummary, VirtualGuestTree), JobError> {
        // Without any usable bitmap, this backup reads all pieces.
        if self.previous_pieces.is_empty() {
            self.baseline.last_full_read_s = self.baseline.time_s;
        }

        let mut command = self.restic_command(&state_folder)?;
        let manifest = GuestManifest {
            domain_xml: domain_xml.to_owned(),
            state_folder,
            disks: self.disks.clone(),
            gap_bytes: 0,
        };
        let header = ArchiveHeader { manifest, guest_state, encoded_bytes: 0 };
        let tree = VirtualGuestTree::mount(
            &mut command,
            &header,
            &self.baseline,
            std::mem::take(&mut self.connections),
        )?;

        let done_bytes = Cell::new(0);
        let mut summary = None;
        let mut on_line = |line: &str| match serde_json::from_str(line) {
            Ok(BackupOutputLine::Status { bytes_done, .. }) => done_bytes.set(bytes_done),
            Ok(BackupOutputLine::Summary(reported)) => summary = Some(reported),
            Ok(BackupOutputLine::Error { .. } | BackupOutputLine::Other) | Err(_) => {}
        };
        let mut bytes_at_last_poll = 0;
        let lock_note = self.restic.leftover_lock().record();
        let exit = self.run.run_polling(&mut command, &mut on_line, &mut || {
            self.run.report_progress(SAVING_STEP, done_bytes.get(), tree.bytes);
            let progress =
                if done_bytes.get() == bytes_at_last_poll { Progress::Stalled } else { Progress::Advanced };
            bytes_at_last_poll = done_bytes.get();
            on_poll(progress)
        })?;
        lock_note.clear_if_unlocked(exit.status.code(), &exit.stderr_lines);

        tree.read_error.check().map_err(|error| format!("nothing was saved, because {error}"))?;
        self.restic.check_exit(&exit)?;
        Ok((BackupSummary::require(summary)?, tree))
    }

    /// Builds the command that backs up its working directory, where the pieces will be mounted.
    fn restic_command(&self, state_folder: &Path) -> Result<Command, String> {
        let mut command = self.restic.backup_command(&[])?;
        let paths = self.disks.iter().map(|disk| disk.path.as_path()).chain([state_folder]);
        for tag in paths.map(path_tag).chain([self.baseline.tag()]) {
            command.arg(format!("--tag={tag}"));
        }
        if self.baseline.needs_full_read() {
            command.arg("--force");
        } else {
            command.arg(format!("--parent={}", self.parent_id));
        }
        command.arg(".");
        Ok(command)
    }

    /// Checks that the snapshot is complete, and saves the baseline for the next backup.
    fn verify_and_finish(
        mut self,
        summary: BackupSummary,
        tree: &VirtualGuestTree,
    ) -> Result<SavedBackup, JobError> {
        let restic = self.restic;
        let id = summary.snapshot_id;
        let read_bytes = tree.record_read_pieces(&mut self.baseline);
        let Some(disk_bytes) = self.non_zero_bytes_by_path() else {
            return Err(restic.mark_incomplete(&id, "restic did not read all changed data"));
        };

        let snapshot = BackupSnapshot::new(id.clone(), SystemTime::now(), Vec::new(), restic.repository);
        let stored_bytes = restic.data_bytes(&snapshot, self.run);
        if stored_bytes != Some(tree.bytes) {
            let stored =
                stored_bytes.map_or_else(|| "an unknown number".to_owned(), |bytes| bytes.to_string());
            return Err(
                restic.mark_incomplete(&id, &format!("the repository has {stored} of {} bytes", tree.bytes))
            );
        }

        let warning = self.check_bitmaps(&id)?;
        if warning.is_some() {
            // Make the next backup read all pieces.
            self.baseline.last_full_read_s = 0;
        }
        if let Err(error) = self.baseline.store(restic) {
            eprintln!("the next backup reads all data: {error}");
        }

        Ok(SavedBackup {
            id,
            bytes: self.disks.iter().map(|disk| disk.bytes).sum(),
            added_bytes: Some(summary.data_added),
            read_bytes: Some(read_bytes),
            disk_bytes,
            warning,
        })
    }

    /// Returns the amount of non-zero data on each disk, or `None` if restic has not read every changed
    /// piece.
    fn non_zero_bytes_by_path(&self) -> Option<BTreeMap<PathBuf, u64>> {
        let mut sizes = BTreeMap::new();
        for disk in &self.disks {
            sizes.insert(disk.path.clone(), self.baseline.disks.get(&disk.target)?.non_zero_bytes()?);
        }
        Some(sizes)
    }

    /// Checks that the dirty bitmaps have not missed a change. If they have, and this backup relied on them,
    /// the snapshot `id` is marked as incomplete. If this backup has read all pieces, only earlier backups
    /// are affected, and a warning is returned.
    fn check_bitmaps(&self, id: &str) -> Result<Option<String>, JobError> {
        let target = match self.find_disk_with_untracked_changes(id) {
            Ok(Some(target)) => target,
            Ok(None) => return Ok(None),
            Err(error) => {
                return Ok(Some(format!("the backup could not be compared with the last one: {error}")));
            }
        };

        let message = format!(
            "disk {target} has changes that QEMU did not track, so the backups of {} since the last full read may be missing them. Check that no other program writes to this disk",
            self.restic.backup.settings.name
        );
        if !self.baseline.needs_full_read() {
            return Err(self.restic.mark_incomplete(id, &message));
        }
        // If the audit log cannot be written, the operator still gets the warning.
        drop(self.restic.backup.write_to_journal(&message));
        Ok(Some(message))
    }

    /// Returns the device name of a disk whose dirty bitmap has missed a change.
    fn find_disk_with_untracked_changes(&self, id: &str) -> Result<Option<String>, JobError> {
        // restic can only tell which pieces really changed if it has read all of them.
        let can_compare = self.baseline.needs_full_read() && !self.previous_pieces.is_empty();
        let modified_paths = if can_compare { self.modified_paths(id)? } else { BTreeSet::new() };

        for (target, previous) in &self.previous_pieces {
            let Some(current) = self.baseline.disks.get(target) else { continue };
            let is_modified = |number| modified_paths.contains(&pieces::piece_path(target, number));
            if current.has_untracked_change(previous, is_modified) {
                return Ok(Some(target.clone()));
            }
        }
        Ok(None)
    }

    /// Returns the files whose content differs between the parent snapshot and the snapshot `id`.
    fn modified_paths(&self, id: &str) -> Result<BTreeSet<String>, JobError> {
        let mut paths = BTreeSet::new();
        let mut diff = self.restic.command(&["diff", "--no-lock", self.parent_id, id])?;
        let exit = self.run.run_program(&mut diff, &mut |line| {
            // A modified file is listed as `M    /vda/00001/00000300`.
            if let Some((_, path)) = line.strip_prefix('M').and_then(|rest| rest.split_once(" /")) {
                paths.insert(path.to_owned());
            }
        })?;
        self.restic.check_exit(&exit)?;
        Ok(paths)
    }
}
