//! Defines when and on which host each job of a backup runs.
//!
//! A configured backup has one job per [`BackupTask`]: saving, testing a restore, verifying the repository,
//! scrubbing the live data, and watching the WAL archive. Most of them run wherever the saved workload
//! currently runs.

use std::time::Duration;

use palisade_client::Status;
use palisade_client::jobs::{JobFiles, JobRecord};
use palisade_config::{BackupTask, Schedule, WeeklyTimes};

use super::ledger::BackupLedger;
use super::{LocalBackup, restore_test, save, scrub, snapshot_marks, verify, wal_archive};
use crate::job::{Job, JobAssignment, JobError, JobLane, JobOutput, assign_to_workload_host};
use crate::run::JobRun;

pub(super) struct BackupJob {
    pub(super) name: String,
    pub(super) task: BackupTask,
    pub(super) backup: LocalBackup,
}

impl BackupJob {
    /// Returns the configured schedule, or `None` for tasks that run at a fixed interval.
    fn schedule(&self) -> Option<&Schedule> {
        let settings = &self.backup.settings;
        match self.task {
            BackupTask::Save => Some(&settings.schedule),
            BackupTask::RestoreTest => settings.restore_test.as_ref().map(|test| &test.schedule),
            BackupTask::Scrub => settings.scrub.as_ref().map(|scrub| &scrub.schedule),
            BackupTask::VerifyRepository | BackupTask::WatchWalArchive => None,
        }
    }
}

impl Job for BackupJob {
    fn name(&self) -> &str {
        &self.name
    }

    fn interval(&self) -> Duration {
        let fixed_interval =
            if self.task == BackupTask::WatchWalArchive { wal_archive::INTERVAL } else { verify::INTERVAL };
        self.schedule().map_or(fixed_interval, |schedule| Duration::from_millis(schedule.longest_gap().0))
    }

    fn times_of_day(&self) -> Option<&WeeklyTimes> {
        match self.schedule()? {
            Schedule::At(times) => Some(times),
            Schedule::Every(_) => None,
        }
    }

    fn workload(&self) -> Option<&str> {
        self.backup.workload.as_deref()
    }

    fn lane(&self) -> JobLane {
        match self.task {
            BackupTask::Save => JobLane::BackupTo(
                self.backup
                    .settings
                    .repositories
                    .iter()
                    .map(|repository| repository.configured_location.clone())
                    .collect(),
            ),
            BackupTask::RestoreTest | BackupTask::VerifyRepository | BackupTask::Scrub => JobLane::HeavyRead,
            BackupTask::WatchWalArchive => JobLane::Short,
        }
    }

    fn fetch_last_record(&self) {
        self.backup.sync_job_records();
    }

    fn share_record(&self, record: &mut JobRecord) {
        if !self.backup.follows_workload(self.task) {
            return;
        }
        let mut run_count = record.finished_run_count;
        let updated = BackupLedger::update(&self.backup, None, |ledger| {
            run_count = ledger.record_job_run(&self.name, record);
        });
        match updated {
            Ok(_) => record.finished_run_count = run_count,
            Err(error) => eprintln!("palisade-jobs: cannot report this run to the other hosts: {error}"),
        }
    }

    fn time_limit(&self) -> Duration {
        Duration::from_millis(self.backup.settings.timeout.0)
    }

    fn assignment(&self, status: &Status) -> JobAssignment {
        let files = JobFiles(&self.name);
        // libvirt cannot back up a disk while a live restore is still copying it.
        if self.task == BackupTask::Save
            && let Err(reason) = self.backup.check_no_live_restore()
        {
            return JobAssignment::NotAssigned(reason);
        }
        match &self.backup.workload {
            None => JobAssignment::Assigned,
            // A stopped guest is saved only on request.
            Some(_)
                if self.task == BackupTask::Save
                    && self.backup.has_stopped_guest(status)
                    && (files.is_run_requested() || files.is_running()) =>
            {
                JobAssignment::Assigned
            }
            Some(workload) if self.backup.follows_workload(self.task) => {
                assign_to_workload_host(workload, status)
            }
            Some(workload) => scrub::assign_to_replica_hosts(workload, status),
        }
    }

    fn should_start(&self, is_due: bool) -> bool {
        // Until the first backup exists, the jobs that read it would only duplicate the backup job's alarm.
        let has_backup = || {
            let record = JobFiles(&BackupTask::Save.job_name(&self.backup.settings.name)).read_record();
            record
                .is_ok_and(|record| record.last_success_at.is_some() || record.history.last_backup.is_some())
        };
        match self.task {
            BackupTask::Save | BackupTask::Scrub => is_due,
            BackupTask::WatchWalArchive => is_due && has_backup(),
            // These jobs lock the repository, which would keep a running backup from deleting old snapshots.
            BackupTask::RestoreTest | BackupTask::VerifyRepository => {
                is_due && has_backup() && !self.backup.is_job_running(BackupTask::Save)
            }
        }
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let work = match self.task {
            BackupTask::Save => save::run,
            BackupTask::RestoreTest => restore_test::run,
            BackupTask::VerifyRepository => verify::run,
            BackupTask::WatchWalArchive => return wal_archive::run(&self.backup, run),
            BackupTask::Scrub => return scrub::run(&self.backup, run),
        };
        // Marks are tags on a snapshot, such as "pinned". Writing a mark changes the id of a restic snapshot,
        // so the marks are locked while the task runs, and pending changes are written afterwards.
        let marks_lock = snapshot_marks::lock_marks(&self.backup);
        let result = work(&self.backup, run);
        drop(marks_lock);
        if !matches!(result, Err(JobError::NoLongerAssigned(_))) {
            snapshot_marks::store(&self.backup, run);
        }
        result
    }
}
