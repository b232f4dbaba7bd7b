//! The rules that decide which host works on a run of a plan, and whether it may begin a step. This module
//! does no I/O.
//!
//! The state of a run is stored in a *note*, a small document that all members replicate. Before a step
//! begins, every member stores that the step has begun, and before the next step begins, every member stores
//! the result. So a host that takes over after an interruption knows which step may have been interrupted.
//! That host repeats the step only if it can see that the step is not done, or if repeating it is harmless.

use std::collections::BTreeMap;

use palisade_client::plans::{PlanRun, PlanRunState, StepRun, StepState};
use palisade_client::{RestorePoint, Status};
use palisade_config::{Plan, PlanStep};

use super::step::StepExecutor;
use super::{MAX_RESULT_BYTES, saved_steps, set_step_state};
use crate::notes::{NoteChange, is_host_outside_cluster, member_incarnations};
use crate::truncate_line;

/// The size of the block of answer numbers that each host uses while other hosts are absent. No run gets this
/// many answers. See [`skip_unseen_answers`].
const ANSWER_BLOCK_SIZE: u32 = 1000;

/// An operator's order to run a plan.
pub(super) struct PlanOrder<'a> {
    pub(super) plan: &'a Plan,
    pub(super) restore_point: Option<&'a RestorePoint>,
    pub(super) operator: &'a str,
    pub(super) reason: &'a str,
    pub(super) time_ms: u64,
}

impl PlanOrder<'_> {
    /// Creates the run that follows `last`, unless that one is still in progress.
    pub(super) fn new_run(
        &self,
        last: Option<PlanRun>,
        status: &Status,
    ) -> Result<NoteChange<PlanRun>, String> {
        let Self { plan, restore_point, operator, reason, time_ms } = *self;
        if let Some(last) = last.as_ref().filter(|last| !last.is_over() && !may_be_superseded(last, status)) {
            return Err(format!("{} has already begun this plan: {}", last.ordered_by, last.summary()));
        }

        let pending_step = |step: &PlanStep| StepRun {
            key: step.storage_key(),
            digest: saved_steps::step_digest(step),
            description: step.to_string(),
            state: StepState::Pending,
            result: String::new(),
        };
        let workloads_to_run = status.workloads.iter().filter(|workload| workload.should_run());
        let run = PlanRun {
            plan: plan.name.clone(),
            number: last.map_or(1, |last| last.number.saturating_add(1)),
            ordered_by: truncate_line(operator, 200),
            reason: reason.to_owned(),
            began_ms: time_ms,
            state: PlanRunState::Running,
            host: status.host.clone(),
            step_index: 0,
            is_undoing: false,
            steps: plan.steps.iter().map(pending_step).collect(),
            last_host_by_workload: workloads_to_run
                .map(|workload| {
                    (workload.name.clone(), workload.running_host().unwrap_or_default().to_owned())
                })
                .collect(),
            shutdown_incarnations: BTreeMap::new(),
            member_incarnations: current_members(status),
            restore_point: restore_point.cloned(),
            accepts_restore_point: false,
            answer_count: skip_unseen_answers(0, status),
            step_may_run_on: None,
            ups_stop_timeout_ms: None,
            ups_has_mains: false,
        };
        let text = format!("plan {}: {operator} begins run {} ({reason})", plan.name, run.number);
        Ok(NoteChange::journaled(run, text))
    }

    /// Creates the run by which this host tells the members at its site that a UPS is nearly empty. The first
    /// step is marked as begun at once, because there may be no quorum to begin it.
    pub(super) fn new_ups_shutdown_run(
        &self,
        last: Option<PlanRun>,
        stop_timeout_ms: u64,
        status: &Status,
    ) -> Result<NoteChange<PlanRun>, String> {
        let mut hosts_to_shut_down = BTreeMap::new();
        if let Some(last) = &last
            && last.state == PlanRunState::Running
            && starts_with_power_off(last)
        {
            hosts_to_shut_down.extend(hosts_still_up(last, status));
            if hosts_to_shut_down.contains_key(&status.host) {
                return Ok(NoteChange::unjournaled(last.clone()));
            }
        }
        let is_at_this_site =
            |(host, _): &(String, String)| status.site_of(host) == status.site_of(&status.host);
        hosts_to_shut_down.extend(current_members(status).into_iter().filter(is_at_this_site));
        hosts_to_shut_down.insert(status.host.clone(), status.incarnation.clone());

        // The new run replaces an unfinished power-down.
        let last = last.map(|last| {
            if starts_with_power_off(&last) { PlanRun { state: PlanRunState::Done, ..last } } else { last }
        });
        let mut change = self.new_run(last, status)?;
        change.content.shutdown_incarnations = hosts_to_shut_down;
        change.content.ups_stop_timeout_ms = Some(stop_timeout_ms);
        begin_step(&mut change.content);
        Ok(change)
    }
}

/// Whether the run is a power-down whose first step shuts the hosts down. Earlier releases began a power-down
/// with steps that stop the workloads, so their runs also have to start the workloads again.
pub(super) fn starts_with_power_off(run: &PlanRun) -> bool {
    run.steps.first().is_some_and(|step| step.matches_step(&PlanStep::PowerOff))
}

/// Returns the hosts that the run wants off and that have not shut down yet, with their incarnations.
fn hosts_still_up(run: &PlanRun, status: &Status) -> impl Iterator<Item = (String, String)> {
    current_members(status)
        .into_iter()
        .filter(|(host, incarnation)| run.shutdown_incarnations.get(host) == Some(incarnation))
}

/// Whether a new run may replace `run` although it has not ended. This applies to a power-down that is only
/// waiting for the cluster to come back, or for an operator.
fn may_be_superseded(run: &PlanRun, status: &Status) -> bool {
    let is_past_shutdown = run.step_index > 0
        || (!run.shutdown_incarnations.is_empty() && hosts_still_up(run, status).next().is_none());
    starts_with_power_off(run) && (is_past_shutdown || run.awaits_operator())
}

/// Assigns the run to this host. Each runner process makes this change before any other. `steps` are the
/// steps of the run.
///
/// A new version is written even if the run stays on the same host, because a lost host may hold a version
/// that no other host has received.
pub(super) fn take_over(
    run: Option<PlanRun>,
    steps: &[PlanStep],
    status: &Status,
) -> Result<NoteChange<PlanRun>, String> {
    let mut run = run.filter(|run| run.state == PlanRunState::Running).ok_or("the plan is not running")?;
    let previous_host = std::mem::replace(&mut run.host, status.host.clone());
    if previous_host != status.host && !is_host_outside_cluster(&previous_host, status) {
        return Err(format!("host {previous_host} is running the plan"));
    }

    let has_rebooted = !run.member_incarnations.is_empty()
        && !continuous_members(&run, status).any(|host| *host == status.host);
    // A host that is unreachable, but not proven dead, may already have taken the run over.
    let waits_for_unreachable = previous_host != status.host || has_rebooted;
    match absent_host_possibly_ahead(&run, status) {
        // Do not update `member_incarnations` yet. The next change then also detects that the absent host may
        // be ahead, and overrides the versions of that host.
        Some(absent) => {
            mark_steps_as_possibly_run(&mut run, steps, absent);
            run.answer_count = skip_unseen_answers(run.answer_count, status);
        }
        None => run.member_incarnations = current_members(status),
    }

    let text = format!(
        "plan {}: {} continues at {}, because {previous_host} left the cluster",
        run.plan,
        status.host,
        run.describe_step()
    );
    let change = if previous_host == status.host {
        NoteChange::unjournaled(run)
    } else {
        NoteChange::journaled(run, text)
    };
    Ok(NoteChange { waits_for_unreachable, ..change })
}

/// Returns the hosts that have been members without interruption since the run was last changed.
fn continuous_members<'a>(run: &PlanRun, status: &'a Status) -> impl Iterator<Item = &'a String> {
    member_incarnations(status)
        .filter(|(host, incarnation)| run.member_incarnations.get(*host) == Some(*incarnation))
        .map(|(host, _)| host)
}

/// Returns an absent host that may have continued the run on its own. That is possible only if every current
/// member has been out of the cluster at some time since the run was last changed.
fn absent_host_possibly_ahead<'a>(run: &PlanRun, status: &'a Status) -> Option<&'a String> {
    let have_all_been_away =
        !run.member_incarnations.is_empty() && continuous_members(run, status).next().is_none();
    if have_all_been_away { first_absent_host(status) } else { None }
}

fn first_absent_host(status: &Status) -> Option<&String> {
    status.hosts.iter().map(|host| &host.name).find(|host| !status.view.contains(host))
}

/// Returns the answer count with which a run continues.
///
/// The count is part of each question's ID. An absent host may have continued the run and asked questions of
/// its own, whose IDs must not be reused. So the count jumps ahead to the next block of numbers that is
/// reserved for this host.
fn skip_unseen_answers(answer_count: u32, status: &Status) -> u32 {
    if first_absent_host(status).is_none() {
        return answer_count;
    }
    let Some((host_number, _)) = (1..).zip(&status.hosts).find(|(_, host)| host.name == status.host) else {
        return answer_count;
    };
    let cycle = ANSWER_BLOCK_SIZE * u32::try_from(status.hosts.len()).unwrap_or(1);
    answer_count.div_ceil(cycle).saturating_mul(cycle).saturating_add(host_number * ANSWER_BLOCK_SIZE)
}

/// Marks each remaining step that must not run twice as begun, because it may have run on the `absent` host.
fn mark_steps_as_possibly_run(run: &mut PlanRun, steps: &[PlanStep], absent: &str) {
    let (begun, _) = begun_and_ended_states(run);
    for (index, (step_run, step)) in run.steps.iter_mut().zip(steps).enumerate() {
        let may_have_run = if run.is_undoing {
            index <= run.step_index
                && needs_undo(step_run.state)
                && StepExecutor::inverse(step).is_some_and(|inverse| needs_run_once_guard(&inverse))
        } else {
            index >= run.step_index && step_run.state == StepState::Pending && needs_run_once_guard(step)
        };
        if may_have_run {
            step_run.state = begun;
            step_run.result = format!("it may have run on {absent}");
        }
    }
}

/// What a host does at a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepAction {
    /// Record that the step begins, and then execute it.
    Begin,
    /// The step needs no work. Record this state and result.
    FinishWithoutWork(StepState, &'static str),
    /// An operator has to decide.
    Halt(&'static str),
}

/// Decides what to do at `step`, which is the current step or, while the run is being undone, its inverse.
/// `is_done` is `None` if there is no way to check whether the step is done.
pub(super) fn next_action(run: &PlanRun, step: &PlanStep, is_done: Option<bool>) -> StepAction {
    let (begun, done) = begun_and_ended_states(run);
    let was_interrupted = run.steps.get(run.step_index).is_some_and(|step_run| step_run.state == begun);
    match (is_done, was_interrupted) {
        (Some(true), true) => {
            StepAction::FinishWithoutWork(done, "it turned out to be done after an interruption")
        }
        (Some(true), false) => StepAction::FinishWithoutWork(
            if run.is_undoing { done } else { StepState::Skipped },
            "there was nothing to do",
        ),
        (None, true) if !StepExecutor::may_be_repeated(step) => StepAction::Halt(
            "the step was interrupted, and may or may not have completed. It has no `done` check, so verify it yourself",
        ),
        (Some(false) | None, _) => StepAction::Begin,
    }
}

/// Whether the step must not run twice, and has no way to check whether it is done. Only the recorded state
/// then prevents a second run.
pub(super) fn needs_run_once_guard(step: &PlanStep) -> bool {
    matches!(step, PlanStep::Restore(_) | PlanStep::RestoreChosen(_) | PlanStep::RotateKeys)
        || matches!(step, PlanStep::RunProgram(program) if program.done_check.is_none())
}

/// Whether a step in this state has to be undone.
pub(super) fn needs_undo(state: StepState) -> bool {
    [StepState::Begun, StepState::Failed, StepState::Done, StepState::Undoing].contains(&state)
}

/// Returns the states that mark a step as begun and as ended: `Undoing` and `Undone` while the run is being
/// undone, and otherwise `Begun` and `Done`.
pub(super) fn begun_and_ended_states(run: &PlanRun) -> (StepState, StepState) {
    if run.is_undoing { (StepState::Undoing, StepState::Undone) } else { (StepState::Begun, StepState::Done) }
}

/// Records that the current step begins on the run's host.
pub(super) fn begin_step(run: &mut PlanRun) {
    let (begun, _) = begun_and_ended_states(run);
    let result = format!("on {}", run.host);
    set_step_state(run, begun, &result);
}

/// Halts the run at the current step, until an operator decides how to continue.
pub(super) fn halt(run: &mut PlanRun, reason: &str) {
    // Only a step that has begun is marked as failed, because a failed step would later be undone.
    let state = run.steps.get(run.step_index).map_or(StepState::Pending, |step| step.state);
    set_step_state(run, if state == StepState::Begun { StepState::Failed } else { state }, reason);
    run.state = PlanRunState::Halted(truncate_line(reason, MAX_RESULT_BYTES));
}

/// One change by the host that works on a run. The value is kept across all attempts to write the change.
pub(super) struct RunUpdate<'a> {
    last_written: &'a PlanRun,
    /// The result of the previous attempt, which may have been stored even though no answer came.
    offered: Option<PlanRun>,
}

impl<'a> RunUpdate<'a> {
    /// `last_written` is the version that this process wrote last.
    pub(super) fn new(last_written: &'a PlanRun) -> Self {
        Self { last_written, offered: None }
    }

    /// Applies the change, unless an operator or another host has changed the run. In the journals, `text`
    /// follows the description of the step.
    pub(super) fn apply(
        &mut self,
        newest: Option<PlanRun>,
        status: &Status,
        apply: &impl Fn(&mut PlanRun, &Status),
        text: Option<&str>,
    ) -> Result<NoteChange<PlanRun>, String> {
        let mut run = match newest {
            Some(run) if self.offered.as_ref() == Some(&run) => return Ok(NoteChange::unjournaled(run)),
            Some(run) if run == *self.last_written && run.state == PlanRunState::Running => run,
            Some(_) | None => return Err("an operator or another host has changed the run".to_owned()),
        };
        let overrides_absent_hosts = absent_host_possibly_ahead(&run, status).is_some();
        apply(&mut run, status);
        run.member_incarnations = current_members(status);
        self.offered = Some(run.clone());

        let ending_clause =
            if run.is_over() { format!(". The plan is {}", run.note_state()) } else { String::new() };
        let change = match text {
            Some(text) => NoteChange::journaled(
                run,
                format!(
                    "plan {}: {} {text}{ending_clause}",
                    self.last_written.plan,
                    self.last_written.describe_step()
                ),
            ),
            None => NoteChange::unjournaled(run),
        };
        Ok(NoteChange { overrides_absent_hosts, ..change })
    }
}

fn current_members(status: &Status) -> BTreeMap<String, String> {
    member_incarnations(status).map(|(host, incarnation)| (host.clone(), incarnation.clone())).collect()
}

#[cfg(test)]
mod tests {
    use palisade_client::status::HostStatus;

    use super::*;

    #[test]
    fn partitioned_hosts_never_use_the_same_question_id() {
        let skips = |host: &str| {
            let hosts = ["a", "b"].map(|name| HostStatus { name: name.to_owned(), ..HostStatus::default() });
            let status = Status {
                host: host.to_owned(),
                view: vec![host.to_owned()],
                hosts: hosts.into(),
                ..Status::default()
            };
            let first = skip_unseen_answers(0, &status);
            [first, skip_unseen_answers(first, &status), skip_unseen_answers(first + 1, &status)]
        };
        assert_eq!([skips("a"), skips("b")], [[1000, 3000, 3000], [2000, 4000, 6000]]);
    }
}
