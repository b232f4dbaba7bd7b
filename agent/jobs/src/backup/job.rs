//! The jobs of one backup: when and where each of them runs.

use std::time::Duration;

use palisade_client::Status;
use palisade_client::jobs::{JobFiles, JobRecord};
use palisade_core::config::{BackupTask, Schedule, WeeklyTimes};

use super::ledger::Ledger;
use super::{BackupHere, archive, marks, prove, save, scrub, verify};
use crate::job::{Job, Lane, RunsHere, Stopped, Succeeded, where_it_runs};
use crate::run::Run;

pub(super) struct BackupJob {
    pub(super) name: String,
    pub(super) task: BackupTask,
    pub(super) backup: BackupHere,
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

    fn every(&self) -> Duration {
        let own = if self.task == BackupTask::WatchWalArchive { archive::EVERY } else { verify::EVERY };
        self.schedule().map_or(own, |schedule| Duration::from_millis(schedule.longest_gap().0))
    }

    fn times(&self) -> Option<&WeeklyTimes> {
        match self.schedule()? {
            Schedule::At(times) => Some(times),
            Schedule::Every(_) => None,
        }
    }

    fn workload(&self) -> Option<&str> {
        self.backup.workload.as_deref()
    }

    fn lane(&self) -> Lane {
        match self.task {
            BackupTask::Save => Lane::Saves(
                self.backup.settings.repositories.iter().map(|one| one.configured_location.clone()).collect(),
            ),
            BackupTask::RestoreTest | BackupTask::VerifyRepository | BackupTask::Scrub => Lane::Reads,
            BackupTask::WatchWalArchive => Lane::Brief,
        }
    }

    fn catch_up(&self) {
        self.backup.catch_up();
    }

    fn share(&self, record: &mut JobRecord) {
        let mut serial = record.finished_run_count;
        let shared = self
            .backup
            .follows_workload(self.task)
            .then(|| Ledger::change(&self.backup, None, |ledger| serial = ledger.share(&self.name, record)));
        match shared {
            Some(Err(why)) => eprintln!("palisade-jobs: the other hosts do not learn of this run: {why}"),
            Some(Ok(_)) | None => record.finished_run_count = serial,
        }
    }

    fn time_limit(&self) -> Duration {
        Duration::from_millis(self.backup.settings.timeout.0)
    }

    fn runs_here(&self, status: &Status) -> RunsHere {
        let files = JobFiles(&self.name);
        match &self.backup.workload {
            None => RunsHere::Yes,
            // A stopped guest is saved only on request.
            Some(_)
                if self.task == BackupTask::Save
                    && self.backup.has_stopped_guest(status)
                    && (files.is_run_requested() || files.is_running()) =>
            {
                RunsHere::Yes
            }
            Some(workload) if self.backup.follows_workload(self.task) => where_it_runs(workload, status),
            Some(workload) => scrub::where_a_copy_is(workload, status),
        }
    }

    fn begins(&self, is_due: bool) -> bool {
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
                is_due && has_backup() && !self.backup.runs(BackupTask::Save)
            }
        }
    }

    fn run(&self, run: &Run<'_>) -> Result<Succeeded, Stopped> {
        let work = match self.task {
            BackupTask::Save => save::run,
            BackupTask::RestoreTest => prove::run,
            BackupTask::VerifyRepository => verify::run,
            BackupTask::WatchWalArchive => return archive::run(&self.backup, run),
            BackupTask::Scrub => return scrub::run(&self.backup, run),
        };
        let held = marks::hold(&self.backup);
        let ended = work(&self.backup, run);
        drop(held);
        if !matches!(ended, Err(Stopped::NotHere(_))) {
            marks::store(&self.backup, run);
        }
        ended
    }
}
