//! Workloads that are virtual machines. A live migration makes one arrive on a host whose agent has not started it, so the agents look for it.

use std::collections::BTreeMap;

use palisade_core::action::{WorkloadReport, WorkloadRunState};
use palisade_proto::WorkloadId;

use super::event::SimEvent;
use super::faults::{Fault, FaultTimeline};
use super::machine::{RunPhase, SimWorkloadRun};
use super::timeline::add_mixed_faults;
use super::world::SimWorld;
use super::{ClusterSetup, HOST_NAMES, Micros, Rng, ms};

/// A host that looks for one guest more often than this while nothing happens is in a loop with another host.
const LOOKS_MAX: u32 = 12;
const NOTICED_WITHIN_MS: u64 = 900;

/// What libvirt does on all machines.
#[derive(Debug, Default)]
pub(super) struct SimLibvirt {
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
pub(super) fn add_guest_faults(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    for _ in 0..rng.range(2, 8) {
        let (on, host, workload) =
            (rng.index(setup.host_count), rng.index(setup.host_count), rng.index(setup.workload_count));
        let (at, later) = (begin + rng.below(length), ms(rng.log_range(100, 15_000)));
        match rng.below(4) {
            0 => line.extend([(at, false), (at + later, true)].map(|(at, run)| {
                (at, Fault::OperatorSetsDesired { issued_on: on, workload, should_run: run })
            })),
            1 => line.extend(
                [(at, true), (at + later, false)]
                    .map(|(at, drain)| (at, Fault::OperatorDrains { issued_on: on, host, drain })),
            ),
            _ => line.extend(
                (0..setup.host_count)
                    .map(|on| (at, Fault::OperatorMoves { issued_on: on, workload, to: None })),
            ),
        }
    }
    if rng.chance(500) {
        add_mixed_faults(rng, setup, begin, length, line);
    }
}

impl SimLibvirt {
    /// Something has happened that is a reason to look.
    pub(super) fn note_disturbance(&mut self) {
        self.looks.clear();
    }

    /// A start, a stop or a kill on a host ends the process that receives the guest there.
    pub(super) fn end_incoming_migration(&mut self, host: usize, id: WorkloadId) {
        self.migrations
            .iter_mut()
            .filter(|one| one.id == id && one.to.0 == host)
            .for_each(|one| one.to.1 = u64::MAX);
    }
}

impl SimWorld {
    /// Whether a machine has the paused process that receives a guest.
    pub(super) fn is_arriving(&self, host: usize, id: WorkloadId) -> bool {
        self.libvirt
            .migrations
            .iter()
            .any(|one| one.id == id && one.to == (host, self.machines[host].boot_count))
    }

    pub(super) fn poll_for_guest(&mut self, host: usize, id: WorkloadId) {
        let looks = self.libvirt.looks.entry((host, id)).or_default();
        *looks += 1;
        if *looks > LOOKS_MAX {
            self.fail(format!(
                "{} looks for w{id} again and again, although nothing happens",
                HOST_NAMES[host]
            ));
        }
        self.see_soon(host, id, 400);
    }

    /// The agent's shell looks at a guest on an order, and whenever libvirt has changed the guest.
    fn see_soon(&mut self, host: usize, id: WorkloadId, within_ms: u64) {
        let Some(process) = self.machines[host].process.as_ref().map(|process| process.id) else { return };
        let takes = ms(self.rng.log_range(5, within_ms));
        self.queue.push(self.now + takes, SimEvent::GuestPolled { host, process, id });
    }

    pub(super) fn report_guest_state(&mut self, host: usize, process: u64, id: WorkloadId) {
        let is_busy =
            self.machines[host].workload_runs.get(&id).is_some_and(|run| run.phase != RunPhase::Running);
        if self.is_current_process(host, process)
            && !is_busy
            && let Some(seen) = self.poll_workload(host, id)
        {
            self.with_engine(host, |engine, now| {
                engine.handle_workload_report(id, WorkloadReport::StateObserved(seen), now)
            });
        }
    }

    /// The agent's shell does not look at a guest while it works on it.
    pub(super) fn is_migrating_from(&self, host: usize, id: WorkloadId) -> bool {
        self.libvirt
            .migrations
            .iter()
            .any(|one| one.id == id && one.from == (host, self.machines[host].boot_count))
    }

    pub(super) fn migrate(&mut self, host: usize, id: WorkloadId, to: usize) {
        let (step, with_boot) = (self.next_step, |host: usize| (host, self.machines[host].boot_count));
        self.libvirt.migrations.push(Migration { id, step, from: with_boot(host), to: with_boot(to) });
        self.machines[host].workload_runs.entry(id).and_modify(|run| run.awaited_step = step);
        self.see_soon(to, id, NOTICED_WITHIN_MS);
        let takes = ms(self.rng.log_range(50, 8000));
        self.queue.push(self.now + takes, SimEvent::MigrationEnds { step });
    }

    pub(super) fn end_migration(&mut self, step: u64) {
        let Some(place) = self.libvirt.migrations.iter().position(|one| one.step == step) else { return };
        let Migration { id, from: (from, boot), to: (to, its_boot), .. } =
            self.libvirt.migrations.remove(place);
        self.libvirt.note_disturbance();
        self.see_soon(to, id, NOTICED_WITHIN_MS);
        if self.machines[from].boot_count == boot && !self.machines[from].workload_runs.contains_key(&id) {
            return self.with_engine(from, |engine, now| {
                engine.handle_workload_report(id, WorkloadReport::Stopped, now)
            });
        }
        // A kill has ended the migration, or the host is gone.
        let Some(run) = self.machines[from]
            .workload_runs
            .get(&id)
            .copied()
            .filter(|run| run.awaited_step == step && self.machines[from].boot_count == boot)
        else {
            return;
        };
        let is_up = |host: usize| {
            self.machines[host].has_power
                && !self.machines[host].is_frozen
                && self.machines[host].is_isolation_path_open
                && !self.storage.is_lost(host, id)
        };
        let can_arrive = is_up(from)
            && is_up(to)
            && self.machines[to].boot_count == its_boot
            && !self.machines[to].workload_runs.contains_key(&id);
        let report = if can_arrive
            && self.hear_each_other(from, to)
            && self.rng.chance(800)
            && self.try_hand_over_disks(id, from, to)
        {
            self.machines[from].workload_runs.remove(&id);
            self.machines[to].workload_runs.insert(id, SimWorkloadRun { awaited_step: 0, ..run });
            WorkloadReport::Stopped
        } else {
            WorkloadReport::MigrationFailed("drawn".to_owned())
        };
        self.trace(|| {
            format!("{}: the migration of w{id} to {} ends: {report:?}", HOST_NAMES[from], HOST_NAMES[to])
        });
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
    pub(super) fn state_when_not_running(&self, host: usize, id: WorkloadId) -> WorkloadRunState {
        if self.is_arriving(host, id) { WorkloadRunState::Paused } else { WorkloadRunState::Stopped }
    }
}
