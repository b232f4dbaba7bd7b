//! The jobs of one backup: when and where each of them runs.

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
    /// `None`: the configuration has no say.
    fn schedule(&self) -> Option<&Schedule> {
        let settings = &self.backup.settings;
        match self.task {
            BackupTask::Save => Some(&settings.schedule),
            BackupTask::RestoreTest => settings.restore_test.as_ref().map(|prove| &prove.schedule),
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
        let own =
            if self.task == BackupTask::WatchWalArchive { wal_archive::INTERVAL } else { verify::INTERVAL };
        self.schedule().map_or(own, |schedule| Duration::from_millis(schedule.longest_gap().0))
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
                self.backup.settings.repositories.iter().map(|one| one.configured_location.clone()).collect(),
            ),
            BackupTask::RestoreTest | BackupTask::VerifyRepository | BackupTask::Scrub => JobLane::HeavyRead,
            BackupTask::WatchWalArchive => JobLane::Short,
        }
    }

    fn fetch_last_record(&self) {
        self.backup.sync_job_records();
    }

    fn share_record(&self, record: &mut JobRecord) {
        let mut serial = record.finished_run_count;
        let shared = self.backup.follows_workload(self.task).then(|| {
            BackupLedger::update(&self.backup, None, |ledger| {
                serial = ledger.record_job_run(&self.name, record)
            })
        });
        match shared {
            Some(Err(why)) => eprintln!("palisade-jobs: the other hosts do not learn of this run: {why}"),
            Some(Ok(_)) | None => record.finished_run_count = serial,
        }
    }

    fn time_limit(&self) -> Duration {
        Duration::from_millis(self.backup.settings.timeout.0)
    }

    fn assignment(&self, status: &Status) -> JobAssignment {
        let files = JobFiles(&self.name);
        // libvirt cannot save a disk while it is being copied.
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
        // Before the first backup, each of these would only repeat the alarm of the backup.
        let has_backup = || {
            let record = JobFiles(&BackupTask::Save.job_name(&self.backup.settings.name)).read_record();
            record
                .is_ok_and(|record| record.last_success_at.is_some() || record.history.last_backup.is_some())
        };
        match self.task {
            BackupTask::Save | BackupTask::Scrub => is_due,
            BackupTask::WatchWalArchive => is_due && has_backup(),
            // Their lock would keep the backup from deleting old ones.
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
        let held = snapshot_marks::lock_marks(&self.backup);
        let ended = work(&self.backup, run);
        drop(held);
        if !matches!(ended, Err(JobError::NoLongerAssigned(_))) {
            snapshot_marks::store(&self.backup, run);
        }
        ended
    }
}
