//! Seeded histories of one plan on two to five hosts, with the real rules of notes, plans and agents.
//!
//! `world` has the hosts, their disks and the network. `programs` has what runs on them, and the properties. `PALISADE_HISTORIES=0..100000`
//! chooses the seeds, and the events of a failed history are printed.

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
/// The turns of a history with faults, and the most turns in which the plan has to end afterwards.
const STORMY_TURNS: usize = 2500;
const CALM_TURNS: usize = 20_000;
/// The most programs that run at once.
const PROGRAMS_MAX: usize = 10;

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

struct Program<'a> {
    host: usize,
    is_runner: bool,
    /// The turn until which it hangs.
    hangs_until: usize,
    work: Pin<Box<dyn Future<Output = ()> + 'a>>,
}

struct History<'a> {
    world: &'a SimulatedPlanCluster,
    plan: &'a Plan,
    programs: Vec<Program<'a>>,
    turn: usize,
}

#[test]
fn safe_1_no_history_runs_a_step_twice() {
    let seeds = std::env::var("PALISADE_HISTORIES").map_or(SEEDS, |seeds| {
        let (first, end) = seeds.split_once("..").expect("PALISADE_HISTORIES is a range, such as 0..100000");
        first.parse().unwrap()..end.parse().unwrap()
    });
    let (plan, mut steps) = (crate::backup::testing::cluster(PLAN).plans.remove(0), 0);
    for seed in seeds.clone() {
        let world = SimulatedPlanCluster::new(seed);
        History { world: &world, plan: &plan, programs: Vec::new(), turn: 0 }.play();
        steps += world.steps.borrow().started_count();
    }
    println!("seeds {seeds:?}: {steps} steps have begun");
    assert!(steps >= 2 * seeds.count(), "the histories do too little");
}

/// Hosts that do not meet halt at the same step: of one run, after its result was lost, and of two runs with the same number.
#[test]
fn an_answer_counts_only_for_its_question_after_hosts_were_apart() {
    let plan = crate::backup::testing::cluster(PLAN).plans.remove(0);
    for seed in [190_119_057, 195_702_714, 32_433_728] {
        History { world: &SimulatedPlanCluster::new(seed), plan: &plan, programs: Vec::new(), turn: 0 }
            .play();
    }
}

impl<'a> History<'a> {
    fn play(&mut self) {
        let fault_every = 15 + self.world.random_below(120);
        for _ in 0..STORMY_TURNS {
            if self.world.one_in(fault_every) {
                self.fault();
            }
            if self.world.one_in(25) {
                self.operate();
            }
            self.next_turn();
        }
        self.world.end_faults();
        for _ in 0..CALM_TURNS {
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
        let (host, link) = self.any_host();
        if self.world.host_state(host) == SimulatedHostState::Member && self.programs.len() < PROGRAMS_MAX {
            let has_runner = self.programs.iter().any(|program| program.host == host && program.is_runner);
            if self.world.one_in(150) {
                self.start(host, false, programs::catch_up_notes(link));
            } else if !has_runner && self.world.one_in(4) && self.is_due(host) {
                self.start(host, true, programs::run_plan_runner(link, self.plan));
            }
        }
        let at = self.world.random_below(self.programs.len().max(1));
        if let Some(program) = self.programs.get_mut(at).filter(|program| program.hangs_until <= self.turn)
            && program.work.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready()
        {
            self.programs.swap_remove(at);
        }
    }

    fn is_due(&self, host: usize) -> bool {
        let head = self.world.note_head(host).filter(|head| head.runs_on.is_some());
        head.is_some()
            && notes::assign_to_note_host(head.as_ref(), &self.world.status(host)) == JobAssignment::Assigned
    }

    fn fault(&mut self) {
        let (world, (host, _)) = (self.world, self.any_host());
        match (world.random_below(12), world.host_state(host)) {
            (0, SimulatedHostState::Member) => self.end_life(host, SimulatedHostState::CrashedUnnoticed),
            // The agent says `left` only after the steps have ended.
            (1, SimulatedHostState::Member) => self.end_life(host, SimulatedHostState::Gone),
            (2, _) => self.programs.retain(|program| program.host != host),
            (3..=5, SimulatedHostState::Member) => {
                let (at, turns) = (world.random_below(self.programs.len().max(1)), world.random_below(600));
                self.programs
                    .get_mut(at)
                    .into_iter()
                    .for_each(|program| program.hangs_until = self.turn + turns);
            }
            (6, _) => world.split(),
            (7 | 8, _) => world.heal(),
            (_, SimulatedHostState::Member) if !world.status(host).quorate => {
                self.end_life(host, SimulatedHostState::Gone)
            }
            (_, SimulatedHostState::Member) => world.change_loss_rate(),
            (_, SimulatedHostState::CrashedUnnoticed) => {
                world.set_host_state(host, SimulatedHostState::CrashedUnproven)
            }
            (_, SimulatedHostState::CrashedUnproven) => world.set_host_state(host, SimulatedHostState::Gone),
            (_, SimulatedHostState::Gone) => world.join(host),
        }
    }

    fn end_life(&mut self, host: usize, life: SimulatedHostState) {
        self.programs.retain(|program| program.host != host);
        self.world.set_host_state(host, life);
    }

    /// An operator gives the order that fits the note of any host.
    fn operate(&mut self) {
        let (host, link) = self.any_host();
        if self.world.host_state(host) != SimulatedHostState::Member || self.programs.len() >= PROGRAMS_MAX {
            return;
        }
        match self.world.plan_run(host).map(|run| run.state) {
            None | Some(PlanRunState::Done | PlanRunState::Undone | PlanRunState::StoppedBy(_)) => {
                self.start(host, false, programs::begin_run(link, self.plan, self.turn));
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
        let Some(seen) = self.world.plan_run(host) else { return };
        self.start(
            host,
            false,
            programs::submit_answer(SimulatedTransport { world: self.world, host }, answer, seen, self.turn),
        );
    }

    fn start(&mut self, host: usize, is_runner: bool, work: impl Future<Output = ()> + 'a) {
        self.programs.push(Program { host, is_runner, hangs_until: 0, work: Box::pin(work) });
    }

    fn any_host(&self) -> (usize, SimulatedTransport<'a>) {
        let host = self.world.random_below(self.world.host_count());
        (host, SimulatedTransport { world: self.world, host })
    }
}
