//! A job of `palisade-jobs`, by the files that its runs leave.

use palisade_client::jobs::{JobFiles, JobStatus, has_scheduler};
use palisade_client::notes::JOBS_SOCKET;
use palisade_config::BackupTask;
use palisade_config::sample::JobSample;

use super::sampler::{Duration, ProbeContext, ProbeDriver, ProbeSample, probe};

/// The scheduler plans its jobs within this time. It first fetches the notes of the other hosts.
const STARTING: Duration = Duration::from_secs(120);

impl ProbeDriver for probe::Job {
    async fn sample(&self, context: &mut ProbeContext, timeout: Duration) -> ProbeSample {
        let Self { name: job, guest_jobs: of_guests } = self.clone();
        let host = context.host.clone();
        let sample = move || match of_guests.is_empty() {
            true => look(&job, &host),
            false => ProbeSample::GuestJobs(of_guests.iter().map(|job| look(job, &host)).collect()),
        };
        context.guard.sample(timeout, sample).await
    }
}

fn look(job: &str, host: &str) -> ProbeSample {
    let is_scheduled = has_scheduler();
    match JobFiles(job).status() {
        Err(error) => ProbeSample::NotMeasurable(error.to_string()),
        // The scheduler has not written the plan yet.
        Ok(job) if is_scheduled && job.interval_ms == 0 => {
            match scheduler_age().is_some_and(|age| age < STARTING) {
                true => {
                    let not_here = Some("palisade-jobs has just started".to_owned());
                    ProbeSample::Job(JobSample {
                        has_scheduler: is_scheduled,
                        status: Box::new(JobStatus { not_run_here_reason: not_here, ..job }),
                    })
                }
                false => ProbeSample::NotMeasurable(
                    "palisade-jobs does not know this job. See `journalctl -u palisade-jobs`".to_owned(),
                ),
            }
        }
        Ok(mut job) => {
            job.failure = job.failure.take().map(|failure| with_command(failure, &job.name, host));
            ProbeSample::Job(JobSample { has_scheduler: is_scheduled, status: Box::new(job) })
        }
    }
}

/// The scheduler repeats a failed run only after a pause. So a failure that names no command gets the one which repeats the run at once.
fn with_command(failure: String, job: &str, host: &str) -> String {
    let of = |task: BackupTask| job.strip_prefix(&task.job_name(""));
    let command = match () {
        () if failure.contains('`') => return failure,
        () if let Some(name) = of(BackupTask::Save) => format!("`palisade backup run {name}`"),
        () if let Some(name) = of(BackupTask::RestoreTest) => format!("`palisade backup test {name}`"),
        () if let Some(name) = of(BackupTask::VerifyRepository) => format!("`palisade backup verify {name}`"),
        () => return failure,
    };
    format!("{}. To try again now, run {command} on {host}", failure.trim_end_matches('.'))
}

/// The scheduler makes its socket when it starts.
fn scheduler_age() -> Option<Duration> {
    std::fs::metadata(JOBS_SOCKET).ok()?.modified().ok()?.elapsed().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_job_of_a_backup_names_one_command() {
        for (job, failure, added) in [
            ("prove-erp", "interrupted", ". To try again now, run `palisade backup test erp` on a"),
            ("backup-erp", "run `palisade backup run erp --init`", ""),
            ("notify-mail", "interrupted", ""),
        ] {
            assert_eq!(with_command(failure.to_owned(), job, "a"), format!("{failure}{added}"));
        }
    }
}
