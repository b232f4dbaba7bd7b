//! The job `clean-up`: removes what a job or a restore has left that was killed, or whose host lost its power.

use std::time::Duration;

use palisade_client::Status;
use palisade_client::jobs::interrupted_jobs;
use palisade_config::{CLEAN_UP_JOB, Cluster};

use crate::backup::LOCK_NOTE;
use crate::job::{Job, JobAssignment, JobError, JobOutput};
use crate::run::JobRun;

/// It runs whenever there is something to remove. So this is only for how long its warning stands.
const HOUR: Duration = Duration::from_secs(3600);

struct CleanUp {
    /// Only a cluster with backups has a probe that expects regular runs.
    has_probe: bool,
}

pub(crate) fn jobs(cluster: &Cluster, _: &Status) -> Vec<Box<dyn Job>> {
    vec![Box::new(CleanUp { has_probe: !cluster.backups.is_empty() })]
}

impl Job for CleanUp {
    fn name(&self) -> &str {
        CLEAN_UP_JOB
    }

    fn interval(&self) -> Duration {
        HOUR
    }

    fn time_limit(&self) -> Duration {
        HOUR
    }

    fn assignment(&self, _: &Status) -> JobAssignment {
        JobAssignment::Assigned
    }

    fn should_start(&self, is_due: bool) -> bool {
        (is_due && self.has_probe) || !interrupted_jobs().is_empty()
    }

    fn run(&self, _: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let (mut jobs, mut notes, mut failures) = (interrupted_jobs(), Vec::new(), Vec::new());
        // A frozen guest or a half-done restore must not wait for a repository.
        jobs.sort_by_key(|job| job.starts_with(LOCK_NOTE));
        for job in &jobs {
            // A new run of the job cleans up by itself.
            match JobRun::begin(job)?.map(|run| run.clean_up()) {
                Some(Ok(said)) => notes.extend(said),
                Some(Err(why)) => failures.push(format!("the leftovers of {job} cannot be removed: {why}")),
                None => {}
            }
        }
        if !failures.is_empty() {
            return Err([failures, notes].concat().join(". ").into());
        }
        let result = match jobs.as_slice() {
            [] => "nothing was left".to_owned(),
            jobs => format!("cleaned up after {}", jobs.join(", ")),
        };
        Ok(JobOutput { warning: (!notes.is_empty()).then(|| notes.join(". ").into()), ..result.into() })
    }
}
