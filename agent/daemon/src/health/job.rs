//! The `job` probe, which reports the status of a scheduled job, such as a backup.
//!
//! The scheduler, `palisade-jobs`, is a separate program. The probe reads the files in which the scheduler
//! stores each job's schedule and last result.

use palisade_client::jobs::{JobFiles, has_scheduler};
use palisade_client::notes::JOBS_SOCKET;
use palisade_config::BackupTask;
use palisade_config::sample::JobSample;

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, probe};

/// The time that a newly started scheduler may take to schedule its jobs. The scheduler first has to fetch
/// the state of the jobs from the other hosts.
const SCHEDULER_START_TIME: Duration = Duration::from_secs(120);

impl ProbeDriver for probe::Job {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        let Self { name, guest_jobs } = self.clone();
        let host = context.host.clone();
        let sample = move || {
            if guest_jobs.is_empty() {
                sample_job(&name, &host)
            } else {
                // A backup of all VMs runs as one job for each VM.
                ProbeSample::GuestJobs(guest_jobs.iter().map(|job| sample_job(job, &host)).collect())
            }
        };
        context.guard.sample(timeout, sample).await
    }
}

fn sample_job(job: &str, host: &str) -> ProbeSample {
    let has_scheduler = has_scheduler();
    let mut status = match JobFiles(job).status() {
        Ok(status) => status,
        Err(error) => return ProbeSample::NotMeasurable(error.to_string()),
    };
    // The interval is zero until the scheduler has written the job's schedule.
    let awaits_schedule = has_scheduler && status.interval_ms == 0;
    if !awaits_schedule {
        status.failure = status.failure.take().map(|failure| with_retry_hint(failure, &status.name, host));
    } else if scheduler_age().is_some_and(|age| age < SCHEDULER_START_TIME) {
        status.not_run_here_reason = Some("palisade-jobs has just started".to_owned());
    } else {
        return ProbeSample::NotMeasurable(
            "palisade-jobs does not know this job. See `journalctl -u palisade-jobs`".to_owned(),
        );
    }
    ProbeSample::Job(JobSample { has_scheduler, status: Box::new(status) })
}

/// Appends the command that retries a failed backup job, because the scheduler itself retries only after a
/// pause. A message that already suggests a command is left unchanged.
fn with_retry_hint(failure: String, job: &str, host: &str) -> String {
    let mentions_command = failure.contains('`');
    if mentions_command {
        return failure;
    }
    let backup_name = |task: BackupTask| job.strip_prefix(&task.job_name(""));
    let command = if let Some(name) = backup_name(BackupTask::Save) {
        format!("`palisade backup run {name}`")
    } else if let Some(name) = backup_name(BackupTask::RestoreTest) {
        format!("`palisade backup test {name}`")
    } else if let Some(name) = backup_name(BackupTask::VerifyRepository) {
        format!("`palisade backup verify {name}`")
    } else {
        return failure;
    };
    format!("{}. To try again now, run {command} on {host}", failure.trim_end_matches('.'))
}

/// Returns how long the scheduler has been running, judging by the socket that it creates when it starts.
fn scheduler_age() -> Option<Duration> {
    std::fs::metadata(JOBS_SOCKET).ok()?.modified().ok()?.elapsed().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_hint_is_added_only_to_backup_failures_that_suggest_no_command() {
        for (job, failure, added) in [
            ("prove-erp", "interrupted", ". To try again now, run `palisade backup test erp` on a"),
            ("backup-erp", "run `palisade backup run erp --init`", ""),
            ("notify-mail", "interrupted", ""),
        ] {
            assert_eq!(with_retry_hint(failure.to_owned(), job, "a"), format!("{failure}{added}"));
        }
    }
}
