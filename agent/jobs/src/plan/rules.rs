//! Decides which host works on a run, and whether it may begin a step. Nothing here reads a clock, asks a host or runs a program.
//!
//! Every member has on its disk that a step may have begun before it does, and its result before the next one begins. So the host that goes on
//! after an interruption knows which step is in doubt. It repeats that step only if it can see that the step is not done.

use std::collections::BTreeMap;

use palisade_client::plans::{PlanRun, PlanRunState, StepRun, StepState};
use palisade_client::{RestorePoint, Status};
use palisade_config::{Plan, PlanStep};

use super::step::StepExecutor;
use super::{MAX_RESULT_BYTES, saved_steps, set_step_state};
use crate::notes::{NoteChange, is_host_dead_or_departed, member_incarnations};
use crate::truncate_line;

/// More answers than operators give to one run.
const ANSWERS_MAX: u32 = 1000;

/// An operator's order to run a plan.
pub(super) struct PlanOrder<'a> {
    pub(super) plan: &'a Plan,
    pub(super) restore_point: Option<&'a RestorePoint>,
    pub(super) operator: &'a str,
    pub(super) reason: &'a str,
    pub(super) time_ms: u64,
}

impl PlanOrder<'_> {
    /// The run that follows the `last` one.
    pub(super) fn new_run(
        &self,
        last: Option<PlanRun>,
        status: &Status,
    ) -> Result<NoteChange<PlanRun>, String> {
        let Self { plan, restore_point: point, operator: by, reason, time_ms } = *self;
        if let Some(last) = last.as_ref().filter(|last| !last.is_over() && !gives_way(last, status)) {
            return Err(format!("{} has already begun this plan: {}", last.ordered_by, last.summary()));
        }
        let open = |step: &PlanStep| StepRun {
            key: step.storage_key(),
            digest: saved_steps::step_digest(step),
            description: step.to_string(),
            state: StepState::Pending,
            result: String::new(),
        };
        let wanted = status.workloads.iter().filter(|workload| workload.should_run());
        let run = PlanRun {
            plan: plan.name.clone(),
            number: last.map_or(1, |last| last.number.saturating_add(1)),
            ordered_by: truncate_line(by, 200),
            reason: reason.to_owned(),
            began_ms: time_ms,
            state: PlanRunState::Running,
            host: status.host.clone(),
            step_index: 0,
            is_undoing: false,
            steps: plan.steps.iter().map(open).collect(),
            last_host_by_workload: wanted
                .map(|workload| {
                    (workload.name.clone(), workload.running_host().unwrap_or_default().to_owned())
                })
                .collect(),
            shutdown_incarnations: BTreeMap::new(),
            member_incarnations: members(status),
            restore_point: point.cloned(),
            accepts_restore_point: false,
            answer_count: past_unseen_answers(0, status),
            step_may_run_on: None,
            ups_stop_timeout_ms: None,
            ups_has_mains: false,
        };
        let text = format!("plan {}: {by} begins run {} ({reason})", plan.name, run.number);
        Ok(NoteChange::journaled(run, text))
    }

    /// The run by which this host tells the members at its site that a UPS has run out. It begins at once, because no host may have a quorum.
    pub(super) fn new_ups_shutdown_run(
        &self,
        last: Option<PlanRun>,
        within_ms: u64,
        status: &Status,
    ) -> Result<NoteChange<PlanRun>, String> {
        let under_way =
            last.as_ref().filter(|last| last.state == PlanRunState::Running && starts_with_power_off(last));
        let mut going: BTreeMap<_, _> = under_way.iter().flat_map(|last| still_up(last, status)).collect();
        if let Some(last) = under_way.filter(|_| going.contains_key(&status.host)) {
            return Ok(NoteChange::unjournaled(last.clone()));
        }
        let is_near = |(host, _): &(String, String)| status.site_of(host) == status.site_of(&status.host);
        going.extend(members(status).into_iter().filter(is_near));
        going.insert(status.host.clone(), status.incarnation.clone());
        let last = last.map(|last| {
            if starts_with_power_off(&last) { PlanRun { state: PlanRunState::Done, ..last } } else { last }
        });
        let mut change = self.new_run(last, status)?;
        (change.content.shutdown_incarnations, change.content.ups_stop_timeout_ms) = (going, Some(within_ms));
        begin_step(&mut change.content);
        Ok(change)
    }
}

/// A power-down of an earlier release first stops the workloads for good, and has to start them again.
pub(super) fn starts_with_power_off(run: &PlanRun) -> bool {
    run.steps.first().is_some_and(|step| step.matches_step(&PlanStep::PowerOff))
}

/// The hosts that the run wants off, and that have not shut down yet.
fn still_up(run: &PlanRun, status: &Status) -> impl Iterator<Item = (String, String)> {
    members(status).into_iter().filter(|(host, life)| run.shutdown_incarnations.get(host) == Some(life))
}

/// A power-down that only watches the return does not keep the next one from beginning.
fn gives_way(run: &PlanRun, status: &Status) -> bool {
    let has_gone_on = run.step_index > 0
        || (!run.shutdown_incarnations.is_empty() && still_up(run, status).next().is_none());
    starts_with_power_off(run) && (has_gone_on || run.awaits_operator())
}

/// The first change of each process that works on a run. It makes a version of its own also on the same host, because a lost host may have
/// one that no other host has got. `steps` are those of the run.
pub(super) fn take_over(
    run: Option<PlanRun>,
    steps: &[PlanStep],
    status: &Status,
) -> Result<NoteChange<PlanRun>, String> {
    let mut run = run.filter(|run| run.state == PlanRunState::Running).ok_or("the plan is not running")?;
    let before = std::mem::replace(&mut run.host, status.host.clone());
    if before != status.host && !is_host_dead_or_departed(&before, status) {
        return Err(format!("host {before} works on the plan"));
    }
    let has_rebooted =
        !run.member_incarnations.is_empty() && !stayed(&run, status).any(|host| *host == status.host);
    // A host that is only suspect may have taken the run over already.
    let waits_for_suspects = before != status.host || has_rebooted;
    match may_be_ahead(&run, status) {
        // The previous members stay in the run until the next change has outranked the absent host.
        Some(absent) => {
            doubt(&mut run, steps, absent);
            run.answer_count = past_unseen_answers(run.answer_count, status);
        }
        None => run.member_incarnations = members(status),
    }
    let text = format!(
        "plan {}: {} goes on at {}, because {before} is gone",
        run.plan,
        status.host,
        run.describe_step()
    );
    let change =
        if before == status.host { NoteChange::unjournaled(run) } else { NoteChange::journaled(run, text) };
    Ok(NoteChange { waits_for_unreachable: waits_for_suspects, ..change })
}

/// The members that have been members ever since a host last worked on the run.
fn stayed<'a>(run: &PlanRun, status: &'a Status) -> impl Iterator<Item = &'a String> {
    member_incarnations(status)
        .filter(|(host, life)| run.member_incarnations.get(*host) == Some(*life))
        .map(|(host, _)| host)
}

/// An absent host that may have gone on with the run alone, because every member has been away since this version.
fn may_be_ahead<'a>(run: &PlanRun, status: &'a Status) -> Option<&'a String> {
    absent(status).filter(|_| !run.member_incarnations.is_empty() && stayed(run, status).next().is_none())
}

fn absent(status: &Status) -> Option<&String> {
    status.hosts.iter().map(|host| &host.name).find(|host| !status.view.contains(host))
}

/// Skips the names of questions that an absent host may have used in a run with the same number. That host may skip too, so each host goes on
/// at numbers of its own.
fn past_unseen_answers(answers: u32, status: &Status) -> u32 {
    let own = (1..).zip(&status.hosts).find(|(_, host)| host.name == status.host);
    let round = ANSWERS_MAX * u32::try_from(status.hosts.len()).unwrap_or(1);
    absent(status).and(own).map_or(answers, |(place, _)| {
        answers.div_ceil(round).saturating_mul(round).saturating_add(place * ANSWERS_MAX)
    })
}

/// Lets each remaining step that must not run twice count as interrupted.
fn doubt(run: &mut PlanRun, steps: &[PlanStep], absent: &str) {
    let (begun, _) = begun_and_ended_states(run);
    for (at, (noted, step)) in run.steps.iter_mut().zip(steps).enumerate() {
        let is_in_doubt = match run.is_undoing {
            true => {
                at <= run.step_index
                    && needs_undo(noted.state)
                    && StepExecutor::inverse(step).is_some_and(|back| needs_run_once_guard(&back))
            }
            false => at >= run.step_index && noted.state == StepState::Pending && needs_run_once_guard(step),
        };
        if is_in_doubt {
            (noted.state, noted.result) = (begun, format!("it may have run on {absent}"));
        }
    }
}

/// What a host does at a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepAction {
    /// It notes that the step begins, and then carries it out.
    Begin,
    /// The step needs no work. It gets this state and this result.
    FinishWithoutWork(StepState, &'static str),
    /// An operator has to decide.
    Halt(&'static str),
}

/// `step` is the present step, or its inverse while the run is undone. `is_done` is a reading. `None`: the step has none.
pub(super) fn next_action(run: &PlanRun, step: &PlanStep, is_done: Option<bool>) -> StepAction {
    let (begun, done) = begun_and_ended_states(run);
    match (is_done, run.steps.get(run.step_index).is_some_and(|noted| noted.state == begun)) {
        (Some(true), true) => StepAction::FinishWithoutWork(done, "it was found done after an interruption"),
        (Some(true), false) => StepAction::FinishWithoutWork(
            if run.is_undoing { done } else { StepState::Skipped },
            "there was nothing to do",
        ),
        (None, true) if !StepExecutor::may_be_repeated(step) => StepAction::Halt(
            "the step was interrupted, and may or may not be done. Check it, because it has no `done` that tells",
        ),
        (Some(false) | None, _) => StepAction::Begin,
    }
}

/// Whether only the note keeps the step from running twice, because no reading tells whether it is done.
pub(super) fn needs_run_once_guard(step: &PlanStep) -> bool {
    matches!(step, PlanStep::Restore(_) | PlanStep::RestoreChosen(_) | PlanStep::RotateKeys)
        || matches!(step, PlanStep::RunProgram(program) if program.done_check.is_none())
}

/// Whether a step in this state has to be undone.
pub(super) fn needs_undo(state: StepState) -> bool {
    [StepState::Begun, StepState::Failed, StepState::Done, StepState::Undoing].contains(&state)
}

/// The states of a step that has begun and of one that has ended, in the direction of the run.
pub(super) fn begun_and_ended_states(run: &PlanRun) -> (StepState, StepState) {
    if run.is_undoing { (StepState::Undoing, StepState::Undone) } else { (StepState::Begun, StepState::Done) }
}

/// Notes that the present step begins on the host of the run.
pub(super) fn begin_step(run: &mut PlanRun) {
    let (on, (begun, _)) = (format!("on {}", run.host), begun_and_ended_states(run));
    set_step_state(run, begun, &on);
}

/// Leaves the present step to an operator.
pub(super) fn halt(run: &mut PlanRun, why: &str) {
    // A step that has not begun has nothing to be undone.
    let state = run.steps.get(run.step_index).map_or(StepState::Pending, |step| step.state);
    set_step_state(run, if state == StepState::Begun { StepState::Failed } else { state }, why);
    run.state = PlanRunState::Halted(truncate_line(why, MAX_RESULT_BYTES));
}

/// One change by the host that works on a run, over all attempts to write it.
pub(super) struct RunUpdate<'a> {
    known: &'a PlanRun,
    /// An attempt that got no answer may have been taken.
    offered: Option<PlanRun>,
}

impl<'a> RunUpdate<'a> {
    /// `known` is the version that this process has written last.
    pub(super) fn new(known: &'a PlanRun) -> Self {
        Self { known, offered: None }
    }

    /// Applies the change, unless an operator or another host has changed the run. `text` follows the step in the journals.
    pub(super) fn apply(
        &mut self,
        newest: Option<PlanRun>,
        status: &Status,
        apply: &impl Fn(&mut PlanRun, &Status),
        text: Option<&str>,
    ) -> Result<NoteChange<PlanRun>, String> {
        let mut run = match newest {
            Some(run) if self.offered.as_ref() == Some(&run) => return Ok(NoteChange::unjournaled(run)),
            Some(run) if run == *self.known && run.state == PlanRunState::Running => run,
            Some(_) | None => return Err("an operator or another host has changed the run".to_owned()),
        };
        let outranks_absent = may_be_ahead(&run, status).is_some();
        apply(&mut run, status);
        run.member_incarnations = members(status);
        self.offered = Some(run.clone());
        let end = if run.is_over() { format!(". The plan is {}", run.note_state()) } else { String::new() };
        let change = match text {
            Some(text) => NoteChange::journaled(
                run,
                format!("plan {}: {} {text}{end}", self.known.plan, self.known.describe_step()),
            ),
            None => NoteChange::unjournaled(run),
        };
        Ok(NoteChange { overrides_absent_hosts: outranks_absent, ..change })
    }
}

fn members(status: &Status) -> BTreeMap<String, String> {
    member_incarnations(status).map(|(host, life)| (host.clone(), life.clone())).collect()
}

#[cfg(test)]
mod tests {
    use palisade_client::status::HostStatus;

    use super::*;

    #[test]
    fn hosts_that_do_not_meet_never_skip_to_the_same_name() {
        let skips = |me: &str| {
            let hosts = ["a", "b"].map(|name| HostStatus { name: name.to_owned(), ..HostStatus::default() });
            let status = Status {
                host: me.to_owned(),
                view: vec![me.to_owned()],
                hosts: hosts.into(),
                ..Status::default()
            };
            let first = past_unseen_answers(0, &status);
            [first, past_unseen_answers(first, &status), past_unseen_answers(first + 1, &status)]
        };
        assert_eq!([skips("a"), skips("b")], [[1000, 3000, 3000], [2000, 4000, 6000]]);
    }
}
