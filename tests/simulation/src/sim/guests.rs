//! Workloads that are virtual machines. A live migration makes one arrive on a host whose agent has not started it, so the agents look for it.

use std::collections::BTreeMap;

use palisade_core::action::{WorkloadReport, WorkloadRunState};
use palisade_proto::WorkloadId;

use super::event::Event;
use super::faults::{Fault, Timeline};
use super::machine::{Phase, Run};
use super::timeline::mix;
use super::world::World;
use super::{Micros, NAMES, Rng, Setup, ms};

/// A host that looks for one guest more often than this while nothing happens is in a loop with another host.
const LOOKS_MAX: u32 = 12;
const NOTICED_WITHIN_MS: u64 = 900;

/// What libvirt does on all machines.
#[derive(Debug, Default)]
pub(super) struct Guests {
    migrations: Vec<Migration>,
    /// By host and guest, since the last fault and the last order that changes the guest.
    looks: BTreeMap<(usize, WorkloadId), u32>,
}

#[derive(Clone, Copy, Debug)]
struct Migration {
    id: WorkloadId,
    step: u64,
    /// Each host with its boot.
    from: (usize, u64),
    to: (usize, u64),
}

/// Operators move, stop and drain, and in half of the histories anything else happens too.
pub(super) fn guests(rng: &mut Rng, setup: &Setup, begin: Micros, length: Micros, line: &mut Timeline) {
    for _ in 0..rng.range(2, 8) {
        let (on, host, workload) =
            (rng.index(setup.hosts), rng.index(setup.hosts), rng.index(setup.workloads));
        let (at, later) = (begin + rng.below(length), ms(rng.scale(100, 15_000)));
        match rng.below(4) {
            0 => line.extend(
                [(at, false), (at + later, true)]
                    .map(|(at, run)| (at, Fault::OperatorDesires { on, workload, run })),
            ),
            1 => line.extend(
                [(at, true), (at + later, false)]
                    .map(|(at, drain)| (at, Fault::OperatorDrains { on, host, drain })),
            ),
            _ => {
                line.extend((0..setup.hosts).map(|on| (at, Fault::OperatorMoves { on, workload, to: None })))
            }
        }
    }
    if rng.chance(500) {
        mix(rng, setup, begin, length, line);
    }
}

impl Guests {
    /// Something has happened that is a reason to look.
    pub(super) fn disturb(&mut self) {
        self.looks.clear();
    }

    /// A start, a stop or a kill on a host ends the process that receives the guest there.
    pub(super) fn end_arrival(&mut self, host: usize, id: WorkloadId) {
        self.migrations
            .iter_mut()
            .filter(|one| one.id == id && one.to.0 == host)
            .for_each(|one| one.to.1 = u64::MAX);
    }
}

impl World {
    /// Whether a machine has the paused process that receives a guest.
    pub(super) fn is_arriving(&self, host: usize, id: WorkloadId) -> bool {
        self.guests.migrations.iter().any(|one| one.id == id && one.to == (host, self.machines[host].boot))
    }

    pub(super) fn look_for_guest(&mut self, host: usize, id: WorkloadId) {
        let looks = self.guests.looks.entry((host, id)).or_default();
        *looks += 1;
        if *looks > LOOKS_MAX {
            self.fail(format!("{} looks for w{id} again and again, although nothing happens", NAMES[host]));
        }
        self.see_soon(host, id, 400);
    }

    /// The agent's shell looks at a guest on an order, and whenever libvirt has changed the guest.
    fn see_soon(&mut self, host: usize, id: WorkloadId, within_ms: u64) {
        let Some(process) = self.machines[host].process.as_ref().map(|process| process.id) else { return };
        let takes = ms(self.rng.scale(5, within_ms));
        self.queue.push(self.now + takes, Event::GuestSeen { host, process, id });
    }

    pub(super) fn guest_seen(&mut self, host: usize, process: u64, id: WorkloadId) {
        let is_busy = self.machines[host].runs.get(&id).is_some_and(|run| run.phase != Phase::Running);
        if self.is_process(host, process)
            && !is_busy
            && let Some(seen) = self.look_at(host, id)
        {
            self.with_engine(host, |engine, now| {
                engine.handle_workload_report(id, WorkloadReport::StateObserved(seen), now)
            });
        }
    }

    /// The agent's shell does not look at a guest while it works on it.
    pub(super) fn migrates_from(&self, host: usize, id: WorkloadId) -> bool {
        self.guests.migrations.iter().any(|one| one.id == id && one.from == (host, self.machines[host].boot))
    }

    pub(super) fn migrate(&mut self, host: usize, id: WorkloadId, to: usize) {
        let (step, with_boot) = (self.next_step, |host: usize| (host, self.machines[host].boot));
        self.guests.migrations.push(Migration { id, step, from: with_boot(host), to: with_boot(to) });
        self.machines[host].runs.entry(id).and_modify(|run| run.step = step);
        self.see_soon(to, id, NOTICED_WITHIN_MS);
        let takes = ms(self.rng.scale(50, 8000));
        self.queue.push(self.now + takes, Event::MigrationEnds { step });
    }

    pub(super) fn end_migration(&mut self, step: u64) {
        let Some(place) = self.guests.migrations.iter().position(|one| one.step == step) else { return };
        let Migration { id, from: (from, boot), to: (to, its_boot), .. } =
            self.guests.migrations.remove(place);
        self.guests.disturb();
        self.see_soon(to, id, NOTICED_WITHIN_MS);
        if self.machines[from].boot == boot && !self.machines[from].runs.contains_key(&id) {
            return self.with_engine(from, |engine, now| {
                engine.handle_workload_report(id, WorkloadReport::Stopped, now)
            });
        }
        // A kill has ended the migration, or the host is gone.
        let Some(run) = self.machines[from]
            .runs
            .get(&id)
            .copied()
            .filter(|run| run.step == step && self.machines[from].boot == boot)
        else {
            return;
        };
        let is_up = |host: usize| {
            self.machines[host].power && !self.machines[host].frozen && self.machines[host].path_open
        };
        let can_arrive = is_up(from)
            && is_up(to)
            && self.machines[to].boot == its_boot
            && !self.machines[to].runs.contains_key(&id);
        let report = if can_arrive
            && self.hear_each_other(from, to)
            && self.rng.chance(800)
            && self.hands_over_disks(id, from, to)
        {
            self.machines[from].runs.remove(&id);
            self.machines[to].runs.insert(id, Run { step: 0, ..run });
            WorkloadReport::Stopped
        } else {
            WorkloadReport::MigrationFailed("drawn".to_owned())
        };
        self.trace(|| format!("{}: the migration of w{id} to {} ends: {report:?}", NAMES[from], NAMES[to]));
        self.with_engine(from, |engine, now| engine.handle_workload_report(id, report, now));
    }

    /// The memory of a guest takes the same network as the heartbeats.
    fn hear_each_other(&self, one: usize, other: usize) -> bool {
        let stands_with = |host: usize, other: usize| {
            let engine = self.machines[host].process.as_ref().map(|process| &process.engine);
            engine.is_some_and(|engine| engine.view().iter().any(|who| who.host.index() == other))
        };
        stands_with(one, other) && stands_with(other, one)
    }

    /// What a look finds of a workload that a machine does not run.
    pub(super) fn without_run(&self, host: usize, id: WorkloadId) -> WorkloadRunState {
        if self.is_arriving(host, id) { WorkloadRunState::Paused } else { WorkloadRunState::Stopped }
    }
}
