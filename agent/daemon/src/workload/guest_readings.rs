//! Collects the readings of guests (virtual machines), and merges them by workload.
//!
//! A *reading* is what the process `palisade keep-guests` has found out about a guest, such as its memory
//! size and anything that would prevent its start. A workload may have several guests, but the engine expects
//! one reading for each workload.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use palisade_client::guests::GuestSpec;
use palisade_config::{Cluster, Workload};
use palisade_core::action::WorkloadReport;
use palisade_core::guest::{GuestReading, GuestReport};
use palisade_proto::{WorkloadId, WorkloadSet};

use super::ExecutorReport;

/// How long to wait for the first reading of a new guest. Even if the guest's storage hangs, `palisade
/// keep-guests` sends a reading within this time.
const FIRST_READING_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct GuestReadings {
    /// The workload of each guest, and its latest reading.
    guests_by_domain: BTreeMap<String, (WorkloadId, Option<GuestReading>)>,
    /// The workloads that a reload has added, each with the deadline for its first readings.
    first_reading_deadlines: BTreeMap<WorkloadId, Instant>,
}

impl GuestReadings {
    /// Replaces the set of guests, and reports each new one as not read yet.
    pub(super) fn reload(&mut self, cluster: &Cluster, guests: Vec<GuestSpec>) -> Vec<ExecutorReport> {
        let mut old = std::mem::take(&mut self.guests_by_domain);
        let mut reports = Vec::new();
        for GuestSpec { domain, workload, .. } in guests {
            let Some(id) = cluster.workload_named(&workload).map(|workload| workload.id) else { continue };
            let known = old.remove(&domain).filter(|(old_id, _)| *old_id == id);
            if known.is_none() {
                reports.push(ExecutorReport::Workload(id, WorkloadReport::Guest(GuestReport::NotReadYet)));
            }
            self.guests_by_domain.insert(domain, known.unwrap_or((id, None)));
        }
        reports
    }

    pub(super) fn workload_of(&self, domain: &str) -> Option<WorkloadId> {
        self.guests_by_domain.get(domain).map(|(id, _)| *id)
    }

    /// Begins to wait for the readings of the guests that `old_cluster` did not have. At agent startup no
    /// guest counts as new. Waiting for readings from slow storage would otherwise delay this host's first
    /// heartbeat.
    pub(super) fn mark_new_guests_pending(&mut self, old_cluster: &Cluster, running: &WorkloadSet) {
        let is_new = |id: &WorkloadId| {
            !running.contains(*id) && !old_cluster.workload(*id).is_some_and(Workload::has_guest)
        };
        let new_workloads = self.guests_by_domain.values().map(|(id, _)| *id).filter(is_new);
        self.first_reading_deadlines
            .extend(new_workloads.map(|id| (id, Instant::now() + FIRST_READING_TIMEOUT)));
    }

    /// Whether a new guest must not be reported as stopped yet. The cluster chooses a host for the guest once
    /// all hosts have reported it as stopped, and a host without a reading refuses the guest. If this host
    /// reported too early, the guest could therefore start elsewhere even though this is its preferred host.
    pub(super) fn is_first_reading_pending(&self, id: WorkloadId) -> bool {
        self.first_reading_deadlines.get(&id).is_some_and(|deadline| Instant::now() < *deadline)
            && !self.has_all_readings()
    }

    /// Returns the workloads that were waiting for their first readings, once every guest has a reading. Each
    /// is returned only once.
    pub(super) fn take_ready_workloads(&mut self) -> Vec<WorkloadId> {
        if self.has_all_readings() {
            std::mem::take(&mut self.first_reading_deadlines).into_keys().collect()
        } else {
            Vec::new()
        }
    }

    fn has_all_readings(&self) -> bool {
        self.guests_by_domain.values().all(|(_, reading)| reading.is_some())
    }

    /// Stores the reading of a guest. Returns a report if the reading has changed and all guests of its
    /// workload have one.
    pub(super) fn update(&mut self, domain: &str, reading: GuestReading) -> Option<ExecutorReport> {
        let (id, latest) = self.guests_by_domain.get_mut(domain)?;
        let id = *id;
        if latest.as_ref() == Some(&reading) {
            return None;
        }
        *latest = Some(reading);

        let mut merged = GuestReading::default();
        for (_, guest) in self.guests_by_domain.values().filter(|(owner, _)| *owner == id) {
            let guest = guest.clone()?;
            merged.memory_bytes = merged.memory_bytes.saturating_add(guest.memory_bytes);
            merged.start_obstacle = merged.start_obstacle.or(guest.start_obstacle);
            merged.difference_from_xml = merged.difference_from_xml.or(guest.difference_from_xml);
            merged.not_saved_reason = merged.not_saved_reason.or(guest.not_saved_reason);
            merged.missing_medium = merged.missing_medium.or(guest.missing_medium);
            merged.new_name = merged.new_name.or(guest.new_name);
            merged.state_locations.extend(guest.state_locations);
            merged.is_disk_locked_elsewhere |= guest.is_disk_locked_elsewhere;
            merged.storage_fault =
                merged.storage_fault.into_iter().chain(guest.storage_fault).max_by_key(|fault| fault.impact);
        }
        Some(ExecutorReport::Workload(id, WorkloadReport::Guest(GuestReport::Reading(Box::new(merged)))))
    }
}
