//! Reads and writes the files through which the jobs of `palisade-jobs` (backups, drills and so on) report
//! their state to other programs.
//!
//! A *run* is one execution of a job. A run holds a file lock for as long as it lasts, so a run that was
//! killed is never mistaken for one that is still in progress.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use nix::time::{ClockId, clock_gettime};
pub use palisade_config::job::{JobFailureCause, JobProgress, JobStatus, PassedRestoreTest};
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::file::{self, Durability, FileAccess};
use palisade_os::host;
pub use palisade_os::time::duration_ms;
use palisade_os::time::now_ms;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::format_versions::{self, JOB_RECORD};

/// The folder for the results of jobs, which survive a reboot.
pub const RESULTS_FOLDER: &str = "/var/lib/palisade/jobs";
/// The folder for locks and progress reports, which last only until a reboot.
const RUNTIME_FOLDER: &str = "/run/palisade/jobs";
/// The extension of the file in which a run lists what has to be removed if the run is interrupted.
const LEFTOVERS_EXTENSION: &str = "left";
/// The lock that `palisade-jobs` holds while it schedules jobs. The name cannot clash with a scheduled job,
/// because those have a hyphen in their names.
const SCHEDULER_LOCK_NAME: &str = "scheduler";

/// A point in time according to both the wall clock and the uptime. The wall clock can jump, and the uptime
/// resets at a reboot, so neither is enough by itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DualTimestamp {
    /// Milliseconds since the Unix epoch.
    pub unix_ms: u64,
    /// The kernel's id for the current boot.
    #[serde(rename = "boot")]
    pub boot_id: String,
    /// Milliseconds since that boot.
    #[serde(rename = "up_ms")]
    pub uptime_ms: u64,
}

impl DualTimestamp {
    /// Returns the current time.
    #[must_use]
    pub fn now() -> Self {
        let unix_ms = now_ms();
        // Neither call should fail, because the agent does not start on a kernel that lacks this clock or a
        // boot id.
        let uptime = clock_gettime(ClockId::CLOCK_BOOTTIME).map(Duration::from).unwrap_or_default();
        let boot_id = host::boot_id().unwrap_or_default();
        Self { unix_ms, boot_id, uptime_ms: duration_ms(uptime) }
    }

    /// Returns the point in time `duration` before this one.
    #[must_use]
    pub fn earlier_by(&self, duration: Duration) -> Self {
        let unix_ms = self.unix_ms.saturating_sub(duration_ms(duration));
        match self.uptime_ms.checked_sub(duration_ms(duration)) {
            Some(uptime_ms) => Self { unix_ms, boot_id: self.boot_id.clone(), uptime_ms },
            // Only the wall clock can express a time before the boot.
            None => Self { unix_ms, boot_id: String::new(), uptime_ms: 0 },
        }
    }

    /// Returns the time that has passed since `earlier`, or `None` if the wall clock went back across a
    /// reboot.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Option<Duration> {
        let elapsed_ms = if self.boot_id == earlier.boot_id {
            self.uptime_ms.checked_sub(earlier.uptime_ms)
        } else {
            self.unix_ms.checked_sub(earlier.unix_ms)
        };
        elapsed_ms.map(Duration::from_millis)
    }
}

/// The schedule of a job: whether and how often this host has to run it. Only the scheduler writes this.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobScheduling {
    /// How often the job should run, in ms.
    #[serde(rename = "every_ms")]
    pub interval_ms: u64,
    /// Why this host does not currently run the job, or `None` if it does.
    #[serde(rename = "not_here")]
    pub skip_reason: Option<String>,
    /// Whether the job is due, but waits for other jobs to finish.
    #[serde(default)]
    pub is_queued: bool,
    /// The workload that the job belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<String>,
}

/// The record of a job's latest runs. Only a run of the job writes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRecord {
    /// When the last run began.
    #[serde(default)]
    #[serde(rename = "begun")]
    pub last_started_at: Option<DualTimestamp>,
    /// How the last run ended. Absent while the run is in progress, and if it was killed.
    #[serde(default)]
    #[serde(rename = "ended")]
    pub outcome: Option<RunOutcome>,
    /// When the last successful run began.
    #[serde(default)]
    #[serde(rename = "succeeded")]
    pub last_success_at: Option<DualTimestamp>,
    /// While a run is in progress: how the previous run ended. This keeps an alarm active until a run
    /// succeeds.
    #[serde(default)]
    #[serde(rename = "before")]
    pub previous_outcome: Option<RunOutcome>,
    /// The state that runs pass on to later runs.
    #[serde(default)]
    #[serde(rename = "memory")]
    pub history: JobHistory,
    /// For a job that moves with its workload: the number of finished runs on all hosts.
    #[serde(default)]
    #[serde(rename = "serial")]
    pub finished_run_count: u64,
}

/// The state that a run passes on to later runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobHistory {
    /// The last backup that this host has made, and its size in bytes.
    #[serde(rename = "saved")]
    pub last_backup: Option<(String, u64)>,
    /// The day, counted from the Unix epoch, on which a portion of the repository was last verified.
    pub verified_day: Option<u64>,
    /// The day on which unused data was last removed from each repository, by the repository's location.
    pub pruned_day: BTreeMap<String, u64>,
    /// The latest restore tests that passed, oldest first.
    #[serde(rename = "proofs")]
    pub passed_restore_tests: Vec<PassedRestoreTest>,
}

/// How a run ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunOutcome {
    /// How long the run took, in ms.
    pub took_ms: u64,
    /// Why the run failed, or `None` if it succeeded.
    #[serde(default)]
    pub failure: Option<String>,
    /// A problem that did not prevent the run from succeeding.
    #[serde(default)]
    pub warning: Option<String>,
    /// The kind of the failure or warning.
    #[serde(default)]
    pub cause: Option<JobFailureCause>,
    /// A description of the result.
    #[serde(default)]
    pub result: String,
}

/// The last run of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastRun {
    /// How long ago the run began, or `None` if the job has never run.
    #[serde(rename = "begun_ms")]
    pub started_ago_ms: Option<u64>,
    /// The progress, while the run is in progress.
    pub progress: Option<JobProgress>,
    /// How the run ended.
    #[serde(rename = "end")]
    pub outcome: Option<RunOutcome>,
}

impl JobRecord {
    /// Returns how the last finished run ended. `is_running` says whether a run is in progress now.
    #[must_use]
    pub fn last_outcome(&self, is_running: bool) -> Option<RunOutcome> {
        match &self.outcome {
            Some(outcome) => Some(outcome.clone()),
            None if is_running || self.last_started_at.is_none() => self.previous_outcome.clone(),
            None => {
                let reason =
                    "the last run was interrupted, because its process was killed or the host restarted";
                Some(RunOutcome {
                    failure: Some(reason.to_owned()),
                    cause: Some(JobFailureCause::Other),
                    ..RunOutcome::default()
                })
            }
        }
    }
}

/// The content of a run's progress file.
#[derive(Serialize, Deserialize)]
struct ProgressFile {
    #[serde(flatten)]
    progress: JobProgress,
    /// When the byte count last changed. Absent in steps that do not count bytes.
    #[serde(default)]
    #[serde(rename = "changed")]
    changed_at: Option<DualTimestamp>,
}

/// Provides access to the files of the job with this name.
#[derive(Clone, Debug)]
pub struct JobFiles<'a>(pub &'a str);

impl JobFiles<'_> {
    /// Reads the record of the latest runs, which may have been on another host. The record is empty before
    /// the first run.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is not a valid record.
    pub fn read_record(&self) -> io::Result<JobRecord> {
        let local: JobRecord = JOB_RECORD.read(&self.file(RESULTS_FOLDER, "json"))?.unwrap_or_default();
        let shared = self.shared_record();
        Ok(shared.filter(|shared| shared.finished_run_count > local.finished_run_count).unwrap_or(local))
    }

    /// Stores a local copy of the record that the hosts share. The copy takes precedence if another host has
    /// run the job more recently.
    ///
    /// # Errors
    /// Fails if the file cannot be written, for example because /run is full.
    pub fn write_shared_record(&self, record: &JobRecord) -> io::Result<()> {
        if self.shared_record().is_some_and(|stored| stored.finished_run_count >= record.finished_run_count) {
            return Ok(());
        }
        create_folder(RUNTIME_FOLDER)?;
        let path = self.file(RUNTIME_FOLDER, "shared");
        JOB_RECORD.check_file_version(&path)?;
        replace(&path, &JOB_RECORD.encode(record)?, Durability::ProcessCrash)
    }

    fn shared_record(&self) -> Option<JobRecord> {
        JOB_RECORD.read(&self.file(RUNTIME_FOLDER, "shared")).ok()?
    }

    /// Reads whether this host has to run the job. Returns `None` if the scheduler has not decided that since
    /// boot.
    ///
    /// # Errors
    /// As [`Self::read_record`].
    pub fn read_scheduling(&self) -> io::Result<Option<JobScheduling>> {
        JOB_RECORD.read(&self.file(RUNTIME_FOLDER, "plan"))
    }

    /// Stores whether and how often this host has to run the job.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_scheduling(&self, scheduling: &JobScheduling) -> io::Result<()> {
        create_folder(RUNTIME_FOLDER)?;
        JOB_RECORD.check_file_version(&self.file(RUNTIME_FOLDER, "plan"))?;
        replace(&self.file(RUNTIME_FOLDER, "plan"), &JOB_RECORD.encode(scheduling)?, Durability::ProcessCrash)
    }

    /// Replaces the record atomically and durably.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_record(&self, record: &JobRecord) -> io::Result<()> {
        create_folder(RESULTS_FOLDER)?;
        JOB_RECORD.check_file_version(&self.file(RESULTS_FOLDER, "json"))?;
        replace(&self.file(RESULTS_FOLDER, "json"), &JOB_RECORD.encode(record)?, Durability::PowerFailure)
    }

    /// Returns the job's status, for operators and for the job's probe.
    ///
    /// # Errors
    /// As [`Self::read_record`].
    pub fn status(&self) -> io::Result<JobStatus> {
        // Read the progress first. If a run ends between the two reads, the record then has its result.
        let progress = self.progress();
        let scheduling = self.read_scheduling()?.unwrap_or_default();
        let mut record = self.read_record()?;
        let outcome = record.last_outcome(progress.is_some()).unwrap_or_default();
        let mut status = JobStatus {
            name: self.0.to_owned(),
            interval_ms: scheduling.interval_ms,
            not_run_here_reason: scheduling.skip_reason,
            workload: scheduling.workload,
            progress,
            last_success_ago_ms: record.last_success_at.as_ref().and_then(elapsed_ms),
            failure: outcome.failure,
            warning: outcome.warning,
            cause: outcome.cause,
            result: Some(outcome.result).filter(|result| !result.is_empty()),
            last_restore_test: record.history.passed_restore_tests.pop(),
        };
        if status.stalled_ms().is_some() {
            status.cause = Some(JobFailureCause::Stalled);
        }
        Ok(status)
    }

    /// Returns the state of the current or last run.
    ///
    /// # Errors
    /// Fails if the record cannot be read.
    pub fn last_run(&self) -> io::Result<LastRun> {
        let progress = self.progress();
        let record = self.read_record()?;
        let started_ago_ms = record.last_started_at.as_ref().and_then(elapsed_ms);
        // Check the lock again. A run that began after the first check would otherwise look interrupted.
        let is_running = progress.is_some() || self.is_running();
        let outcome = if is_running { None } else { record.last_outcome(false) };
        Ok(LastRun { started_ago_ms, progress, outcome })
    }

    /// Returns the progress of the current run, or `None` if the job is not running.
    #[must_use]
    pub fn progress(&self) -> Option<JobProgress> {
        if !self.is_running() {
            return None;
        }
        let Ok(Some(ProgressFile { progress, changed_at })) =
            JOB_RECORD.read(&self.file(RUNTIME_FOLDER, "progress"))
        else {
            return Some(JobProgress::default());
        };
        Some(JobProgress { unchanged_ms: changed_at.as_ref().and_then(elapsed_ms), ..progress })
    }

    /// Publishes the progress of the current run.
    ///
    /// `counts_bytes` says whether the byte count keeps changing during this step. If so, readers can detect
    /// a stall.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn report_progress(&self, progress: &JobProgress, counts_bytes: bool) -> io::Result<()> {
        let changed_at = if counts_bytes { Some(DualTimestamp::now()) } else { None };
        let file = ProgressFile { progress: progress.clone(), changed_at };
        replace(&self.file(RUNTIME_FOLDER, "progress"), &JOB_RECORD.encode(&file)?, Durability::ProcessCrash)
    }

    /// Records that an operator has requested a run. The next run then does its work even if none is due.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn request_run(&self) -> io::Result<()> {
        create_folder(RUNTIME_FOLDER)?;
        replace(&self.file(RUNTIME_FOLDER, "asked"), b"", Durability::ProcessCrash)
    }

    /// Whether an operator has requested a run that has not begun yet.
    #[must_use]
    pub fn is_run_requested(&self) -> bool {
        self.file(RUNTIME_FOLDER, "asked").exists()
    }

    /// Clears an operator's request for a run, and returns whether there was one.
    #[must_use]
    pub fn take_run_request(&self) -> bool {
        self.is_run_requested() && PrivateFiles.remove(&self.file(RUNTIME_FOLDER, "asked")).is_ok()
    }

    /// Reads the list of things that have to be removed after an interrupted run.
    ///
    /// # Errors
    /// As [`Self::read_record`].
    pub fn read_leftovers<T: DeserializeOwned>(&self) -> io::Result<Vec<T>> {
        format_versions::JOB_LEFTOVERS
            .read(&self.file(RESULTS_FOLDER, LEFTOVERS_EXTENSION))
            .map(Option::unwrap_or_default)
    }

    /// Replaces the list of things to remove. The change is durable when this returns.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_leftovers<T: Serialize>(&self, leftovers: &[T]) -> io::Result<()> {
        let path = self.file(RESULTS_FOLDER, LEFTOVERS_EXTENSION);
        format_versions::JOB_LEFTOVERS.check_file_version(&path)?;
        create_folder(RESULTS_FOLDER)?;
        match leftovers {
            [] if !path.exists() => return Ok(()),
            [] => PrivateFiles.remove(&path).map_err(|error| error_with_path(&path, error))?,
            _ => replace(&path, &serde_json::to_vec(leftovers)?, Durability::PowerFailure)?,
        }
        File::open(RESULTS_FOLDER)?.sync_all()
    }

    /// Whether a run is in progress.
    #[must_use]
    pub fn is_running(&self) -> bool {
        is_locked(&self.file(RUNTIME_FOLDER, "lock"))
    }

    /// Takes the job's lock, which is held until the returned file is closed. Returns `None` if another run
    /// is in progress.
    ///
    /// # Errors
    /// Fails if the lock file cannot be created.
    pub fn try_begin_run(&self) -> io::Result<Option<File>> {
        try_lock(&self.file(RUNTIME_FOLDER, "lock"))
    }

    fn file(&self, folder: &str, extension: &str) -> PathBuf {
        Path::new(folder).join(format!("{}.{extension}", self.0))
    }
}

fn elapsed_ms(start: &DualTimestamp) -> Option<u64> {
    DualTimestamp::now().since(start).map(duration_ms)
}

/// Returns the jobs that are no longer running, but have left something to remove.
#[must_use]
pub fn interrupted_jobs() -> Vec<String> {
    // A failed listing can be ignored, because the files remain and the scheduler tries again later.
    let files = file::list(RESULTS_FOLDER.as_ref()).unwrap_or_default().into_iter();
    let leftover_files =
        files.filter(|path| path.extension().is_some_and(|extension| extension == LEFTOVERS_EXTENSION));
    leftover_files
        .filter_map(|path| Some(path.file_stem()?.to_str()?.to_owned()))
        .filter(|job| !JobFiles(job).is_running())
        .collect()
}

/// Returns the job names of the plans (automated runbooks) that have run on this host since boot.
///
/// # Errors
/// Fails if /run/palisade cannot be read.
pub fn plan_jobs_since_boot() -> io::Result<Vec<String>> {
    jobs_since_boot(crate::notes::NoteHead::PLAN_PREFIX)
}

/// Returns the jobs that are making a backup now.
///
/// # Errors
/// Fails if /run/palisade cannot be read.
pub fn running_backup_jobs() -> io::Result<Vec<String>> {
    let jobs = jobs_since_boot(&palisade_config::BackupTask::Save.job_name(""))?;
    Ok(jobs.into_iter().filter(|job| JobFiles(job).is_running()).collect())
}

/// Returns the jobs whose names start with `prefix` and that have run since boot, according to their lock
/// files.
pub(crate) fn jobs_since_boot(prefix: &str) -> io::Result<Vec<String>> {
    let names = file::list_names(RUNTIME_FOLDER.as_ref())?;
    let jobs = names.iter().filter_map(|name| name.strip_suffix(".lock").map(str::to_owned));
    Ok(jobs.filter(|job| job.starts_with(prefix)).collect())
}

/// Makes this process the host's job scheduler until the returned file is closed. Returns `None` if there
/// already is a scheduler.
///
/// # Errors
/// Fails if the lock file cannot be created.
pub fn become_scheduler() -> io::Result<Option<File>> {
    JobFiles(SCHEDULER_LOCK_NAME).try_begin_run()
}

/// Whether this host's job scheduler is running.
#[must_use]
pub fn has_scheduler() -> bool {
    JobFiles(SCHEDULER_LOCK_NAME).is_running()
}

/// Locks a file for as long as the returned handle is open. The lock belongs to the handle, not to the
/// process.
fn try_lock(path: &Path) -> io::Result<Option<File>> {
    create_folder(RUNTIME_FOLDER)?;
    let mut options = OpenOptions::new();
    let file = options
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
        .map_err(|error| error_with_path(path, error))?;
    match fcntl(&file, FcntlArg::F_OFD_SETLK(&whole_file_write_lock())) {
        Ok(_) => Ok(Some(file)),
        Err(nix::Error::EAGAIN | nix::Error::EACCES) => Ok(None),
        Err(error) => Err(error_with_path(path, error.into())),
    }
}

/// Tests the lock without taking it, so that the test cannot prevent a run from starting.
fn is_locked(path: &Path) -> bool {
    let mut lock = whole_file_write_lock();
    let result = File::open(path).map(|file| fcntl(&file, FcntlArg::F_OFD_GETLK(&mut lock)));
    matches!(result, Ok(Ok(_))) && i32::from(lock.l_type) != libc::F_UNLCK
}

fn whole_file_write_lock() -> libc::flock {
    // The constants are small numbers, whose type differs between C libraries.
    #[allow(clippy::cast_possible_truncation, reason = "see above")]
    libc::flock { l_type: libc::F_WRLCK as _, l_whence: libc::SEEK_SET as _, l_start: 0, l_len: 0, l_pid: 0 }
}

fn create_folder(folder: &str) -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    builder
        .recursive(true)
        .mode(0o700)
        .create(folder)
        .map_err(|error| error_with_path(Path::new(folder), error))
}

fn replace(path: &Path, content: &[u8], durability: Durability) -> io::Result<()> {
    file::replace(path, content, FileAccess::Private, durability)
        .map_err(|error| error_with_path(path, error))
}

fn error_with_path(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elapsed_time_is_unaffected_by_clock_jumps() {
        let timestamp = |unix_s: u64, boot: &str, up_s: u64| DualTimestamp {
            unix_ms: unix_s * 1000,
            boot_id: boot.to_owned(),
            uptime_ms: up_s * 1000,
        };
        let before = timestamp(1_800_000_000, "one", 50);
        for ago in [10, 3600].map(Duration::from_secs) {
            assert_eq!(before.since(&before.earlier_by(ago)), Some(ago), "within this boot, and before it");
        }
        for (now, elapsed_s, case) in [
            (timestamp(1_800_000_010, "one", 60), Some(10), "as usual"),
            (timestamp(1_900_000_000, "one", 60), Some(10), "the clock jumped forward"),
            (timestamp(5, "one", 60), Some(10), "the clock jumped back"),
            (timestamp(1_800_003_600, "two", 20), Some(3600), "a reboot"),
            (timestamp(5, "two", 20), None, "a reboot with an empty battery"),
        ] {
            assert_eq!(now.since(&before), elapsed_s.map(Duration::from_secs), "{case}");
        }
    }

    #[test]
    fn a_lock_is_visible_while_its_file_is_open() {
        let path = std::env::temp_dir().join(format!("palisade-lock-{}", std::process::id()));
        let open = || OpenOptions::new().write(true).create(true).truncate(false).open(&path).unwrap();
        let try_to_lock = |file: &File| fcntl(file, FcntlArg::F_OFD_SETLK(&whole_file_write_lock())).is_ok();
        let first = open();
        assert!(!is_locked(&path) && try_to_lock(&first) && is_locked(&path));
        assert!(!try_to_lock(&open()), "only one has it");
        drop(first);
        assert!(!is_locked(&path));
        palisade_testing::remove_file(path).unwrap();
    }
}
