//! Lets restic save a guest. A snapshot counts only if restic has read each changed piece, and the repository has all bytes.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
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

/// One backup. Its maps are by the targets of the disks.
struct Saving<'a> {
    restic: &'a Restic<'a>,
    run: &'a JobRun<'a>,
    /// The id of the last snapshot.
    parent: &'a str,
    new: BackupBaseline,
    /// Only for the disks that have a bitmap.
    earlier: BTreeMap<String, PreviousPieces>,
    connections: BTreeMap<String, NbdConnection>,
    disks: Vec<SavedDisk>,
}

impl ResticGuest<'_> {
    pub(super) fn back_up(
        &self,
        earlier: &[BackupSnapshot],
        run: &JobRun<'_>,
    ) -> Result<SavedBackup, JobError> {
        let restic = &self.restic;
        let parent = earlier
            .last()
            .filter(|_| BackupLedger::read(restic.backup).damage(restic.backup, self).is_none());
        let last = BackupBaseline::take(restic, parent)?;
        // This takes a lock as a backup does. So the guest is not held while another backup removes unused data.
        let mut lock = restic.command(&["cat", "config"])?;
        restic.check_exit(&restic.run_when_unlocked(run, LOCK_TIMEOUT, &mut lock, &mut |_| {})?)?;
        let parent = parent.map_or("", |parent| &parent.id);
        let mut saving = Saving {
            restic,
            run,
            parent,
            new: last.next(),
            earlier: BTreeMap::new(),
            connections: BTreeMap::new(),
            disks: Vec::new(),
        };
        let (summary, tree) = if self.is_stopped() {
            self.save_stopped(&mut saving)
        } else {
            self.save_running(last, &mut saving)
        }?;
        saving.check(summary, &tree)
    }

    pub(super) fn is_stopped(&self) -> bool {
        crate::agent::status().is_ok_and(|status| self.restic.backup.has_stopped_guest(&status))
    }

    fn save_running(
        &self,
        mut last: BackupBaseline,
        saving: &mut Saving<'_>,
    ) -> Result<(BackupSummary, VirtualGuestTree), JobError> {
        let run = saving.run;
        guest::check_no_backup_job(self.domain)?;
        let export = DiskExport::read(self.domain, run)?;
        let scratch = ScratchFolder::choose(self.domain, &export.disks, &export.disk_sizes, run)?;
        let state = palisade_guests::backup::capture_state(self.domain)?;
        let series = baseline::series_name(&self.restic);
        let changes =
            or_full_read(ChangeBitmaps::track(&export, &series, &last.token, &saving.new.token, run))?;
        GuestBackupGuard::run_guarded(self.domain, &export.disk_sizes, &scratch, run, |guard| {
            export.begin(&scratch, run)?;
            for disk in &export.disks {
                let bytes = export.disk_sizes.get(&disk.target).copied().unwrap_or_default();
                if let Some(pieces) = last.disks.remove(&disk.target).filter(|pieces| pieces.bytes == bytes)
                    && let Some(changed) = or_full_read(changes.changed_ranges(disk, &export, run))?
                {
                    let changed = changed.into_iter().flat_map(pieces::overlapping_pieces).collect();
                    saving
                        .earlier
                        .insert(disk.target.clone(), PreviousPieces { pieces, changed_numbers: changed });
                }
                saving.add_disk(disk, bytes, &export.address(disk)?)?;
                guard.note_repository_answer(run)?;
            }
            saving.store(&export.xml, state, &|has_advanced| {
                if has_advanced { guard.note_repository_answer(run) } else { guard.check_may_continue(run) }
            })
        })
    }

    fn save_stopped(&self, saving: &mut Saving<'_>) -> Result<(BackupSummary, VirtualGuestTree), JobError> {
        let StoppedGuest { xml, disks, state } = StoppedGuest::read(self.domain)?;
        let mut servers = Vec::new();
        for disk in &disks {
            let (server, bytes) = stopped::serve_disk(disk, saving.run)?;
            saving.add_disk(disk, bytes, &server.address)?;
            servers.push(server);
        }
        let started =
            format!("{} may have been started during its backup. Run the command again", self.domain);
        let stored = saving
            .store(&xml, state, &|_| if self.is_stopped() { Ok(()) } else { Err(started.clone().into()) })?;
        if self.is_stopped() {
            Ok(stored)
        } else {
            Err(self.restic.mark_incomplete(&stored.0.snapshot_id, &started))
        }
    }
}

/// Trouble with a bitmap costs time, and not the backup.
fn or_full_read<T: Default>(result: Result<T, JobError>) -> Result<T, JobError> {
    let Err(JobError::Failed(why)) = &result else { return result };
    eprintln!("the disk is read in full, because its bitmap cannot be used: {why}");
    Ok(T::default())
}

impl Saving<'_> {
    fn add_disk(&mut self, disk: &WritableDisk, bytes: u64, address: &NbdAddress) -> Result<(), JobError> {
        const ONLY_ZEROS: u64 = 2;
        let target = &disk.target;
        let mut with_data = BTreeSet::new();
        address.for_each_extent("base:allocation", bytes, self.run, |part, flags| {
            if flags & ONLY_ZEROS == 0 {
                with_data.extend(pieces::overlapping_pieces(part));
            }
        })?;
        let connection =
            address.connect().map_err(|error| format!("QEMU does not serve disk {target}: {error}"))?;
        if connection.disk_bytes != bytes {
            return Err(format!(
                "QEMU serves {} of the {bytes} bytes of disk {target}",
                connection.disk_bytes
            )
            .into());
        }
        let pieces = DiskPieces::plan(bytes, with_data, self.earlier.get(target), self.new.time_s);
        self.disks.push(SavedDisk {
            target: target.clone(),
            path: disk.file.clone(),
            bytes,
            ownership: restore::read_ownership(&disk.file),
            pieces: Some(pieces.number_ranges()),
        });
        self.connections.insert(target.clone(), connection);
        self.new.disks.insert(target.clone(), pieces);
        Ok(())
    }

    /// Runs restic. `look` learns whether it has advanced, and says whether it may go on.
    fn store(
        &mut self,
        xml: &str,
        (folder, state): (PathBuf, Vec<u8>),
        look: &dyn Fn(bool) -> Result<(), JobError>,
    ) -> Result<(BackupSummary, VirtualGuestTree), JobError> {
        if self.earlier.is_empty() {
            self.new.last_full_read_s = self.new.time_s;
        }
        let mut command = self.restic.backup_command(&[])?;
        let paths = self.disks.iter().map(|disk| &disk.path).chain([&folder]);
        command
            .args(paths.map(|path| path_tag(path)).chain([self.new.tag()]).map(|tag| format!("--tag={tag}")));
        command
            .arg(if self.new.needs_full_read() {
                "--force".to_owned()
            } else {
                format!("--parent={}", self.parent)
            })
            .arg(".");
        let contents = GuestManifest {
            domain_xml: xml.to_owned(),
            state_folder: folder,
            disks: self.disks.clone(),
            gap_bytes: 0,
        };
        let tree = VirtualGuestTree::mount(
            &mut command,
            &ArchiveHeader { manifest: contents, guest_state: state, encoded_bytes: 0 },
            &self.new,
            std::mem::take(&mut self.connections),
        )?;

        let done = Cell::new(0);
        let mut seen = 0;
        let mut summary = None;
        let mut line = |line: &str| match serde_json::from_str(line) {
            Ok(BackupOutputLine::Status { bytes_done, .. }) => done.set(bytes_done),
            Ok(BackupOutputLine::Summary(last)) => summary = Some(last),
            Ok(BackupOutputLine::Error { .. } | BackupOutputLine::Other) | Err(_) => {}
        };
        let note = self.restic.leftover_lock().record();
        // The intent is on the disk.
        let ended = self.run.run_polling(&mut command, &mut line, &mut || {
            self.run.report_progress(SAVING_STEP, done.get(), tree.bytes);
            look(std::mem::replace(&mut seen, done.get()) != done.get())
        })?;
        note.clear_if_unlocked(ended.status.code(), &ended.stderr_lines);
        tree.read_error.check().map_err(|why| format!("nothing was saved, because {why}"))?;
        self.restic.check_exit(&ended)?;
        Ok((BackupSummary::require(summary)?, tree))
    }

    fn check(mut self, summary: BackupSummary, tree: &VirtualGuestTree) -> Result<SavedBackup, JobError> {
        let restic = self.restic;
        let id = summary.snapshot_id;
        let read_bytes = tree.record_read_pieces(&mut self.new);
        let filled =
            |disk: &SavedDisk| Some((disk.path.clone(), self.new.disks.get(&disk.target)?.non_zero_bytes()?));
        let Some(disks) = self.disks.iter().map(filled).collect() else {
            return Err(restic.mark_incomplete(&id, "restic has not read all changed data"));
        };
        let stored = restic.data_bytes(
            &BackupSnapshot::new(id.clone(), SystemTime::now(), Vec::new(), restic.repository),
            self.run,
        );
        if stored != Some(tree.bytes) {
            let stored = stored.map_or_else(|| "an unknown number".to_owned(), |bytes| bytes.to_string());
            return Err(
                restic.mark_incomplete(&id, &format!("the repository has {stored} of {} bytes", tree.bytes))
            );
        }
        let warning = match self.with_unmarked_changes(&id) {
            Ok(None) => None,
            Ok(Some(target)) => {
                let why = format!(
                    "disk {target} has changes that QEMU has not noted, so the backups of {} since the last full read may lack them. Check that no other program writes to this disk",
                    restic.backup.settings.name
                );
                if !self.new.needs_full_read() {
                    return Err(restic.mark_incomplete(&id, &why));
                }
                // The warning says the same.
                drop(restic.backup.write_to_journal(&why));
                Some(why)
            }
            Err(why) => Some(format!("the backup could not be compared with the last one: {why}")),
        };
        if warning.is_some() {
            self.new.last_full_read_s = 0;
        }
        self.new.store(restic).unwrap_or_else(|why| eprintln!("the next backup reads all data: {why}"));
        let bytes = self.disks.iter().map(|disk| disk.bytes).sum();
        Ok(SavedBackup {
            id,
            bytes,
            added_bytes: Some(summary.data_added),
            read_bytes: Some(read_bytes),
            disk_bytes: disks,
            warning,
        })
    }

    /// The target of a disk whose bitmap was wrong. Only after a full read does restic know each piece that has changed.
    fn with_unmarked_changes(&self, id: &str) -> Result<Option<String>, JobError> {
        let mut modified = BTreeSet::new();
        if self.new.needs_full_read() && !self.earlier.is_empty() {
            let ended = self.run.run_program(
                &mut self.restic.command(&["diff", "--no-lock", self.parent, id])?,
                &mut |line| {
                    modified.extend(
                        line.strip_prefix('M').and_then(|line| Some(line.split_once(" /")?.1.to_owned())),
                    );
                },
            )?;
            self.restic.check_exit(&ended)?;
        }
        let is_wrong = |(target, earlier): &(&String, &PreviousPieces)| {
            let differs = |number| modified.contains(&pieces::piece_path(target, number));
            self.new.disks.get(*target).is_some_and(|pieces| pieces.has_untracked_change(earlier, differs))
        };
        Ok(self.earlier.iter().find(is_wrong).map(|(target, _)| target.clone()))
    }
}
