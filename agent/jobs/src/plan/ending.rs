//! The job `end-plans`: cleans up after runs that an operator has stopped.
//!
//! The job kills any processes that remain from the interrupted step, and then records that the step has
//! ended. When an operator later undrains a host that the run had drained, the job records that too.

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

/// How long the plan's runner has to end its step by itself.
const GRACE_PERIOD: Duration = Duration::from_secs(15);
/// Polling is needed, because there is no notification when a process that is not our child exits.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct EndPlansJob {
    pub(super) status: Status,
    /// The names of the notes (replicated documents) that store the runs that an operator has stopped.
    pub(super) stopped_run_notes: Vec<String>,
}

impl EndPlansJob {
    /// Returns the stopped run in `note`, if this host has to confirm that the run's step has ended. Normally
    /// the host that ran the step confirms this. If that host is gone, its processes are gone too, and the
    /// coordinator confirms it.
    fn run_awaiting_step_end(&self, note: &str) -> Option<PlanRun> {
        let status = &self.status;
        let is_coordinator = status.coordinator.as_ref() == Some(&status.host);
        let is_responsible_for = |host: &String| {
            *host == status.host || (is_coordinator && notes::is_host_outside_cluster(host, status))
        };
        notes::read::<PlanRun>(note)
            .ok()?
            .filter(|run| run.step_may_run_on.as_ref().is_some_and(is_responsible_for))
    }

    /// Returns the hosts that a stopped run left drained, and that have been undrained since. The coordinator
    /// records this, so that a later drain is not attributed to the run. On other hosts, the list is empty.
    fn undrained_hosts(&self, note: &str) -> Vec<&String> {
        let status = &self.status;
        if status.coordinator.as_ref() != Some(&status.host) {
            return Vec::new();
        }
        let is_drained = |host: &str| {
            status.active_alarms().any(|alarm| {
                alarm.code == AlarmCode::HostDrained && alarm.subject.host.as_deref() == Some(host)
            })
        };
        let heads = status.notes.iter().filter(|head| head.name == note);
        heads.flat_map(|head| &head.drained_hosts).filter(|host| !is_drained(host)).collect()
    }

    fn mark_drains_undone(&self, note: &str) -> Result<(), String> {
        let hosts = self.undrained_hosts(note);
        if hosts.is_empty() {
            return Ok(());
        }
        let change = |plan: Option<PlanRun>, _: &Status| {
            let mut plan = plan.filter(PlanRun::is_over).ok_or("the plan was started again")?;
            for step in &mut plan.steps {
                let is_drain_of_undrained_host =
                    hosts.iter().any(|host| step.host_for_action("drain") == Some(host));
                if rules::needs_undo(step.state) && is_drain_of_undrained_host {
                    step.state = StepState::Undone;
                    step.result = "an operator has ended the drain".to_owned();
                }
            }
            Ok(NoteChange::unjournaled(plan))
        };
        notes::update(note, RequiredHosts::Quorum, change)?;
        Ok(())
    }

    fn end_step_processes(&self, note: &str, run: &JobRun<'_>) -> Result<(), JobError> {
        let started_at = Instant::now();
        loop {
            // List the processes before reading the note, so that no process of the next run is killed.
            let remaining_pids = job_processes::job_pids(note).map_err(|error| format!("/proc: {error}"))?;
            let Some(stopped_run) = self.run_awaiting_step_end(note) else { return Ok(()) };
            if remaining_pids.is_empty() {
                let change = |plan: Option<PlanRun>, _: &Status| {
                    let plan =
                        plan.filter(|plan| *plan == stopped_run).ok_or("the plan was started again")?;
                    let text = format!(
                        "plan {}: no process of {} is still running",
                        plan.plan,
                        plan.describe_step()
                    );
                    Ok(NoteChange::journaled(PlanRun { step_may_run_on: None, ..plan }, text))
                };
                notes::update(note, RequiredHosts::Quorum, change).map_err(String::from)?;
                return Ok(());
            }
            if started_at.elapsed() > GRACE_PERIOD || !JobFiles(note).is_running() {
                for pid in remaining_pids {
                    // The process may have exited already.
                    let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
                }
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
            .any(|note| self.run_awaiting_step_end(note).is_some() || !self.undrained_hosts(note).is_empty())
    }

    fn retry_delay(&self) -> Duration {
        Duration::from_secs(5)
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        for note in &self.stopped_run_notes {
            self.end_step_processes(note, run)?;
        }
        for note in &self.stopped_run_notes {
            self.mark_drains_undone(note)?;
        }
        Ok("no process of a stopped plan is still running".to_owned().into())
    }
}
