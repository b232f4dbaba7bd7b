//! The simulated hosts and their disks, and a network that splits and that loses or delays messages.
//!
//! The disks hold the *note*, the replicated document with the state of the plan. Only two guarantees of the
//! real cluster are assumed: at most one side of a split has quorum, and a host counts as gone only when
//! nothing runs on it. Any side may get the quorum, and any host may start a cluster alone once all others
//! are gone.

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

const HOST_NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
const TURN_DURATION: Duration = Duration::from_millis(40);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SimulatedHostState {
    Member,
    /// The host has crashed, but the other hosts still count it as a member.
    CrashedUnnoticed,
    /// The host has crashed and no longer counts as a member, but is not yet proven dead.
    CrashedUnproven,
    Gone,
}

struct Host {
    state: Cell<SimulatedHostState>,
    boot_count: Cell<u32>,
    /// Whether the host is on the side of a network split that has no quorum.
    is_cut_off: Cell<bool>,
    disk: RefCell<Option<Note<PlanRun>>>,
}

pub(super) struct SimulatedPlanCluster {
    seed: u64,
    rng_state: Cell<u64>,
    turn: Cell<u32>,
    hosts: Vec<Host>,
    /// On average, one in this many messages is lost. With 0, none is.
    message_loss_odds: Cell<usize>,
    /// The writes that are still in flight after their sender has timed out. Each has the index of the target
    /// host, the note and the flag `requires_higher_version`.
    delayed_writes: RefCell<Vec<(usize, Note<PlanRun>, bool)>>,
    events: RefCell<Vec<String>>,
    pub(super) steps: RefCell<ExecutedSteps>,
}

impl SimulatedPlanCluster {
    pub(super) fn new(seed: u64) -> Self {
        let host = |_| Host {
            state: SimulatedHostState::Member.into(),
            boot_count: 1.into(),
            is_cut_off: false.into(),
            disk: None.into(),
        };
        Self {
            seed,
            rng_state: seed.into(),
            turn: 0.into(),
            hosts: (0..2 + seed % 4).map(host).collect(),
            message_loss_odds: 0.into(),
            delayed_writes: RefCell::default(),
            events: RefCell::default(),
            steps: RefCell::default(),
        }
    }

    /// Returns a pseudo-random number below `end`, using SplitMix64.
    pub(super) fn random_below(&self, end: usize) -> usize {
        self.rng_state.set(self.rng_state.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
        let mixed = (self.rng_state.get() ^ (self.rng_state.get() >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % end as u64) as usize
    }

    pub(super) fn one_in(&self, odds: usize) -> bool {
        odds > 0 && self.random_below(odds) == 0
    }

    pub(super) fn log(&self, event: String) {
        self.events.borrow_mut().push(event);
    }

    pub(super) fn fail(&self, violation: &str) -> ! {
        panic!("{}\nseed {}: {violation}", self.events.borrow().join("\n"), self.seed);
    }

    pub(super) fn tick(&self) {
        self.turn.set(self.turn.get() + 1);
        let delayed_count = self.delayed_writes.borrow().len();
        if delayed_count > 0 && self.one_in(30) {
            let (target, note, requires_higher_version) =
                self.delayed_writes.borrow_mut().swap_remove(self.random_below(delayed_count));
            if self.host_state(target) == SimulatedHostState::Member {
                self.store(target, &note, requires_higher_version);
            }
        }
    }

    pub(super) fn host_count(&self) -> usize {
        self.hosts.len()
    }

    pub(super) fn host_state(&self, host: usize) -> SimulatedHostState {
        self.hosts[host].state.get()
    }

    pub(super) fn set_host_state(&self, host: usize, state: SimulatedHostState) {
        self.log(format!("{} is {state:?}", HOST_NAMES[host]));
        self.hosts[host].state.set(state);
    }

    pub(super) fn join(&self, host: usize) {
        let has_quorum = self
            .hosts
            .iter()
            .any(|other| other.state.get() == SimulatedHostState::Member && !other.is_cut_off.get());
        if has_quorum || self.hosts.iter().all(|other| other.state.get() == SimulatedHostState::Gone) {
            self.hosts[host].boot_count.update(|boot_count| boot_count + 1);
            self.hosts[host].is_cut_off.set(false);
            self.set_host_state(host, SimulatedHostState::Member);
        }
    }

    pub(super) fn split(&self) {
        for host in &self.hosts {
            host.is_cut_off.set(self.one_in(3));
        }
        let cut_off = self.hosts.iter().zip(HOST_NAMES).filter(|(host, _)| host.is_cut_off.get());
        self.log(format!("cut off: {}", cut_off.map(|(_, name)| name).collect::<String>()));
    }

    pub(super) fn heal(&self) {
        for host in &self.hosts {
            host.is_cut_off.set(false);
        }
    }

    pub(super) fn change_loss_rate(&self) {
        self.message_loss_odds.set([0, 0, 60, 15, 5][self.random_below(5)]);
    }

    pub(super) fn end_faults(&self) {
        self.log("all hosts return".to_owned());
        self.message_loss_odds.set(0);
        self.heal();
        let absent_hosts =
            || (0..self.host_count()).filter(|host| self.host_state(*host) != SimulatedHostState::Member);
        for host in absent_hosts() {
            self.set_host_state(host, SimulatedHostState::Gone);
        }
        for host in absent_hosts() {
            self.join(host);
        }
    }

    pub(super) fn note_head(&self, host: usize) -> Option<NoteHead> {
        self.hosts[host].disk.borrow().as_ref().map(|note| note.head.clone())
    }

    pub(super) fn plan_run(&self, host: usize) -> Option<PlanRun> {
        self.hosts[host].disk.borrow().as_ref().map(|note| note.content.clone())
    }

    /// If all hosts have the same note, returns its run, which is `None` if no run has begun.
    pub(super) fn agreed_run(&self) -> Option<Option<PlanRun>> {
        let do_all_agree = self.hosts.iter().all(|host| host.disk == self.hosts[0].disk);
        if do_all_agree { Some(self.plan_run(0)) } else { None }
    }

    pub(super) fn status(&self, observer: usize) -> Status {
        let observer_host = &self.hosts[observer];
        let mut view = Vec::new();
        let mut hosts = Vec::new();
        for (host, name) in self.hosts.iter().zip(HOST_NAMES) {
            let state = match host.state.get() {
                SimulatedHostState::Member | SimulatedHostState::CrashedUnnoticed
                    if host.is_cut_off == observer_host.is_cut_off =>
                {
                    HostState::Member
                }
                SimulatedHostState::Member
                | SimulatedHostState::CrashedUnnoticed
                | SimulatedHostState::CrashedUnproven => HostState::Suspect,
                SimulatedHostState::Gone => HostState::Dead,
            };
            if state == HostState::Member {
                view.push(name.to_owned());
            }
            let incarnation = Some(host.boot_count.get().to_string());
            hosts.push(HostStatus { name: name.to_owned(), state, incarnation, ..HostStatus::default() });
        }
        let quorate = !observer_host.is_cut_off.get();
        let coordinator = if quorate { view.first().cloned() } else { None };
        Status {
            host: HOST_NAMES[observer].to_owned(),
            quorate,
            coordinator,
            view,
            hosts,
            ..Status::default()
        }
    }

    fn store(&self, target: usize, note: &Note<PlanRun>, requires_higher_version: bool) -> bool {
        let Note { head, content: run } = note;
        let stored = NoteWriteOutcome::decide(
            head,
            self.hosts[target].disk.borrow().as_ref().map(|old| &old.head),
            requires_higher_version,
        );
        if stored == NoteWriteOutcome::Stored {
            let state = run.steps[run.step_index].state;
            self.log(format!(
                "{} stores {} of {}: run {}, {state}, {}",
                HOST_NAMES[target], head.version, head.written_by, run.began_ms, head.summary
            ));
            self.steps.borrow_mut().record_halt(run);
            self.steps.borrow_mut().check_orders(run).unwrap_or_else(|violation| self.fail(&violation));
            self.hosts[target].disk.replace(Some(note.clone()));
        }
        stored != NoteWriteOutcome::Outdated
    }
}

/// Carries the requests of one host's programs.
#[derive(Clone, Copy)]
pub(super) struct SimulatedTransport<'a> {
    pub(super) world: &'a SimulatedPlanCluster,
    pub(super) host: usize,
}

impl SimulatedTransport<'_> {
    /// Lets other programs and faults run first.
    pub(super) async fn yield_turn(self) {
        let mut has_waited = false;
        std::future::poll_fn(|_| {
            if std::mem::replace(&mut has_waited, true) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Fails if a message between this host and `target` is lost.
    fn try_deliver(self, target: usize) -> Result<(), String> {
        let Self { world, host } = self;
        let is_connected = world.host_state(target) == SimulatedHostState::Member
            && world.hosts[target].is_cut_off == world.hosts[host].is_cut_off;
        if is_connected && !world.one_in(world.message_loss_odds.get()) {
            Ok(())
        } else {
            Err("no answer".to_owned())
        }
    }

    async fn send_request<T>(self, host: &str, handler: impl FnOnce(usize) -> T) -> Result<T, String> {
        self.yield_turn().await;
        self.try_deliver(host_index(host)).map(|()| handler(host_index(host)))
    }
}

fn host_index(host: &str) -> usize {
    HOST_NAMES.iter().position(|name| *name == host).unwrap()
}

impl NoteTransport<PlanRun> for SimulatedTransport<'_> {
    async fn status(&self) -> Result<Status, String> {
        self.yield_turn().await;
        Ok(self.world.status(self.host))
    }

    async fn heads(&self, host: &str) -> Result<Vec<NoteHead>, String> {
        self.send_request(host, |index| self.world.note_head(index).into_iter().collect()).await
    }

    async fn fetch(&self, host: &str, _: &str) -> Result<Option<Note<PlanRun>>, NoteError> {
        self.send_request(host, |index| self.world.hosts[index].disk.borrow().clone())
            .await
            .map_err(NoteError::Unreachable)
    }

    async fn store(&self, host: &str, write: &NoteWrite<PlanRun>) -> Result<bool, String> {
        let stored = self
            .send_request(host, |index| self.world.store(index, &write.note, write.requires_higher_version))
            .await;
        if stored.is_err() && self.world.one_in(8) {
            self.world.delayed_writes.borrow_mut().push((
                host_index(host),
                write.note.clone(),
                write.requires_higher_version,
            ));
        }
        stored.and_then(|stored| self.try_deliver(host_index(host)).map(|()| stored))
    }

    async fn pause(&self, _: Duration) {
        self.yield_turn().await;
    }

    fn elapsed(&self) -> Duration {
        TURN_DURATION * self.world.turn.get()
    }

    fn unix_ms(&self) -> u64 {
        self.world.turn.get().into()
    }
}
