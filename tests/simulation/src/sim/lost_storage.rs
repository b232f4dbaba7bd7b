//! Simulates hosts that lose the shared storage of their VMs (*guests*). Only guests with an even id use this
//! storage.
//!
//! A host whose storage hangs cannot kill its guests, so it *withdraws*: it gives up its membership in order
//! to be fenced. However many hosts are affected, withdrawals must never cause a loss of quorum or exceed the
//! fence budget (the limit on fences per period).

use std::collections::BTreeMap;

use palisade_core::action::WorkloadReport;
use palisade_core::guest::{GuestReading, GuestReport, StorageFault, StorageFaultImpact};
use palisade_core::record::Event as Record;
use palisade_proto::WorkloadId;

use super::event::SimEvent;
use super::faults::{BmcMode, Fault, FaultTimeline};
use super::machine::RunPhase;
use super::timeline::add_mixed_faults;
use super::world::SimWorld;
use super::{ClusterSetup, HOST_NAMES, Micros, Rng, ms};

/// The shortest `storage_timeout` that a configuration accepts.
pub(super) const STORAGE_TIMEOUT_MS: u64 = 20_000;
const READ_INTERVAL: Micros = ms(2000);
/// By this time the cluster has formed and its guests are running.
const FAULTS_START: Micros = ms(15_000);

/// The state of the shared storage on each host.
#[derive(Debug, Default)]
pub(super) struct SimStorage {
    /// The hosts that have lost the storage. The value is `true` if accesses hang, and `false` if they fail.
    losses: BTreeMap<usize, bool>,
    /// The host index, boot count and time of each withdrawal.
    withdrawals: Vec<(usize, u64, Micros)>,
    /// Whether the history has other faults, which could by themselves cause a loss of quorum or use up the
    /// fence budget.
    pub(super) has_other_faults: bool,
}

/// Whether the history of `seed` also gets random faults of all kinds. The other half of the histories only
/// adds faults that are harmless on their own.
pub(super) fn has_other_faults(seed: u64) -> bool {
    seed % 4 >= 2
}

/// Draws the boot time of each host, and a timeline in which some hosts lose the storage.
pub(super) fn draw_timeline(
    rng: &mut Rng,
    setup: &ClusterSetup,
    has_other_faults: bool,
) -> (Vec<Micros>, FaultTimeline) {
    let mut timeline = FaultTimeline::new();
    let length = ms(rng.range(30_000, 200_000));
    let affected_permille = rng.pick(&[300, 600, 600, 1000]);
    let spread = ms(rng.pick(&[1, 1, 500, 30_000]));
    for host in 0..setup.host_count {
        if rng.chance(affected_permille) {
            let at = FAULTS_START + rng.below(spread);
            timeline.push((at, Fault::StorageLost { host, hangs: rng.chance(800) }));
            if rng.chance(400) {
                timeline.push((at + rng.below(length), Fault::StorageReturns { host }));
            }
        }
        if rng.chance(150) {
            timeline.push((FAULTS_START, Fault::BmcModeChanges { host, mode: BmcMode::Dead }));
        }
        if setup.has_witness && rng.chance(150) {
            timeline.push((FAULTS_START, Fault::WitnessLinkCut { host, is_cut: true }));
        }
    }
    if has_other_faults {
        // The extra faults occur around the time at which the first host withdraws.
        add_mixed_faults(rng, setup, FAULTS_START + ms(STORAGE_TIMEOUT_MS - 2000), ms(10_000), &mut timeline);
    }
    timeline.retain(|(at, _)| *at < FAULTS_START + length);
    timeline.push((FAULTS_START + length, Fault::RepairAll { dead_for_good: None }));
    timeline.sort_by_key(|(at, _)| *at);
    ((0..setup.host_count).map(|_| rng.below(ms(300))).collect(), timeline)
}

impl SimStorage {
    pub(super) fn lose(&mut self, host: usize, hangs: bool) {
        self.losses.insert(host, hangs);
    }

    fn restore(&mut self, host: usize) {
        self.losses.remove(&host);
    }

    /// Whether this guest can neither start on this host nor migrate from or to it.
    pub(super) fn is_lost(&self, host: usize, id: WorkloadId) -> bool {
        id.0.is_multiple_of(2) && self.losses.contains_key(&host)
    }

    /// Whether the guest's writes hang on this host, which makes the guest impossible to kill.
    pub(super) fn hangs(&self, host: usize, id: WorkloadId) -> bool {
        self.is_lost(host, id) && self.losses[&host]
    }
}

impl SimWorld {
    /// Gives `host` its storage back. A killed guest that was stuck on its I/O then exits without another kill.
    pub(super) fn restore_storage(&mut self, host: usize) {
        let storage = &self.storage;
        self.machines[host]
            .workload_runs
            .retain(|id, run| run.phase != RunPhase::Killing || !storage.hangs(host, *id));
        self.storage.restore(host);
    }

    /// Reports the storage state of each guest to the agent, as the `palisade keep-guests` process does in
    /// production.
    pub(super) fn read_guest_storage(&mut self, host: usize, process: u64) {
        if !self.is_current_process(host, process) {
            return;
        }
        self.check_quorum_survives(host);
        for id in (0..).map(WorkloadId).take(self.setup.workload_count) {
            let mut reading = GuestReading::default();
            if self.storage.is_lost(host, id) {
                let impact = if !self.machines[host].workload_runs.contains_key(&id) {
                    StorageFaultImpact::PreventsStart
                } else if self.storage.hangs(host, id) {
                    StorageFaultImpact::IoHangs
                } else {
                    StorageFaultImpact::IoFails
                };
                let reason = "drawn".to_owned();
                reading.start_obstacle = Some(reason.clone());
                reading.storage_fault =
                    Some(StorageFault { name: "/vm".to_owned(), reason, impact, unprotected_guest: None });
            }
            let report = WorkloadReport::Guest(GuestReport::Reading(Box::new(reading)));
            self.with_engine(host, |engine, now| engine.handle_workload_report(id, report, now));
        }
        self.queue.push(self.now + READ_INTERVAL, SimEvent::ReadGuestStorage { host, process });
    }

    /// Checks that a member lacks a quorum for no longer than a membership change takes.
    fn check_quorum_survives(&mut self, host: usize) {
        let machine = &self.machines[host];
        let Some(process) = &machine.process else { return };
        let Some(admitted_at) = process.admitted_at else { return };
        let is_quorate = process.engine.is_quorate(machine.clock.time(self.now));
        let gap = self.now.saturating_sub(process.unquorate_since.max(admitted_at));
        let is_too_long = gap > ms(self.setup.suspect_ms + 4 * self.setup.lease_ms);
        if !is_quorate && is_too_long && !process.engine.is_leaving() && !self.storage.has_other_faults {
            self.fail(format!("Lost storage: {} has had no quorum for {} ms", HOST_NAMES[host], gap / 1000));
        }
    }

    /// SAFE-8: no host may withdraw while earlier withdrawals that ended in a reset have used up the fence
    /// budget.
    pub(super) fn check_withdrawal(&mut self, host: usize, event: &Record) {
        if !matches!(event, Record::SelfFenced(fenced) if fenced.reason.contains("lost the storage")) {
            return;
        }
        // Use a slightly shorter budget window than the hosts do, because their clocks drift.
        let window = ms(self.setup.budget_window_ms) * 9 / 10;
        let uses_budget = |(other, boot, at): &&(usize, u64, Micros)| {
            let was_reset = self.machines[*other].boot_count != *boot || !self.machines[*other].is_up;
            was_reset && self.now < at + window
        };
        let spent = self.storage.withdrawals.iter().filter(uses_budget).count() as u64;
        if spent >= self.setup.fence_budget && !self.storage.has_other_faults {
            self.fail(format!(
                "SAFE-8: {} withdraws, although {spent} hosts were just fenced",
                HOST_NAMES[host]
            ));
        }
        self.storage.withdrawals.push((host, self.machines[host].boot_count, self.now));
    }
}
