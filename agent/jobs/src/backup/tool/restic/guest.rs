//! A virtual machine in a repository of restic. Each backup is complete by itself, and reads only what has changed since the last one.

mod archive;
mod baseline;
mod mounted;
mod pieces;
mod save;
mod tree;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use archive::{ARCHIVE_FILE, ArchiveHeader, SavedDisk};
use mounted::MountedSnapshot;
use palisade_client::jobs::JobFailureCause;
use palisade_config::Repository;
use palisade_guests::backup::SavedGuest;
use palisade_libvirt::backup_xml;

use super::{ReadLock, Restic};
use crate::backup::fuse::{self, ReadErrorSlot, VirtualFile};
use crate::backup::guest::export::{self, DiskExport};
use crate::backup::guest::image::ImageWriter;
use crate::backup::guest::stopped::StoppedGuest;
use crate::backup::guest::{self, restore, scratch};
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
    pub(in crate::backup::tool) restic: Restic<'a>,
    pub(in crate::backup::tool) domain: &'a str,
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

impl ResticGuest<'_> {
    fn dump(&self, snapshot: &BackupSnapshot, path: &str) -> Result<Command, String> {
        self.restic.command(&["dump", "--no-lock", &snapshot.id, path])
    }

    /// `None`: the backup is one of files.
    fn head(&self, snapshot: &BackupSnapshot, run: &JobRun<'_>) -> Result<Option<ArchiveHeader>, JobError> {
        let read =
            || self.restic.with_output_prefix(self.dump(snapshot, ARCHIVE_FILE)?, run, ArchiveHeader::read);
        (!paths_of(snapshot).is_empty()).then(read).transpose().or_else(|stopped| {
            let (why, archive) = self.past_damage(stopped, snapshot, run)?;
            // The last disk of an older archive could pose as such a copy.
            let has_copy = snapshot.tags.iter().flatten().any(|tag| tag == HAS_LAST_HEAD);
            Ok(Some(archive.read_header_copy(has_copy).ok_or(why)?))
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
        image: &mut ImageWriter<'_>,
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
            _ => Err(why
                .map_message(|why| format!("{path}: {why}. With --only, another disk is restored alone"))
                .into()),
        }
    }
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
        let Some(ArchiveHeader { manifest, guest_state, .. }) = self.head(snapshot, run)? else {
            return Ok(None);
        };
        Ok(Some(SavedGuest {
            disks: manifest.disks()?,
            domain_xml: manifest.domain_xml,
            state: Some((manifest.state_folder, guest_state)),
        }))
    }

    fn fetch(&self, fetch: &FetchRequest<'_>, run: &JobRun<'_>) -> Result<FetchResult, JobError> {
        let Some(head @ ArchiveHeader { manifest: contents, guest_state: state, .. }) =
            &self.head(fetch.snapshot, run)?
        else {
            return self.restic.fetch(fetch, run);
        };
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
            let mut image = ImageWriter::create(file, &disk, saved.bytes, &[], socket, run)?;
            gap = self.write_disk(head, saved, &mut image, fetch, run)?;
            image.finish(run)
        })?;
        Ok(FetchResult { gap_reason: gap, ..fetch.default_result() })
    }

    fn attach_disks(
        &self,
        snapshot: &BackupSnapshot,
        guestfish: &mut Command,
        run: &JobRun<'_>,
    ) -> Result<Option<ReadErrorSlot>, JobError> {
        let Some(head) = self.head(snapshot, run)? else { return Ok(None) };
        let mounted = MountedSnapshot::open(&self.restic, snapshot, run)?;
        let files = head.manifest.disks.clone().into_iter().enumerate();
        let files: Vec<_> = files
            .map(|(number, key)| VirtualFile {
                path: format!("disk-{number}"),
                bytes: key.bytes,
                modified_s: 0,
                key,
            })
            .collect();
        guestfish.args(files.iter().flat_map(|file| ["--format=raw", "--add", &file.path]));
        let read = move |disk: &SavedDisk, buffer: &mut [u8], offset| {
            let read = mounted.read_disk(&head, disk, buffer, offset);
            read.map_err(|error| format!("restic cannot read disk {} at byte {offset}: {error}", disk.target))
        };
        Ok(Some(fuse::mount_for_command(guestfish, files.into_iter(), read)?))
    }

    fn test_restored(
        &self,
        snapshot: &BackupSnapshot,
        scratch: &Path,
        check: &RestoreCheckProgram<'_>,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let Some(ArchiveHeader { manifest: contents, .. }) = self.head(snapshot, run)? else {
            return self.restic.test_restored(snapshot, scratch, check, run);
        };
        let (disks, state) = (
            restore::relocate_disks(contents.disks()?, scratch),
            path_below(scratch, &contents.state_folder),
        );
        scratch::test_guest(&contents.domain_xml, &disks, Some(&state), scratch, check, run)
    }

    fn prepare_side_restore(
        &self,
        snapshot: &BackupSnapshot,
        folder: &Path,
        run: &JobRun<'_>,
    ) -> Result<Option<String>, JobError> {
        let Some(ArchiveHeader { manifest: contents, guest_state: state, .. }) = self.head(snapshot, run)?
        else {
            return Ok(None);
        };
        let name = format!("{}-restored-{}", self.domain, snapshot.short_id());
        let xml = backup_xml::xml_for_second_guest(
            &contents.domain_xml,
            &name,
            &restore::relocate_disks(contents.disks()?, folder),
        )?;
        palisade_guests::backup::define_clone(
            &name,
            &xml,
            &state,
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
