//! The readings of guests, by workload. A workload may have several guests, and the engine gets one reading for them all.

use std::collections::BTreeMap;

use palisade_client::guests::Guest;
use palisade_core::action::WorkloadReport;
use palisade_core::config::Cluster;
use palisade_core::guest::{GuestReading, GuestReport};
use palisade_proto::WorkloadId;

use super::Report;

/// By the name of the guest.
#[derive(Default)]
pub(super) struct Readings(BTreeMap<String, (WorkloadId, Option<GuestReading>)>);

impl Readings {
    /// Takes the guests of a configuration, and reports the new ones as unread.
    pub(super) fn reload(&mut self, cluster: &Cluster, guests: Vec<Guest>) -> Vec<Report> {
        let (mut old, mut reports) = (std::mem::take(&mut self.0), Vec::new());
        for Guest { domain, workload, .. } in guests {
            let Some(id) = cluster.workload_named(&workload).map(|workload| workload.id) else { continue };
            let known = old.remove(&domain).filter(|(before, _)| *before == id);
            reports.extend(
                known.is_none().then_some(Report::Workload(id, WorkloadReport::Guest(GuestReport::Unread))),
            );
            self.0.insert(domain, known.unwrap_or((id, None)));
        }
        reports
    }

    pub(super) fn workload_of(&self, domain: &str) -> Option<WorkloadId> {
        self.0.get(domain).map(|(id, _)| *id)
    }

    /// Whether each guest has a reading.
    pub(super) fn are_complete(&self) -> bool {
        self.0.values().all(|(_, reading)| reading.is_some())
    }

    /// Reports the reading of a workload when all its guests have one.
    pub(super) fn take(&mut self, domain: &str, reading: GuestReading) -> Option<Report> {
        let (id, last) = self.0.get_mut(domain)?;
        let (id, mut all) = (*id, GuestReading::default());
        last.replace(reading.clone()).is_none_or(|before| before != reading).then_some(())?;
        for (_, one) in self.0.values().filter(|(of, _)| *of == id) {
            let one = one.clone()?;
            all.memory = all.memory.saturating_add(one.memory);
            all.has_lost_storage |= one.has_lost_storage;
            (all.obstacle, all.differs, all.unsaved) =
                (all.obstacle.or(one.obstacle), all.differs.or(one.differs), all.unsaved.or(one.unsaved));
            all.places.extend(one.places);
        }
        Some(Report::Workload(id, WorkloadReport::Guest(GuestReport::Read(all))))
    }
}
