//! One run of a job, from its lock to its record.

use std::time::Instant;

use palisade_client::format_versions;
use palisade_client::jobs::{DualTimestamp, RunOutcome};
use palisade_os::time::duration_ms;

use crate::agent::status;
use crate::job::{JobAssignment, JobError};
use crate::run::JobRun;
use crate::{jobs, load_config};

/// Runs the job of this name to its end.
pub(crate) fn run(name: &str) -> Result<(), String> {
    let (cluster, status) = (load_config()?, status()?);
    let jobs = jobs(&cluster, &status);
    let Some(job) = jobs.iter().find(|job| job.name() == name) else {
        let known: Vec<&str> = jobs.iter().map(|job| job.name()).collect();
        return Err(format!("there is no job `{name}`. The jobs of this cluster: {}", known.join(", ")));
    };
    match job.assignment(&status) {
        JobAssignment::Assigned => {}
        JobAssignment::NotAssigned(why) => return Err(format!("{name} does not run on this host: {why}")),
        JobAssignment::Unknown => {
            return Err(format!("{name} cannot run before the agent has checked all workloads"));
        }
    }
    let run = JobRun::begin(name)?.ok_or_else(|| format!("{name} is already running"))?;
    job.fetch_last_record();
    let before = match run.files.read_record() {
        Ok(record) => record,
        Err(error) if format_versions::is_newer_format(&error) => return Err(error.to_string()),
        Err(error) => {
            eprintln!("palisade-jobs: starting a new record: {error}");
            Default::default()
        }
    };
    let run = run.for_job(job.as_ref(), before.history.clone());
    let (begun, begin) = (DualTimestamp::now(), Instant::now());
    let mut record = before.clone();
    (record.last_started_at, record.outcome, record.previous_outcome) =
        (Some(begun.clone()), None, before.last_outcome(false));
    run.files.write_record(&record).map_err(|error| error.to_string())?;

    let ended = run.clean_up().map_err(JobError::from).and_then(|_| job.run(&run));
    // The job `clean-up` tries again, and raises the alarm.
    if let Err(why) = run.clean_up() {
        eprintln!("palisade-jobs: {why}");
    }
    let took_ms = duration_ms(begin.elapsed());
    (record.history, record.previous_outcome) = (run.history.take(), None);
    let ended = match ended {
        Ok(succeeded) => {
            let begun = begun.earlier_by(succeeded.done_elsewhere_ago.unwrap_or_default());
            (record.last_started_at, record.last_success_at) = (Some(begun.clone()), Some(begun));
            println!("{name}: {}", succeeded.summary);
            let cause = succeeded.warning.as_ref().map(|warning| warning.cause);
            record.outcome = Some(RunOutcome {
                took_ms,
                failure: None,
                warning: succeeded.warning.map(|warning| warning.message),
                cause,
                result: succeeded.summary,
            });
            Ok(())
        }
        Err(JobError::Failed(why)) => {
            let (failure, cause) = (Some(why.message.clone()), Some(why.cause));
            record.outcome = Some(RunOutcome { took_ms, failure, cause, ..RunOutcome::default() });
            Err(format!("{name}: {why}"))
        }
        // The next host runs the job, and this one is as it was before.
        Err(JobError::NoLongerAssigned(why)) => {
            run.files.write_record(&before).map_err(|error| error.to_string())?;
            return Err(format!("{name} was ended, because this host no longer runs it: {why}"));
        }
    };
    job.share_record(&mut record);
    run.files.write_record(&record).map_err(|error| error.to_string())?;
    ended
}
