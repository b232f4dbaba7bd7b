//! A job of `palisade-jobs`, by the files that its runs leave.

use palisade_client::jobs::{JobFiles, has_scheduler};
use palisade_core::config::sample::JobSample;

use super::sampler::{Duration, Look, ProbeContext, Sample, probe};

impl Look for probe::Job {
    async fn look(&self, context: &mut ProbeContext, timeout: Duration) -> Sample {
        let job = self.job.clone();
        context.guard.look(timeout, move || look(&job)).await
    }
}

fn look(job: &str) -> Sample {
    let is_scheduled = has_scheduler();
    match JobFiles(job).status() {
        Err(error) => Sample::Untaken(error.to_string()),
        // The scheduler has not written the plan yet.
        Ok(job) if is_scheduled && job.every_ms == 0 => {
            Sample::Untaken("palisade-jobs has just started".to_owned())
        }
        Ok(job) => Sample::Job(JobSample { is_scheduled, job: Box::new(job) }),
    }
}
