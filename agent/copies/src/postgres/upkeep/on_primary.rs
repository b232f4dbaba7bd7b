//! One round on the primary.

use palisade_client::replication::ReplicaSettings;
use palisade_os::sync::lock;

use super::{Connection, Findings, Instance, Lasting, Shared, Work};
use crate::postgres::configuration::Publisher;
use crate::postgres::slots::{self, LostSlots, OwnSlots};

pub(super) struct OnPrimary {
    site: Instance,
    settings: ReplicaSettings,
    here: Connection,
    publisher: Publisher,
    own_slots: OwnSlots,
    /// The notes about slots that the next move would lose.
    slots_at_risk: Vec<String>,
    lost_slots: LostSlots,
    failure: Lasting,
    /// The last round has found no slot, and nothing to wait for.
    is_at_rest: bool,
}

impl OnPrimary {
    pub(super) fn new(site: Instance, settings: ReplicaSettings) -> Self {
        Self {
            here: Connection::here(&site, "postgres"),
            publisher: Publisher::default(),
            own_slots: OwnSlots::default(),
            slots_at_risk: Vec::new(),
            lost_slots: LostSlots::default(),
            failure: Lasting::default(),
            is_at_rest: false,
            site,
            settings,
        }
    }

    /// Returns whether the standbys have all changes.
    fn round(&mut self, shared: &Shared) -> Result<bool, String> {
        self.is_at_rest = self.is_at_rest && self.publisher.is_current(&self.site, &mut self.here);
        if self.is_at_rest {
            return Ok(true);
        }
        let slots = slots::list(&mut self.here)?;
        self.slots_at_risk = slots::lost_by_a_move(&self.site, &slots);
        let updated = self.lost_slots.update(&self.site, &slots, shared);
        self.publisher.set_lost_slots(self.lost_slots.names());
        let counted = lock(&shared.counted).clone();
        let kept = self.own_slots.keep(&self.site, &mut self.here, &slots, &counted, shared);
        let names = slots::names_of_users(&slots);
        let published = self.publisher.publish(&self.site, &mut self.here, &self.settings, names, shared);
        updated.and(kept).and(published).inspect(|is_done| self.is_at_rest = *is_done && slots.is_empty())
    }
}

impl Work for OnPrimary {
    fn poll(&mut self, shared: &Shared) -> bool {
        let done = self.round(shared);
        self.failure.set(done.clone().err());
        // After a failure, waiting does not help.
        done.unwrap_or(true)
    }

    fn forget_readings(&mut self) {
        self.publisher.forget_reading();
    }

    fn findings(&self) -> Findings {
        let mut findings = self.publisher.findings();
        findings.notes.extend_from_slice(&self.slots_at_risk);
        findings.problems.extend(self.lost_slots.problem(&self.site));
        findings.problems.extend(self.failure.why().map(|why| {
            format!(
                "the configuration and the replication slots of PostgreSQL do not reach the standbys: {why}"
            )
        }));
        findings
    }
}
