//! Which replication slots may be dropped. Nothing else drops one.

use super::ReplicationSlot;
use crate::postgres::upkeep::LazyConnection;

/// The names of the temporary slots of a standby begin with this.
pub(super) const TEMPORARY_SLOT_PREFIX: &str = "palisade_holds_";

/// SAFE-14: a slot that Palisade has made, that is left from a primary, or that would fill the disk of a standby.
pub(super) struct DroppableSlot<'a> {
    name: &'a str,
    /// For the log.
    pub(super) reason: &'static str,
}

/// What a standby knows about one of its slots.
#[derive(Clone, Copy, Default)]
pub(super) struct StandbySlotFacts<'a> {
    /// The primary's slot with the same name.
    pub(super) primary_slot: Option<&'a ReplicationSlot>,
    /// The client of that slot has left it too far behind.
    pub(super) is_abandoned: bool,
    /// The ledger has the name: a primary has had such a slot.
    pub(super) is_in_ledger: bool,
    pub(super) fills_disk: bool,
    /// PostgreSQL's major version.
    pub(super) major_version: u32,
}

impl<'a> DroppableSlot<'a> {
    /// A slot with a name that only Palisade gives.
    pub(super) fn if_managed(slot: &'a ReplicationSlot) -> Option<Self> {
        let is_own =
            slot.is_managed() || (slot.temporary && slot.slot_name.starts_with(TEMPORARY_SLOT_PREFIX));
        is_own.then_some(Self { name: &slot.slot_name, reason: "Palisade no longer needs it" })
    }

    /// A slot that keeps no WAL cannot be advanced, and one whose origin keeps none would never be.
    pub(super) fn if_mismatched(copy: &'a ReplicationSlot, origin: &ReplicationSlot) -> Option<Self> {
        let is_unlike =
            !copy.active && copy.restart_position().is_some() != origin.restart_position().is_some();
        is_unlike.then_some(Self { name: &copy.slot_name, reason: "it cannot follow the primary's slot" })
    }

    pub(super) fn on_standby(slot: &'a ReplicationSlot, facts: StandbySlotFacts<'_>) -> Option<Self> {
        let is_logical = slot.plugin.is_some();
        // A standby cannot create a failover slot, and before version 16 it cannot create any logical slot.
        let is_of_a_primary = facts.is_in_ledger || slot.failover || (is_logical && facts.major_version < 16);
        // `xmin` does not advance here, and would hold up vacuum on the primary.
        let is_no_copy = is_logical || slot.xmin.is_some() || slot.catalog_xmin.is_some() || !slot.is_valid();
        let why = match facts.primary_slot {
            _ if slot.active || slot.temporary || slot.synced => return None,
            _ if slot.is_managed() => "it is left from this host's time as the primary",
            _ if facts.fills_disk => "it keeps more WAL than the disk has left",
            Some(_) if facts.is_abandoned => "its client has not read the WAL for too long",
            Some(origin) if is_no_copy || origin.failover => "a copy of the primary's slot takes its place",
            None if is_of_a_primary => "the primary does not have it, and it would keep the WAL for ever",
            Some(_) | None => return None,
        };
        Some(Self { name: &slot.slot_name, reason: why })
    }

    pub(super) fn drop_on(&self, server: &mut LazyConnection) -> Result<(), String> {
        server.query("select pg_drop_replication_slot($1::name)", &[self.name]).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_14_the_slot_that_a_person_has_made_on_a_standby_stays() {
        let named = |name: &str| ReplicationSlot { slot_name: name.to_owned(), ..ReplicationSlot::default() };
        let (physical, alone) =
            (named("archive"), StandbySlotFacts { major_version: 17, ..StandbySlotFacts::default() });
        let logical = ReplicationSlot { plugin: Some("pgoutput".to_owned()), ..named("archive") };
        let mirrored = StandbySlotFacts { primary_slot: Some(&physical), is_in_ledger: true, ..alone };
        for (number, (slot, facts, is_dropped)) in [
            (physical.clone(), alone, false),
            (logical.clone(), alone, false),
            (named("palisade_archive"), alone, false),
            (physical.clone(), mirrored, false),
            (
                ReplicationSlot { active: true, ..physical.clone() },
                StandbySlotFacts { fills_disk: true, ..alone },
                false,
            ),
            (ReplicationSlot { synced: true, failover: true, ..logical.clone() }, alone, false),
            (named("palisade_1"), alone, true),
            (physical.clone(), StandbySlotFacts { is_in_ledger: true, ..alone }, true),
            (physical.clone(), StandbySlotFacts { fills_disk: true, ..alone }, true),
            (physical.clone(), StandbySlotFacts { is_abandoned: true, ..mirrored }, true),
            (ReplicationSlot { xmin: Some("741".to_owned()), ..physical.clone() }, mirrored, true),
            (logical, StandbySlotFacts { major_version: 15, ..alone }, true),
        ]
        .into_iter()
        .enumerate()
        {
            assert_eq!(DroppableSlot::on_standby(&slot, facts).is_some(), is_dropped, "row {number}");
        }
        assert!(DroppableSlot::if_managed(&named("palisade_holds_0")).is_none());
    }
}
