//! The probe kind `job`, which checks that a scheduled job of `palisade-jobs`, such as a backup, runs
//! regularly and succeeds.

use super::{
    CheckContext, ConfigError, ProbeDefinition, ProbeFinding, ProbeSample, ProbeTargets, Setting, digest,
};
use crate::config_reader::{SpannedText, printable};
use crate::sample::{JobSample, ProbeVerdict};

/// How many intervals may pass without a successful run. One would be too few, because a run may take longer
/// than its interval, or be retried.
const MAX_INTERVALS_WITHOUT_SUCCESS: u64 = 3;
/// How many additional affected jobs an alarm lists by name.
const MAX_LISTED_JOBS: usize = 5;

/// Checks that a job has run on schedule, and that its last run succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    /// The job's name, such as `backup-shop`.
    pub name: String,
    /// For a backup with `guests = true`, the separate job of each virtual machine. Otherwise empty.
    pub guest_jobs: Vec<String>,
}

impl Job {
    pub(crate) fn named(job: String) -> Self {
        Self { name: job, guest_jobs: Vec::new() }
    }

    /// Returns the worst finding among `guest_jobs`, which have one sample each. The reason also lists the
    /// other jobs with the same verdict.
    fn grade_guests(&self, samples: &[ProbeSample]) -> ProbeFinding {
        let findings: Vec<ProbeFinding> = samples.iter().map(|sample| self.grade(sample)).collect();
        for verdict in [ProbeVerdict::Failed, ProbeVerdict::Degraded, ProbeVerdict::Unknown] {
            let mut affected =
                self.guest_jobs.iter().zip(&findings).filter(|(_, finding)| finding.verdict == verdict);
            let Some((job, finding)) = affected.next() else { continue };
            let listed: Vec<&str> =
                affected.by_ref().take(MAX_LISTED_JOBS).map(|(job, _)| job.as_str()).collect();
            let others = describe_other_jobs(&listed, affected.count());
            return ProbeFinding { verdict, reason: format!("{job}: {}{others}", finding.reason) };
        }
        ProbeFinding::healthy()
    }
}

impl ProbeDefinition for Job {
    const NAME: &'static str = "job";
    const SETTINGS: &'static [Setting] = &[Setting::required("job", "name", "\"backup-shop\"")
        .with_description(
            "a job, such as `backup-` plus a [[backup]] name. Every host already probes each job",
        )];

    fn from_raw(context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let job: SpannedText = context.required_setting("job")?;
        context.targets.jobs.iter().find(|known| known.name == *job.get_ref()).cloned().ok_or_else(|| {
            let names: Vec<&str> = context.targets.jobs.iter().map(|known| known.name.as_str()).collect();
            let message = format!("there is no job `{}`", printable(job.get_ref()));
            let help = match names.as_slice() {
                [] => "add a [[backup]], whose job is called `backup-` plus its name".to_owned(),
                jobs => format!("write one of: {}", jobs.join(", ")),
            };
            context.probe_error(job.span(), &message, help)
        })
    }

    fn default_probes(targets: &ProbeTargets<'_>) -> Vec<Self> {
        targets.jobs.to_vec()
    }

    fn default_name(&self) -> String {
        self.name.clone()
    }

    /// Workloads do not move away because a backup is missing.
    fn is_report_only(&self) -> bool {
        true
    }

    fn grade(&self, sample: &ProbeSample) -> ProbeFinding {
        if let ProbeSample::GuestJobs(samples) = sample {
            return self.grade_guests(samples);
        }
        let ProbeSample::Job(JobSample { has_scheduler, status: job }) = sample else {
            return sample.grade();
        };
        if !has_scheduler {
            let message = "no jobs run on this host, because palisade-jobs is not running. Run `systemctl start palisade-jobs`";
            return ProbeFinding::failed(message);
        }
        if job.not_run_here_reason.is_some() {
            return ProbeFinding::healthy();
        }
        if let Some(failure) = &job.failure {
            return ProbeFinding::failed(failure);
        }
        if let Some(ms) = job.stalled_ms() {
            return ProbeFinding::failed(format!(
                "the run has made no progress for {}. Check the repository and the network to it. To cancel the run, use `systemctl stop palisade-job@{}`",
                format_duration(ms),
                job.name
            ));
        }
        match (job.last_success_ago_ms, &job.warning) {
            // An overdue job does not fail while a run is in progress. Otherwise, a host that has just taken
            // over a workload would raise an alarm, because its last success dates from when it last ran that
            // workload.
            (Some(ms), _)
                if ms > job.interval_ms.saturating_mul(MAX_INTERVALS_WITHOUT_SUCCESS)
                    && job.progress.is_none() =>
            {
                ProbeFinding::failed(format!(
                    "the last successful run began {} ago, but the job should run every {}",
                    format_duration(ms),
                    format_duration(job.interval_ms)
                ))
            }
            (_, Some(warning)) => ProbeFinding::degraded(warning),
            // This includes a job without any result, whose first run is in progress or about to begin.
            (Some(_) | None, None) => ProbeFinding::healthy(),
        }
    }

    fn digest_text(&self) -> String {
        // `guest_jobs` is left out, so that adding or removing a virtual machine does not change the digest.
        let Self { name: job, guest_jobs: _ } = self;
        digest::format_struct("Job", &[("job", digest::format_string(job))])
    }
}

fn describe_other_jobs(listed: &[&str], unlisted_count: usize) -> String {
    let names = listed.join(", ");
    if names.is_empty() {
        String::new()
    } else if unlisted_count == 0 {
        format!(". `palisade backup list` also shows problems with {names}")
    } else {
        format!(". `palisade backup list` also shows problems with {names} and {unlisted_count} more")
    }
}

/// Formats a duration in whole minutes, or in whole hours if it is at least two hours.
fn format_duration(ms: u64) -> String {
    let minutes = ms / 60_000;
    if minutes < 120 { format!("{minutes} min") } else { format!("{} h", minutes / 60) }
}
