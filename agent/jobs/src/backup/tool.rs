//! The programs that store backups. Each implements [`RepositoryTool`] for one repository, and only translates: when to save, what to keep and whether a
//! backup is proven is the same for all of them.

mod command;
pub(super) mod pgbackrest;
pub(super) mod restic;
mod virtnbdbackup;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use palisade_config::{BackupTool, Repository};
use palisade_guests::backup::{GuestPlacement, SavedGuest};
use palisade_os::time::unix_ms;
use serde::Serialize;

use super::restore_test::RestoreCheckProgram;
use super::snapshot_marks::SnapshotMarks;
use super::{BackupOrigin, LocalBackup, SnapshotOwner};
use crate::backup::retention::OutdatedSnapshots;
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::run::JobRun;
use crate::sandbox::Sandbox;

/// A repository is read in so many parts, one each day.
pub(super) const VERIFY_PARTS: u64 = 28;

/// One backup in a repository.
#[derive(Clone, Debug, Serialize)]
pub struct BackupSnapshot {
    /// By which the tool knows it.
    pub id: String,
    /// The moment whose data it has.
    #[serde(serialize_with = "as_text")]
    pub time: SystemTime,
    /// The saved paths.
    pub paths: Vec<PathBuf>,
    /// restic's tags.
    pub tags: Option<Vec<String>>,
    /// Whether all files could be read.
    pub complete: bool,
    /// The size of the saved data, if the tool tells it without work.
    pub bytes: Option<u64>,
    /// The full backup that it needs, or is. Both are deleted together.
    pub chain: Option<String>,
    /// Where it is stored.
    pub repository: String,
    /// The origin that it names. `None`: it was made by hand, or by version 0.3.
    #[serde(rename = "maker")]
    pub origin: Option<BackupOrigin>,
    /// Whose it is.
    pub owner: SnapshotOwner,
    /// Whether a proof has restored it.
    #[serde(rename = "proven")]
    pub restore_tested: bool,
    /// Whether it has much less data than the ones before, and no operator has accepted that.
    pub shrunk: bool,
    /// Whether an operator has asked for it, so that it stays for a week.
    #[serde(rename = "by_hand")]
    pub manual: bool,
    /// The note of the operator who has pinned it. It is empty if only the repository knows of the pin.
    #[serde(rename = "pinned")]
    pub pin_note: Option<String>,
    /// What the repository itself says. `None`: the tool stores no marks.
    #[serde(skip)]
    pub(super) stored_marks: Option<SnapshotMarks>,
    /// The id that it had before its first tag.
    #[serde(skip)]
    pub(super) original_id: Option<String>,
    /// The administrator's patterns of what it has left out.
    #[serde(skip)]
    pub(super) excludes: Vec<String>,
}

fn as_text<S: serde::Serializer>(time: &SystemTime, out: S) -> Result<S::Ok, S::Error> {
    out.collect_str(&humantime::format_rfc3339((*time).max(SystemTime::UNIX_EPOCH)))
}

impl BackupSnapshot {
    pub(super) fn new(id: String, time: SystemTime, paths: Vec<PathBuf>, repository: &Repository) -> Self {
        Self {
            id,
            time,
            paths,
            tags: None,
            complete: true,
            bytes: None,
            chain: None,
            repository: repository.location.clone(),
            origin: None,
            owner: SnapshotOwner::Unclaimed,
            restore_tested: false,
            shrunk: false,
            manual: false,
            pin_note: None,
            stored_marks: None,
            original_id: None,
            excludes: Vec::new(),
        }
    }

    /// How old it is. `None`: by this host's clock, it is from the future.
    pub(super) fn age(&self) -> Option<Duration> {
        self.age_at(SystemTime::now())
    }

    pub(super) fn age_at(&self, now: SystemTime) -> Option<Duration> {
        // The clocks of the hosts differ a little.
        const SLACK: Duration = Duration::from_secs(300);
        (self.time <= now + SLACK).then(|| now.duration_since(self.time).unwrap_or_default())
    }

    /// Its time in ms since 1970.
    pub(super) fn time_ms(&self) -> u64 {
        unix_ms(self.time)
    }

    /// Whether nothing is known to be missing in it.
    pub(super) fn is_complete_and_unshrunk(&self) -> bool {
        self.complete && !self.shrunk
    }

    /// Whether an operator means it by this id. The begin of a hash is enough.
    pub(super) fn matches_id(&self, id: &str) -> bool {
        self.id == id
            || (self.short_id() != self.id
                && !id.is_empty()
                && self.original_id.iter().chain([&self.id]).any(|own| own.starts_with(id)))
    }

    /// The name that still means it after restic has given it further tags.
    #[must_use]
    pub fn stable_id(&self) -> &str {
        self.original_id.as_ref().and_then(|id| id.get(..8)).unwrap_or_else(|| self.short_id())
    }

    /// The name that people see and type.
    #[must_use]
    pub fn short_id(&self) -> &str {
        let is_hash = self.id.len() == 64 && self.id.bytes().all(|byte| byte.is_ascii_hexdigit());
        self.id.get(..8).filter(|_| is_hash).unwrap_or(&self.id)
    }
}

/// A backup that was just made.
#[derive(Default)]
pub(super) struct SavedBackup {
    pub(super) id: String,
    /// The size of the saved data. Zero: not known.
    pub(super) bytes: u64,
    /// How much the repository has grown, if the tool tells it.
    pub(super) added_bytes: Option<u64>,
    /// The bytes on each disk of a guest that are not zeros, if the tool counts them.
    pub(super) disk_bytes: BTreeMap<PathBuf, u64>,
    /// How much of these disks was read.
    pub(super) read_bytes: Option<u64>,
    /// What is wrong with earlier backups.
    pub(super) warning: Option<String>,
}

/// A path of a backup that is to be restored.
pub(super) struct FetchRequest<'a> {
    pub(super) snapshot: &'a BackupSnapshot,
    /// A tool with a log goes on from the backup to this moment. `None`: to the end of the log.
    pub(super) point_in_time: Option<SystemTime>,
    pub(super) path: &'a Path,
    /// Further paths that come to lie below the same stage. Only restic gets any.
    pub(super) extra_paths: &'a [PathBuf],
    /// The content of these directories below the path is not needed.
    pub(super) excluded_folders: &'a [PathBuf],
    /// The path comes to lie below this folder, which exists.
    pub(super) staging_folder: &'a Path,
    /// Where the path lies in the end.
    pub(super) destination: &'a Path,
    /// The name of this host.
    pub(super) host: &'a str,
    /// Where the parts of a guest replace the live ones. `None`: this is a copy, or the backup has no guest.
    pub(super) guest_placement: Option<&'a GuestPlacement>,
    /// The state of a guest, as the plan of the restore has checked it.
    pub(super) guest_state: Option<&'a [u8]>,
    /// If this is set, each disk of a guest becomes an empty overlay, which reads the backup from the server at this socket.
    pub(super) backup_socket: Option<&'a Path>,
    /// All other paths of the backup are restored too.
    pub(super) is_whole_backup: bool,
    /// The tool goes on past damaged data, if it can.
    pub(super) skips_damaged_data: bool,
    /// There are two repositories, and the operator has named neither.
    pub(super) may_use_either_repository: bool,
}

/// What a restore has brought back.
pub struct FetchResult {
    /// The moment whose data was restored.
    pub restored_to_time: SystemTime,
    /// Why that is earlier than it should be.
    pub gap_reason: Option<JobFailure>,
    /// How the operator goes on with data that is not the live data.
    pub hint: Option<String>,
}

/// What is at the place of a repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RepositoryIdentity {
    /// No repository: it was never created, or it is not mounted.
    Missing,
    /// One that version 0.3 has created. It gets its id with its next backup.
    WithoutId,
    /// The repository with this id.
    Id(String),
}

impl FetchRequest<'_> {
    pub(super) fn staged_path(&self) -> PathBuf {
        path_below(self.staging_folder, self.path)
    }

    fn paths(&self) -> impl Iterator<Item = &Path> {
        [self.path].into_iter().chain(self.extra_paths.iter().map(PathBuf::as_path))
    }

    fn default_result(&self) -> FetchResult {
        FetchResult { restored_to_time: self.snapshot.time, gap_reason: None, hint: None }
    }
}

/// An absolute path, moved below a folder.
pub(super) fn path_below(folder: &Path, path: &Path) -> PathBuf {
    folder.join(path.strip_prefix("/").unwrap_or(path))
}

/// A program that stores backups, with one repository.
pub(super) trait RepositoryTool {
    fn repository(&self) -> &Repository;

    /// The live files that it saves.
    fn source_paths(&self, run: &JobRun<'_>) -> Result<Vec<PathBuf>, JobError>;

    /// Which repository is there. It changes nothing.
    fn identity(&self, run: &JobRun<'_>) -> Result<RepositoryIdentity, JobError>;

    /// What this host lacks for a backup or a restore, beyond a repository that tells its identity. The workload may run on another host.
    fn check_host(&self, _: &JobRun<'_>) -> Result<(), JobError> {
        Ok(())
    }

    /// This tool, if two threads may ask it at a time, and that saves time.
    fn as_sync(&self) -> Option<&(dyn RepositoryTool + Sync)> {
        None
    }

    /// Creates the repository.
    fn create_repository(&self, run: &JobRun<'_>) -> Result<(), JobError>;

    /// The backups with this name in the repository, of any maker, the oldest first.
    fn snapshots(&self, run: &JobRun<'_>) -> Result<Vec<BackupSnapshot>, JobError>;

    /// Those of the backups from which a restore can reach this moment. `None`: the end of the log.
    fn snapshots_reaching(
        &self,
        _at: Option<SystemTime>,
        snapshots: Vec<BackupSnapshot>,
        _: &JobRun<'_>,
    ) -> Result<Vec<BackupSnapshot>, JobError> {
        Ok(snapshots)
    }

    /// The size of a backup's data, if the tool can find it out.
    fn data_bytes(&self, snapshot: &BackupSnapshot, _: &JobRun<'_>) -> Option<u64> {
        snapshot.bytes
    }

    /// The bytes that a restore of a backup takes on a disk, if they are known beforehand.
    fn restore_bytes(&self, snapshot: &BackupSnapshot, run: &JobRun<'_>) -> Option<u64> {
        self.data_bytes(snapshot, run)
    }

    /// Makes a backup that names its [`BackupOrigin`]. `earlier` are the backups of this cluster in the repository, the oldest first.
    fn save(&self, earlier: &[BackupSnapshot], run: &JobRun<'_>) -> Result<SavedBackup, JobError>;

    /// Whether a backup can be made to name its [`BackupOrigin`]. If not, the cluster notes by itself which backups it has made.
    fn records_origin(&self) -> bool {
        true
    }

    /// Lets these backups name this cluster and host as their [`BackupOrigin`].
    fn adopt(&self, snapshots: &[BackupSnapshot], run: &JobRun<'_>) -> Result<(), JobError>;

    /// Gives these backups, which have `stored_marks`, just these marks.
    fn set_marks(&self, _: &[BackupSnapshot], _: SnapshotMarks, _: &JobRun<'_>) -> Result<(), JobError> {
        Ok(())
    }

    /// Keeps all hosts from deleting data while the result lives. `None`: only the workload's host deletes, which waits for its own readers.
    fn lock_for_reading(&self) -> Option<restic::ReadLock> {
        None
    }

    /// Whether a backup has this file, which lies in its paths.
    fn has_file(&self, _: &BackupSnapshot, _file: &Path, _: &JobRun<'_>) -> Result<bool, JobError> {
        Ok(true)
    }

    /// Whether a backup is known to have something in this folder, which is one of its paths.
    fn has_content(&self, _: &BackupSnapshot, _folder: &Path, _: &JobRun<'_>) -> bool {
        false
    }

    /// The name of the newest segment of a database's log. A later one has a greater name.
    fn last_wal_segment(&self, _: &JobRun<'_>) -> Option<String> {
        None
    }

    /// The ids of the backups from which a database's log leads to the moments that the settings promise.
    fn backups_needed_for_wal(&self, _: &JobRun<'_>) -> Result<Vec<String>, JobError> {
        Ok(Vec::new())
    }

    /// The periods in which a database's log leads to every second, in seconds since 1970.
    fn recovery_windows(&self, _: &JobRun<'_>) -> Result<Vec<RangeInclusive<u64>>, JobError> {
        Ok(Vec::new())
    }

    /// Deletes these backups, which may be none, and the data that no other backup needs. A chain is given whole.
    fn delete(&self, outdated: &OutdatedSnapshots, run: &JobRun<'_>) -> Result<(), JobError>;

    /// The description, the disks and the state of the guest in a backup, if it has a guest.
    fn saved_guest(&self, _: &BackupSnapshot, _: &JobRun<'_>) -> Result<Option<SavedGuest>, JobError> {
        Ok(None)
    }

    /// Restores one path. It changes nothing in the repository.
    fn fetch(&self, fetch: &FetchRequest<'_>, run: &JobRun<'_>) -> Result<FetchResult, JobError>;

    /// Opens the disks in a guest's backup. `None`: they cannot be read without a restore.
    fn open_view(&self, _: &BackupSnapshot, _: &JobRun<'_>) -> Result<Option<restic::BackupView>, JobError> {
        Ok(None)
    }

    /// Reads every block of a backup that has a [view](Self::open_view), and stores none.
    fn read_disks(&self, _: &BackupSnapshot, _: &JobRun<'_>) -> Result<(), JobError> {
        Ok(())
    }

    /// The most room that the restored disks of a guest take. `None`: the backup has no [view](Self::open_view).
    fn stored_disk_bytes(&self, _: &BackupSnapshot, _: &JobRun<'_>) -> Result<Option<u64>, JobError> {
        Ok(None)
    }

    /// Starts the copy that was restored below `scratch`, apart from everything, and lets `check` ask it.
    fn test_restored(
        &self,
        _snapshot: &BackupSnapshot,
        scratch: &Path,
        check: &RestoreCheckProgram<'_>,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        check.run(&Sandbox::new(scratch), &[], run)
    }

    /// Prepares the use of a whole backup that an operator has restored below `folder`. Returns how the operator goes on.
    fn prepare_side_restore(
        &self,
        _: &BackupSnapshot,
        _folder: &Path,
        _: &JobRun<'_>,
    ) -> Result<Option<String>, JobError> {
        Ok(None)
    }

    /// Reads one of the [`VERIFY_PARTS`] of the repository, counted from 1, or all of it. Returns whether it has read anything.
    fn verify(&self, part: Option<u64>, run: &JobRun<'_>) -> Result<bool, JobError>;
}

/// The tool of a backup, once for each of its repositories.
pub(super) fn tools_for(backup: &LocalBackup) -> Vec<Box<dyn RepositoryTool + '_>> {
    fn boxed<'a>(tools: impl Iterator<Item = impl RepositoryTool + 'a>) -> Vec<Box<dyn RepositoryTool + 'a>> {
        tools.map(|tool| Box::new(tool) as Box<dyn RepositoryTool>).collect()
    }
    let repositories = backup.settings.repositories.iter();
    match &backup.settings.tool {
        BackupTool::Restic { .. } => {
            boxed(repositories.map(|repository| restic::Restic { backup, repository }))
        }
        BackupTool::ResticGuest { domain } => {
            let tool = |repository| restic::ResticGuest::new(restic::Restic { backup, repository }, domain);
            boxed(repositories.map(tool))
        }
        BackupTool::PgBackRest { .. } => boxed(pgbackrest::PgBackRest::for_each_repository(backup)),
        BackupTool::VirtNbdBackup { domain, full_every } => {
            let full_every = Duration::from_millis(full_every.0);
            boxed(virtnbdbackup::VirtNbdBackup::for_each_repository(backup, domain, full_every))
        }
        BackupTool::Command(programs) => {
            boxed(repositories.map(|repository| command::CommandTool { backup, repository, programs }))
        }
    }
}

/// Whether the next backup has to be a full one, because the last full one is too old.
fn needs_full(earlier: &[BackupSnapshot], full_every: Duration) -> bool {
    let chain = earlier.last().map(|last| &last.chain);
    let full = earlier.iter().find(|one| Some(&one.chain) == chain);
    full.and_then(BackupSnapshot::age).is_none_or(|age| age >= full_every)
}
