//! Stores the state of an unfinished live restore, so that its job can resume after any interruption.
//!
//! During a live restore, a guest (virtual machine) runs from *overlays*: qcow2 images that read the data
//! they lack from the backup, through a socket. Both `palisade restore` and the job change the record, under
//! a lock.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use palisade_client::format_versions::LIVE_RESTORE;
use palisade_client::jobs::JobFiles;
use palisade_client::live_restore::{RECORDS_FOLDER, job_name, record_path};
use palisade_client::notes::{JOBS_SOCKET, JobsRequest};
use palisade_guests::backup::overlay;
use palisade_os::destroy::{CreatedFile, OwnershipCheck as _, PrivateFiles};
use palisade_os::file::{self, Durability, FileAccess};
use palisade_os::wait;
use serde::{Deserialize, Serialize};

use crate::job::JobOutput;
use crate::{time, with_path};

/// How long to wait for the job to start serving the backup. This includes loading the repository's index.
const SERVER_START_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// An unfinished live restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveRestore {
    /// The name of the backup in the configuration.
    pub(in crate::backup) backup: String,
    pub(in crate::backup) workload: String,
    pub(in crate::backup) domain: String,
    pub(in crate::backup) repository: String,
    /// The snapshot's original id, which stays valid when restic changes the snapshot's tags.
    pub(in crate::backup) snapshot_id: String,
    pub(in crate::backup) snapshot_time_ms: u64,
    /// The socket from which the overlays read the backup. Its path also identifies this restore.
    pub(in crate::backup) socket: PathBuf,
    /// Whether the guest reads zeros in place of damaged data, instead of waiting for a repair.
    pub(in crate::backup) skips_damaged_data: bool,
    /// A warning that names the first damaged data that was replaced with zeros.
    pub(in crate::backup) skipped_damage: Option<String>,
    pub(in crate::backup) disks: Vec<LiveDisk>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::backup) struct LiveDisk {
    /// The disk's target name, such as `vda`.
    pub(in crate::backup) target: String,
    pub(in crate::backup) overlay: PathBuf,
    pub(in crate::backup) overlay_identity: CreatedFile,
    /// `None` if the overlay is already at the disk's final path.
    pub(in crate::backup) final_place: Option<FinalPlace>,
}

/// The raw file or the device to which a disk moves when its overlay is complete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::backup) struct FinalPlace {
    pub(in crate::backup) path: PathBuf,
    pub(in crate::backup) is_device: bool,
    /// The WWID or UUID that the device had when the operator confirmed the restore, if it has one.
    pub(in crate::backup) device_id: Option<String>,
    /// The files in which the previous content is kept.
    pub(in crate::backup) kept_files: Vec<PathBuf>,
    /// The boot id at the time when the device's previous content was saved. SAFE-14: a device is overwritten
    /// only after its content has been saved.
    pub(in crate::backup) preserved_in_boot: Option<String>,
    /// The raw file that this restore has created. SAFE-14: no other file may be overwritten.
    pub(in crate::backup) created_file: Option<CreatedFile>,
    /// Why the move to this place was abandoned, if it was. The disk then stays in its overlay permanently.
    pub(in crate::backup) given_up_reason: Option<String>,
}

/// A new record together with the one that it has replaced, which a rollback reinstates.
#[must_use]
pub struct ReplacedRecord {
    new: LiveRestore,
    previous: Option<LiveRestore>,
}

impl LiveRestore {
    /// Reads this host's unfinished live restore of the given backup, if there is one.
    ///
    /// # Errors
    /// Fails if the record cannot be read.
    pub fn read(backup: &str) -> Result<Option<Self>, String> {
        LIVE_RESTORE.read(&record_path(backup)).map_err(|error| error.to_string())
    }

    /// Reads the current record of this restore. Returns `None` if it has been removed, or replaced by that
    /// of another restore.
    pub(super) fn reread(&self) -> Result<Option<Self>, String> {
        Ok(Self::read(&self.backup)?.filter(|stored| stored.socket == self.socket))
    }

    /// Stores this as a new record, and wakes the scheduler to start its job.
    pub(in crate::backup) fn begin(self) -> Result<ReplacedRecord, String> {
        let lock = lock_records()?;
        let previous = Self::read(&self.backup)?;
        self.write()?;
        drop(lock);
        wake_scheduler();
        Ok(ReplacedRecord { new: self, previous })
    }

    /// Applies `change` to the stored record, and updates `self` to match.
    pub(super) fn update(&mut self, change: impl FnOnce(&mut Self)) -> Result<(), String> {
        let _lock = lock_records()?;
        let mut stored = self.reread()?.ok_or("the live restore has ended")?;
        change(&mut stored);
        stored.write()?;
        *self = stored;
        Ok(())
    }

    /// Lets the restore continue with zeros in place of damaged data.
    ///
    /// # Errors
    /// Fails if the restore has ended, or if the record cannot be written.
    pub fn skip_damaged_data(&mut self) -> Result<(), String> {
        self.update(|record| record.skips_damaged_data = true)
    }

    /// Removes the record, which also ends the job.
    ///
    /// # Errors
    /// Fails if the record cannot be removed.
    pub fn remove(&self) -> Result<(), String> {
        let _lock = lock_records()?;
        if self.reread()?.is_none() {
            return Ok(());
        }
        let path = record_path(&self.backup);
        PrivateFiles
            .remove(&path)
            .and_then(|()| file::sync_folder(Path::new(RECORDS_FOLDER)))
            .map_err(with_path(&path))
    }

    /// Whether the restore is still in progress. An unreadable record counts as in progress.
    #[must_use]
    pub fn is_unfinished(&self) -> bool {
        self.reread() != Ok(None)
    }

    fn write(&self) -> Result<(), String> {
        let path = record_path(&self.backup);
        let bytes = LIVE_RESTORE.encode(self).map_err(with_path(&path))?;
        file::replace(&path, &bytes, FileAccess::Private, Durability::PowerFailure).map_err(with_path(&path))
    }

    /// Waits until the guest can read its backup.
    ///
    /// # Errors
    /// Fails if the job does not start serving the backup in time.
    pub fn wait_until_served(&self) -> Result<(), String> {
        if wait::until_true(SERVER_START_TIMEOUT, POLL_INTERVAL, || overlay::is_served(&self.socket)) {
            return Ok(());
        }
        let job = job_name(&self.backup);
        let status = JobFiles(&job).status().unwrap_or_default();
        let reason = status.progress.map(|progress| format!("it is {}", progress.step)).or(status.failure);
        let reason =
            reason.unwrap_or_else(|| "it has not started. Check `systemctl status palisade-jobs`".to_owned());
        Err(format!("the job {job} is not serving the backup: {reason}"))
    }

    pub(super) fn missing_settings_message(&self) -> String {
        format!(
            "{} still needs backup {} in {}, which is no longer in cluster.toml. Put it back. If that VM was deleted, delete {}",
            self.domain,
            self.backup,
            self.repository,
            record_path(&self.backup).display()
        )
    }

    /// Returns the warning for an operator who is about to replace the disks of this restore.
    pub(in crate::backup) fn describe_replacement(&self) -> String {
        format!(
            "Warning: this ends the unfinished live restore of the backup of {}. Its disks are kept, but they are missing the data that was not copied yet",
            time::format_utc_ms(self.snapshot_time_ms)
        )
    }

    pub(super) fn describe_result(&self) -> JobOutput {
        let mut summary = format!("{} no longer needs its backup", self.domain);
        let mut warnings = Vec::from_iter(self.skipped_damage.clone());
        for place in self.disks.iter().filter_map(|disk| disk.final_place.as_ref()) {
            for kept in &place.kept_files {
                summary += &format!(
                    ". The previous content of {} is kept as {}",
                    place.path.display(),
                    kept.display()
                );
            }
            warnings.extend(place.given_up_reason.clone());
        }
        for warning in &warnings {
            summary += &format!(". Warning: {warning}");
        }
        summary.into()
    }
}

impl ReplacedRecord {
    /// Returns the restore that has just begun.
    #[must_use]
    pub fn new_restore(&self) -> &LiveRestore {
        &self.new
    }

    /// Ends the new restore, and resumes the previous one. The guest must be stopped.
    ///
    /// # Errors
    /// Fails if the record cannot be written or removed.
    pub fn roll_back(self) -> Result<(), String> {
        match self.previous {
            Some(previous) => previous.begin().map(drop),
            None => self.new.remove(),
        }
    }
}

/// Locks all records against concurrent changes, until the returned file is closed.
fn lock_records() -> Result<File, String> {
    let folder = Path::new(RECORDS_FOLDER);
    let lock = || {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        file::sync_folder(folder.parent().unwrap_or(folder))?;
        let opened = File::open(folder)?;
        opened.lock().map(|()| opened)
    };
    lock().map_err(with_path(folder))
}

/// Tells the job scheduler to look for new records. If this fails, the scheduler finds the record on its next
/// regular pass.
fn wake_scheduler() {
    let request = serde_json::to_vec(&JobsRequest::NoteChanged).unwrap_or_default();
    drop(UnixStream::connect(JOBS_SOCKET).and_then(|mut scheduler| scheduler.write_all(&request)));
}
