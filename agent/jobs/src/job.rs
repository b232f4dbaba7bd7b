//! The parts of a job that differ from job to job.

use std::fmt;
use std::time::Duration;

use palisade_client::Status;
use palisade_client::jobs::{JobFailureCause, JobRecord};
use palisade_client::status::LocalWorkloadState;
use palisade_config::WeeklyTimes;
use palisade_os::file::ReadError;

use crate::failure::JobFailure;
use crate::run::JobRun;

/// The interval of a job that runs only when there is work for it.
pub(crate) const ON_DEMAND_INTERVAL: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// Something that this host does regularly, or on demand. When it runs, how it is ended, and who learns of its result is the same for all jobs.
pub trait Job {
    /// Its name in messages and files: letters, digits, dots, underscores and hyphens.
    fn name(&self) -> &str;

    /// How much time passes from the begin of one run to the next. With [`Self::times_of_day`], at most so much.
    fn interval(&self) -> Duration;

    /// The times of day at which it runs, if it has such.
    fn times_of_day(&self) -> Option<&WeeklyTimes> {
        None
    }

    /// The workload that it looks after.
    fn workload(&self) -> Option<&str> {
        None
    }

    /// Which other jobs it takes turns with.
    fn lane(&self) -> JobLane {
        JobLane::Immediate
    }

    /// For a job that follows a workload: fetches the record of its last run on any host.
    fn fetch_last_record(&self) {}

    /// For such a job: passes the record of a run that has ended on to the other hosts.
    fn share_record(&self, _: &mut JobRecord) {}

    /// A run that takes longer is ended.
    fn time_limit(&self) -> Duration;

    /// Whether this host has to run the job at present.
    fn assignment(&self, status: &Status) -> JobAssignment;

    /// Whether a run should begin now. `is_due`: its time has come.
    fn should_start(&self, is_due: bool) -> bool {
        is_due
    }

    /// A job that has not succeeded does not start twice within this time, for example if its program ends before it can leave a result.
    fn retry_delay(&self) -> Duration {
        Duration::from_secs(50)
    }

    /// Does the work, once.
    ///
    /// # Errors
    /// Why it did not succeed, for an operator.
    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError>;
}

/// The jobs of a host that take turns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobLane {
    /// It waits for no other job.
    Immediate,
    /// It takes seconds, and waits only for its like.
    Short,
    /// It reads much data, as a proof does.
    HeavyRead,
    /// It makes a backup in the repositories at or below these places.
    BackupTo(Vec<String>),
}

/// Whether a host has to run a job.
#[derive(Debug, PartialEq, Eq)]
pub enum JobAssignment {
    /// It does.
    Assigned,
    /// It does not, for this reason. A run that is under way ends.
    NotAssigned(String),
    /// The agent does not know yet. No run begins, and one that is under way goes on.
    Unknown,
}

/// The result of a successful run.
#[derive(Debug, Default)]
pub struct JobOutput {
    /// In words.
    pub summary: String,
    /// What is wrong all the same.
    pub warning: Option<JobFailure>,
    /// Another host has done the work so long ago, so the next run counts from then.
    pub done_elsewhere_ago: Option<Duration>,
}

impl From<String> for JobOutput {
    fn from(result: String) -> Self {
        Self { summary: result, ..Self::default() }
    }
}

/// The end of a run that did not succeed.
#[derive(Debug)]
pub enum JobError {
    /// It failed.
    Failed(JobFailure),
    /// This host has no longer to run the job.
    NoLongerAssigned(String),
}

impl JobError {
    /// The end of a run by a failure with a known cause.
    pub(crate) fn failed(cause: JobFailureCause, why: String) -> Self {
        Self::Failed(JobFailure::new(cause, why))
    }

    /// The reason as the failure of one part of a run that goes on.
    pub(crate) fn into_failure(self) -> JobFailure {
        match self {
            Self::Failed(why) => why,
            Self::NoLongerAssigned(why) => why.into(),
        }
    }

    /// Puts words before the reason of a failure.
    pub(crate) fn with_prefix(self, words: &str) -> Self {
        match self {
            Self::Failed(why) => Self::Failed(why.with_prefix(words)),
            Self::NoLongerAssigned(_) => self,
        }
    }
}

impl From<String> for JobError {
    fn from(why: String) -> Self {
        Self::Failed(why.into())
    }
}

impl From<ReadError> for JobError {
    fn from(error: ReadError) -> Self {
        String::from(error).into()
    }
}

impl From<JobFailure> for JobError {
    fn from(why: JobFailure) -> Self {
        Self::Failed(why)
    }
}

impl fmt::Display for JobError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Failed(JobFailure { message: why, .. }) | Self::NoLongerAssigned(why)) = self;
        f.write_str(why)
    }
}

/// For a job that runs where this workload runs.
pub(crate) fn assign_to_workload_host(name: &str, status: &Status) -> JobAssignment {
    // The agent has not taken over the new configuration yet.
    let Some(workload) = status.workload_named(name) else {
        return JobAssignment::Unknown;
    };
    let elsewhere = workload.busy_hosts.iter().find(|host| **host != status.host);
    match (&workload.local_state, elsewhere) {
        (LocalWorkloadState::Running, _) => JobAssignment::Assigned,
        // After a restart of the agent.
        (LocalWorkloadState::Unknown | LocalWorkloadState::Unread | LocalWorkloadState::Other(_), None) => {
            JobAssignment::Unknown
        }
        (_, Some(host)) => JobAssignment::NotAssigned(format!("workload {name} runs on host {host}")),
        // Also while it stops: its file systems are unmounted soon, which open files would prevent.
        (_, None) => JobAssignment::NotAssigned(format!("workload {name} is not running")),
    }
}
