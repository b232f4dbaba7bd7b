//! The simulated processes, and the invariants that their steps must satisfy.
//!
//! The simulated runner never cancels a step that it has started, as if it hung. This is the worst case for
//! the real one.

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

/// A step of a run, in one direction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct StepId {
    /// The time at which the run was ordered. Unlike the run's number, this is unique.
    run: u64,
    index: usize,
    is_undoing: bool,
}

impl StepId {
    fn current(run: &PlanRun) -> Self {
        Self { run: run.began_ms, index: run.step_index, is_undoing: run.is_undoing }
    }
}

/// What has really happened, regardless of what the notes say.
#[derive(Default)]
pub(super) struct ExecutedSteps {
    /// The runs that have a step in progress.
    running: BTreeSet<u64>,
    start_counts: BTreeMap<StepId, usize>,
    done: BTreeSet<StepId>,
    /// The IDs of the operators' orders to repeat each step.
    repeats: BTreeMap<StepId, BTreeSet<usize>>,
    /// The IDs of the orders to undo each run. There are two if the first was lost with all hosts that had
    /// it.
    undos: BTreeMap<u64, BTreeSet<usize>>,
    /// The number of the run that each order has begun.
    numbers: BTreeMap<u64, u32>,
    /// For each halt, identified by its summary: how often the step had really started when a host first
    /// stored the halt.
    halts: BTreeMap<(StepId, String), usize>,
}

impl ExecutedSteps {
    pub(super) fn started_count(&self) -> usize {
        self.start_counts.values().sum()
    }

    fn begin(&mut self, step_id: StepId, has_done_check: bool) -> Result<(), &'static str> {
        let start_counts = self.start_counts.entry(step_id).or_default();
        *start_counts += 1;
        let ordered_starts =
            if step_id.is_undoing { self.undos.get(&step_id.run).map_or(0, BTreeSet::len) } else { 1 };
        if !self.running.insert(step_id.run) {
            Err("two hosts run steps of one run at once")
        } else if has_done_check && self.done.contains(&step_id) {
            Err("a step that is done runs again")
        } else if !has_done_check
            && *start_counts > ordered_starts + self.repeats.get(&step_id).map_or(0, BTreeSet::len)
        {
            Err("a step without `done` runs twice by itself")
        } else {
            Ok(())
        }
    }

    pub(super) fn record_halt(&mut self, run: &PlanRun) {
        if matches!(run.state, PlanRunState::Halted(_)) {
            let step_id = StepId::current(run);
            let attempts = self.start_counts.get(&step_id).copied().unwrap_or(0);
            self.halts.entry((step_id, run.summary())).or_insert(attempts);
        }
    }

    /// A halt after one attempt at a step is one question, even if a host that missed the step's result words
    /// it differently.
    fn is_same_question(&self, first: &PlanRun, second: &PlanRun) -> bool {
        let attempt = |run: &PlanRun| {
            let step_id = StepId::current(run);
            Some((step_id, self.halts.get(&(step_id, run.summary()))?))
        };
        (first.number, first.step_index, &first.state) == (second.number, second.step_index, &second.state)
            || (attempt(first).is_some() && attempt(first) == attempt(second))
    }

    /// Checks that no order has taken effect twice.
    pub(super) fn check_orders(&mut self, run: &PlanRun) -> Result<(), String> {
        if *self.numbers.entry(run.began_ms).or_insert(run.number) != run.number {
            return Err("one order has begun two runs".to_owned());
        }
        let answered =
            run.steps.iter().filter_map(|step| step.result.strip_prefix("operator-")?.split(' ').next());
        if answered.clone().count() != answered.collect::<BTreeSet<_>>().len() {
            return Err("one answer has counted for two steps".to_owned());
        }
        Ok(())
    }
}

/// Marks a run as having a step in progress, until the step finishes or its runner is killed.
struct RunningStep<'a>(SimulatedTransport<'a>, u64);

impl Drop for RunningStep<'_> {
    fn drop(&mut self) {
        self.0.world.steps.borrow_mut().running.remove(&self.1);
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

pub(super) async fn submit_answer(
    transport: SimulatedTransport<'_>,
    answer: OperatorAnswer<'_>,
    seen_run: PlanRun,
    id: usize,
) {
    let change = |run: Option<PlanRun>, status: &Status| {
        let repeated = run.as_ref().filter(|run| {
            answer == OperatorAnswer::RetryStep || (answer == OperatorAnswer::Undo && run.is_undoing)
        });
        let repeated = repeated.map(StepId::current);
        let undone = run
            .as_ref()
            .filter(|run| answer == OperatorAnswer::Undo && !run.is_undoing)
            .map(|run| run.began_ms);
        let is_seen =
            run.as_ref().is_some_and(|run| transport.world.steps.borrow().is_same_question(run, &seen_run));
        let change = operator_answer::apply_answer(
            "test",
            run,
            answer,
            seen_run.question(),
            &format!("operator-{id}"),
            status,
        )?;
        if seen_run.awaits_operator() && !is_seen {
            transport.world.fail("an answer has counted for another question than the operator has seen");
        }
        if let Some(step_id) = repeated {
            transport.world.steps.borrow_mut().repeats.entry(step_id).or_default().insert(id);
        }
        if let Some(run) = undone {
            transport.world.steps.borrow_mut().undos.entry(run).or_default().insert(id);
        }
        Ok(change)
    };
    drop(protocol::update(&transport, NOTE, RequiredHosts::Quorum, change).await);
}

/// Applies the rules in the same order as `PlanRunnerJob`.
pub(super) async fn run_plan_runner(transport: SimulatedTransport<'_>, plan: &Plan) {
    let take_over = |run, status: &Status| rules::take_over(run, &plan.steps, status);
    let mut next =
        protocol::update(&transport, NOTE, RequiredHosts::AllMembersPersisted, take_over).await.ok();
    let me = transport.world.status(transport.host).host;
    while let Some(run) = next.filter(|run| run.state == PlanRunState::Running && run.host == me) {
        next = run_step(transport, &run, &plan.steps[run.step_index]).await;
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

    // Sometimes hand the run to another host, as a step with `on` or `beside` does.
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
        if runs_once { None } else { Some(world.steps.borrow().done.contains(&StepId::current(run))) };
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
    let checked = world.steps.borrow_mut().begin(StepId::current(run), has_done_check);
    checked.unwrap_or_else(|violation| world.fail(violation));
    let _running_step = RunningStep(transport, run.began_ms);
    let longest = [5, 30, 200][world.random_below(3)];
    for _ in 0..world.random_below(longest) {
        transport.yield_turn().await;
    }
    let has_succeeded = !world.one_in(8);
    if has_succeeded {
        world.steps.borrow_mut().done.insert(StepId::current(run));
    }
    has_succeeded
}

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
