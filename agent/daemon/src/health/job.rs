//! A job of `palisade-jobs`, by the files that its runs leave.

use palisade_client::jobs::{JobFiles, JobStatus, has_scheduler};
use palisade_client::notes::JOBS_SOCKET;
use palisade_core::config::sample::JobSample;

use super::sampler::{Duration, Look, ProbeContext, Sample, probe};

/// The scheduler plans its jobs within this time. It first fetches the notes of the other hosts.
const STARTING: Duration = Duration::from_secs(120);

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
            match scheduler_age().is_some_and(|age| age < STARTING) {
                true => {
                    let not_here = Some("palisade-jobs has just started".to_owned());
                    Sample::Job(JobSample { is_scheduled, job: Box::new(JobStatus { not_here, ..job }) })
                }
                false => Sample::Untaken(
                    "palisade-jobs does not know this job. See `journalctl -u palisade-jobs`".to_owned(),
                ),
            }
        }
        Ok(job) => Sample::Job(JobSample { is_scheduled, job: Box::new(job) }),
    }
}

/// The scheduler makes its socket when it starts.
fn scheduler_age() -> Option<Duration> {
    std::fs::metadata(JOBS_SOCKET).ok()?.modified().ok()?.elapsed().ok()
}
