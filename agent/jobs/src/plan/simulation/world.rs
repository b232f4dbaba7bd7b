//! The hosts of a history, their disks, and a network that splits, and loses and delays requests and answers.
//!
//! It assumes only this of the engine: at most one side has the quorum, and a host counts as gone only when nothing runs on it. Any side may
//! get the quorum, and any host may start a cluster alone once all others are gone.

use std::cell::{Cell, RefCell};
use std::task::Poll;
use std::time::Duration;

use palisade_client::Status;
use palisade_client::notes::{Note, NoteHead, NoteWrite, NoteWriteOutcome};
use palisade_client::plans::PlanRun;
use palisade_client::status::{HostState, HostStatus};

use super::programs::ExecutedSteps;
use crate::notes::NoteError;
use crate::notes::protocol::NoteTransport;

const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
const TURN: Duration = Duration::from_millis(40);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SimulatedHostState {
    Member,
    /// It has crashed, and is still in the view of the others.
    CrashedUnnoticed,
    /// It has crashed, and is not proven dead yet.
    CrashedUnproven,
    Gone,
}

struct Host {
    life: Cell<SimulatedHostState>,
    boots: Cell<u32>,
    /// Whether it is on the side of a split that has no quorum.
    is_cut_off: Cell<bool>,
    disk: RefCell<Option<Note<PlanRun>>>,
}

pub(super) struct SimulatedPlanCluster {
    seed: u64,
    random: Cell<u64>,
    turn: Cell<u32>,
    hosts: Vec<Host>,
    /// One in so many messages is lost. 0: none is.
    loses_every: Cell<usize>,
    /// Requests that arrive after their sender has given up.
    late: RefCell<Vec<(usize, Note<PlanRun>, bool)>>,
    events: RefCell<Vec<String>>,
    pub(super) steps: RefCell<ExecutedSteps>,
}

impl SimulatedPlanCluster {
    pub(super) fn new(seed: u64) -> Self {
        let host = |_| Host {
            life: SimulatedHostState::Member.into(),
            boots: 1.into(),
            is_cut_off: false.into(),
            disk: None.into(),
        };
        Self {
            seed,
            random: seed.into(),
            turn: 0.into(),
            hosts: (0..2 + seed % 4).map(host).collect(),
            loses_every: 0.into(),
            late: RefCell::default(),
            events: RefCell::default(),
            steps: RefCell::default(),
        }
    }

    /// SplitMix64.
    pub(super) fn random_below(&self, end: usize) -> usize {
        self.random.set(self.random.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
        let mixed = (self.random.get() ^ (self.random.get() >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % end as u64) as usize
    }

    pub(super) fn one_in(&self, many: usize) -> bool {
        many > 0 && self.random_below(many) == 0
    }

    pub(super) fn log(&self, event: String) {
        self.events.borrow_mut().push(event);
    }

    pub(super) fn fail(&self, what: &str) -> ! {
        panic!("{}\nseed {}: {what}", self.events.borrow().join("\n"), self.seed);
    }

    pub(super) fn tick(&self) {
        self.turn.set(self.turn.get() + 1);
        let waiting = self.late.borrow().len();
        if waiting > 0 && self.one_in(30) {
            let (to, note, is_exclusive) = self.late.borrow_mut().swap_remove(self.random_below(waiting));
            if self.host_state(to) == SimulatedHostState::Member {
                self.store(to, &note, is_exclusive);
            }
        }
    }

    pub(super) fn host_count(&self) -> usize {
        self.hosts.len()
    }

    pub(super) fn host_state(&self, host: usize) -> SimulatedHostState {
        self.hosts[host].life.get()
    }

    pub(super) fn set_host_state(&self, host: usize, life: SimulatedHostState) {
        self.log(format!("{} is {life:?}", NAMES[host]));
        self.hosts[host].life.set(life);
    }

    pub(super) fn join(&self, host: usize) {
        let has_quorum = self
            .hosts
            .iter()
            .any(|one| one.life.get() == SimulatedHostState::Member && !one.is_cut_off.get());
        if has_quorum || self.hosts.iter().all(|one| one.life.get() == SimulatedHostState::Gone) {
            self.hosts[host].boots.update(|boots| boots + 1);
            self.hosts[host].is_cut_off.set(false);
            self.set_host_state(host, SimulatedHostState::Member);
        }
    }

    pub(super) fn split(&self) {
        self.hosts.iter().for_each(|host| host.is_cut_off.set(self.one_in(3)));
        let cut_off = self.hosts.iter().zip(NAMES).filter(|(host, _)| host.is_cut_off.get());
        self.log(format!("cut off: {}", cut_off.map(|(_, name)| name).collect::<String>()));
    }

    pub(super) fn heal(&self) {
        self.hosts.iter().for_each(|host| host.is_cut_off.set(false));
    }

    pub(super) fn change_loss_rate(&self) {
        self.loses_every.set([0, 0, 60, 15, 5][self.random_below(5)]);
    }

    pub(super) fn end_faults(&self) {
        self.log("all hosts return".to_owned());
        self.loses_every.set(0);
        self.heal();
        let away =
            || (0..self.host_count()).filter(|host| self.host_state(*host) != SimulatedHostState::Member);
        away().for_each(|host| self.set_host_state(host, SimulatedHostState::Gone));
        away().for_each(|host| self.join(host));
    }

    pub(super) fn note_head(&self, host: usize) -> Option<NoteHead> {
        self.hosts[host].disk.borrow().as_ref().map(|note| note.head.clone())
    }

    pub(super) fn plan_run(&self, host: usize) -> Option<PlanRun> {
        self.hosts[host].disk.borrow().as_ref().map(|note| note.content.clone())
    }

    /// The run, if all hosts have the same one.
    pub(super) fn agreed_run(&self) -> Option<Option<PlanRun>> {
        self.hosts.iter().all(|host| host.disk == self.hosts[0].disk).then(|| self.plan_run(0))
    }

    pub(super) fn status(&self, me: usize) -> Status {
        let (own, mut view, mut hosts) = (&self.hosts[me], Vec::new(), Vec::new());
        for (host, name) in self.hosts.iter().zip(NAMES) {
            let state = match host.life.get() {
                SimulatedHostState::Member | SimulatedHostState::CrashedUnnoticed
                    if host.is_cut_off == own.is_cut_off =>
                {
                    HostState::Member
                }
                SimulatedHostState::Member
                | SimulatedHostState::CrashedUnnoticed
                | SimulatedHostState::CrashedUnproven => HostState::Suspect,
                SimulatedHostState::Gone => HostState::Dead,
            };
            view.extend((state == HostState::Member).then(|| name.to_owned()));
            let incarnation = Some(host.boots.get().to_string());
            hosts.push(HostStatus { name: name.to_owned(), state, incarnation, ..HostStatus::default() });
        }
        let quorate = !own.is_cut_off.get();
        let coordinator = view.first().filter(|_| quorate).cloned();
        Status { host: NAMES[me].to_owned(), quorate, coordinator, view, hosts, ..Status::default() }
    }

    fn store(&self, to: usize, note: &Note<PlanRun>, is_exclusive: bool) -> bool {
        let Note { head, content: run } = note;
        let stored = NoteWriteOutcome::decide(
            head,
            self.hosts[to].disk.borrow().as_ref().map(|old| &old.head),
            is_exclusive,
        );
        if stored == NoteWriteOutcome::Stored {
            let (version, by, state) = (head.version, &head.written_by, run.steps[run.step_index].state);
            self.log(format!(
                "{} stores {version} of {by}: run {}, {state}, {}",
                NAMES[to], run.began_ms, head.summary
            ));
            self.steps.borrow_mut().record_halt(run);
            self.steps.borrow_mut().check_orders(run).unwrap_or_else(|what| self.fail(&what));
            self.hosts[to].disk.replace(Some(note.clone()));
        }
        stored != NoteWriteOutcome::Outdated
    }
}

/// The requests of one host's programs.
#[derive(Clone, Copy)]
pub(super) struct SimulatedTransport<'a> {
    pub(super) world: &'a SimulatedPlanCluster,
    pub(super) host: usize,
}

impl SimulatedTransport<'_> {
    /// Lets other programs and faults come first.
    pub(super) async fn yield_turn(self) {
        let mut has_waited = false;
        std::future::poll_fn(|_| {
            if std::mem::replace(&mut has_waited, true) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Whether one message passes.
    fn passes(self, to: usize) -> Result<(), String> {
        let Self { world, host } = self;
        let is_connected = world.host_state(to) == SimulatedHostState::Member
            && world.hosts[to].is_cut_off == world.hosts[host].is_cut_off;
        (is_connected && !world.one_in(world.loses_every.get()))
            .then_some(())
            .ok_or_else(|| "no answer".to_owned())
    }

    async fn ask<T>(self, host: &str, work: impl FnOnce(usize) -> T) -> Result<T, String> {
        self.yield_turn().await;
        self.passes(number(host)).map(|()| work(number(host)))
    }
}

fn number(host: &str) -> usize {
    NAMES.iter().position(|name| *name == host).unwrap()
}

impl NoteTransport<PlanRun> for SimulatedTransport<'_> {
    async fn status(&self) -> Result<Status, String> {
        self.yield_turn().await;
        Ok(self.world.status(self.host))
    }

    async fn heads(&self, host: &str) -> Result<Vec<NoteHead>, String> {
        self.ask(host, |at| self.world.note_head(at).into_iter().collect()).await
    }

    async fn fetch(&self, host: &str, _: &str) -> Result<Option<Note<PlanRun>>, NoteError> {
        self.ask(host, |at| self.world.hosts[at].disk.borrow().clone()).await.map_err(NoteError::Unreachable)
    }

    async fn store(&self, host: &str, write: &NoteWrite<PlanRun>) -> Result<bool, String> {
        let stored =
            self.ask(host, |at| self.world.store(at, &write.note, write.requires_higher_version)).await;
        if stored.is_err() && self.world.one_in(8) {
            self.world.late.borrow_mut().push((
                number(host),
                write.note.clone(),
                write.requires_higher_version,
            ));
        }
        stored.and_then(|stored| self.passes(number(host)).map(|()| stored))
    }

    async fn pause(&self, _: Duration) {
        self.yield_turn().await;
    }

    fn elapsed(&self) -> Duration {
        TURN * self.world.turn.get()
    }

    fn unix_ms(&self) -> u64 {
        self.world.turn.get().into()
    }
}
