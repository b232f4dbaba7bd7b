//! The programs that store backups. Each implements [`Tool`] for one repository, and only translates: when to save, what to keep and whether a
//! backup is proven is the same for all of them.

mod command;
pub(super) mod pgbackrest;
pub(super) mod restic;
mod virtnbdbackup;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use palisade_core::config::{BackupTool, Repository};
use palisade_os::time::unix_ms;
use serde::Serialize;

use super::fuse::ReadFailure;
use super::marks::Marks;
use super::prove::Check;
use super::{BackupHere, Maker, Owner};
use crate::backup::keep::Outdated;
use crate::job::Stopped;
use crate::run::Run;
use crate::sandbox::Sandbox;
use crate::trouble::Trouble;

/// A repository is read in so many parts, one each day.
pub(super) const PARTS: u64 = 28;

/// One backup in a repository.
#[derive(Clone, Debug, Serialize)]
pub struct Snapshot {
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
    pub maker: Option<Maker>,
    /// Whose it is.
    pub owner: Owner,
    /// Whether a proof has restored it.
    pub proven: bool,
    /// Whether it has much less data than the ones before, and no operator has accepted that.
    pub shrunk: bool,
    /// Whether an operator has asked for it, so that it stays for a week.
    pub by_hand: bool,
    /// The note of the operator who has pinned it. It is empty if only the repository knows of the pin.
    pub pinned: Option<String>,
    /// What the repository itself says. `None`: the tool stores no marks.
    #[serde(skip)]
    pub(super) stored_marks: Option<Marks>,
    /// The id that it had before its first tag.
    #[serde(skip)]
    pub(super) first_id: Option<String>,
    /// The administrator's patterns of what it has left out.
    #[serde(skip)]
    pub(super) excludes: Vec<String>,
}

fn as_text<S: serde::Serializer>(time: &SystemTime, out: S) -> Result<S::Ok, S::Error> {
    out.collect_str(&humantime::format_rfc3339((*time).max(SystemTime::UNIX_EPOCH)))
}

impl Snapshot {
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
            maker: None,
            owner: Owner::Unclaimed,
            proven: false,
            shrunk: false,
            by_hand: false,
            pinned: None,
            stored_marks: None,
            first_id: None,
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
    pub(super) fn is_good(&self) -> bool {
        self.complete && !self.shrunk
    }

    /// Whether an operator means it by this id. The begin of a hash is enough.
    pub(super) fn is_called(&self, id: &str) -> bool {
        self.id == id
            || (self.short_id() != self.id
                && !id.is_empty()
                && self.first_id.iter().chain([&self.id]).any(|own| own.starts_with(id)))
    }

    /// The name that still means it after restic has given it further tags.
    #[must_use]
    pub fn lasting_id(&self) -> &str {
        self.first_id.as_ref().and_then(|id| id.get(..8)).unwrap_or_else(|| self.short_id())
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
pub(super) struct Saved {
    pub(super) id: String,
    /// The size of the saved data. Zero: not known.
    pub(super) bytes: u64,
    /// How much the repository has grown, if the tool tells it.
    pub(super) new_bytes: Option<u64>,
    /// The bytes on each disk of a guest that are not zeros, if the tool counts them.
    pub(super) disks: BTreeMap<PathBuf, u64>,
    /// How much of these disks was read.
    pub(super) read_bytes: Option<u64>,
    /// What is wrong with earlier backups.
    pub(super) warning: Option<String>,
}

/// A path of a backup that is to be restored.
pub(super) struct Fetch<'a> {
    pub(super) snapshot: &'a Snapshot,
    /// A tool with a log goes on from the backup to this moment. `None`: to the end of the log.
    pub(super) at: Option<SystemTime>,
    pub(super) path: &'a Path,
    /// Further paths that come to lie below the same stage. Only restic gets any.
    pub(super) others: &'a [PathBuf],
    /// The content of these directories below the path is not needed.
    pub(super) without: &'a [PathBuf],
    /// The path comes to lie below this folder, which exists.
    pub(super) stage: &'a Path,
    /// Where the path lies in the end.
    pub(super) destination: &'a Path,
    /// The name of this host.
    pub(super) host: &'a str,
    /// Each device of a guest that is replaced, with the file that gets its data first.
    pub(super) images: &'a [(PathBuf, PathBuf)],
    /// The state of a guest, as the plan of the restore has checked it.
    pub(super) guest_state: Option<&'a [u8]>,
    /// All other paths of the backup are restored too.
    pub(super) is_whole: bool,
    /// The tool goes on past damaged data, if it can.
    pub(super) salvages: bool,
    /// There are two repositories, and the operator has named neither.
    pub(super) is_either: bool,
}

/// What a restore has brought back.
pub struct Fetched {
    /// The moment whose data was restored.
    pub reached: SystemTime,
    /// Why that is earlier than it should be.
    pub gap: Option<Trouble>,
    /// How the operator goes on with data that is not the live data.
    pub advice: Option<String>,
}

/// What is at the place of a repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Identity {
    /// No repository: it was never created, or it is not mounted.
    Missing,
    /// One that version 0.3 has created. It gets its id with its next backup.
    Unnamed,
    /// The repository with this id.
    Id(String),
}

impl Fetch<'_> {
    pub(super) fn target(&self) -> PathBuf {
        below(self.stage, self.path)
    }

    fn paths(&self) -> impl Iterator<Item = &Path> {
        [self.path].into_iter().chain(self.others.iter().map(PathBuf::as_path))
    }

    /// Whether the path replaces the live one.
    pub(super) fn is_live(&self) -> bool {
        !self.images.is_empty() || self.destination == crate::layout::resolved(self.path)
    }

    fn done(&self) -> Fetched {
        Fetched { reached: self.snapshot.time, gap: None, advice: None }
    }
}

/// An absolute path, moved below a folder.
pub(super) fn below(folder: &Path, path: &Path) -> PathBuf {
    folder.join(path.strip_prefix("/").unwrap_or(path))
}

/// A program that stores backups, with one repository.
pub(super) trait Tool {
    fn repository(&self) -> &Repository;

    /// The live files that it saves.
    fn sources(&self, run: &Run<'_>) -> Result<Vec<PathBuf>, Stopped>;

    /// Which repository is there. It changes nothing.
    fn identity(&self, run: &Run<'_>) -> Result<Identity, Stopped>;

    /// What this host lacks for a backup or a restore, beyond a repository that tells its identity. The workload may run on another host.
    fn check_host(&self, _: &Run<'_>) -> Result<(), Stopped> {
        Ok(())
    }

    /// This tool, if two threads may ask it at a time, and that saves time.
    fn for_threads(&self) -> Option<&(dyn Tool + Sync)> {
        None
    }

    /// Creates the repository.
    fn create(&self, run: &Run<'_>) -> Result<(), Stopped>;

    /// The backups with this name in the repository, of any maker, the oldest first.
    fn snapshots(&self, run: &Run<'_>) -> Result<Vec<Snapshot>, Stopped>;

    /// Those of the backups from which a restore can reach this moment. `None`: the end of the log.
    fn leading_to(
        &self,
        _at: Option<SystemTime>,
        snapshots: Vec<Snapshot>,
        _: &Run<'_>,
    ) -> Result<Vec<Snapshot>, Stopped> {
        Ok(snapshots)
    }

    /// The size of a backup's data, if the tool can find it out.
    fn bytes(&self, snapshot: &Snapshot, _: &Run<'_>) -> Option<u64> {
        snapshot.bytes
    }

    /// The bytes that a restore of a backup takes on a disk, if they are known beforehand.
    fn room(&self, snapshot: &Snapshot, run: &Run<'_>) -> Option<u64> {
        self.bytes(snapshot, run)
    }

    /// Makes a backup that names its [`Maker`]. `earlier` are the backups of this cluster in the repository, the oldest first.
    fn save(&self, earlier: &[Snapshot], run: &Run<'_>) -> Result<Saved, Stopped>;

    /// Whether a backup can be made to name its [`Maker`]. If not, the cluster notes by itself which backups it has made.
    fn names_maker(&self) -> bool {
        true
    }

    /// Lets these backups name this cluster and host as their [`Maker`].
    fn adopt(&self, snapshots: &[Snapshot], run: &Run<'_>) -> Result<(), Stopped>;

    /// Gives these backups, which have `stored_marks`, just these marks.
    fn mark(&self, _: &[Snapshot], _: Marks, _: &Run<'_>) -> Result<(), Stopped> {
        Ok(())
    }

    /// Keeps all hosts from deleting data while the result lives. `None`: only the workload's host deletes, which waits for its own readers.
    fn lock_for_reading(&self) -> Option<restic::ReadLock> {
        None
    }

    /// Whether a backup has this file, which lies in its paths.
    fn has_file(&self, _: &Snapshot, _file: &Path, _: &Run<'_>) -> Result<bool, Stopped> {
        Ok(true)
    }

    /// Whether a backup is known to have something in this folder, which is one of its paths.
    fn has_content(&self, _: &Snapshot, _folder: &Path, _: &Run<'_>) -> bool {
        false
    }

    /// The name of the newest segment of a database's log. A later one has a greater name.
    fn end_of_log(&self, _: &Run<'_>) -> Option<String> {
        None
    }

    /// The ids of the backups from which a database's log leads to the moments that the settings promise.
    fn needed_for_log(&self, _: &Run<'_>) -> Result<Vec<String>, Stopped> {
        Ok(Vec::new())
    }

    /// The periods in which a database's log leads to every second, in seconds since 1970.
    fn periods_with_log(&self, _: &Run<'_>) -> Result<Vec<RangeInclusive<u64>>, Stopped> {
        Ok(Vec::new())
    }

    /// Deletes these backups, which may be none, and the data that no other backup needs. A chain is given whole.
    fn delete(&self, outdated: &Outdated, run: &Run<'_>) -> Result<(), Stopped>;

    /// The state of the guest in a backup, if it has one.
    fn guest_state(&self, _: &Snapshot, _: &Run<'_>) -> Result<Option<Vec<u8>>, Stopped> {
        Ok(None)
    }

    /// Restores one path. It changes nothing in the repository.
    fn fetch(&self, fetch: &Fetch<'_>, run: &Run<'_>) -> Result<Fetched, Stopped>;

    /// Gives a command of guestfish the disks in a guest's backup. `None`: they cannot be read without a restore.
    fn show_disks(
        &self,
        _: &Snapshot,
        _guestfish: &mut Command,
        _: &Run<'_>,
    ) -> Result<Option<ReadFailure>, Stopped> {
        Ok(None)
    }

    /// Starts the copy that was restored below `scratch`, apart from everything, and lets `check` ask it.
    fn try_out(
        &self,
        _snapshot: &Snapshot,
        scratch: &Path,
        check: &Check<'_>,
        run: &Run<'_>,
    ) -> Result<(), Stopped> {
        check.ask(&Sandbox::new(scratch), &[], run)
    }

    /// Prepares the use of a whole backup that an operator has restored below `folder`. Returns how the operator goes on.
    fn use_copy(&self, _: &Snapshot, _folder: &Path, _: &Run<'_>) -> Result<Option<String>, Stopped> {
        Ok(None)
    }

    /// Reads one of the [`PARTS`] of the repository, counted from 1, or all of it. Returns whether it has read anything.
    fn verify(&self, part: Option<u64>, run: &Run<'_>) -> Result<bool, Stopped>;
}

/// The tool of a backup, once for each of its repositories.
pub(super) fn all(backup: &BackupHere) -> Vec<Box<dyn Tool + '_>> {
    fn boxed<'a>(tools: impl Iterator<Item = impl Tool + 'a>) -> Vec<Box<dyn Tool + 'a>> {
        tools.map(|tool| Box::new(tool) as Box<dyn Tool>).collect()
    }
    let repositories = backup.settings.repositories.iter();
    match &backup.settings.tool {
        BackupTool::Restic { .. } => {
            boxed(repositories.map(|repository| restic::Restic { backup, repository }))
        }
        BackupTool::ResticGuest { domain } => {
            boxed(repositories.map(|repository| restic::ResticGuest {
                restic: restic::Restic { backup, repository },
                domain,
            }))
        }
        BackupTool::PgBackRest { .. } => boxed(pgbackrest::PgBackRest::all(backup)),
        BackupTool::VirtNbdBackup { domain, full_every } => {
            let full_every = Duration::from_millis(full_every.0);
            boxed(virtnbdbackup::VirtNbdBackup::all(backup, domain, full_every))
        }
        BackupTool::Command(programs) => {
            boxed(repositories.map(|repository| command::OwnPrograms { backup, repository, programs }))
        }
    }
}

/// Whether the next backup has to be a full one, because the last full one is too old.
fn needs_full(earlier: &[Snapshot], full_every: Duration) -> bool {
    let chain = earlier.last().map(|last| &last.chain);
    let full = earlier.iter().find(|one| Some(&one.chain) == chain);
    full.and_then(Snapshot::age).is_none_or(|age| age >= full_every)
}
