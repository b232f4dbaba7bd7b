//! The programs of a history, and what must hold of their steps. The runner never ends a step by itself, as if it hung.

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

/// A step of a run, in one direction. The time of its order names the run.
type Place = (u64, usize, bool);

/// What has really happened.
#[derive(Default)]
pub(super) struct ExecutedSteps {
    /// The runs that have a step under way.
    running: BTreeSet<u64>,
    begun: BTreeMap<Place, usize>,
    done: BTreeSet<Place>,
    /// The orders of operators to repeat a step.
    repeats: BTreeMap<Place, BTreeSet<usize>>,
    /// The orders to undo a run. There are two if the first one was lost with all hosts that had it.
    undos: BTreeMap<u64, BTreeSet<usize>>,
    /// The number of the run that each order has begun.
    numbers: BTreeMap<u64, u32>,
    /// For each halt, by its words: how often its step had really begun when a host first stored it.
    halts: BTreeMap<(Place, String), usize>,
}

impl ExecutedSteps {
    pub(super) fn started_count(&self) -> usize {
        self.begun.values().sum()
    }

    fn begin(&mut self, place: Place, has_reading: bool) -> Result<(), &'static str> {
        let begun = self.begun.entry(place).or_default();
        *begun += 1;
        let ordered = if place.2 { self.undos.get(&place.0).map_or(0, BTreeSet::len) } else { 1 };
        if !self.running.insert(place.0) {
            Err("two hosts run steps of one run at once")
        } else if has_reading && self.done.contains(&place) {
            Err("a step that is done runs again")
        } else if !has_reading && *begun > ordered + self.repeats.get(&place).map_or(0, BTreeSet::len) {
            Err("a step without `done` runs twice by itself")
        } else {
            Ok(())
        }
    }

    pub(super) fn record_halt(&mut self, run: &PlanRun) {
        if matches!(run.state, PlanRunState::Halted(_)) {
            let attempts = self.begun.get(&place(run)).copied().unwrap_or(0);
            self.halts.entry((place(run), run.summary())).or_insert(attempts);
        }
    }

    /// One attempt of a step is one question, although a host that has missed its result words it differently.
    fn is_same_question(&self, one: &PlanRun, other: &PlanRun) -> bool {
        let attempt = |run: &PlanRun| Some((place(run), self.halts.get(&(place(run), run.summary()))?));
        (one.number, one.step_index, &one.state) == (other.number, other.step_index, &other.state)
            || (attempt(one).is_some() && attempt(one) == attempt(other))
    }

    /// An order takes effect at most once.
    pub(super) fn check_orders(&mut self, run: &PlanRun) -> Result<(), String> {
        if *self.numbers.entry(run.began_ms).or_insert(run.number) != run.number {
            return Err("one order has begun two runs".to_owned());
        }
        let answered =
            run.steps.iter().filter_map(|step| step.result.strip_prefix("operator-")?.split(' ').next());
        match answered.clone().count() == answered.collect::<BTreeSet<_>>().len() {
            true => Ok(()),
            false => Err("one answer has counted for two steps".to_owned()),
        }
    }
}

/// A step under way. It ends when its runner is killed.
struct UnderWay<'a>(SimulatedTransport<'a>, u64);

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.0.world.steps.borrow_mut().running.remove(&self.1);
    }
}

fn place(run: &PlanRun) -> Place {
    (run.began_ms, run.step_index, run.is_undoing)
}

pub(super) async fn catch_up_notes(link: SimulatedTransport<'_>) {
    protocol::fetch_newer_notes(&link, &link.world.status(link.host)).await;
}

pub(super) async fn begin_run(link: SimulatedTransport<'_>, plan: &Plan, id: usize) {
    let order = PlanOrder { plan, restore_point: None, operator: "root", reason: "test", time_ms: id as u64 };
    drop(
        protocol::update(&link, NOTE, RequiredHosts::Quorum, |last, status| order.new_run(last, status))
            .await,
    );
}

pub(super) async fn submit_answer(
    link: SimulatedTransport<'_>,
    answer: OperatorAnswer<'_>,
    seen: PlanRun,
    id: usize,
) {
    let change = |run: Option<PlanRun>, status: &Status| {
        let repeated = run.as_ref().filter(|run| {
            answer == OperatorAnswer::RetryStep || (answer == OperatorAnswer::Undo && run.is_undoing)
        });
        let repeated = repeated.map(place);
        let undone = run
            .as_ref()
            .filter(|run| answer == OperatorAnswer::Undo && !run.is_undoing)
            .map(|run| run.began_ms);
        let is_seen = run.as_ref().is_some_and(|run| link.world.steps.borrow().is_same_question(run, &seen));
        let change = operator_answer::apply_answer(
            "test",
            run,
            answer,
            seen.question(),
            &format!("operator-{id}"),
            status,
        )?;
        if seen.awaits_operator() && !is_seen {
            link.world.fail("an answer has counted for another question than the operator has seen");
        }
        if let Some(place) = repeated {
            link.world.steps.borrow_mut().repeats.entry(place).or_default().insert(id);
        }
        if let Some(run) = undone {
            link.world.steps.borrow_mut().undos.entry(run).or_default().insert(id);
        }
        Ok(change)
    };
    drop(protocol::update(&link, NOTE, RequiredHosts::Quorum, change).await);
}

/// Asks the rules in the same order as `PlanRunnerJob`.
pub(super) async fn run_plan_runner(link: SimulatedTransport<'_>, plan: &Plan) {
    let take_over = |run, status: &Status| rules::take_over(run, &plan.steps, status);
    let mut next = protocol::update(&link, NOTE, RequiredHosts::AllMembersPersisted, take_over).await.ok();
    let me = link.world.status(link.host).host;
    while let Some(run) = next.filter(|run| run.state == PlanRunState::Running && run.host == me) {
        next = turn(link, &run, &plan.steps[run.step_index]).await;
    }
}

async fn turn(link: SimulatedTransport<'_>, run: &PlanRun, step: &PlanStep) -> Option<PlanRun> {
    let (world, back) = (link.world, step::StepExecutor::inverse(step));
    let step = match back.as_ref().filter(|_| rules::needs_undo(run.steps[run.step_index].state)) {
        _ if !run.is_undoing => step,
        Some(back) => back,
        None => return write(link, run, false, advance_step).await,
    };
    if let PlanStep::AskOperator(question) = step {
        return write(link, run, false, |run| run.state = PlanRunState::AwaitsAnswer(question.clone())).await;
    }
    // As for a step with `on` or `beside`.
    let view = world.status(link.host).view;
    if world.one_in(8) {
        let host = &view[world.random_below(view.len())];
        return write(link, run, false, |run| run.host.clone_from(host)).await;
    }
    let end = |state: StepState| {
        move |run: &mut PlanRun| {
            set_step_state(run, state, "");
            advance_step(run);
        }
    };
    let runs_once = rules::needs_run_once_guard(step);
    let is_done = (!runs_once).then(|| world.steps.borrow().done.contains(&place(run)));
    match rules::next_action(run, step, is_done) {
        StepAction::FinishWithoutWork(state, _) => write(link, run, false, end(state)).await,
        StepAction::Halt(why) => write(link, run, false, |run| rules::halt(run, why)).await,
        StepAction::Begin => {
            let run = write(link, run, runs_once, rules::begin_step).await?;
            match carry_out(link, &run, !runs_once).await {
                true => write(link, &run, false, end(rules::begun_and_ended_states(&run).1)).await,
                false => write(link, &run, false, |run| rules::halt(run, "it has failed")).await,
            }
        }
    }
}

async fn carry_out(link: SimulatedTransport<'_>, run: &PlanRun, has_reading: bool) -> bool {
    let world = link.world;
    link.yield_turn().await;
    world.log(format!("{} BEGINS {} of run {}", run.host, run.describe_step(), run.began_ms));
    let begun = world.steps.borrow_mut().begin(place(run), has_reading);
    begun.unwrap_or_else(|what| world.fail(what));
    let _under_way = UnderWay(link, run.began_ms);
    let longest = [5, 30, 200][world.random_below(3)];
    for _ in 0..world.random_below(longest) {
        link.yield_turn().await;
    }
    let has_succeeded = !world.one_in(8);
    world.steps.borrow_mut().done.extend(has_succeeded.then(|| place(run)));
    has_succeeded
}

async fn write(
    link: SimulatedTransport<'_>,
    known: &PlanRun,
    waits_for_suspects: bool,
    apply: impl Fn(&mut PlanRun),
) -> Option<PlanRun> {
    let mut progress = RunUpdate::new(known);
    loop {
        let change = |newest, status: &Status| {
            let change = progress.apply(newest, status, &|run, _| apply(run), None)?;
            Ok(NoteChange { waits_for_unreachable: waits_for_suspects, ..change })
        };
        match protocol::update(&link, NOTE, RequiredHosts::AllMembersPersisted, change).await {
            Ok(run) => return Some(run),
            Err(NoteError::Refused(_)) => return None,
            Err(NoteError::Unreachable(_)) => link.pause(std::time::Duration::ZERO).await,
        }
    }
}
