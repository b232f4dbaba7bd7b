//! Models libvirt and the live migration of VMs (*guests*).
//!
//! A migrated guest arrives on a host whose agent has not started it, so agents have to poll for it. This
//! file also checks that such polling comes to an end.

use std::collections::BTreeMap;

use palisade_core::action::{WorkloadReport, WorkloadRunState};
use palisade_proto::WorkloadId;

use super::event::SimEvent;
use super::faults::{Fault, FaultTimeline};
use super::machine::{RunPhase, SimWorkloadRun};
use super::timeline::add_mixed_faults;
use super::world::SimWorld;
use super::{ClusterSetup, HOST_NAMES, Micros, Rng, ms};

/// If a host polls one guest more often than this while nothing changes, two hosts are triggering each
/// other's polls in a loop.
const MAX_IDLE_POLLS: u32 = 12;
/// The longest time until the destination notices that a migration has begun or ended.
const MAX_DETECTION_DELAY_MS: u64 = 900;

/// The state of libvirt on all machines.
#[derive(Debug, Default)]
pub(super) struct SimLibvirt {
    migrations: Vec<Migration>,
    /// The number of polls by host and guest, since the last fault or the last change to any guest.
    poll_count: BTreeMap<(usize, WorkloadId), u32>,
}

#[derive(Clone, Copy, Debug)]
struct Migration {
    id: WorkloadId,
    step: u64,
    /// The source and the destination, each as a host index and that host's boot count.
    from: (usize, u64),
    to: (usize, u64),
}

/// Adds operator commands that move, stop and drain. Half of the histories also get random faults of all
/// kinds.
pub(super) fn add_guest_faults(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    for _ in 0..rng.range(2, 8) {
        let (issued_on, host, workload) =
            (rng.index(setup.host_count), rng.index(setup.host_count), rng.index(setup.workload_count));
        let (at, duration) = (begin + rng.below(length), ms(rng.log_range(100, 15_000)));
        match rng.below(4) {
            0 => timeline.extend([(at, false), (at + duration, true)].map(|(at, should_run)| {
                (at, Fault::OperatorSetsDesired { issued_on, workload, should_run })
            })),
            1 => timeline.extend(
                [(at, true), (at + duration, false)]
                    .map(|(at, drain)| (at, Fault::OperatorDrains { issued_on, host, drain })),
            ),
            _ => timeline.extend(
                (0..setup.host_count)
                    .map(|issued_on| (at, Fault::OperatorMoves { issued_on, workload, to: None })),
            ),
        }
    }
    if rng.chance(500) {
        add_mixed_faults(rng, setup, begin, length, timeline);
    }
}

impl SimLibvirt {
    /// Resets the poll counts, because the hosts now have a legitimate reason to poll.
    pub(super) fn note_disturbance(&mut self) {
        self.poll_count.clear();
    }

    /// Ends the process that is receiving the guest on `host`, as any start, stop or kill there does. The
    /// destination's boot count is set to a value that never matches, which makes the migration fail.
    pub(super) fn end_incoming_migration(&mut self, host: usize, id: WorkloadId) {
        self.migrations
            .iter_mut()
            .filter(|migration| migration.id == id && migration.to.0 == host)
            .for_each(|migration| migration.to.1 = u64::MAX);
    }
}

impl SimWorld {
    /// Whether a machine has the paused process that receives a guest.
    pub(super) fn is_arriving(&self, host: usize, id: WorkloadId) -> bool {
        self.libvirt
            .migrations
            .iter()
            .any(|migration| migration.id == id && migration.to == (host, self.machines[host].boot_count))
    }

    pub(super) fn poll_for_guest(&mut self, host: usize, id: WorkloadId) {
        let poll_count = self.libvirt.poll_count.entry((host, id)).or_default();
        *poll_count += 1;
        if *poll_count > MAX_IDLE_POLLS {
            self.fail(format!(
                "{} looks for w{id} again and again, although nothing happens",
                HOST_NAMES[host]
            ));
        }
        self.schedule_poll(host, id, 400);
    }

    /// Schedules a poll of a guest. The real agent polls when the engine asks for it, and whenever libvirt
    /// reports a change.
    fn schedule_poll(&mut self, host: usize, id: WorkloadId, within_ms: u64) {
        let Some(process) = self.machines[host].process.as_ref().map(|process| process.id) else { return };
        let delay = ms(self.rng.log_range(5, within_ms));
        self.queue.push(self.now + delay, SimEvent::GuestPolled { host, process, id });
    }

    pub(super) fn report_guest_state(&mut self, host: usize, process: u64, id: WorkloadId) {
        let is_busy = self.machines[host]
            .workload_runs
            .get(&id)
            .is_some_and(|workload_run| workload_run.phase != RunPhase::Running);
        if self.is_current_process(host, process)
            && !is_busy
            && let Some(run_state) = self.poll_workload(host, id)
        {
            self.with_engine(host, |engine, now| {
                engine.handle_workload_report(id, WorkloadReport::StateObserved(run_state), now)
            });
        }
    }

    /// Whether the guest is being migrated away from `host`. The real agent does not poll a guest during that
    /// time.
    pub(super) fn is_migrating_from(&self, host: usize, id: WorkloadId) -> bool {
        self.libvirt
            .migrations
            .iter()
            .any(|migration| migration.id == id && migration.from == (host, self.machines[host].boot_count))
    }

    pub(super) fn migrate(&mut self, host: usize, id: WorkloadId, to: usize) {
        let (step, with_boot) = (self.next_step, |host: usize| (host, self.machines[host].boot_count));
        self.libvirt.migrations.push(Migration { id, step, from: with_boot(host), to: with_boot(to) });
        self.machines[host]
            .workload_runs
            .entry(id)
            .and_modify(|workload_run| workload_run.awaited_step = step);
        self.schedule_poll(to, id, MAX_DETECTION_DELAY_MS);
        let duration = ms(self.rng.log_range(50, 8000));
        self.queue.push(self.now + duration, SimEvent::MigrationEnds { step });
    }

    /// Makes a migration from `host` fail soon. If libvirt has none in progress, the driver still reports
    /// whether the guest has left, so a migration that cannot succeed stands in for it.
    pub(super) fn abort_migration(&mut self, host: usize, id: WorkloadId) {
        let step = self.next_step;
        let from = (host, self.machines[host].boot_count);
        let migrations = &mut self.libvirt.migrations;
        let previous = migrations.iter().position(|migration| migration.id == id && migration.from == from);
        let destination = previous.map_or(host, |index| migrations.remove(index).to.0);
        migrations.push(Migration { id, step, from, to: (destination, u64::MAX) });
        if let Some(workload_run) = self.machines[host].workload_runs.get_mut(&id) {
            workload_run.awaited_step = step;
        }
        let duration = ms(self.rng.log_range(5, 500));
        self.queue.push(self.now + duration, SimEvent::MigrationEnds { step });
    }

    pub(super) fn end_migration(&mut self, step: u64) {
        let Some(index) = self.libvirt.migrations.iter().position(|migration| migration.step == step) else {
            return;
        };
        let Migration { id, from: (from, boot), to: (to, destination_boot), .. } =
            self.libvirt.migrations.remove(index);
        self.libvirt.note_disturbance();
        self.schedule_poll(to, id, MAX_DETECTION_DELAY_MS);
        if self.machines[from].boot_count == boot && !self.machines[from].workload_runs.contains_key(&id) {
            return self.with_engine(from, |engine, now| {
                engine.handle_workload_report(id, WorkloadReport::Stopped, now)
            });
        }
        // A kill has ended the migration, or the host is gone.
        let Some(workload_run) = self.machines[from].workload_runs.get(&id).copied().filter(|workload_run| {
            workload_run.awaited_step == step && self.machines[from].boot_count == boot
        }) else {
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
            && self.machines[to].boot_count == destination_boot
            && !self.machines[to].workload_runs.contains_key(&id);
        let report = if can_arrive
            && self.hear_each_other(from, to)
            && self.rng.chance(800)
            && self.try_hand_over_disks(id, from, to)
        {
            self.machines[from].workload_runs.remove(&id);
            self.machines[to].workload_runs.insert(id, SimWorkloadRun { awaited_step: 0, ..workload_run });
            WorkloadReport::Stopped
        } else {
            WorkloadReport::MigrationFailed("drawn".to_owned())
        };
        self.trace(|| {
            format!("{}: the migration of w{id} to {} ends: {report:?}", HOST_NAMES[from], HOST_NAMES[to])
        });
        self.with_engine(from, |engine, now| engine.handle_workload_report(id, report, now));
    }

    /// Whether each host has the other in its view. A migration uses the same network as the heartbeats.
    fn hear_each_other(&self, one: usize, other: usize) -> bool {
        let has_in_view = |host: usize, other: usize| {
            let engine = self.machines[host].process.as_ref().map(|process| &process.engine);
            engine.is_some_and(|engine| {
                engine.view().iter().any(|incarnation| incarnation.host.index() == other)
            })
        };
        has_in_view(one, other) && has_in_view(other, one)
    }

    /// Returns the result of polling a workload that is not running on `host`.
    pub(super) fn state_when_not_running(&self, host: usize, id: WorkloadId) -> WorkloadRunState {
        if self.is_arriving(host, id) { WorkloadRunState::Paused } else { WorkloadRunState::Stopped }
    }
}
