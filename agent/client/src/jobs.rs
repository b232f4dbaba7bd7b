//! The jobs of `palisade-jobs`, as other programs see them: by files that each run leaves.
//!
//! A run holds a lock for as long as it lasts. So a run that was killed is never taken for one that still runs.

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

/// The results of the jobs, which outlive a reboot.
pub const RESULTS_FOLDER: &str = "/var/lib/palisade/jobs";
/// Locks and progress, which do not.
const RUNS: &str = "/run/palisade/jobs";
/// Ends the name of the file in which a run notes what has to be removed if it is interrupted.
const LEFTOVERS: &str = "left";
/// The lock that `palisade-jobs` holds while it starts the jobs. No job has this name, because the name of each job has a hyphen.
const SCHEDULER: &str = "scheduler";

/// A moment by both clocks, because the time of day can jump, and the time since the boot ends with it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DualTimestamp {
    /// Since 1970, in ms.
    pub unix_ms: u64,
    /// The kernel's name for the boot.
    #[serde(rename = "boot")]
    pub boot_id: String,
    /// Since that boot, in ms.
    #[serde(rename = "up_ms")]
    pub uptime_ms: u64,
}

impl DualTimestamp {
    /// The present one.
    #[must_use]
    pub fn now() -> Self {
        let unix_ms = now_ms();
        // The kernel knows this clock, and has a name for each boot. The agent does not start without it.
        let up = clock_gettime(ClockId::CLOCK_BOOTTIME).map(Duration::from).unwrap_or_default();
        let boot = host::boot_id().unwrap_or_default();
        Self { unix_ms, boot_id: boot, uptime_ms: duration_ms(up) }
    }

    /// The moment so long before this one.
    #[must_use]
    pub fn earlier_by(&self, time: Duration) -> Self {
        let unix_ms = self.unix_ms.saturating_sub(duration_ms(time));
        match self.uptime_ms.checked_sub(duration_ms(time)) {
            Some(up_ms) => Self { unix_ms, boot_id: self.boot_id.clone(), uptime_ms: up_ms },
            // Only the time of day knows moments before the boot.
            None => Self { unix_ms, boot_id: String::new(), uptime_ms: 0 },
        }
    }

    /// How much time has passed since `earlier`. `None`: the clock went back over a reboot, so it cannot be told.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Option<Duration> {
        let passed = if self.boot_id == earlier.boot_id {
            self.uptime_ms.checked_sub(earlier.uptime_ms)
        } else {
            self.unix_ms.checked_sub(earlier.unix_ms)
        };
        passed.map(Duration::from_millis)
    }
}

/// Whether and how often this host has to run a job. Only the scheduler writes this.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobScheduling {
    /// How often the job should run, in ms.
    #[serde(rename = "every_ms")]
    pub interval_ms: u64,
    /// Why this host does not run it at present; absent if it does.
    #[serde(rename = "not_here")]
    pub skip_reason: Option<String>,
    /// It is due, and waits for other jobs to end.
    #[serde(default)]
    pub is_queued: bool,
    /// The workload that the job looks after.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<String>,
}

/// The last runs of a job. Only a run writes this.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRecord {
    /// When the last run began.
    #[serde(default)]
    #[serde(rename = "begun")]
    pub last_started_at: Option<DualTimestamp>,
    /// How that run ended; absent while it runs, and if it was killed.
    #[serde(default)]
    #[serde(rename = "ended")]
    pub outcome: Option<RunOutcome>,
    /// When the last successful run began.
    #[serde(default)]
    #[serde(rename = "succeeded")]
    pub last_success_at: Option<DualTimestamp>,
    /// How the run before ended, while a run is under way. An alarm lasts until a run has succeeded.
    #[serde(default)]
    #[serde(rename = "before")]
    pub previous_outcome: Option<RunOutcome>,
    /// What the runs have noted for later ones.
    #[serde(default)]
    #[serde(rename = "memory")]
    pub history: JobHistory,
    /// For a job that follows a workload: counts the runs that have ended on all hosts.
    #[serde(default)]
    #[serde(rename = "serial")]
    pub finished_run_count: u64,
}

/// What a run notes for later ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobHistory {
    /// The last backup that this host has made, and its bytes.
    #[serde(rename = "saved")]
    pub last_backup: Option<(String, u64)>,
    /// The day (since 1970) whose part of the repository was read last.
    pub verified_day: Option<u64>,
    /// The day on which unused data was last removed from each repository, by its place.
    pub pruned_day: BTreeMap<String, u64>,
    /// The last successful proofs by restoring, the oldest first.
    #[serde(rename = "proofs")]
    pub passed_restore_tests: Vec<PassedRestoreTest>,
}

/// How a run ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunOutcome {
    /// How long the run took, in ms.
    pub took_ms: u64,
    /// Why it failed; absent if it succeeded.
    #[serde(default)]
    pub failure: Option<String>,
    /// What is wrong although it succeeded.
    #[serde(default)]
    pub warning: Option<String>,
    /// The kind of the failure or warning.
    #[serde(default)]
    pub cause: Option<JobFailureCause>,
    /// Its result in words.
    #[serde(default)]
    pub result: String,
}

/// The last run of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastRun {
    /// How long ago it began. Absent: the job has never run.
    #[serde(rename = "begun_ms")]
    pub started_ago_ms: Option<u64>,
    /// How far it is, while it is under way.
    pub progress: Option<JobProgress>,
    /// Its end.
    #[serde(rename = "end")]
    pub outcome: Option<RunOutcome>,
}

impl JobRecord {
    /// How the last run ended that is over. `runs`: whether a run is under way.
    #[must_use]
    pub fn last_outcome(&self, runs: bool) -> Option<RunOutcome> {
        match &self.outcome {
            Some(end) => Some(end.clone()),
            None if runs || self.last_started_at.is_none() => self.previous_outcome.clone(),
            None => {
                let why =
                    "the last run was interrupted, because its process was killed or the host restarted";
                Some(RunOutcome {
                    failure: Some(why.to_owned()),
                    cause: Some(JobFailureCause::Other),
                    ..RunOutcome::default()
                })
            }
        }
    }
}

/// The progress of a run as its file has it.
#[derive(Serialize, Deserialize)]
struct ProgressFile {
    #[serde(flatten)]
    progress: JobProgress,
    /// When the bytes last changed, in a step that counts them.
    #[serde(default)]
    changed: Option<DualTimestamp>,
}

/// The files of one job.
#[derive(Clone, Debug)]
pub struct JobFiles<'a>(pub &'a str);

impl JobFiles<'_> {
    /// The last runs, which may have been on another host; nothing before the first one.
    ///
    /// # Errors
    /// The file cannot be read, or is not one of `palisade-jobs`.
    pub fn read_record(&self) -> io::Result<JobRecord> {
        let own: JobRecord = JOB_RECORD.read(&self.file(RESULTS_FOLDER, "json"))?.unwrap_or_default();
        Ok(self.shared().filter(|shared| shared.finished_run_count > own.finished_run_count).unwrap_or(own))
    }

    /// Notes the record that the hosts share, which counts if another host has run the job last.
    ///
    /// # Errors
    /// /run is full.
    pub fn write_shared_record(&self, record: &JobRecord) -> io::Result<()> {
        if self.shared().is_some_and(|known| known.finished_run_count >= record.finished_run_count) {
            return Ok(());
        }
        make_dir(RUNS)?;
        let path = self.file(RUNS, "shared");
        JOB_RECORD.check_file_version(&path)?;
        replace(&path, &JOB_RECORD.encode(record)?, Durability::ProcessCrash)
    }

    fn shared(&self) -> Option<JobRecord> {
        JOB_RECORD.read(&self.file(RUNS, "shared")).ok()?
    }

    /// Whether this host has to run the job. `None`: the scheduler has not looked since the boot.
    ///
    /// # Errors
    /// As [`Self::read_record`].
    pub fn read_scheduling(&self) -> io::Result<Option<JobScheduling>> {
        JOB_RECORD.read(&self.file(RUNS, "plan"))
    }

    /// Replaces the plan.
    ///
    /// # Errors
    /// /run is full.
    pub fn write_scheduling(&self, plan: &JobScheduling) -> io::Result<()> {
        make_dir(RUNS)?;
        JOB_RECORD.check_file_version(&self.file(RUNS, "plan"))?;
        replace(&self.file(RUNS, "plan"), &JOB_RECORD.encode(plan)?, Durability::ProcessCrash)
    }

    /// Replaces the record. After a crash, the file has the old content or the new one.
    ///
    /// # Errors
    /// The disk does not take it.
    pub fn write_record(&self, record: &JobRecord) -> io::Result<()> {
        make_dir(RESULTS_FOLDER)?;
        JOB_RECORD.check_file_version(&self.file(RESULTS_FOLDER, "json"))?;
        replace(&self.file(RESULTS_FOLDER, "json"), &JOB_RECORD.encode(record)?, Durability::PowerFailure)
    }

    /// The job as people and its probe see it.
    ///
    /// # Errors
    /// As [`Self::read_record`].
    pub fn status(&self) -> io::Result<JobStatus> {
        // Before the record is read: a run that ends in between has a result there.
        let progress = self.progress();
        let (plan, mut record) = (self.read_scheduling()?.unwrap_or_default(), self.read_record()?);
        let end = record.last_outcome(progress.is_some()).unwrap_or_default();
        let mut status = JobStatus {
            name: self.0.to_owned(),
            interval_ms: plan.interval_ms,
            not_run_here_reason: plan.skip_reason,
            workload: plan.workload,
            progress,
            last_success_ago_ms: record
                .last_success_at
                .and_then(|begun| DualTimestamp::now().since(&begun))
                .map(duration_ms),
            failure: end.failure,
            warning: end.warning,
            cause: end.cause,
            result: Some(end.result).filter(|result| !result.is_empty()),
            last_restore_test: record.history.passed_restore_tests.pop(),
        };
        status.cause = status.stalled_ms().map(|_| JobFailureCause::Stalled).or(status.cause);
        Ok(status)
    }

    /// The last run.
    ///
    /// # Errors
    /// The record cannot be read.
    pub fn last_run(&self) -> io::Result<LastRun> {
        let (progress, record) = (self.progress(), self.read_record()?);
        let begun_ms = record
            .last_started_at
            .as_ref()
            .and_then(|begun| DualTimestamp::now().since(begun))
            .map(duration_ms);
        // A run may have begun between the two readings.
        let end = record.last_outcome(false).filter(|_| progress.is_none() && !self.is_running());
        Ok(LastRun { started_ago_ms: begun_ms, progress, outcome: end })
    }

    /// How far the run is that is under way. `None`: there is none.
    #[must_use]
    pub fn progress(&self) -> Option<JobProgress> {
        self.is_running().then(|| {
            let Ok(Some(ProgressFile { progress, changed })) = JOB_RECORD.read(&self.file(RUNS, "progress"))
            else {
                return JobProgress::default();
            };
            JobProgress {
                unchanged_ms: changed
                    .and_then(|changed| DualTimestamp::now().since(&changed))
                    .map(duration_ms),
                ..progress
            }
        })
    }

    /// Tells how far the run is. `counts`: the bytes keep changing in this step, unless it hangs.
    ///
    /// # Errors
    /// /run is full.
    pub fn report_progress(&self, progress: &JobProgress, counts: bool) -> io::Result<()> {
        let file = ProgressFile { progress: progress.clone(), changed: counts.then(DualTimestamp::now) };
        replace(&self.file(RUNS, "progress"), &JOB_RECORD.encode(&file)?, Durability::ProcessCrash)
    }

    /// Notes that an operator wants the next run, so it does its work even if that is not due.
    ///
    /// # Errors
    /// /run is full.
    pub fn request_run(&self) -> io::Result<()> {
        make_dir(RUNS)?;
        replace(&self.file(RUNS, "asked"), b"", Durability::ProcessCrash)
    }

    /// Whether a run is wanted that has not begun yet.
    #[must_use]
    pub fn is_run_requested(&self) -> bool {
        self.file(RUNS, "asked").exists()
    }

    /// Whether an operator wants this run. The next run is an ordinary one again.
    #[must_use]
    pub fn take_run_request(&self) -> bool {
        self.is_run_requested() && PrivateFiles.remove(&self.file(RUNS, "asked")).is_ok()
    }

    /// What a run has noted as to be removed.
    ///
    /// # Errors
    /// As [`Self::read_record`].
    pub fn read_leftovers<T: DeserializeOwned>(&self) -> io::Result<Vec<T>> {
        format_versions::JOB_LEFTOVERS
            .read(&self.file(RESULTS_FOLDER, LEFTOVERS))
            .map(Option::unwrap_or_default)
    }

    /// Replaces that list. It is on the disk when this returns.
    ///
    /// # Errors
    /// The disk does not take it.
    pub fn write_leftovers<T: Serialize>(&self, leftovers: &[T]) -> io::Result<()> {
        let path = self.file(RESULTS_FOLDER, LEFTOVERS);
        format_versions::JOB_LEFTOVERS.check_file_version(&path)?;
        make_dir(RESULTS_FOLDER)?;
        match leftovers {
            [] if !path.exists() => return Ok(()),
            [] => PrivateFiles.remove(&path).map_err(|error| at(&path, error))?,
            _ => replace(&path, &serde_json::to_vec(leftovers)?, Durability::PowerFailure)?,
        }
        File::open(RESULTS_FOLDER)?.sync_all()
    }

    /// Whether a run is under way.
    #[must_use]
    pub fn is_running(&self) -> bool {
        is_locked(&self.file(RUNS, "lock"))
    }

    /// Begins a run. `None`: another one is under way.
    ///
    /// # Errors
    /// /run/palisade cannot be written to.
    pub fn try_begin_run(&self) -> io::Result<Option<File>> {
        lock(&self.file(RUNS, "lock"))
    }

    fn file(&self, dir: &str, end: &str) -> PathBuf {
        Path::new(dir).join(format!("{}.{end}", self.0))
    }
}

/// The jobs that have left something to remove, and that no longer run.
#[must_use]
pub fn interrupted_jobs() -> Vec<String> {
    // The lists stay, and the scheduler asks again at its next turn.
    let files = file::list(RESULTS_FOLDER.as_ref()).unwrap_or_default().into_iter();
    let lists = files.filter(|path| path.extension().is_some_and(|end| end == LEFTOVERS));
    lists
        .filter_map(|path| Some(path.file_stem()?.to_str()?.to_owned()))
        .filter(|job| !JobFiles(job).is_running())
        .collect()
}

/// The jobs of the plans that have run on this host since its boot.
///
/// # Errors
/// /run/palisade cannot be read.
pub fn plan_jobs_since_boot() -> io::Result<Vec<String>> {
    of_this_boot(crate::notes::NoteHead::PLAN_PREFIX)
}

/// The jobs that are making a backup now.
///
/// # Errors
/// /run/palisade cannot be read.
pub fn running_backup_jobs() -> io::Result<Vec<String>> {
    let jobs = of_this_boot(&palisade_config::BackupTask::Save.job_name(""))?;
    Ok(jobs.into_iter().filter(|job| JobFiles(job).is_running()).collect())
}

pub(crate) fn of_this_boot(prefix: &str) -> io::Result<Vec<String>> {
    let names = file::list_names(RUNS.as_ref())?;
    let jobs = names.iter().filter_map(|name| name.strip_suffix(".lock").map(str::to_owned));
    Ok(jobs.filter(|job| job.starts_with(prefix)).collect())
}

/// Becomes the process that starts the jobs of this host, until the file is closed. `None`: another one is.
///
/// # Errors
/// /run/palisade cannot be written to.
pub fn become_scheduler() -> io::Result<Option<File>> {
    JobFiles(SCHEDULER).try_begin_run()
}

/// Whether a process starts the jobs of this host.
#[must_use]
pub fn has_scheduler() -> bool {
    JobFiles(SCHEDULER).is_running()
}

/// Locks a file for as long as it is open. The lock belongs to the open file, not to the process.
fn lock(path: &Path) -> io::Result<Option<File>> {
    make_dir(RUNS)?;
    let mut options = OpenOptions::new();
    let file = options
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
        .map_err(|error| at(path, error))?;
    match fcntl(&file, FcntlArg::F_OFD_SETLK(&whole_file())) {
        Ok(_) => Ok(Some(file)),
        Err(nix::Error::EAGAIN | nix::Error::EACCES) => Ok(None),
        Err(error) => Err(at(path, error.into())),
    }
}

/// Asks without taking the lock, so that a run that begins meanwhile finds it free.
fn is_locked(path: &Path) -> bool {
    let mut found = whole_file();
    let asked = File::open(path).map(|file| fcntl(&file, FcntlArg::F_OFD_GETLK(&mut found)));
    matches!(asked, Ok(Ok(_))) && i32::from(found.l_type) != libc::F_UNLCK
}

fn whole_file() -> libc::flock {
    // The constants are small numbers, whose type differs between C libraries.
    #[allow(clippy::cast_possible_truncation, reason = "see above")]
    libc::flock { l_type: libc::F_WRLCK as _, l_whence: libc::SEEK_SET as _, l_start: 0, l_len: 0, l_pid: 0 }
}

fn make_dir(dir: &str) -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true).mode(0o700).create(dir).map_err(|error| at(Path::new(dir), error))
}

fn replace(path: &Path, content: &[u8], survives: Durability) -> io::Result<()> {
    file::replace(path, content, FileAccess::Private, survives).map_err(|error| at(path, error))
}

fn at(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_passes_whatever_the_clock_says() {
        let moment = |unix_s: u64, boot: &str, up_s: u64| DualTimestamp {
            unix_ms: unix_s * 1000,
            boot_id: boot.to_owned(),
            uptime_ms: up_s * 1000,
        };
        let before = moment(1_800_000_000, "one", 50);
        for ago in [10, 3600].map(Duration::from_secs) {
            assert_eq!(before.since(&before.earlier_by(ago)), Some(ago), "within this boot, and before it");
        }
        for (now, passed, case) in [
            (moment(1_800_000_010, "one", 60), Some(10), "as usual"),
            (moment(1_900_000_000, "one", 60), Some(10), "the clock jumped forward"),
            (moment(5, "one", 60), Some(10), "the clock jumped back"),
            (moment(1_800_003_600, "two", 20), Some(3600), "a reboot"),
            (moment(5, "two", 20), None, "a reboot with an empty battery"),
        ] {
            assert_eq!(now.since(&before), passed.map(Duration::from_secs), "{case}");
        }
    }

    #[test]
    fn a_lock_shows_while_its_file_is_open() {
        let path = std::env::temp_dir().join(format!("palisade-lock-{}", std::process::id()));
        let open = || OpenOptions::new().write(true).create(true).truncate(false).open(&path).unwrap();
        let take = |file: &File| fcntl(file, FcntlArg::F_OFD_SETLK(&whole_file())).is_ok();
        let first = open();
        assert!(!is_locked(&path) && take(&first) && is_locked(&path));
        assert!(!take(&open()), "only one has it");
        drop(first);
        assert!(!is_locked(&path));
        palisade_testing::remove_file(path).unwrap();
    }
}
