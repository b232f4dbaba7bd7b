//! The programs of a history, and what must hold of their steps. The runner never ends a step by itself, as if it hung.

use std::collections::{BTreeMap, BTreeSet};

use palisade_client::Status;
use palisade_client::plans::{PlanRun, PlanRunState, StepState};
use palisade_core::config::{Plan, PlanStep};

use super::world::Link;
use crate::notes::protocol::{self, Hosts};
use crate::notes::{Change, Needs, Unchanged};
use crate::plan::answer::{self, Answer};
use crate::plan::rules::{self, Order, Progress, Turn};
use crate::plan::{go_on, mark, step};

const NOTE: &str = "plan-test";

/// A step of a run, in one direction. The time of its order names the run.
type Place = (u64, usize, bool);

/// What has really happened.
#[derive(Default)]
pub(super) struct Steps {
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

impl Steps {
    pub(super) fn begun(&self) -> usize {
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

    pub(super) fn note_halt(&mut self, run: &PlanRun) {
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
struct UnderWay<'a>(Link<'a>, u64);

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.0.world.steps.borrow_mut().running.remove(&self.1);
    }
}

fn place(run: &PlanRun) -> Place {
    (run.began_ms, run.step_index, run.is_undoing)
}

pub(super) async fn catch_up(link: Link<'_>) {
    protocol::catch_up(&link, &link.world.status(link.host)).await;
}

pub(super) async fn begin(link: Link<'_>, plan: &Plan, id: usize) {
    let order = Order { plan, point: None, by: "root", reason: "test", time_ms: id as u64 };
    drop(protocol::change(&link, NOTE, Needs::Quorum, |last, status| order.new_run(last, status)).await);
}

pub(super) async fn answer(link: Link<'_>, answer: Answer<'_>, seen: PlanRun, id: usize) {
    let change = |run: Option<PlanRun>, status: &Status| {
        let repeated =
            run.as_ref().filter(|run| answer == Answer::Again || (answer == Answer::Undo && run.is_undoing));
        let repeated = repeated.map(place);
        let undone =
            run.as_ref().filter(|run| answer == Answer::Undo && !run.is_undoing).map(|run| run.began_ms);
        let is_seen = run.as_ref().is_some_and(|run| link.world.steps.borrow().is_same_question(run, &seen));
        let change = answer::change("test", run, answer, seen.question(), &format!("operator-{id}"), status)?;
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
    drop(protocol::change(&link, NOTE, Needs::Quorum, change).await);
}

/// Asks the rules in the same order as `Runner`.
pub(super) async fn runner(link: Link<'_>, plan: &Plan) {
    let take_over = |run, status: &Status| rules::take_over(run, &plan.steps, status);
    let mut next = protocol::change(&link, NOTE, Needs::EveryDisk, take_over).await.ok();
    let me = link.world.status(link.host).host;
    while let Some(run) = next.filter(|run| run.state == PlanRunState::Running && run.host == me) {
        next = turn(link, &run, &plan.steps[run.step_index]).await;
    }
}

async fn turn(link: Link<'_>, run: &PlanRun, step: &PlanStep) -> Option<PlanRun> {
    let (world, back) = (link.world, step::Steps::inverse(step));
    let step = match back.as_ref().filter(|_| rules::has_effect(run.steps[run.step_index].state)) {
        _ if !run.is_undoing => step,
        Some(back) => back,
        None => return write(link, run, false, go_on).await,
    };
    if let PlanStep::AskOperator(question) = step {
        return write(link, run, false, |run| run.state = PlanRunState::AwaitsAnswer(question.clone())).await;
    }
    // As for a step with `on` or `beside`.
    let view = world.status(link.host).view;
    if world.one_in(8) {
        let host = &view[world.below(view.len())];
        return write(link, run, false, |run| run.host.clone_from(host)).await;
    }
    let end = |state: StepState| {
        move |run: &mut PlanRun| {
            mark(run, state, "");
            go_on(run);
        }
    };
    let runs_once = rules::runs_once(step);
    let is_done = (!runs_once).then(|| world.steps.borrow().done.contains(&place(run)));
    match rules::turn(run, step, is_done) {
        Turn::End(state, _) => write(link, run, false, end(state)).await,
        Turn::Halt(why) => write(link, run, false, |run| rules::halt(run, why)).await,
        Turn::Begin => {
            let run = write(link, run, runs_once, rules::begin).await?;
            match carry_out(link, &run, !runs_once).await {
                true => write(link, &run, false, end(rules::states(&run).1)).await,
                false => write(link, &run, false, |run| rules::halt(run, "it has failed")).await,
            }
        }
    }
}

async fn carry_out(link: Link<'_>, run: &PlanRun, has_reading: bool) -> bool {
    let world = link.world;
    link.wait().await;
    world.log(format!("{} BEGINS {} of run {}", run.host, run.describe_step(), run.began_ms));
    let begun = world.steps.borrow_mut().begin(place(run), has_reading);
    begun.unwrap_or_else(|what| world.fail(what));
    let _under_way = UnderWay(link, run.began_ms);
    let longest = [5, 30, 200][world.below(3)];
    for _ in 0..world.below(longest) {
        link.wait().await;
    }
    let has_succeeded = !world.one_in(8);
    world.steps.borrow_mut().done.extend(has_succeeded.then(|| place(run)));
    has_succeeded
}

async fn write(
    link: Link<'_>,
    known: &PlanRun,
    waits_for_suspects: bool,
    apply: impl Fn(&mut PlanRun),
) -> Option<PlanRun> {
    let mut progress = Progress::after(known);
    loop {
        let change = |newest, status: &Status| {
            let change = progress.change(newest, status, &|run, _| apply(run), None)?;
            Ok(Change { waits_for_suspects, ..change })
        };
        match protocol::change(&link, NOTE, Needs::EveryDisk, change).await {
            Ok(run) => return Some(run),
            Err(Unchanged::Refused(_)) => return None,
            Err(Unchanged::Unreachable(_)) => link.pause(std::time::Duration::ZERO).await,
        }
    }
}
