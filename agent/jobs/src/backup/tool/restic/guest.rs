//! A virtual machine in a repository of restic. Each backup is complete by itself, and reads only what has changed since the last one.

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

use archive::{ARCHIVE_FILE, ArchiveHeader, SavedDisk};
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

/// Begins a tag with the path of a disk or of the state. So a list of the backups needs none of their data.
const PATH: &str = "palisade-path=";
/// The tag of an archive that repeats its head at its end.
const HAS_LAST_HEAD: &str = "palisade-head-repeated";
/// The room on the disk is looked at after so many restored bytes.
const LOOK_BYTES: u64 = 64 << 20;
/// restic splits a tag at a comma, and trims it.
const ESCAPES: [(&str, &str); 3] = [("%", "%25"), (",", "%2C"), (" ", "%20")];

pub(in crate::backup::tool) struct ResticGuest<'a> {
    restic: Restic<'a>,
    domain: &'a str,
    /// The header that was read last, with the id of its snapshot. Each reading costs a start of restic.
    last_header: Mutex<Option<(String, Arc<ArchiveHeader>)>>,
}

fn path_tag(path: &Path) -> String {
    let path = path.display().to_string();
    format!("{PATH}{}", ESCAPES.iter().fold(path, |path, (plain, escaped)| path.replace(plain, escaped)))
}

/// Empty if the backup is one of files. The same backup may have had `paths` before.
fn paths_of(snapshot: &BackupSnapshot) -> Vec<PathBuf> {
    let tags = snapshot.tags.iter().flatten().filter_map(|tag| tag.strip_prefix(PATH));
    let plain =
        |tag: &str| ESCAPES.iter().rfold(tag.to_owned(), |tag, (plain, escaped)| tag.replace(escaped, plain));
    tags.map(|tag| plain(tag).into()).collect()
}

impl<'a> ResticGuest<'a> {
    pub(in crate::backup::tool) fn new(restic: Restic<'a>, domain: &'a str) -> Self {
        Self { restic, domain, last_header: Mutex::default() }
    }

    fn dump(&self, snapshot: &BackupSnapshot, path: &str) -> Result<Command, String> {
        self.restic.command(&["dump", "--no-lock", &snapshot.id, path])
    }

    /// `None`: the backup is one of files.
    fn head(
        &self,
        snapshot: &BackupSnapshot,
        run: &JobRun<'_>,
    ) -> Result<Option<Arc<ArchiveHeader>>, JobError> {
        if paths_of(snapshot).is_empty() {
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
        let dump = self.dump(snapshot, ARCHIVE_FILE)?;
        self.restic.with_output_prefix(dump, run, ArchiveHeader::read).or_else(|stopped| {
            let (why, archive) = self.past_damage(stopped, snapshot, run)?;
            // The last disk of an older archive could pose as such a copy.
            let has_copy = snapshot.tags.iter().flatten().any(|tag| tag == HAS_LAST_HEAD);
            Ok(archive.read_header_copy(has_copy).ok_or(why)?)
        })
    }

    /// Opens the archive in another way, if a restore has `stopped` at damage. A proof has to fail.
    fn past_damage(
        &self,
        stopped: JobError,
        snapshot: &BackupSnapshot,
        run: &JobRun<'_>,
    ) -> Result<(JobFailure, MountedSnapshot), JobError> {
        match stopped {
            JobError::Failed(why)
                if why.cause == JobFailureCause::Corrupt && !self.restic.backup.is_in_job =>
            {
                match MountedSnapshot::open(&self.restic, snapshot, run) {
                    Ok(archive) => Ok((why, archive)),
                    Err(unmounted) => Err(why.combine(unmounted.into_failure()).into()),
                }
            }
            JobError::Failed(_) | JobError::NoLongerAssigned(_) => Err(stopped),
        }
    }

    /// Returns which parts of the disk are missing, if the restore may go on without them.
    fn write_disk(
        &self,
        head: &ArchiveHeader,
        disk: &SavedDisk,
        image: &Arc<Mutex<ImageWriter>>,
        fetch: &FetchRequest<'_>,
        run: &JobRun<'_>,
    ) -> Result<Option<JobFailure>, JobError> {
        if disk.pieces.is_none() || fetch.skips_damaged_data || fuse::open_device().is_err() {
            return self.write_disk_from_dump(head, disk, &mut lock(image), fetch, run);
        }
        let image = Arc::clone(image);
        let write = move |offset, data: &[u8]| lock(&image).write_sparse(offset, data);
        match fetch::fetch_pieces(&self.restic, fetch.snapshot, disk, RESTORING_STEP, run, write) {
            Ok(()) => Ok(None),
            Err(JobError::Failed(why)) if why.cause == JobFailureCause::Corrupt => {
                Err(damaged_disk_error(disk, why))
            }
            Err(error) => Err(error),
        }
    }

    /// Like [`Self::write_disk`], with one blob at a time. This also reads format 1, and can go on past damage.
    fn write_disk_from_dump(
        &self,
        head: &ArchiveHeader,
        disk: &SavedDisk,
        image: &mut ImageWriter,
        fetch: &FetchRequest<'_>,
        run: &JobRun<'_>,
    ) -> Result<Option<JobFailure>, JobError> {
        let dumped =
            self.restic.with_output_prefix(self.dump(fetch.snapshot, &disk.dump_path())?, run, |archive| {
                archive::read_disk(archive, disk, |offset, data| image.write_sparse(offset, data))
            });
        let Err(stopped) = dumped else { return Ok(None) };
        let (why, archive) = self.past_damage(stopped, fetch.snapshot, run)?;
        let read = |buffer: &mut [u8], offset| archive.read_disk(head, disk, buffer, offset);
        let missing = archive::read_disk_by_offset(&read, disk, fetch.skips_damaged_data, |offset, data| {
            image.write_sparse(offset, data)?;
            if offset % LOOK_BYTES == 0 { run.pause(Duration::ZERO) } else { Ok(()) }
        })?;
        if !archive.is_running() {
            let why = "restic has ended in the middle of its work, so it may have been killed for lack of memory. Try again";
            return Err(why.to_owned().into());
        }
        if fetch.skips_damaged_data && !missing.is_empty() {
            self.restic.record_damage(&why);
        }
        let (path, parts) =
            (disk.path.display(), missing.iter().map(|part| format!("{} to {}", part.start, part.end - 1)));
        match parts.collect::<Vec<_>>().join(", ") {
            parts if parts.is_empty() => Ok(None),
            parts if fetch.skips_damaged_data => Ok(Some(why.map_message(|_| {
                format!("the restored disk {path} has zeros in place of the damaged bytes {parts}")
            }))),
            _ => Err(damaged_disk_error(disk, why)),
        }
    }
}

fn damaged_disk_error(disk: &SavedDisk, damage: JobFailure) -> JobError {
    let path = disk.path.display();
    damage.map_message(|why| format!("{path}: {why}. With --only, another disk is restored alone")).into()
}

impl RepositoryTool for ResticGuest<'_> {
    fn repository(&self) -> &Repository {
        self.restic.repository
    }

    fn source_paths(&self, run: &JobRun<'_>) -> Result<Vec<PathBuf>, JobError> {
        Ok(export::disk_paths(if self.is_stopped() {
            StoppedGuest::read(self.domain)?.disks
        } else {
            DiskExport::read(self.domain, run)?.disks
        }))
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
        let with_disks = |snapshot: BackupSnapshot| match paths_of(&snapshot) {
            paths if paths.is_empty() => snapshot,
            paths => BackupSnapshot { paths, ..snapshot },
        };
        Ok(self.restic.snapshots(run)?.into_iter().map(with_disks).collect())
    }

    fn data_bytes(&self, snapshot: &BackupSnapshot, run: &JobRun<'_>) -> Option<u64> {
        self.restic.data_bytes(snapshot, run)
    }

    /// The size of a backup includes the zeros, which take no room in a restored image.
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
        let Some(head) = self.head(snapshot, run)? else { return Ok(None) };
        Ok(Some(SavedGuest {
            disks: head.manifest.disks()?,
            domain_xml: head.manifest.domain_xml.clone(),
            state: Some((head.manifest.state_folder.clone(), head.guest_state.clone())),
        }))
    }

    fn fetch(&self, fetch: &FetchRequest<'_>, run: &JobRun<'_>) -> Result<FetchResult, JobError> {
        let Some(head) = &self.head(fetch.snapshot, run)? else {
            return self.restic.fetch(fetch, run);
        };
        let ArchiveHeader { manifest: contents, guest_state: state, .. } = &**head;
        if contents.state_folder == fetch.path {
            return Ok(restore::restore_guest_state(state, fetch).map(|()| fetch.default_result())?);
        }
        let saved = contents.disks.iter().find(|disk| disk.path == fetch.path);
        let disk = contents.disks()?.into_iter().find(|disk| disk.file == fetch.path);
        let (saved, disk) =
            saved.zip(disk).ok_or_else(|| format!("the backup has no {}", fetch.path.display()))?;
        let disk = restore::disk_at_destination(&disk, fetch)?;
        let mut gap = None;
        restore::restore_disk(&disk, saved.ownership, fetch, run, |file, socket| {
            if let Some(backup_socket) = fetch.backup_socket {
                return overlay::create(file, &saved.target, saved.bytes, backup_socket, run);
            }
            let image =
                Arc::new(Mutex::new(ImageWriter::create_uncached(file, &disk, saved.bytes, socket, run)?));
            gap = self.write_disk(head, saved, &image, fetch, run)?;
            lock(&image).finish(run)
        })?;
        Ok(FetchResult { gap_reason: gap, ..fetch.default_result() })
    }

    fn open_view(&self, snapshot: &BackupSnapshot, run: &JobRun<'_>) -> Result<Option<BackupView>, JobError> {
        let Some(head) = self.head(snapshot, run)? else { return Ok(None) };
        BackupView::open(&self.restic, snapshot, head, run).map(Some)
    }

    fn read_disks(&self, snapshot: &BackupSnapshot, run: &JobRun<'_>) -> Result<(), JobError> {
        let Some(head) = self.head(snapshot, run)? else { return Ok(()) };
        for disk in &head.manifest.disks {
            let step = format!("reading disk {}", disk.target);
            if disk.pieces.is_some() {
                fetch::fetch_pieces(&self.restic, snapshot, disk, &step, run, |_, _| Ok(()))?;
            } else {
                run.report_step(&step);
                let dump = self.dump(snapshot, &disk.dump_path())?;
                self.restic.with_output_prefix(dump, run, |archive| {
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
        let head = self.head(snapshot, run)?;
        Ok(head.map(|head| head.manifest.disks.iter().map(SavedDisk::stored_bytes).sum()))
    }

    fn test_restored(
        &self,
        snapshot: &BackupSnapshot,
        scratch: &Path,
        check: &RestoreCheckProgram<'_>,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let Some(head) = self.head(snapshot, run)? else {
            return self.restic.test_restored(snapshot, scratch, check, run);
        };
        let contents = &head.manifest;
        let mut disks = restore::relocate_disks(contents.disks()?, scratch);
        if check.has_overlays() {
            for disk in &mut disks {
                overlay::FORMAT.clone_into(&mut disk.format);
            }
        }
        let state = path_below(scratch, &contents.state_folder);
        scratch::test_guest(&contents.domain_xml, &disks, Some(&state), scratch, check, run)
    }

    fn prepare_side_restore(
        &self,
        snapshot: &BackupSnapshot,
        folder: &Path,
        run: &JobRun<'_>,
    ) -> Result<Option<String>, JobError> {
        let Some(head) = self.head(snapshot, run)? else { return Ok(None) };
        let ArchiveHeader { manifest: contents, guest_state: state, .. } = &*head;
        let name = format!("{}-restored-{}", self.domain, snapshot.short_id());
        let xml = backup_xml::xml_for_second_guest(
            &contents.domain_xml,
            &name,
            &restore::relocate_disks(contents.disks()?, folder),
        )?;
        palisade_guests::backup::define_clone(
            &name,
            &xml,
            state,
            &path_below(folder, &contents.state_folder),
        )
        .map_err(|why| format!("the second guest {name} cannot be defined: {why}"))?;
        Ok(Some(format!(
            "The guest {name} has these disks, and no network. To start it, run `virsh start {name}`"
        )))
    }

    fn verify(&self, part: Option<u64>, run: &JobRun<'_>) -> Result<bool, JobError> {
        self.restic.verify(part, run)
    }
}
