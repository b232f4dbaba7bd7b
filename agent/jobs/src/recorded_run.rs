//! `palisade-jobs run NAME`: takes a job's lock, runs the job once, and records the outcome.
//!
//! The record is written once before the run, without an outcome, so that an interrupted run can be
//! recognised later.

use std::time::Instant;

use palisade_client::format_versions;
use palisade_client::jobs::{DualTimestamp, RunOutcome};
use palisade_os::time::duration_ms;

use crate::agent::status;
use crate::job::{JobAssignment, JobError};
use crate::run::JobRun;
use crate::{jobs, load_config};

pub(crate) fn run(name: &str) -> Result<(), String> {
    let cluster = load_config()?;
    let status = status()?;
    let jobs = jobs(&cluster, &status);
    let Some(job) = jobs.iter().find(|job| job.name() == name) else {
        let job_names: Vec<&str> = jobs.iter().map(|job| job.name()).collect();
        return Err(format!("there is no job `{name}`. Available jobs: {}", job_names.join(", ")));
    };
    match job.assignment(&status) {
        JobAssignment::Assigned => {}
        JobAssignment::NotAssigned(reason) => {
            return Err(format!("{name} does not run on this host: {reason}"));
        }
        JobAssignment::Unknown => {
            return Err(format!("{name} cannot run before the agent has checked all workloads"));
        }
    }

    let run = JobRun::begin(name)?.ok_or_else(|| format!("{name} is already running"))?;
    job.fetch_last_record();
    let previous_record = match run.files.read_record() {
        Ok(record) => record,
        Err(error) if format_versions::is_newer_format(&error) => return Err(error.to_string()),
        Err(error) => {
            eprintln!("palisade-jobs: starting a new record: {error}");
            Default::default()
        }
    };
    let run = run.for_job(job.as_ref(), previous_record.history.clone());

    let started_at = DualTimestamp::now();
    let stopwatch = Instant::now();
    let mut record = previous_record.clone();
    record.last_started_at = Some(started_at.clone());
    record.outcome = None;
    record.previous_outcome = previous_record.last_outcome(false);
    run.files.write_record(&record).map_err(|error| error.to_string())?;

    let result = run.clean_up().map_err(JobError::from).and_then(|_| job.run(&run));
    // If this fails, the job `clean-up` tries again and raises the alarm.
    if let Err(reason) = run.clean_up() {
        eprintln!("palisade-jobs: {reason}");
    }

    let took_ms = duration_ms(stopwatch.elapsed());
    record.history = run.history.take();
    record.previous_outcome = None;
    let result = match result {
        Ok(output) => {
            let started_at = started_at.earlier_by(output.done_elsewhere_ago.unwrap_or_default());
            record.last_started_at = Some(started_at.clone());
            record.last_success_at = Some(started_at);
            println!("{name}: {}", output.summary);
            let cause = output.warning.as_ref().map(|warning| warning.cause);
            record.outcome = Some(RunOutcome {
                took_ms,
                failure: None,
                warning: output.warning.map(|warning| warning.message),
                cause,
                result: output.summary,
            });
            Ok(())
        }
        Err(JobError::Failed(failure)) => {
            record.outcome = Some(RunOutcome {
                took_ms,
                failure: Some(failure.message.clone()),
                cause: Some(failure.cause),
                ..RunOutcome::default()
            });
            Err(format!("{name}: {failure}"))
        }
        // Another host runs the job now, so this run leaves no trace in the record.
        Err(JobError::NoLongerAssigned(reason)) => {
            run.files.write_record(&previous_record).map_err(|error| error.to_string())?;
            return Err(format!("{name} was stopped, because this host no longer runs it: {reason}"));
        }
    };
    job.share_record(&mut record);
    run.files.write_record(&record).map_err(|error| error.to_string())?;
    result
}
