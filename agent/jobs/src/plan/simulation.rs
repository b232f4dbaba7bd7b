//! A deterministic simulation of one plan on two to five hosts, using the real code that replicates and runs
//! plans.
//!
//! Each seed gives a *history*: a period of random faults and operator orders, followed by a calm period in
//! which the plan must end. `world` simulates the hosts, their disks and the network. `programs` has the
//! processes that run on them, and the invariants. `PALISADE_HISTORIES=0..100000` chooses the seeds, and the
//! events of a failed history are printed.

mod programs;
mod world;

use std::pin::Pin;
use std::task::{Context, Waker};

use palisade_client::plans::PlanRunState;
use palisade_config::Plan;

use super::operator_answer::OperatorAnswer;
use crate::job::JobAssignment;
use crate::notes;
use world::{SimulatedHostState, SimulatedPlanCluster, SimulatedTransport};

const SEEDS: std::ops::Range<u64> = 0..300;
/// The length of the period with faults.
const FAULTY_TURNS: usize = 2500;
/// The time within which the plan has to end after the faults.
const MAX_CALM_TURNS: usize = 20_000;
const MAX_PROGRAMS: usize = 10;

const PLAN: &str = r#"
[[plan]]
name = "test"
steps = [
  { run = ["/once"], undo = ["/back"] },
  { run = ["/checked"], done = ["/done"] },
  { run = ["/once"], undo = ["/back"] },
  { ask = "One?" },
  { ask = "Two?" },
  { run = ["/once"] },
]
"#;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ProgramKind {
    PlanRunner,
    Other,
}

/// A simulated process, which makes progress each time it is polled.
struct Program<'a> {
    host: usize,
    kind: ProgramKind,
    /// The program is not polled before this turn.
    hangs_until: usize,
    future: Pin<Box<dyn Future<Output = ()> + 'a>>,
}

struct History<'a> {
    world: &'a SimulatedPlanCluster,
    plan: &'a Plan,
    programs: Vec<Program<'a>>,
    turn: usize,
}

/// Checks safety rule SAFE-1 of ARCHITECTURE.md for the steps of a plan.
#[test]
fn safe_1_no_history_runs_a_step_twice() {
    let seeds = std::env::var("PALISADE_HISTORIES").map_or(SEEDS, |seeds| {
        let (first, end) = seeds.split_once("..").expect("PALISADE_HISTORIES is a range, such as 0..100000");
        first.parse().unwrap()..end.parse().unwrap()
    });
    let plan = crate::backup::testing::cluster(PLAN).plans.remove(0);
    let mut steps = 0;
    for seed in seeds.clone() {
        let world = SimulatedPlanCluster::new(seed);
        History { world: &world, plan: &plan, programs: Vec::new(), turn: 0 }.play();
        steps += world.steps.borrow().started_count();
    }
    println!("seeds {seeds:?}: {steps} steps have begun");
    assert!(steps >= 2 * seeds.count(), "the histories do too little");
}

/// With these seeds, hosts that cannot reach each other halt at the same step. Either the result of the step
/// was lost, or the hosts have two different runs with the same number. An answer to one halt must not be
/// applied to the other.
#[test]
fn answer_applies_only_to_its_own_question_after_a_partition() {
    let plan = crate::backup::testing::cluster(PLAN).plans.remove(0);
    for seed in [190_119_057, 195_702_714, 32_433_728] {
        History { world: &SimulatedPlanCluster::new(seed), plan: &plan, programs: Vec::new(), turn: 0 }
            .play();
    }
}

impl<'a> History<'a> {
    fn play(&mut self) {
        let turns_per_fault = 15 + self.world.random_below(120);
        for _ in 0..FAULTY_TURNS {
            if self.world.one_in(turns_per_fault) {
                self.inject_fault();
            }
            if self.world.one_in(25) {
                self.give_operator_order();
            }
            self.next_turn();
        }

        self.world.end_faults();
        for _ in 0..MAX_CALM_TURNS {
            if self.programs.is_empty() {
                match self.world.agreed_run() {
                    Some(None) => return,
                    Some(Some(run)) if run.is_over() => return,
                    Some(Some(run)) if run.awaits_operator() => self.answer(0, OperatorAnswer::ConfirmOrSkip),
                    Some(Some(_)) | None => {}
                }
            }
            self.next_turn();
        }
        self.world.fail("the hosts do not agree, or the plan does not end");
    }

    fn next_turn(&mut self) {
        self.turn += 1;
        self.world.tick();
        let (host, transport) = self.random_host();
        if self.world.host_state(host) == SimulatedHostState::Member && self.programs.len() < MAX_PROGRAMS {
            let has_runner = self
                .programs
                .iter()
                .any(|program| program.host == host && program.kind == ProgramKind::PlanRunner);
            if self.world.one_in(150) {
                self.start(host, ProgramKind::Other, programs::catch_up_notes(transport));
            } else if !has_runner && self.world.one_in(4) && self.is_runner_assigned(host) {
                self.start(host, ProgramKind::PlanRunner, programs::run_plan_runner(transport, self.plan));
            }
        }

        let index = self.world.random_below(self.programs.len().max(1));
        if let Some(program) = self.programs.get_mut(index).filter(|program| program.hangs_until <= self.turn)
            && program.future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready()
        {
            self.programs.swap_remove(index);
        }
    }

    fn is_runner_assigned(&self, host: usize) -> bool {
        let head = self.world.note_head(host).filter(|head| head.runs_on.is_some());
        head.is_some()
            && notes::assign_to_note_host(head.as_ref(), &self.world.status(host)) == JobAssignment::Assigned
    }

    fn inject_fault(&mut self) {
        let world = self.world;
        let (host, _) = self.random_host();
        match (world.random_below(12), world.host_state(host)) {
            (0, SimulatedHostState::Member) => {
                self.take_host_down(host, SimulatedHostState::CrashedUnnoticed)
            }
            // The host leaves cleanly. The real agent announces this only after the processes of any step
            // have ended.
            (1, SimulatedHostState::Member) => self.take_host_down(host, SimulatedHostState::Gone),
            (2, _) => self.programs.retain(|program| program.host != host),
            (3..=5, SimulatedHostState::Member) => {
                let index = world.random_below(self.programs.len().max(1));
                let turns = world.random_below(600);
                if let Some(program) = self.programs.get_mut(index) {
                    program.hangs_until = self.turn + turns;
                }
            }
            (6, _) => world.split(),
            (7 | 8, _) => world.heal(),
            (_, SimulatedHostState::Member) if !world.status(host).quorate => {
                self.take_host_down(host, SimulatedHostState::Gone)
            }
            (_, SimulatedHostState::Member) => world.change_loss_rate(),
            (_, SimulatedHostState::CrashedUnnoticed) => {
                world.set_host_state(host, SimulatedHostState::CrashedUnproven)
            }
            (_, SimulatedHostState::CrashedUnproven) => world.set_host_state(host, SimulatedHostState::Gone),
            (_, SimulatedHostState::Gone) => world.join(host),
        }
    }

    fn take_host_down(&mut self, host: usize, state: SimulatedHostState) {
        self.programs.retain(|program| program.host != host);
        self.world.set_host_state(host, state);
    }

    /// An operator on a random host gives an order that fits that host's copy of the run.
    fn give_operator_order(&mut self) {
        let (host, transport) = self.random_host();
        if self.world.host_state(host) != SimulatedHostState::Member || self.programs.len() >= MAX_PROGRAMS {
            return;
        }
        match self.world.plan_run(host).map(|run| run.state) {
            None | Some(PlanRunState::Done | PlanRunState::Undone | PlanRunState::StoppedBy(_)) => {
                self.start(host, ProgramKind::Other, programs::begin_run(transport, self.plan, self.turn));
            }
            Some(_) if self.world.one_in(40) => self.answer(host, OperatorAnswer::Stop),
            Some(PlanRunState::Running) => {}
            Some(PlanRunState::AwaitsAnswer(_) | PlanRunState::Halted(_)) => {
                let answers = [
                    OperatorAnswer::ConfirmOrSkip,
                    OperatorAnswer::ConfirmOrSkip,
                    OperatorAnswer::ConfirmOrSkip,
                    OperatorAnswer::RetryStep,
                    OperatorAnswer::RetryStep,
                    OperatorAnswer::Undo,
                ];
                self.answer(host, answers[self.world.random_below(answers.len())]);
            }
        }
    }

    fn answer(&mut self, host: usize, answer: OperatorAnswer<'static>) {
        let Some(seen_run) = self.world.plan_run(host) else { return };
        let transport = SimulatedTransport { world: self.world, host };
        self.start(host, ProgramKind::Other, programs::submit_answer(transport, answer, seen_run, self.turn));
    }

    fn start(&mut self, host: usize, kind: ProgramKind, future: impl Future<Output = ()> + 'a) {
        self.programs.push(Program { host, kind, hangs_until: 0, future: Box::pin(future) });
    }

    fn random_host(&self) -> (usize, SimulatedTransport<'a>) {
        let host = self.world.random_below(self.world.host_count());
        (host, SimulatedTransport { world: self.world, host })
    }
}
