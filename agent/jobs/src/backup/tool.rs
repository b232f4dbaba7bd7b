//! The interface to the programs that store backups, such as restic and pgBackRest.
//!
//! Each program implements [`RepositoryTool`] for one repository. An implementation only translates requests
//! into commands. The policy (when to back up, what to keep, and how to test a restore) is shared by all
//! tools.
//!
//! A *snapshot* is one backup in a repository. Its *origin* is the cluster and the machine that made it. Its
//! *marks* are flags such as "pinned" or "restore-tested". A *guest* is a virtual machine.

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

/// Verification divides a repository into this many parts, and reads one part each day.
pub(super) const VERIFY_PARTS: u64 = 28;
const SHA256_DIGITS: usize = 64;
/// An id that is a hash is abbreviated to this many hexadecimal digits.
const SHORT_ID_DIGITS: usize = 8;

/// One backup in a repository.
#[derive(Clone, Debug, Serialize)]
pub struct BackupSnapshot {
    /// The tool's id for the backup.
    pub id: String,
    /// The point in time that the backup captures.
    #[serde(serialize_with = "serialize_rfc3339")]
    pub time: SystemTime,
    /// The saved paths.
    pub paths: Vec<PathBuf>,
    /// restic's tags.
    pub tags: Option<Vec<String>>,
    /// Whether all files could be read.
    pub complete: bool,
    /// The size of the saved data, if the tool includes it in its list of backups.
    pub bytes: Option<u64>,
    /// Identifies the *chain* of this backup, which consists of a full backup and the increments that build
    /// on it. A chain is only deleted as a whole.
    pub chain: Option<String>,
    /// The location of the repository.
    pub repository: String,
    /// The cluster and machine that made the backup. `None` if it was made by hand or by Palisade 0.3.
    #[serde(rename = "maker")]
    pub origin: Option<BackupOrigin>,
    /// Whether the backup belongs to this cluster.
    pub owner: SnapshotOwner,
    /// Whether the backup has passed a restore test.
    #[serde(rename = "proven")]
    pub restore_tested: bool,
    /// Whether the backup is much smaller than earlier ones, and no operator has accepted that.
    pub shrunk: bool,
    /// Whether an operator requested the backup. Such a backup is kept for at least a week.
    #[serde(rename = "by_hand")]
    pub manual: bool,
    /// The operator's comment, if the backup is pinned. The comment is empty if only the repository records
    /// the pin.
    #[serde(rename = "pinned")]
    pub pin_note: Option<String>,
    /// The marks that are stored in the repository. `None` if the tool cannot store marks.
    #[serde(skip)]
    pub(super) stored_marks: Option<SnapshotMarks>,
    /// The id that the backup was created with. restic assigns a new id whenever the tags change.
    #[serde(skip)]
    pub(super) original_id: Option<String>,
    /// The exclude patterns that the administrator had configured for this backup.
    #[serde(skip)]
    pub(super) excludes: Vec<String>,
}

fn serialize_rfc3339<S: serde::Serializer>(time: &SystemTime, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&humantime::format_rfc3339((*time).max(SystemTime::UNIX_EPOCH)))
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

    /// Returns the age of the backup, or `None` if this host's clock places it in the future.
    pub(super) fn age(&self) -> Option<Duration> {
        self.age_at(SystemTime::now())
    }

    pub(super) fn age_at(&self, now: SystemTime) -> Option<Duration> {
        const MAX_CLOCK_SKEW: Duration = Duration::from_secs(300);
        if self.time > now + MAX_CLOCK_SKEW {
            return None;
        }
        Some(now.duration_since(self.time).unwrap_or_default())
    }

    /// Returns the time of the backup in milliseconds since the Unix epoch.
    pub(super) fn time_ms(&self) -> u64 {
        unix_ms(self.time)
    }

    pub(super) fn is_complete_and_unshrunk(&self) -> bool {
        self.complete && !self.shrunk
    }

    /// Whether `id`, as typed by an operator, refers to this backup. A hash may be abbreviated to any prefix.
    pub(super) fn matches_id(&self, id: &str) -> bool {
        if self.id == id {
            return true;
        }
        if !self.is_id_a_hash() || id.is_empty() {
            return false;
        }
        self.id.starts_with(id) || self.original_id.as_ref().is_some_and(|original| original.starts_with(id))
    }

    /// Returns a short id that stays valid when restic changes the tags of the backup.
    #[must_use]
    pub fn stable_id(&self) -> &str {
        let short_original_id = self.original_id.as_ref().and_then(|id| id.get(..SHORT_ID_DIGITS));
        short_original_id.unwrap_or_else(|| self.short_id())
    }

    /// Returns the id that is shown to operators.
    #[must_use]
    pub fn short_id(&self) -> &str {
        if self.is_id_a_hash() { self.id.get(..SHORT_ID_DIGITS).unwrap_or(&self.id) } else { &self.id }
    }

    fn is_id_a_hash(&self) -> bool {
        self.id.len() == SHA256_DIGITS && self.id.bytes().all(|byte| byte.is_ascii_hexdigit())
    }
}

/// A backup that was just made.
#[derive(Default)]
pub(super) struct SavedBackup {
    pub(super) id: String,
    /// The size of the saved data, or zero if it is unknown.
    pub(super) bytes: u64,
    /// How much the repository has grown, if the tool reports it.
    pub(super) added_bytes: Option<u64>,
    /// The number of non-zero bytes on each disk of a guest, if the tool counts them.
    pub(super) disk_bytes: BTreeMap<PathBuf, u64>,
    /// How many bytes were read from the guest's disks.
    pub(super) read_bytes: Option<u64>,
    /// A problem with earlier backups that was discovered while making this one.
    pub(super) warning: Option<String>,
}

/// A request to restore one path of a backup into a staging folder.
pub(super) struct FetchRequest<'a> {
    pub(super) snapshot: &'a BackupSnapshot,
    /// The time up to which a database's write-ahead log (WAL) is replayed. `None` replays all of it.
    pub(super) point_in_time: Option<SystemTime>,
    pub(super) path: &'a Path,
    /// More paths to restore into the same staging folder. Only restic supports this.
    pub(super) extra_paths: &'a [PathBuf],
    /// Directories below `path` whose content is not restored.
    pub(super) excluded_folders: &'a [PathBuf],
    /// An existing folder. The tool recreates `path` below it.
    pub(super) staging_folder: &'a Path,
    /// Where the restored data will be moved afterwards.
    pub(super) destination: &'a Path,
    /// The name of this host.
    pub(super) host: &'a str,
    /// The destinations of the guest's disks and state, if they replace the live ones. `None` when restoring
    /// a copy, or a backup without a guest.
    pub(super) guest_placement: Option<&'a GuestPlacement>,
    /// The guest's saved state (definition, firmware variables and so on), as validated when the restore was
    /// planned.
    pub(super) guest_state: Option<&'a [u8]>,
    /// The socket of an NBD server for the backup. If set, each disk is created as an empty overlay on that
    /// server.
    pub(super) backup_socket: Option<&'a Path>,
    /// Whether all other paths of the backup are restored too.
    pub(super) is_whole_backup: bool,
    /// Whether the tool should continue past damaged data where it can.
    pub(super) skips_damaged_data: bool,
    /// Whether there are two repositories and the operator has not chosen one.
    pub(super) may_use_either_repository: bool,
}

/// The outcome of a successful `FetchRequest`.
pub struct FetchResult {
    /// The point in time that the restored data represents.
    pub restored_to_time: SystemTime,
    /// Why the restored data is older or less complete than requested.
    pub gap_reason: Option<JobFailure>,
    /// Advice for the operator about the restored data.
    pub hint: Option<String>,
}

/// What was found at the configured location of a repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RepositoryIdentity {
    /// The repository was never created, or is not mounted.
    Missing,
    /// The repository has no id. One that Palisade 0.3 created gets an id with its next backup.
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

/// Re-roots the absolute `path` at `folder`. For example, `/tmp` and `/etc/hosts` give `/tmp/etc/hosts`.
pub(super) fn path_below(folder: &Path, path: &Path) -> PathBuf {
    folder.join(path.strip_prefix("/").unwrap_or(path))
}

/// A backup program, bound to one repository.
pub(super) trait RepositoryTool {
    fn repository(&self) -> &Repository;

    /// Returns the live paths that a backup saves.
    fn source_paths(&self, run: &JobRun<'_>) -> Result<Vec<PathBuf>, JobError>;

    /// Finds out which repository is at the configured location, without changing it.
    fn identity(&self, run: &JobRun<'_>) -> Result<RepositoryIdentity, JobError>;

    /// Checks that this host has the programs and permissions to back up and restore. This must also work
    /// while the workload runs on another host.
    fn check_host(&self, _: &JobRun<'_>) -> Result<(), JobError> {
        Ok(())
    }

    /// Returns `self` if two threads may query the tool in parallel, and doing so saves time.
    fn as_sync(&self) -> Option<&(dyn RepositoryTool + Sync)> {
        None
    }

    fn create_repository(&self, run: &JobRun<'_>) -> Result<(), JobError>;

    /// Lists the snapshots of this backup, oldest first. This includes those made by other clusters.
    fn snapshots(&self, run: &JobRun<'_>) -> Result<Vec<BackupSnapshot>, JobError>;

    /// Filters `snapshots` down to those from which a database can be recovered to the given time. `None`
    /// means the end of its write-ahead log (WAL).
    fn snapshots_reaching(
        &self,
        _point_in_time: Option<SystemTime>,
        snapshots: Vec<BackupSnapshot>,
        _: &JobRun<'_>,
    ) -> Result<Vec<BackupSnapshot>, JobError> {
        Ok(snapshots)
    }

    /// Returns the size of a backup's data, if the tool can determine it.
    fn data_bytes(&self, snapshot: &BackupSnapshot, _: &JobRun<'_>) -> Option<u64> {
        snapshot.bytes
    }

    /// Returns the disk space that restoring a backup needs, if it is known in advance.
    fn restore_bytes(&self, snapshot: &BackupSnapshot, run: &JobRun<'_>) -> Option<u64> {
        self.data_bytes(snapshot, run)
    }

    /// Makes a backup and records its [`BackupOrigin`]. `earlier` lists this cluster's backups, oldest first.
    fn save(&self, earlier: &[BackupSnapshot], run: &JobRun<'_>) -> Result<SavedBackup, JobError>;

    /// Whether the tool can store a [`BackupOrigin`]. If not, the cluster keeps its own list of the backups
    /// it made.
    fn records_origin(&self) -> bool {
        true
    }

    /// Records this cluster and host as the [`BackupOrigin`] of the snapshots.
    fn adopt(&self, snapshots: &[BackupSnapshot], run: &JobRun<'_>) -> Result<(), JobError>;

    /// Replaces the marks of the snapshots. Only called for snapshots that have `stored_marks`.
    fn set_marks(&self, _: &[BackupSnapshot], _: SnapshotMarks, _: &JobRun<'_>) -> Result<(), JobError> {
        Ok(())
    }

    /// Prevents all hosts from deleting data until the returned lock is dropped. Returns `None` for tools
    /// where only the workload's host deletes, because that host already waits for its own readers.
    fn lock_for_reading(&self) -> Option<restic::ReadLock> {
        None
    }

    /// Whether a backup contains the file, which must be below one of the backup's paths.
    fn has_file(&self, _: &BackupSnapshot, _file: &Path, _: &JobRun<'_>) -> Result<bool, JobError> {
        Ok(true)
    }

    /// Whether the folder, which must be one of the backup's paths, is known to be non-empty in the backup.
    fn has_content(&self, _: &BackupSnapshot, _folder: &Path, _: &JobRun<'_>) -> bool {
        false
    }

    /// Returns the name of the newest archived WAL segment. Names sort in chronological order.
    fn last_wal_segment(&self, _: &JobRun<'_>) -> Option<String> {
        None
    }

    /// Whether this repository is known to have the last WAL segment that the live database has finished.
    fn has_newest_wal(&self, _: &JobRun<'_>) -> bool {
        false
    }

    /// Returns the ids of the backups that point-in-time recovery needs to cover the configured period.
    fn backups_needed_for_wal(&self, _: &JobRun<'_>) -> Result<Vec<String>, JobError> {
        Ok(Vec::new())
    }

    /// Returns the periods in which a database can be restored to any second, as Unix timestamps.
    fn recovery_windows(&self, _: &JobRun<'_>) -> Result<Vec<RangeInclusive<u64>>, JobError> {
        Ok(Vec::new())
    }

    /// Deletes the backups, and any data that only they need. `outdated` may be empty, and contains only
    /// whole chains.
    fn delete(&self, outdated: &OutdatedSnapshots, run: &JobRun<'_>) -> Result<(), JobError>;

    /// Returns the libvirt XML, the disks and the state of the guest, if the backup contains one.
    fn saved_guest(&self, _: &BackupSnapshot, _: &JobRun<'_>) -> Result<Option<SavedGuest>, JobError> {
        Ok(None)
    }

    /// Restores one path, without changing the repository.
    fn fetch(&self, fetch: &FetchRequest<'_>, run: &JobRun<'_>) -> Result<FetchResult, JobError>;

    /// Opens the disks in a guest's backup for reading. Returns `None` if they have to be restored first.
    fn open_view(&self, _: &BackupSnapshot, _: &JobRun<'_>) -> Result<Option<restic::BackupView>, JobError> {
        Ok(None)
    }

    /// Reads and discards every block of a backup that has a [view](Self::open_view), to detect damage.
    fn read_disks(&self, _: &BackupSnapshot, _: &JobRun<'_>) -> Result<(), JobError> {
        Ok(())
    }

    /// Returns an upper bound on the space for a guest's restored disks, if the backup has a
    /// [view](Self::open_view).
    fn stored_disk_bytes(&self, _: &BackupSnapshot, _: &JobRun<'_>) -> Result<Option<u64>, JobError> {
        Ok(None)
    }

    /// Starts the copy that was restored below `scratch` in isolation, and runs `check` against it.
    fn test_restored(
        &self,
        _snapshot: &BackupSnapshot,
        scratch: &Path,
        check: &RestoreCheckProgram<'_>,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        check.run(&Sandbox::new(scratch), &[], run)
    }

    /// Prepares a separate copy, which was restored into `folder`, for use alongside the live data. Returns a
    /// hint for the operator.
    fn prepare_side_restore(
        &self,
        _: &BackupSnapshot,
        _folder: &Path,
        _: &JobRun<'_>,
    ) -> Result<Option<String>, JobError> {
        Ok(None)
    }

    /// Verifies one of the [`VERIFY_PARTS`] (counted from 1), or the whole repository if `part` is `None`.
    /// Returns whether anything was read.
    fn verify(&self, part: Option<u64>, run: &JobRun<'_>) -> Result<bool, JobError>;
}

/// Returns one instance of the backup's tool for each of its repositories.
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

/// Whether the next backup must be a full one, because the current chain is too old or there is none.
fn needs_full(earlier: &[BackupSnapshot], full_every: Duration) -> bool {
    let Some(newest) = earlier.last() else { return true };
    let full_backup = earlier.iter().find(|snapshot| snapshot.chain == newest.chain);
    full_backup.and_then(BackupSnapshot::age).is_none_or(|age| age >= full_every)
}
