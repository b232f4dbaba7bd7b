//! The upkeep task of a primary, which publishes its configuration and maintains its replication slots.
//!
//! *Upkeep* is the background work that keeps the configuration files and replication slots of the standbys
//! in step with the primary.

use palisade_client::replication::ReplicaSettings;
use palisade_os::sync::lock;

use super::{DebouncedError, LazyConnection, LocalCluster, SharedUpkeepState, UpkeepFindings, UpkeepTask};
use crate::postgres::configuration::ConfigPublisher;
use crate::postgres::slots::{self, LostSlots, ManagedSlots};

pub(super) struct PrimaryUpkeep {
    cluster: LocalCluster,
    settings: ReplicaSettings,
    local: LazyConnection,
    publisher: ConfigPublisher,
    managed_slots: ManagedSlots,
    /// Status messages about the slots that a failover would lose.
    slots_at_risk: Vec<String>,
    lost_slots: LostSlots,
    failure: DebouncedError,
    /// Whether the last round found no slots and nothing to wait for. Rounds are then skipped until the
    /// configuration changes.
    is_idle: bool,
}

impl PrimaryUpkeep {
    pub(super) fn new(cluster: LocalCluster, settings: ReplicaSettings) -> Self {
        Self {
            local: LazyConnection::local(&cluster, "postgres"),
            publisher: ConfigPublisher::default(),
            managed_slots: ManagedSlots::default(),
            slots_at_risk: Vec::new(),
            lost_slots: LostSlots::default(),
            failure: DebouncedError::default(),
            is_idle: false,
            cluster,
            settings,
        }
    }

    /// Runs one round, and returns whether the standbys have all changes. A failing part does not keep the
    /// later ones from running.
    fn run_round(&mut self, shared: &SharedUpkeepState) -> Result<bool, String> {
        self.is_idle = self.is_idle && self.publisher.is_offer_current(&self.cluster, &mut self.local);
        if self.is_idle {
            return Ok(true);
        }

        let slots = slots::list(&mut self.local)?;
        self.slots_at_risk = slots::describe_uncopyable_slots(&self.cluster, &slots);
        let lost_slots_result = self.lost_slots.update(&self.cluster, &slots, shared);
        self.publisher.set_lost_slots(self.lost_slots.names());
        let sync_standbys = lock(&shared.sync_standbys).clone();
        let managed_slots_result =
            self.managed_slots.maintain(&self.cluster, &mut self.local, &slots, &sync_standbys, shared);
        let names = slots::user_slot_names(&slots);
        let publish_result =
            self.publisher.publish(&self.cluster, &mut self.local, &self.settings, names, shared);
        let is_done = lost_slots_result.and(managed_slots_result).and(publish_result)?;
        self.is_idle = is_done && slots.is_empty();
        Ok(is_done)
    }
}

impl UpkeepTask for PrimaryUpkeep {
    fn poll(&mut self, shared: &SharedUpkeepState) -> bool {
        let result = self.run_round(shared);
        self.failure.set(result.clone().err());
        // A failed round counts as complete, so that it does not delay the stop of the primary.
        result.unwrap_or(true)
    }

    fn forget_readings(&mut self) {
        self.publisher.forget_cached_files();
    }

    fn findings(&self) -> UpkeepFindings {
        let mut findings = self.publisher.findings();
        findings.notes.extend_from_slice(&self.slots_at_risk);
        findings.problems.extend(self.lost_slots.problem(&self.cluster));
        findings.problems.extend(self.failure.lasting_error().map(|error| {
            format!("PostgreSQL's configuration and replication slots are not reaching the standbys: {error}")
        }));
        findings
    }
}
