//! One round on the primary.

use palisade_client::replication::ReplicaSettings;
use palisade_os::sync::lock;

use super::{DebouncedError, LazyConnection, LocalCluster, SharedUpkeepState, UpkeepFindings, UpkeepTask};
use crate::postgres::configuration::ConfigPublisher;
use crate::postgres::slots::{self, LostSlots, ManagedSlots};

pub(super) struct PrimaryUpkeep {
    cluster: LocalCluster,
    settings: ReplicaSettings,
    here: LazyConnection,
    publisher: ConfigPublisher,
    own_slots: ManagedSlots,
    /// The notes about slots that the next move would lose.
    slots_at_risk: Vec<String>,
    lost_slots: LostSlots,
    failure: DebouncedError,
    /// The last round has found no slot, and nothing to wait for.
    is_at_rest: bool,
}

impl PrimaryUpkeep {
    pub(super) fn new(cluster: LocalCluster, settings: ReplicaSettings) -> Self {
        Self {
            here: LazyConnection::local(&cluster, "postgres"),
            publisher: ConfigPublisher::default(),
            own_slots: ManagedSlots::default(),
            slots_at_risk: Vec::new(),
            lost_slots: LostSlots::default(),
            failure: DebouncedError::default(),
            is_at_rest: false,
            cluster,
            settings,
        }
    }

    /// Returns whether the standbys have all changes.
    fn round(&mut self, shared: &SharedUpkeepState) -> Result<bool, String> {
        self.is_at_rest = self.is_at_rest && self.publisher.is_offer_current(&self.cluster, &mut self.here);
        if self.is_at_rest {
            return Ok(true);
        }
        let slots = slots::list(&mut self.here)?;
        self.slots_at_risk = slots::describe_unmovable_slots(&self.cluster, &slots);
        let updated = self.lost_slots.update(&self.cluster, &slots, shared);
        self.publisher.set_lost_slots(self.lost_slots.names());
        let counted = lock(&shared.sync_standbys).clone();
        let kept = self.own_slots.maintain(&self.cluster, &mut self.here, &slots, &counted, shared);
        let names = slots::user_slot_names(&slots);
        let published = self.publisher.publish(&self.cluster, &mut self.here, &self.settings, names, shared);
        updated.and(kept).and(published).inspect(|is_done| self.is_at_rest = *is_done && slots.is_empty())
    }
}

impl UpkeepTask for PrimaryUpkeep {
    fn poll(&mut self, shared: &SharedUpkeepState) -> bool {
        let done = self.round(shared);
        self.failure.set(done.clone().err());
        // After a failure, waiting does not help.
        done.unwrap_or(true)
    }

    fn forget_readings(&mut self) {
        self.publisher.forget_cached_files();
    }

    fn findings(&self) -> UpkeepFindings {
        let mut findings = self.publisher.findings();
        findings.notes.extend_from_slice(&self.slots_at_risk);
        findings.problems.extend(self.lost_slots.problem(&self.cluster));
        findings.problems.extend(self.failure.lasting_error().map(|why| {
            format!(
                "the configuration and the replication slots of PostgreSQL do not reach the standbys: {why}"
            )
        }));
        findings
    }
}
