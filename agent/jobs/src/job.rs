//! The [`Job`] trait, which each kind of job implements, and the results of a run.

use std::fmt;
use std::time::Duration;

use palisade_client::Status;
use palisade_client::jobs::{JobFailureCause, JobRecord};
use palisade_client::status::LocalWorkloadState;
use palisade_config::WeeklyTimes;
use palisade_os::file::ReadError;

use crate::failure::JobFailure;
use crate::run::JobRun;

/// The interval of a job that runs only when there is work for it. A century stands in for "never".
pub(crate) const ON_DEMAND_INTERVAL: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// Work that this host does regularly or on demand. Scheduling, cancellation and the reporting of results are
/// shared by all jobs.
pub trait Job {
    /// The job's name in messages and file names. Only letters, digits, dots, underscores and hyphens are
    /// allowed.
    fn name(&self) -> &str;

    /// The time from the start of one run to the start of the next. With [`Self::times_of_day`], this is an
    /// upper bound.
    fn interval(&self) -> Duration;

    /// The times of day at which the job runs, if it does not run at a fixed interval.
    fn times_of_day(&self) -> Option<&WeeklyTimes> {
        None
    }

    /// The workload that the job belongs to, if any.
    fn workload(&self) -> Option<&str> {
        None
    }

    /// Returns the lane of the job, which determines the other jobs that it may have to wait for.
    fn lane(&self) -> JobLane {
        JobLane::Immediate
    }

    /// Fetches the record of the last run, whichever host it was on. Only jobs that move between hosts with
    /// their workload need this.
    fn fetch_last_record(&self) {}

    /// Sends the record of a finished run to the other hosts. Only jobs that move between hosts with their
    /// workload need this.
    fn share_record(&self, _: &mut JobRecord) {}

    /// A run that takes longer than this is cancelled.
    fn time_limit(&self) -> Duration;

    /// Whether this host has to run the job at present.
    fn assignment(&self, status: &Status) -> JobAssignment;

    /// Whether a run should start now. `is_due` says whether the schedule calls for one.
    fn should_start(&self, is_due: bool) -> bool {
        is_due
    }

    /// The minimum time from the start of an unsuccessful run to the start of the next run. This prevents a
    /// tight loop if the process exits before it can record a result.
    fn retry_delay(&self) -> Duration {
        Duration::from_secs(50)
    }

    /// Does the work, once.
    ///
    /// # Errors
    /// The run failed, or was cancelled because this host no longer has to run the job.
    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError>;
}

/// A class of jobs that share a limit on how many run at once on a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobLane {
    /// Never waits for another job.
    Immediate,
    /// Takes seconds, and waits only for other short jobs.
    Short,
    /// Reads a lot of data, as a restore test does.
    HeavyRead,
    /// Makes a backup in the repositories at or below these locations.
    BackupTo(Vec<String>),
}

/// Whether a host has to run a job.
#[derive(Debug, PartialEq, Eq)]
pub enum JobAssignment {
    /// This host runs the job.
    Assigned,
    /// This host does not run the job, for the given reason. A run in progress is cancelled.
    NotAssigned(String),
    /// The agent does not know yet. No run starts, but a run in progress continues.
    Unknown,
}

/// The result of a successful run.
#[derive(Debug, Default)]
pub struct JobOutput {
    /// What the run did, for an operator.
    pub summary: String,
    /// A problem that did not make the run fail.
    pub warning: Option<JobFailure>,
    /// Set if another host has already done the work. The next run is then scheduled from that time.
    pub done_elsewhere_ago: Option<Duration>,
}

impl From<String> for JobOutput {
    fn from(summary: String) -> Self {
        Self { summary, ..Self::default() }
    }
}

/// Why a run did not succeed.
#[derive(Debug)]
pub enum JobError {
    /// The work itself failed.
    Failed(JobFailure),
    /// The run was cancelled, because this host no longer has to run the job.
    NoLongerAssigned(String),
}

impl JobError {
    pub(crate) fn failed(cause: JobFailureCause, message: String) -> Self {
        Self::Failed(JobFailure::new(cause, message))
    }

    /// Converts the error for a run that continues after one of its parts has failed.
    pub(crate) fn into_failure(self) -> JobFailure {
        match self {
            Self::Failed(failure) => failure,
            Self::NoLongerAssigned(reason) => reason.into(),
        }
    }

    /// Prefixes the message of a failure. A cancellation is left unchanged.
    pub(crate) fn with_prefix(self, prefix: &str) -> Self {
        match self {
            Self::Failed(failure) => Self::Failed(failure.with_prefix(prefix)),
            Self::NoLongerAssigned(_) => self,
        }
    }
}

impl From<String> for JobError {
    fn from(message: String) -> Self {
        Self::Failed(message.into())
    }
}

impl From<ReadError> for JobError {
    fn from(error: ReadError) -> Self {
        String::from(error).into()
    }
}

impl From<JobFailure> for JobError {
    fn from(failure: JobFailure) -> Self {
        Self::Failed(failure)
    }
}

impl fmt::Display for JobError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Failed(JobFailure { message, .. }) | Self::NoLongerAssigned(message)) = self;
        f.write_str(message)
    }
}

/// Assigns a job to the coordinator of a cluster that has quorum.
pub(crate) fn assign_to_coordinator(status: &Status) -> JobAssignment {
    if status.quorate && status.coordinator.as_ref() == Some(&status.host) {
        JobAssignment::Assigned
    } else {
        JobAssignment::NotAssigned("this host is not the coordinator".to_owned())
    }
}

/// Assigns a job to the host on which the workload `name` is running.
pub(crate) fn assign_to_workload_host(name: &str, status: &Status) -> JobAssignment {
    // The agent may not have loaded the new configuration yet.
    let Some(workload) = status.workload_named(name) else {
        return JobAssignment::Unknown;
    };
    let other_busy_host = workload.busy_hosts.iter().find(|host| **host != status.host);
    match (&workload.local_state, other_busy_host) {
        (LocalWorkloadState::Running, _) => JobAssignment::Assigned,
        // These states occur after a restart of the agent.
        (LocalWorkloadState::Unknown | LocalWorkloadState::Unread | LocalWorkloadState::Other(_), None) => {
            JobAssignment::Unknown
        }
        (_, Some(host)) => JobAssignment::NotAssigned(format!("workload {name} is running on host {host}")),
        // This includes a workload that is stopping: the job's open files would block its unmounts.
        (_, None) => JobAssignment::NotAssigned(format!("workload {name} is not running")),
    }
}
