//! The job `clean-up`: removes the leftovers of jobs and restores that were killed or lost power.

use std::time::Duration;

use palisade_client::Status;
use palisade_client::jobs::interrupted_jobs;
use palisade_config::{CLEAN_UP_JOB, Cluster};

use crate::backup::LOCK_NOTE;
use crate::job::{Job, JobAssignment, JobError, JobOutput};
use crate::run::JobRun;

/// The job also starts whenever there is something to remove, so the interval only decides how long its
/// warning stays visible.
const INTERVAL: Duration = Duration::from_secs(3600);
const TIME_LIMIT: Duration = Duration::from_secs(3600);

struct CleanUpJob {
    /// Whether a health probe expects this job to run regularly. Only a cluster with backups has that probe.
    has_probe: bool,
}

pub(crate) fn jobs(cluster: &Cluster, _: &Status) -> Vec<Box<dyn Job>> {
    vec![Box::new(CleanUpJob { has_probe: !cluster.backups.is_empty() })]
}

impl Job for CleanUpJob {
    fn name(&self) -> &str {
        CLEAN_UP_JOB
    }

    fn interval(&self) -> Duration {
        INTERVAL
    }

    fn time_limit(&self) -> Duration {
        TIME_LIMIT
    }

    fn assignment(&self, _: &Status) -> JobAssignment {
        JobAssignment::Assigned
    }

    fn should_start(&self, is_due: bool) -> bool {
        (is_due && self.has_probe) || !interrupted_jobs().is_empty()
    }

    fn run(&self, _: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let mut jobs = interrupted_jobs();
        // Repository locks come last: a frozen guest or a half-done restore must not wait for a repository.
        jobs.sort_by_key(|job| job.starts_with(LOCK_NOTE));

        let mut warnings = Vec::new();
        let mut failures = Vec::new();
        for job in &jobs {
            // `begin` returns `None` if the interrupted job is running again. That run then cleans up by
            // itself.
            match JobRun::begin(job)?.map(|run| run.clean_up()) {
                Some(Ok(messages)) => warnings.extend(messages),
                Some(Err(error)) => {
                    failures.push(format!("the leftovers of {job} cannot be removed: {error}"))
                }
                None => {}
            }
        }
        if !failures.is_empty() {
            return Err([failures, warnings].concat().join(". ").into());
        }

        let summary = match jobs.as_slice() {
            [] => "nothing was left".to_owned(),
            jobs => format!("cleaned up after {}", jobs.join(", ")),
        };
        let warning = if warnings.is_empty() { None } else { Some(warnings.join(". ").into()) };
        Ok(JobOutput { warning, ..summary.into() })
    }
}
