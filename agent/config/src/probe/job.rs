//! `job`: the last run of a job of `palisade-jobs`.

use super::{At, ConfigError, Finding, Has, Kind, Sample, Setting, digest};
use crate::sample::{JobSample, Verdict};
use crate::source::{Text, shown};

/// So many intervals may pass without a successful run: a run may take longer than its interval, or be repeated.
const INTERVALS_MAX: u64 = 3;
/// An alarm names so many further jobs of guests.
const NAMED_MAX: usize = 5;

/// A job, such as a backup, has run when it should, and its last run succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    /// Its name, such as `backup-shop`.
    pub job: String,
    /// If it is a job of the backup with `guests = true`: the jobs that run in its place, one for each guest.
    pub of_guests: Vec<String>,
}

impl Job {
    pub(crate) fn named(job: String) -> Self {
        Self { job, of_guests: Vec::new() }
    }

    /// The worst finding among the jobs of the guests, with the names of the jobs that are as bad.
    fn grade_guests(&self, samples: &[Sample]) -> Finding {
        let findings: Vec<Finding> = samples.iter().map(|sample| self.grade(sample)).collect();
        for grade in [Verdict::Failed, Verdict::Degraded, Verdict::Unknown] {
            let mut found = self.of_guests.iter().zip(&findings).filter(|(_, found)| found.grade == grade);
            let Some((job, first)) = found.next() else { continue };
            let named: Vec<&str> = found.by_ref().take(NAMED_MAX).map(|(job, _)| job.as_str()).collect();
            let others = match (named.join(", "), found.count()) {
                (named, _) if named.is_empty() => named,
                (named, 0) => format!(". `palisade backup list` also shows trouble with {named}"),
                (named, more) => {
                    format!(". `palisade backup list` also shows trouble with {named} and {more} more")
                }
            };
            return Finding { grade, why: format!("{job}: {}{others}", first.why) };
        }
        Finding::healthy()
    }
}

impl Kind for Job {
    const NAME: &'static str = "job";
    const SETTINGS: &'static [Setting] = &[Setting::needed("job", "name", "\"backup-shop\"").means(
        "the name of a job, such as `backup-` with the name of a [[backup]]. Every host has this probe for each job",
    )];

    fn check(at: &At<'_>) -> Result<Self, ConfigError> {
        let job: Text = at.needed("job")?;
        at.has.jobs.iter().find(|known| known.job == *job.get_ref()).cloned().ok_or_else(|| {
            let names: Vec<&str> = at.has.jobs.iter().map(|known| known.job.as_str()).collect();
            let what = format!("there is no job `{}`", shown(job.get_ref()));
            let help = match names.as_slice() {
                [] => "add a [[backup]], whose job is called `backup-` and its name".to_owned(),
                jobs => format!("write one of: {}", jobs.join(", ")),
            };
            at.wrong(job.span(), &what, help)
        })
    }

    fn usual(has: &Has<'_>) -> Vec<Self> {
        has.jobs.to_vec()
    }

    fn usual_name(&self) -> String {
        self.job.clone()
    }

    /// Workloads do not move away because a backup is missing.
    fn reports(&self) -> bool {
        true
    }

    fn grade(&self, sample: &Sample) -> Finding {
        if let Sample::Jobs(samples) = sample {
            return self.grade_guests(samples);
        }
        let Sample::Job(JobSample { is_scheduled, job }) = sample else { return sample.grade() };
        if !is_scheduled {
            let what = "no jobs run on this host, because palisade-jobs is not running. Run `systemctl start palisade-jobs`";
            return Finding::failed(what);
        }
        if job.not_here.is_some() {
            return Finding::healthy();
        }
        if let Some(failure) = &job.failure {
            return Finding::failed(failure);
        }
        if let Some(ms) = job.stalled_ms() {
            return Finding::failed(format!(
                "the run has made no progress for {}. Check the repository and the network to it. `systemctl stop palisade-job@{}` ends the run",
                in_words(ms),
                job.name
            ));
        }
        match (job.succeeded_ms, &job.warning) {
            // A host that has taken over a workload still has the result from the last time that it ran the workload.
            (Some(ms), _) if ms > job.every_ms.saturating_mul(INTERVALS_MAX) && job.progress.is_none() => {
                Finding::failed(format!(
                    "the last successful run began {} ago, but the job should run every {}",
                    in_words(ms),
                    in_words(job.every_ms)
                ))
            }
            (_, Some(warning)) => Finding::degraded(warning),
            // Without any result, the first run is under way or about to begin.
            (Some(_) | None, None) => Finding::healthy(),
        }
    }

    fn digest(&self) -> String {
        // The guests come and go without a change of the digest.
        let Self { job, of_guests: _ } = self;
        digest::fields("Job", &[("job", digest::text(job))])
    }
}

/// Minutes, or hours from two hours on.
fn in_words(ms: u64) -> String {
    let minutes = ms / 60_000;
    if minutes < 120 { format!("{minutes} min") } else { format!("{} h", minutes / 60) }
}
