//! Decides which replication slots may be dropped.
//!
//! Dropping a slot can make its client lose changes, so a slot can only be dropped through a
//! [`DroppableSlot`], whose constructors check the conditions.

use super::ReplicationSlot;
use crate::postgres::upkeep::LazyConnection;

/// The name prefix of the temporary slots that Palisade creates on a standby.
pub(super) const TEMPORARY_SLOT_PREFIX: &str = "palisade_holds_";

/// A slot that Palisade has created, that is left over from a primary, or that would fill a standby's disk.
///
/// SAFE-14: any other slot may belong to an administrator, and must not be dropped.
pub(super) struct DroppableSlot<'a> {
    name: &'a str,
    /// The reason for dropping the slot, for the log.
    pub(super) reason: &'static str,
}

/// What a standby knows about one of its slots.
#[derive(Clone, Copy, Default)]
pub(super) struct StandbySlotFacts<'a> {
    /// The primary's slot with the same name.
    pub(super) primary_slot: Option<&'a ReplicationSlot>,
    /// Whether the client of the primary's slot is disconnected and too far behind.
    pub(super) is_abandoned: bool,
    /// Whether this host has recorded that a primary had a slot with this name.
    pub(super) is_in_ledger: bool,
    pub(super) fills_disk: bool,
    /// PostgreSQL's major version.
    pub(super) major_version: u32,
}

impl<'a> DroppableSlot<'a> {
    /// Returns `Some` if the slot has a name that only Palisade uses.
    pub(super) fn if_managed(slot: &'a ReplicationSlot) -> Option<Self> {
        let is_own =
            slot.is_managed() || (slot.temporary && slot.slot_name.starts_with(TEMPORARY_SLOT_PREFIX));
        if !is_own {
            return None;
        }
        Some(Self { name: &slot.slot_name, reason: "Palisade no longer needs it" })
    }

    /// Returns `Some` if `copy`, an inactive slot on a standby, cannot track `origin`, the primary's slot,
    /// because only one of them retains WAL. PostgreSQL cannot advance a slot that retains no WAL.
    /// Conversely, if only the copy retains WAL, there is no position to advance it to.
    pub(super) fn if_mismatched(copy: &'a ReplicationSlot, origin: &ReplicationSlot) -> Option<Self> {
        let is_mismatched =
            !copy.active && copy.restart_position().is_some() != origin.restart_position().is_some();
        if !is_mismatched {
            return None;
        }
        Some(Self { name: &copy.slot_name, reason: "it cannot follow the primary's slot" })
    }

    /// Returns `Some` if this slot on a standby is obsolete or harmful.
    pub(super) fn on_standby(slot: &'a ReplicationSlot, facts: StandbySlotFacts<'_>) -> Option<Self> {
        let is_logical = slot.plugin.is_some();
        // A standby cannot create a failover slot, and before version 16 it cannot create any logical slot.
        let came_from_primary =
            facts.is_in_ledger || slot.failover || (is_logical && facts.major_version < 16);
        // Palisade's copies are valid physical slots without an `xmin`. An `xmin` would never advance here,
        // and would hold up vacuum on the primary.
        let is_unusable_as_copy =
            is_logical || slot.xmin.is_some() || slot.catalog_xmin.is_some() || !slot.is_valid();
        if slot.active || slot.temporary || slot.synced {
            return None;
        }

        let reason = match facts.primary_slot {
            _ if slot.is_managed() => "it is left over from when this host was the primary",
            _ if facts.fills_disk => "it retains more WAL than the disk has free space",
            Some(_) if facts.is_abandoned => "its client has not read the WAL for too long",
            Some(origin) if is_unusable_as_copy || origin.failover => {
                "a copy of the primary's slot takes its place"
            }
            None if came_from_primary => "the primary does not have it, and it would retain WAL forever",
            Some(_) | None => return None,
        };
        Some(Self { name: &slot.slot_name, reason })
    }

    pub(super) fn drop_on(&self, server: &mut LazyConnection) -> Result<(), String> {
        server.query("select pg_drop_replication_slot($1::name)", &[self.name]).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_14_a_slot_that_an_administrator_created_on_a_standby_is_kept() {
        let slot_named =
            |name: &str| ReplicationSlot { slot_name: name.to_owned(), ..ReplicationSlot::default() };
        let physical = slot_named("archive");
        let local_only = StandbySlotFacts { major_version: 17, ..StandbySlotFacts::default() };
        let logical = ReplicationSlot { plugin: Some("pgoutput".to_owned()), ..slot_named("archive") };
        let mirrored = StandbySlotFacts { primary_slot: Some(&physical), is_in_ledger: true, ..local_only };
        for (number, (slot, facts, is_dropped)) in [
            (physical.clone(), local_only, false),
            (logical.clone(), local_only, false),
            (slot_named("palisade_archive"), local_only, false),
            (physical.clone(), mirrored, false),
            (
                ReplicationSlot { active: true, ..physical.clone() },
                StandbySlotFacts { fills_disk: true, ..local_only },
                false,
            ),
            (ReplicationSlot { synced: true, failover: true, ..logical.clone() }, local_only, false),
            (slot_named("palisade_1"), local_only, true),
            (physical.clone(), StandbySlotFacts { is_in_ledger: true, ..local_only }, true),
            (physical.clone(), StandbySlotFacts { fills_disk: true, ..local_only }, true),
            (physical.clone(), StandbySlotFacts { is_abandoned: true, ..mirrored }, true),
            (ReplicationSlot { xmin: Some("741".to_owned()), ..physical.clone() }, mirrored, true),
            (logical, StandbySlotFacts { major_version: 15, ..local_only }, true),
        ]
        .into_iter()
        .enumerate()
        {
            assert_eq!(DroppableSlot::on_standby(&slot, facts).is_some(), is_dropped, "row {number}");
        }
        assert!(DroppableSlot::if_managed(&slot_named("palisade_holds_0")).is_none());
    }
}
