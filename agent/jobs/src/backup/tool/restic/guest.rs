//! Stores backups of a virtual machine (a *guest*) with restic.
//!
//! Every snapshot can be restored on its own, but a backup only reads what has changed since the previous
//! one. To make that possible, each disk is presented to restic as many files of a fixed size, called
//! *pieces*. A small archive next to them holds the *header*: the guest's libvirt XML, the list of its disks,
//! and its state (such as UEFI variables).
//!
//! The repository may also hold plain file backups from before the configuration named a guest. These have no
//! header, and are passed on to [`Restic`].

mod archive;
mod baseline;
mod fetch;
mod mounted;
mod pieces;
mod save;
mod tree;
mod view;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use archive::{ARCHIVE_FILE, ArchiveHeader, OnDamage, SavedDisk};
use mounted::MountedSnapshot;
pub(crate) use mounted::PARALLEL_READS;
use palisade_client::jobs::JobFailureCause;
use palisade_config::Repository;
use palisade_guests::backup::SavedGuest;
use palisade_libvirt::backup_xml;
use palisade_os::sync::lock;
pub(crate) use pieces::{PIECE_BYTES, piece_range};
pub(crate) use view::{BackupView, PieceId, ViewedDisk};

use super::{ReadLock, Restic};
use crate::backup::fuse;
use crate::backup::guest::export::{self, DiskExport};
use crate::backup::guest::image::ImageWriter;
use crate::backup::guest::stopped::StoppedGuest;
use crate::backup::guest::{self, overlay, restore, scratch};
use crate::backup::restore::RESTORING_STEP;
use crate::backup::restore_test::RestoreCheckProgram;
use crate::backup::retention::OutdatedSnapshots;
use crate::backup::snapshot_marks::SnapshotMarks;
use crate::backup::tool::{
    BackupSnapshot, FetchRequest, FetchResult, RepositoryIdentity, RepositoryTool, SavedBackup, path_below,
};
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::run::JobRun;

/// The prefix of the tags with the paths of the guest's disks and state. They let us list backups without
/// reading them.
const PATH_TAG_PREFIX: &str = "palisade-path=";
/// The tag of a snapshot whose archive repeats its header at the end. Only the old archive format 1 (see
/// [`archive`]) does that.
const HEADER_REPEATED_TAG: &str = "palisade-head-repeated";
/// While restoring, the free disk space is checked at this interval.
const SPACE_CHECK_INTERVAL_BYTES: u64 = 64 << 20;
/// restic splits tags at commas and trims whitespace, so these characters are percent-encoded.
const TAG_ESCAPES: [(&str, &str); 3] = [("%", "%25"), (",", "%2C"), (" ", "%20")];

pub(in crate::backup::tool) struct ResticGuest<'a> {
    restic: Restic<'a>,
    domain: &'a str,
    /// The header that was read last, with the id of its snapshot. The header is cached because reading it
    /// requires running restic.
    last_header: Mutex<Option<(String, Arc<ArchiveHeader>)>>,
}

fn path_tag(path: &Path) -> String {
    let mut text = path.display().to_string();
    for (plain, escaped) in TAG_ESCAPES {
        text = text.replace(plain, escaped);
    }
    format!("{PATH_TAG_PREFIX}{text}")
}

fn parse_path_tag(tag: &str) -> Option<PathBuf> {
    let mut text = tag.strip_prefix(PATH_TAG_PREFIX)?.to_owned();
    for (plain, escaped) in TAG_ESCAPES.into_iter().rev() {
        text = text.replace(escaped, plain);
    }
    Some(text.into())
}

/// Returns the paths of the guest's disks and state. The result is empty for a plain file backup.
fn tagged_paths(snapshot: &BackupSnapshot) -> Vec<PathBuf> {
    snapshot.tags.iter().flatten().filter_map(|tag| parse_path_tag(tag)).collect()
}

impl<'a> ResticGuest<'a> {
    pub(in crate::backup::tool) fn new(restic: Restic<'a>, domain: &'a str) -> Self {
        Self { restic, domain, last_header: Mutex::default() }
    }

    fn dump_command(&self, snapshot: &BackupSnapshot, path: &str) -> Result<Command, String> {
        self.restic.command(&["dump", "--no-lock", &snapshot.id, path])
    }

    /// Returns the header of a snapshot, or `None` for a plain file backup.
    fn header(
        &self,
        snapshot: &BackupSnapshot,
        run: &JobRun<'_>,
    ) -> Result<Option<Arc<ArchiveHeader>>, JobError> {
        if tagged_paths(snapshot).is_empty() {
            return Ok(None);
        }
        if let Some((id, header)) = &*lock(&self.last_header)
            && *id == snapshot.id
        {
            return Ok(Some(Arc::clone(header)));
        }

        let header = Arc::new(self.read_header(snapshot, run)?);
        *lock(&self.last_header) = Some((snapshot.id.clone(), Arc::clone(&header)));
        Ok(Some(header))
    }

    fn read_header(&self, snapshot: &BackupSnapshot, run: &JobRun<'_>) -> Result<ArchiveHeader, JobError> {
        let dump = self.dump_command(snapshot, ARCHIVE_FILE)?;
        let error = match self.restic.with_output_prefix(dump, run, ArchiveHeader::read) {
            Ok(header) => return Ok(header),
            Err(error) => error,
        };

        let (damage, mounted) = self.mount_after_damage(error, snapshot, run)?;
        // Only the tag proves that the archive ends with a copy. Otherwise, the guest could forge one on its
        // last disk.
        let has_trailing_copy = snapshot.tags.iter().flatten().any(|tag| tag == HEADER_REPEATED_TAG);
        let copy =
            if has_trailing_copy { mounted.read_trailing_header() } else { mounted.read_header_copy() };
        Ok(copy.ok_or(damage)?)
    }

    /// If `error` reports damage, mounts the snapshot so that a restore can read around it, and returns the
    /// damage too. Any other error is returned as is. In a background job, damage is returned as an error
    /// too, because a restore test has to fail on it.
    fn mount_after_damage(
        &self,
        error: JobError,
        snapshot: &BackupSnapshot,
        run: &JobRun<'_>,
    ) -> Result<(JobFailure, MountedSnapshot), JobError> {
        match error {
            JobError::Failed(damage)
                if damage.cause == JobFailureCause::Corrupt && !self.restic.backup.is_in_job =>
            {
                match MountedSnapshot::open(&self.restic, snapshot, run) {
                    Ok(mounted) => Ok((damage, mounted)),
                    Err(mount_error) => Err(damage.combine(mount_error.into_failure()).into()),
                }
            }
            JobError::Failed(_) | JobError::NoLongerAssigned(_) => Err(error),
        }
    }

    /// Writes a saved disk to `image`. If damaged data may be skipped, the result describes what was skipped.
    fn write_disk(
        &self,
        header: &ArchiveHeader,
        disk: &SavedDisk,
        image: &Arc<Mutex<ImageWriter>>,
        fetch: &FetchRequest<'_>,
        run: &JobRun<'_>,
    ) -> Result<Option<JobFailure>, JobError> {
        if disk.pieces.is_none() || fetch.skips_damaged_data || fuse::open_device().is_err() {
            return self.write_disk_from_dump(header, disk, &mut lock(image), fetch, run);
        }

        let image = Arc::clone(image);
        let write = move |offset, data: &[u8]| lock(&image).write_sparse(offset, data);
        match fetch::fetch_pieces(&self.restic, fetch.snapshot, disk, RESTORING_STEP, run, write) {
            Ok(()) => Ok(None),
            Err(JobError::Failed(failure)) if failure.cause == JobFailureCause::Corrupt => {
                Err(damaged_disk_error(disk, failure))
            }
            Err(error) => Err(error),
        }
    }

    /// Like [`Self::write_disk`], but uses `restic dump`. This is slower, but also supports archive format 1
    /// and can skip damaged data.
    fn write_disk_from_dump(
        &self,
        header: &ArchiveHeader,
        disk: &SavedDisk,
        image: &mut ImageWriter,
        fetch: &FetchRequest<'_>,
        run: &JobRun<'_>,
    ) -> Result<Option<JobFailure>, JobError> {
        let dump = self.dump_command(fetch.snapshot, &disk.dump_path())?;
        let result = self.restic.with_output_prefix(dump, run, |archive| {
            archive::read_disk(archive, disk, |offset, data| image.write_sparse(offset, data))
        });
        let Err(error) = result else { return Ok(None) };

        // A dump stops at the first damage, even if that is in another disk of the archive. A mount can read
        // past the damage.
        let (damage, mounted) = self.mount_after_damage(error, fetch.snapshot, run)?;
        let read = |buffer: &mut [u8], offset| mounted.read_disk(header, disk, buffer, offset);
        let on_damage = if fetch.skips_damaged_data { OnDamage::Skip } else { OnDamage::Stop };
        let missing = archive::read_disk_by_offset(&read, disk, on_damage, |offset, data| {
            image.write_sparse(offset, data)?;
            // A pause of zero only checks whether the run may continue.
            if offset % SPACE_CHECK_INTERVAL_BYTES == 0 { run.pause(Duration::ZERO) } else { Ok(()) }
        })?;
        if !mounted.is_running() {
            let message =
                "restic exited unexpectedly, so it may have been killed for lack of memory. Try again";
            return Err(message.to_owned().into());
        }
        if missing.is_empty() {
            return Ok(None);
        }
        if !fetch.skips_damaged_data {
            return Err(damaged_disk_error(disk, damage));
        }

        self.restic.record_damage(&damage);
        let path = disk.path.display();
        let ranges: Vec<String> =
            missing.iter().map(|range| format!("{} to {}", range.start, range.end - 1)).collect();
        let ranges = ranges.join(", ");
        let message = format!("the restored disk {path} has zeros in place of the damaged bytes {ranges}");
        Ok(Some(damage.map_message(|_| message)))
    }
}

fn damaged_disk_error(disk: &SavedDisk, damage: JobFailure) -> JobError {
    let path = disk.path.display();
    damage
        .map_message(|error| format!("{path}: {error}. Use --only to restore another disk by itself"))
        .into()
}

impl RepositoryTool for ResticGuest<'_> {
    fn repository(&self) -> &Repository {
        self.restic.repository
    }

    fn source_paths(&self, run: &JobRun<'_>) -> Result<Vec<PathBuf>, JobError> {
        let disks = if self.is_stopped() {
            StoppedGuest::read(self.domain)?.disks
        } else {
            DiskExport::read(self.domain, run)?.disks
        };
        Ok(export::disk_paths(disks))
    }

    fn identity(&self, run: &JobRun<'_>) -> Result<RepositoryIdentity, JobError> {
        self.restic.identity(run)
    }

    fn check_host(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        guest::check_programs(self.restic.backup, ("nbdinfo", "libnbd-bin"))?;
        fuse::open_device()?;
        self.restic.check_host(run)
    }

    fn as_sync(&self) -> Option<&(dyn RepositoryTool + Sync)> {
        Some(self)
    }

    fn create_repository(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        self.restic.create_repository(run)
    }

    fn snapshots(&self, run: &JobRun<'_>) -> Result<Vec<BackupSnapshot>, JobError> {
        let mut snapshots = self.restic.snapshots(run)?;
        for snapshot in &mut snapshots {
            let paths = tagged_paths(snapshot);
            if !paths.is_empty() {
                snapshot.paths = paths;
            }
        }
        Ok(snapshots)
    }

    fn data_bytes(&self, snapshot: &BackupSnapshot, run: &JobRun<'_>) -> Option<u64> {
        self.restic.data_bytes(snapshot, run)
    }

    /// Returns `None`, because the size of a backup includes zeros, which take no space in a restored image.
    fn restore_bytes(&self, _: &BackupSnapshot, _: &JobRun<'_>) -> Option<u64> {
        None
    }

    fn save(&self, earlier: &[BackupSnapshot], run: &JobRun<'_>) -> Result<SavedBackup, JobError> {
        self.back_up(earlier, run)
    }

    fn adopt(&self, snapshots: &[BackupSnapshot], run: &JobRun<'_>) -> Result<(), JobError> {
        self.restic.adopt(snapshots, run)
    }

    fn set_marks(
        &self,
        snapshots: &[BackupSnapshot],
        marks: SnapshotMarks,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        self.restic.set_marks(snapshots, marks, run)
    }

    fn lock_for_reading(&self) -> Option<ReadLock> {
        self.restic.lock_for_reading()
    }

    fn delete(&self, outdated: &OutdatedSnapshots, run: &JobRun<'_>) -> Result<(), JobError> {
        self.restic.delete(outdated, run)
    }

    fn saved_guest(
        &self,
        snapshot: &BackupSnapshot,
        run: &JobRun<'_>,
    ) -> Result<Option<SavedGuest>, JobError> {
        let Some(header) = self.header(snapshot, run)? else { return Ok(None) };
        Ok(Some(SavedGuest {
            disks: header.manifest.disks()?,
            domain_xml: header.manifest.domain_xml.clone(),
            state: Some((header.manifest.state_folder.clone(), header.guest_state.clone())),
        }))
    }

    fn fetch(&self, fetch: &FetchRequest<'_>, run: &JobRun<'_>) -> Result<FetchResult, JobError> {
        let Some(header) = &self.header(fetch.snapshot, run)? else {
            return self.restic.fetch(fetch, run);
        };
        let manifest = &header.manifest;
        if manifest.state_folder == fetch.path {
            restore::restore_guest_state(&header.guest_state, fetch)?;
            return Ok(fetch.default_result());
        }

        let saved = manifest.disks.iter().find(|disk| disk.path == fetch.path);
        let disk = manifest.disks()?.into_iter().find(|disk| disk.file == fetch.path);
        let (Some(saved), Some(disk)) = (saved, disk) else {
            return Err(format!("the backup has no {}", fetch.path.display()).into());
        };

        let disk = restore::disk_at_destination(&disk, fetch)?;
        let mut gap_reason = None;
        restore::restore_disk(&disk, saved.ownership, fetch, run, |file, socket| {
            if let Some(backup_socket) = fetch.backup_socket {
                return overlay::create(file, &saved.target, saved.bytes, backup_socket, run);
            }
            let image =
                Arc::new(Mutex::new(ImageWriter::create_uncached(file, &disk, saved.bytes, socket, run)?));
            gap_reason = self.write_disk(header, saved, &image, fetch, run)?;
            lock(&image).finish(run)
        })?;
        Ok(FetchResult { gap_reason, ..fetch.default_result() })
    }

    fn open_view(&self, snapshot: &BackupSnapshot, run: &JobRun<'_>) -> Result<Option<BackupView>, JobError> {
        let Some(header) = self.header(snapshot, run)? else { return Ok(None) };
        BackupView::open(&self.restic, snapshot, header, run).map(Some)
    }

    fn read_disks(&self, snapshot: &BackupSnapshot, run: &JobRun<'_>) -> Result<(), JobError> {
        let Some(header) = self.header(snapshot, run)? else { return Ok(()) };
        for disk in &header.manifest.disks {
            let step = format!("reading disk {}", disk.target);
            if disk.pieces.is_some() {
                fetch::fetch_pieces(&self.restic, snapshot, disk, &step, run, |_, _| Ok(()))?;
            } else {
                run.report_step(&step);
                let dump_command = self.dump_command(snapshot, &disk.dump_path())?;
                self.restic.with_output_prefix(dump_command, run, |archive| {
                    archive::read_disk(archive, disk, |_, _| Ok(()))
                })?;
            }
        }
        Ok(())
    }

    fn stored_disk_bytes(
        &self,
        snapshot: &BackupSnapshot,
        run: &JobRun<'_>,
    ) -> Result<Option<u64>, JobError> {
        let header = self.header(snapshot, run)?;
        Ok(header.map(|header| header.manifest.disks.iter().map(SavedDisk::stored_bytes).sum()))
    }

    fn test_restored(
        &self,
        snapshot: &BackupSnapshot,
        scratch: &Path,
        check: &RestoreCheckProgram<'_>,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let Some(header) = self.header(snapshot, run)? else {
            return self.restic.test_restored(snapshot, scratch, check, run);
        };

        let manifest = &header.manifest;
        let mut disks = restore::relocate_disks(manifest.disks()?, scratch);
        if check.has_overlays() {
            for disk in &mut disks {
                overlay::FORMAT.clone_into(&mut disk.format);
            }
        }
        let state = path_below(scratch, &manifest.state_folder);
        scratch::test_guest(&manifest.domain_xml, &disks, Some(&state), scratch, check, run)
    }

    fn prepare_side_restore(
        &self,
        snapshot: &BackupSnapshot,
        folder: &Path,
        run: &JobRun<'_>,
    ) -> Result<Option<String>, JobError> {
        let Some(header) = self.header(snapshot, run)? else { return Ok(None) };
        let manifest = &header.manifest;

        let name = format!("{}-restored-{}", self.domain, snapshot.short_id());
        let disks = restore::relocate_disks(manifest.disks()?, folder);
        let xml = backup_xml::xml_for_second_guest(&manifest.domain_xml, &name, &disks)?;
        let state_folder = path_below(folder, &manifest.state_folder);
        palisade_guests::backup::define_clone(&name, &xml, &header.guest_state, &state_folder)
            .map_err(|error| format!("the second VM {name} cannot be defined: {error}"))?;
        Ok(Some(format!(
            "The VM {name} has these disks, and no network. To start it, run `virsh start {name}`"
        )))
    }

    fn verify(&self, part: Option<u64>, run: &JobRun<'_>) -> Result<bool, JobError> {
        self.restic.verify(part, run)
    }
}
