//! The processes that run on the simulated hosts: the runner that executes a plan's steps, and the commands
//! of operators. This module also checks the invariants, such as that no step runs twice unless an operator
//! orders it.
//!
//! The hosts share the state of a run through a *note*, a small replicated document. The simulated runner
//! never cancels a step that it has started. This models the worst case, in which the real runner hangs.

use std::collections::{BTreeMap, BTreeSet};

use palisade_client::Status;
use palisade_client::plans::{PlanRun, PlanRunState, StepState};
use palisade_config::{Plan, PlanStep};

use super::world::SimulatedTransport;
use crate::notes::protocol::{self, NoteTransport};
use crate::notes::{NoteChange, NoteError, RequiredHosts};
use crate::plan::operator_answer::{self, OperatorAnswer};
use crate::plan::rules::{self, PlanOrder, RunUpdate, StepAction};
use crate::plan::{advance_step, set_step_state, step};

const NOTE: &str = "plan-test";

/// Identifies a step of a run. Executing a step and undoing it have different IDs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct StepId {
    /// Identifies the run by the time at which it was ordered. The run's number is not unique, because hosts
    /// that cannot reach each other may use the same number.
    run_id: u64,
    index: usize,
    is_undoing: bool,
}

impl StepId {
    fn current(run: &PlanRun) -> Self {
        Self { run_id: run.began_ms, index: run.step_index, is_undoing: run.is_undoing }
    }
}

/// A record of the steps that were really executed, regardless of what the hosts have stored in the note.
#[derive(Default)]
pub(super) struct ExecutedSteps {
    /// The IDs of the runs that have a step in progress.
    busy_run_ids: BTreeSet<u64>,
    start_counts: BTreeMap<StepId, usize>,
    done_steps: BTreeSet<StepId>,
    /// The IDs of the operators' orders to repeat each step.
    retry_orders: BTreeMap<StepId, BTreeSet<usize>>,
    /// The IDs of the operators' orders to undo each run, keyed by run ID. A run can have several, because an
    /// order is given again if all hosts that stored it were lost.
    undo_orders: BTreeMap<u64, BTreeSet<usize>>,
    /// The number of each run, keyed by run ID.
    run_numbers: BTreeMap<u64, u32>,
    /// How often a step had started when a run first halted at it. Keyed by the step and the summary of the
    /// halted run.
    start_count_at_halt: BTreeMap<(StepId, String), usize>,
}

impl ExecutedSteps {
    pub(super) fn started_count(&self) -> usize {
        self.start_counts.values().sum()
    }

    /// Records that a step starts. Returns the violated invariant, if any.
    fn begin(&mut self, step_id: StepId, has_done_check: bool) -> Result<(), &'static str> {
        let start_count = self.start_counts.entry(step_id).or_default();
        *start_count += 1;
        let allowed_starts = if step_id.is_undoing {
            self.undo_orders.get(&step_id.run_id).map_or(0, BTreeSet::len)
        } else {
            1
        };
        if !self.busy_run_ids.insert(step_id.run_id) {
            Err("two hosts run steps of one run at once")
        } else if has_done_check && self.done_steps.contains(&step_id) {
            Err("a step that is done runs again")
        } else if !has_done_check
            && *start_count > allowed_starts + self.retry_orders.get(&step_id).map_or(0, BTreeSet::len)
        {
            Err("a step without `done` runs twice by itself")
        } else {
            Ok(())
        }
    }

    pub(super) fn record_halt(&mut self, run: &PlanRun) {
        if matches!(run.state, PlanRunState::Halted(_)) {
            let step_id = StepId::current(run);
            let start_count = self.start_counts.get(&step_id).copied().unwrap_or(0);
            self.start_count_at_halt.entry((step_id, run.summary())).or_insert(start_count);
        }
    }

    /// Whether two copies of a run are waiting for the same answer from an operator. Two halts after the same
    /// attempt at a step count as the same question, even if their texts differ because one host missed the
    /// result of the step.
    fn is_same_question(&self, first: &PlanRun, second: &PlanRun) -> bool {
        let attempt = |run: &PlanRun| {
            let step_id = StepId::current(run);
            Some((step_id, self.start_count_at_halt.get(&(step_id, run.summary()))?))
        };
        (first.number, first.step_index, &first.state) == (second.number, second.step_index, &second.state)
            || (attempt(first).is_some() && attempt(first) == attempt(second))
    }

    /// Checks that no order has started two runs, and that no answer has been applied to two steps.
    pub(super) fn check_orders(&mut self, run: &PlanRun) -> Result<(), String> {
        if *self.run_numbers.entry(run.began_ms).or_insert(run.number) != run.number {
            return Err("one order has begun two runs".to_owned());
        }
        let answering_operators =
            run.steps.iter().filter_map(|step| step.result.strip_prefix("operator-")?.split(' ').next());
        if answering_operators.clone().count() != answering_operators.collect::<BTreeSet<_>>().len() {
            return Err("one answer has counted for two steps".to_owned());
        }
        Ok(())
    }
}

/// A guard that marks the run with the given ID as having a step in progress. The mark is removed when the
/// step finishes or its runner is killed.
struct RunningStep<'a>(SimulatedTransport<'a>, u64);

impl Drop for RunningStep<'_> {
    fn drop(&mut self) {
        self.0.world.steps.borrow_mut().busy_run_ids.remove(&self.1);
    }
}

pub(super) async fn catch_up_notes(transport: SimulatedTransport<'_>) {
    protocol::fetch_newer_notes(&transport, &transport.world.status(transport.host)).await;
}

pub(super) async fn begin_run(transport: SimulatedTransport<'_>, plan: &Plan, id: usize) {
    let order = PlanOrder { plan, restore_point: None, operator: "root", reason: "test", time_ms: id as u64 };
    drop(
        protocol::update(&transport, NOTE, RequiredHosts::Quorum, |last, status| order.new_run(last, status))
            .await,
    );
}

/// Simulates an operator who has looked at `seen_run` and answers it. `id` identifies the operator's order.
pub(super) async fn submit_answer(
    transport: SimulatedTransport<'_>,
    answer: OperatorAnswer<'_>,
    seen_run: PlanRun,
    id: usize,
) {
    let change = |run: Option<PlanRun>, status: &Status| {
        let run_to_retry = run.as_ref().filter(|run| {
            answer == OperatorAnswer::RetryStep || (answer == OperatorAnswer::Undo && run.is_undoing)
        });
        let retried_step = run_to_retry.map(StepId::current);
        let undone_run_id = run
            .as_ref()
            .filter(|run| answer == OperatorAnswer::Undo && !run.is_undoing)
            .map(|run| run.began_ms);
        let is_seen_question =
            run.as_ref().is_some_and(|run| transport.world.steps.borrow().is_same_question(run, &seen_run));
        let change = operator_answer::apply_answer(
            "test",
            run,
            answer,
            seen_run.question(),
            &format!("operator-{id}"),
            status,
        )?;
        if seen_run.awaits_operator() && !is_seen_question {
            transport.world.fail("an answer has counted for another question than the operator has seen");
        }
        if let Some(step_id) = retried_step {
            transport.world.steps.borrow_mut().retry_orders.entry(step_id).or_default().insert(id);
        }
        if let Some(run_id) = undone_run_id {
            transport.world.steps.borrow_mut().undo_orders.entry(run_id).or_default().insert(id);
        }
        Ok(change)
    };
    drop(protocol::update(&transport, NOTE, RequiredHosts::Quorum, change).await);
}

/// Simulates `PlanRunnerJob`, by calling the functions of `rules` in the same order.
pub(super) async fn run_plan_runner(transport: SimulatedTransport<'_>, plan: &Plan) {
    let take_over = |run, status: &Status| rules::take_over(run, &plan.steps, status);
    let mut next_run =
        protocol::update(&transport, NOTE, RequiredHosts::AllMembersPersisted, take_over).await.ok();
    let this_host = transport.world.status(transport.host).host;
    while let Some(run) = next_run.filter(|run| run.state == PlanRunState::Running && run.host == this_host) {
        next_run = run_step(transport, &run, &plan.steps[run.step_index]).await;
    }
}

async fn run_step(transport: SimulatedTransport<'_>, run: &PlanRun, step: &PlanStep) -> Option<PlanRun> {
    let world = transport.world;
    let inverse = step::StepExecutor::inverse(step);
    let step = match &inverse {
        _ if !run.is_undoing => step,
        Some(inverse) if rules::needs_undo(run.steps[run.step_index].state) => inverse,
        Some(_) | None => return persist(transport, run, false, advance_step).await,
    };
    if let PlanStep::AskOperator(question) = step {
        return persist(transport, run, false, |run| {
            run.state = PlanRunState::AwaitsAnswer(question.clone())
        })
        .await;
    }

    // Sometimes hand the run to another host, as happens for a step that has to run on a particular host.
    let view = world.status(transport.host).view;
    if world.one_in(8) {
        let host = &view[world.random_below(view.len())];
        return persist(transport, run, false, |run| run.host.clone_from(host)).await;
    }

    let finish_as = |state: StepState| {
        move |run: &mut PlanRun| {
            set_step_state(run, state, "");
            advance_step(run);
        }
    };
    let runs_once = rules::needs_run_once_guard(step);
    let is_done =
        if runs_once { None } else { Some(world.steps.borrow().done_steps.contains(&StepId::current(run))) };
    match rules::next_action(run, step, is_done) {
        StepAction::FinishWithoutWork(state, _) => persist(transport, run, false, finish_as(state)).await,
        StepAction::Halt(reason) => persist(transport, run, false, |run| rules::halt(run, reason)).await,
        StepAction::Begin => {
            let run = persist(transport, run, runs_once, rules::begin_step).await?;
            if execute_step(transport, &run, !runs_once).await {
                persist(transport, &run, false, finish_as(rules::begun_and_ended_states(&run).1)).await
            } else {
                persist(transport, &run, false, |run| rules::halt(run, "it has failed")).await
            }
        }
    }
}

/// Simulates a step of random length, and returns whether it succeeded.
async fn execute_step(transport: SimulatedTransport<'_>, run: &PlanRun, has_done_check: bool) -> bool {
    let world = transport.world;
    transport.yield_turn().await;
    world.log(format!("{} BEGINS {} of run {}", run.host, run.describe_step(), run.began_ms));
    let invariant_check = world.steps.borrow_mut().begin(StepId::current(run), has_done_check);
    invariant_check.unwrap_or_else(|violation| world.fail(violation));
    let _running_step = RunningStep(transport, run.began_ms);
    let max_turns = [5, 30, 200][world.random_below(3)];
    for _ in 0..world.random_below(max_turns) {
        transport.yield_turn().await;
    }
    let has_succeeded = !world.one_in(8);
    if has_succeeded {
        world.steps.borrow_mut().done_steps.insert(StepId::current(run));
    }
    has_succeeded
}

/// Stores a change to the run on all members. Returns `None` if another change came first.
async fn persist(
    transport: SimulatedTransport<'_>,
    last_written: &PlanRun,
    waits_for_unreachable: bool,
    apply: impl Fn(&mut PlanRun),
) -> Option<PlanRun> {
    let mut run_update = RunUpdate::new(last_written);
    loop {
        let change = |newest, status: &Status| {
            let change = run_update.apply(newest, status, &|run, _| apply(run), None)?;
            Ok(NoteChange { waits_for_unreachable, ..change })
        };
        match protocol::update(&transport, NOTE, RequiredHosts::AllMembersPersisted, change).await {
            Ok(run) => return Some(run),
            Err(NoteError::Refused(_)) => return None,
            Err(NoteError::Unreachable(_)) => transport.pause(std::time::Duration::ZERO).await,
        }
    }
}
