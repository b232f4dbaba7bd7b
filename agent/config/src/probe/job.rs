//! `job`: the last run of a job of `palisade-jobs`.

use super::{
    CheckContext, ConfigError, ProbeDefinition, ProbeFinding, ProbeSample, ProbeTargets, Setting, digest,
};
use crate::config_reader::{SpannedText, printable};
use crate::sample::{JobSample, ProbeVerdict};

/// So many intervals may pass without a successful run: a run may take longer than its interval, or be repeated.
const INTERVALS_MAX: u64 = 3;
/// An alarm names so many further jobs of guests.
const NAMED_MAX: usize = 5;

/// A job, such as a backup, has run when it should, and its last run succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    /// Its name, such as `backup-shop`.
    pub name: String,
    /// If it is a job of the backup with `guests = true`: the jobs that run in its place, one for each guest.
    pub guest_jobs: Vec<String>,
}

impl Job {
    pub(crate) fn named(job: String) -> Self {
        Self { name: job, guest_jobs: Vec::new() }
    }

    /// The worst finding among the jobs of the guests, with the names of the jobs that are as bad.
    fn grade_guests(&self, samples: &[ProbeSample]) -> ProbeFinding {
        let findings: Vec<ProbeFinding> = samples.iter().map(|sample| self.grade(sample)).collect();
        for grade in [ProbeVerdict::Failed, ProbeVerdict::Degraded, ProbeVerdict::Unknown] {
            let mut found = self.guest_jobs.iter().zip(&findings).filter(|(_, found)| found.verdict == grade);
            let Some((job, first)) = found.next() else { continue };
            let named: Vec<&str> = found.by_ref().take(NAMED_MAX).map(|(job, _)| job.as_str()).collect();
            let others = match (named.join(", "), found.count()) {
                (named, _) if named.is_empty() => named,
                (named, 0) => format!(". `palisade backup list` also shows trouble with {named}"),
                (named, more) => {
                    format!(". `palisade backup list` also shows trouble with {named} and {more} more")
                }
            };
            return ProbeFinding { verdict: grade, reason: format!("{job}: {}{others}", first.reason) };
        }
        ProbeFinding::healthy()
    }
}

impl ProbeDefinition for Job {
    const NAME: &'static str = "job";
    const SETTINGS: &'static [Setting] = &[Setting::required("job", "name", "\"backup-shop\"").with_description(
        "the name of a job, such as `backup-` with the name of a [[backup]]. Every host has this probe for each job",
    )];

    fn from_raw(at: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let job: SpannedText = at.required_setting("job")?;
        at.targets.jobs.iter().find(|known| known.name == *job.get_ref()).cloned().ok_or_else(|| {
            let names: Vec<&str> = at.targets.jobs.iter().map(|known| known.name.as_str()).collect();
            let what = format!("there is no job `{}`", printable(job.get_ref()));
            let help = match names.as_slice() {
                [] => "add a [[backup]], whose job is called `backup-` and its name".to_owned(),
                jobs => format!("write one of: {}", jobs.join(", ")),
            };
            at.probe_error(job.span(), &what, help)
        })
    }

    fn default_probes(has: &ProbeTargets<'_>) -> Vec<Self> {
        has.jobs.to_vec()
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
        let ProbeSample::Job(JobSample { has_scheduler: is_scheduled, status: job }) = sample else {
            return sample.grade();
        };
        if !is_scheduled {
            let what = "no jobs run on this host, because palisade-jobs is not running. Run `systemctl start palisade-jobs`";
            return ProbeFinding::failed(what);
        }
        if job.not_run_here_reason.is_some() {
            return ProbeFinding::healthy();
        }
        if let Some(failure) = &job.failure {
            return ProbeFinding::failed(failure);
        }
        if let Some(ms) = job.stalled_ms() {
            return ProbeFinding::failed(format!(
                "the run has made no progress for {}. Check the repository and the network to it. `systemctl stop palisade-job@{}` ends the run",
                in_words(ms),
                job.name
            ));
        }
        match (job.last_success_ago_ms, &job.warning) {
            // A host that has taken over a workload still has the result from the last time that it ran the workload.
            (Some(ms), _) if ms > job.interval_ms.saturating_mul(INTERVALS_MAX) && job.progress.is_none() => {
                ProbeFinding::failed(format!(
                    "the last successful run began {} ago, but the job should run every {}",
                    in_words(ms),
                    in_words(job.interval_ms)
                ))
            }
            (_, Some(warning)) => ProbeFinding::degraded(warning),
            // Without any result, the first run is under way or about to begin.
            (Some(_) | None, None) => ProbeFinding::healthy(),
        }
    }

    fn digest_text(&self) -> String {
        // The guests come and go without a change of the digest.
        let Self { name: job, guest_jobs: _ } = self;
        digest::format_struct("Job", &[("job", digest::format_string(job))])
    }
}

/// Minutes, or hours from two hours on.
fn in_words(ms: u64) -> String {
    let minutes = ms / 60_000;
    if minutes < 120 { format!("{minutes} min") } else { format!("{} h", minutes / 60) }
}
