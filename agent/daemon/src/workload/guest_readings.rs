//! The readings of guests, by workload. A workload may have several guests, and the engine gets one reading for them all.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use palisade_client::guests::GuestSpec;
use palisade_config::{Cluster, Workload};
use palisade_core::action::WorkloadReport;
use palisade_core::guest::{GuestReading, GuestReport};
use palisade_proto::{WorkloadId, WorkloadSet};

use super::ExecutorReport;

/// For how long the readings of new guests are awaited. `palisade keep-guests` reports a storage that hangs before that.
const AWAITED_MAX: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct GuestReadings {
    /// By the name of the guest.
    each: BTreeMap<String, (WorkloadId, Option<GuestReading>)>,
    /// The workloads that a reload has added, and until when they wait for the readings.
    awaited: BTreeMap<WorkloadId, Instant>,
}

impl GuestReadings {
    /// Takes the guests of a configuration, and reports the new ones as unread.
    pub(super) fn reload(&mut self, cluster: &Cluster, guests: Vec<GuestSpec>) -> Vec<ExecutorReport> {
        let (mut old, mut reports) = (std::mem::take(&mut self.each), Vec::new());
        for GuestSpec { domain, workload, .. } in guests {
            let Some(id) = cluster.workload_named(&workload).map(|workload| workload.id) else { continue };
            let known = old.remove(&domain).filter(|(before, _)| *before == id);
            reports.extend(
                known
                    .is_none()
                    .then_some(ExecutorReport::Workload(id, WorkloadReport::Guest(GuestReport::NotReadYet))),
            );
            self.each.insert(domain, known.unwrap_or((id, None)));
        }
        reports
    }

    pub(super) fn workload_of(&self, domain: &str) -> Option<WorkloadId> {
        self.each.get(domain).map(|(id, _)| *id)
    }

    /// Notes the guests that the configuration `before` did not have. There are none at the start of the agent, whose first heartbeat must
    /// not wait for a storage.
    pub(super) fn mark_new_guests_pending(&mut self, before: &Cluster, running: &WorkloadSet) {
        let is_new = |id: &WorkloadId| {
            !running.contains(*id) && !before.workload(*id).is_some_and(Workload::has_guest)
        };
        let new = self.each.values().map(|(id, _)| *id).filter(is_new);
        self.awaited.extend(new.map(|id| (id, Instant::now() + AWAITED_MAX)));
    }

    /// Whether a new guest must not be reported as stopped yet. No host starts it before that report, and this host refuses it while a
    /// reading is missing. So an earlier report would send the guest to the host that reads fastest, instead of its first host.
    pub(super) fn is_first_reading_pending(&self, id: WorkloadId) -> bool {
        self.awaited.get(&id).is_some_and(|until| Instant::now() < *until) && !self.are_complete()
    }

    /// Returns the new guests once, when the last reading has come.
    pub(super) fn take_ready_workloads(&mut self) -> Vec<WorkloadId> {
        if self.are_complete() { std::mem::take(&mut self.awaited).into_keys().collect() } else { Vec::new() }
    }

    fn are_complete(&self) -> bool {
        self.each.values().all(|(_, reading)| reading.is_some())
    }

    /// Reports the reading of a workload when all its guests have one.
    pub(super) fn update(&mut self, domain: &str, reading: GuestReading) -> Option<ExecutorReport> {
        let (id, last) = self.each.get_mut(domain)?;
        let (id, mut all) = (*id, GuestReading::default());
        last.replace(reading.clone()).is_none_or(|before| before != reading).then_some(())?;
        for (_, one) in self.each.values().filter(|(of, _)| *of == id) {
            let one = one.clone()?;
            all.memory_bytes = all.memory_bytes.saturating_add(one.memory_bytes);
            (all.start_obstacle, all.difference_from_xml, all.not_saved_reason) = (
                all.start_obstacle.or(one.start_obstacle),
                all.difference_from_xml.or(one.difference_from_xml),
                all.not_saved_reason.or(one.not_saved_reason),
            );
            all.missing_medium = all.missing_medium.or(one.missing_medium);
            all.new_name = all.new_name.or(one.new_name);
            all.state_locations.extend(one.state_locations);
            all.is_disk_locked_elsewhere |= one.is_disk_locked_elsewhere;
            all.storage_fault =
                all.storage_fault.into_iter().chain(one.storage_fault).max_by_key(|fault| fault.impact);
        }
        Some(ExecutorReport::Workload(id, WorkloadReport::Guest(GuestReport::Reading(Box::new(all)))))
    }
}
