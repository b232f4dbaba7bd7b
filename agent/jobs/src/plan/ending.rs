//! The job `end-plans`: notes that a plan has ended, once no process of its step is left, and that an operator has ended its drains.

use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palisade_client::jobs::JobFiles;
use palisade_client::plans::{PlanRun, StepState};
use palisade_client::{Status, job_processes};
use palisade_core::record::AlarmCode;

use super::rules;
use crate::job::{Job, JobAssignment, JobError, JobOutput, ON_DEMAND_INTERVAL};
use crate::notes::{self, NoteChange, RequiredHosts};
use crate::run::JobRun;

/// So long the process of the plan has to end its step by itself.
const PATIENCE: Duration = Duration::from_secs(15);
/// No event tells that a process of another parent has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct EndPlansJob {
    pub(super) status: Status,
    /// The notes of the runs that an operator has stopped.
    pub(super) stopped_run_notes: Vec<String>,
}

impl EndPlansJob {
    /// The run, if this host has to note its end. The steps of a host that is gone have ended with it.
    fn ending(&self, note: &str) -> Option<PlanRun> {
        let status = &self.status;
        let is_coordinator = status.coordinator.as_ref() == Some(&status.host);
        let is_ours = |host: &String| {
            *host == status.host || (is_coordinator && notes::is_host_dead_or_departed(host, status))
        };
        notes::read::<PlanRun>(note).ok()?.filter(|run| run.step_may_run_on.as_ref().is_some_and(is_ours))
    }

    /// The hosts that a stopped run has left drained, and that are drained no longer. A later drain is not that of the run.
    fn undrained(&self, note: &str) -> Vec<&String> {
        let status = &self.status;
        let is_drained = |host: &str| {
            status.active_alarms().any(|alarm| {
                alarm.code == AlarmCode::HostDrained && alarm.subject.host.as_deref() == Some(host)
            })
        };
        let heads = status
            .notes
            .iter()
            .filter(|head| head.name == note && status.coordinator.as_ref() == Some(&status.host));
        heads.flat_map(|head| &head.drained_hosts).filter(|host| !is_drained(host)).collect()
    }

    fn forget_drains(&self, note: &str) -> Result<(), String> {
        let hosts = self.undrained(note);
        let change = |plan: Option<PlanRun>, _: &Status| {
            let mut plan = plan.filter(PlanRun::is_over).ok_or("the plan has begun again")?;
            let steps = plan.steps.iter_mut().filter(|step| rules::needs_undo(step.state));
            for step in
                steps.filter(|step| hosts.iter().any(|host| step.host_for_action("drain") == Some(host)))
            {
                (step.state, step.result) = (StepState::Undone, "an operator has ended the drain".to_owned());
            }
            Ok(NoteChange::unjournaled(plan))
        };
        if hosts.is_empty() {
            Ok(())
        } else {
            Ok(notes::update(note, RequiredHosts::Quorum, change).map(drop)?)
        }
    }

    fn end(&self, note: &str, run: &JobRun<'_>) -> Result<(), JobError> {
        let begun = Instant::now();
        loop {
            // In this order, so that no process of the next run is killed.
            let left = job_processes::job_pids(note).map_err(|error| format!("/proc: {error}"))?;
            let Some(ending) = self.ending(note) else { return Ok(()) };
            if left.is_empty() {
                let change = |plan: Option<PlanRun>, _: &Status| {
                    let plan = plan.filter(|plan| *plan == ending).ok_or("the plan has begun again")?;
                    let text = format!("plan {}: no program of {} is left", plan.plan, plan.describe_step());
                    Ok(NoteChange::journaled(PlanRun { step_may_run_on: None, ..plan }, text))
                };
                return Ok(notes::update(note, RequiredHosts::Quorum, change)
                    .map(drop)
                    .map_err(String::from)?);
            }
            if begun.elapsed() > PATIENCE || !JobFiles(note).is_running() {
                // It may have ended by itself.
                left.into_iter().for_each(|pid| _ = kill(Pid::from_raw(pid), Signal::SIGKILL));
            }
            run.pause(POLL_INTERVAL)?;
        }
    }
}

impl Job for EndPlansJob {
    fn name(&self) -> &str {
        "end-plans"
    }

    fn interval(&self) -> Duration {
        ON_DEMAND_INTERVAL
    }

    fn time_limit(&self) -> Duration {
        Duration::from_secs(60)
    }

    fn assignment(&self, status: &Status) -> JobAssignment {
        if status.quorate { JobAssignment::Assigned } else { JobAssignment::Unknown }
    }

    fn should_start(&self, _: bool) -> bool {
        self.stopped_run_notes
            .iter()
            .any(|note| self.ending(note).is_some() || !self.undrained(note).is_empty())
    }

    fn retry_delay(&self) -> Duration {
        Duration::from_secs(5)
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        self.stopped_run_notes.iter().try_for_each(|note| self.end(note, run))?;
        self.stopped_run_notes.iter().try_for_each(|note| self.forget_drains(note))?;
        Ok("no program of a stopped plan is left".to_owned().into())
    }
}
