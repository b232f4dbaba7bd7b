//! Reports the logical replication slots that were lost in a failover or a planned move of the primary.
//!
//! The *ledger* records which files and replication slots this host has shared with other replicas.
//!
//! A standby records the names of its primary's logical slots in its ledger, because that primary may be dead
//! when they are needed. After a promotion, the recorded names that the server lacks go into
//! [`LOST_SLOTS_FILE`], and raise an alarm. A name leaves this file when its slot exists again, or when an
//! administrator removes it. The standbys also record the names in the file, so the alarm follows the
//! primary.

use std::collections::BTreeSet;
use std::path::Path;

use palisade_os::destroy::OwnershipCheck as _;
use palisade_os::file;
use palisade_postgres::files::{GeneratedFiles, LOST_SLOTS_FILE};

use super::ReplicationSlot;
use crate::files::{with_path, write_if_changed};
use crate::postgres::configuration::SyncLedger;
use crate::postgres::upkeep::{LocalCluster, SharedUpkeepState};

/// On a standby: the slots that subscribers would look for on this host after a promotion.
#[derive(Default)]
pub(in crate::postgres) struct ExpectedSlots {
    /// The names in the ledger, or `None` until the first call of [`Self::record_primary_slots`] has
    /// succeeded.
    recorded: Option<BTreeSet<String>>,
}

impl ExpectedSlots {
    /// Records the logical slots of the primary, and those that the primary itself reports as lost.
    pub(in crate::postgres) fn record_primary_slots(
        &mut self,
        cluster: &LocalCluster,
        primary_slots: &[ReplicationSlot],
        lost_on_primary: &BTreeSet<String>,
        shared: &SharedUpkeepState,
    ) -> Result<(), String> {
        let names = lost_on_primary | &usable_logical_slots(primary_slots);
        if self.recorded.as_ref() == Some(&names) {
            return Ok(());
        }
        let _permit = shared.permit_file_changes()?;
        let mut ledger = SyncLedger::read(cluster)?;
        ledger.expected_logical_slots.clone_from(&names);
        ledger.write(cluster)?;
        // Remove any list of lost slots that this host wrote while it was the primary, because it is out of
        // date.
        write_list(&cluster.config_folder(), &BTreeSet::new())?;
        self.recorded = Some(names);
        Ok(())
    }
}

/// On the primary: the slots that an earlier primary had, and that this server lacks.
#[derive(Default)]
pub(in crate::postgres) struct LostSlots {
    names: BTreeSet<String>,
    /// Whether the names that this host recorded as a standby have been moved from the ledger to
    /// [`LOST_SLOTS_FILE`].
    has_emptied_ledger: bool,
}

impl LostSlots {
    /// Updates [`LOST_SLOTS_FILE`] from the slots that the server has now.
    pub(in crate::postgres) fn update(
        &mut self,
        cluster: &LocalCluster,
        slots: &[ReplicationSlot],
        shared: &SharedUpkeepState,
    ) -> Result<(), String> {
        let config = cluster.config_folder();
        let mut ledger =
            if self.has_emptied_ledger { SyncLedger::default() } else { SyncLedger::read(cluster)? };
        let names_in_file = read_list(&config)?;
        let expected = &names_in_file | &ledger.expected_logical_slots;
        // Update the names before writing any file, so that the alarm is also raised on a full disk.
        self.names = &expected - &usable_logical_slots(slots);
        if self.names != names_in_file {
            let _permit = shared.permit_file_changes()?;
            write_list(&config, &self.names)?;
        }
        // Clear the ledger's names. Otherwise a slot that an administrator drops later would count as lost
        // after the next restart.
        if !ledger.expected_logical_slots.is_empty() {
            let _permit = shared.permit_file_changes()?;
            ledger.expected_logical_slots.clear();
            ledger.write(cluster)?;
        }
        self.has_emptied_ledger = true;
        Ok(())
    }

    pub(in crate::postgres) fn names(&self) -> &BTreeSet<String> {
        &self.names
    }

    /// The text of the alarm, if any slot is lost.
    pub(in crate::postgres) fn problem(&self, cluster: &LocalCluster) -> Option<String> {
        let names = self.names.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        let (subject, advice) = match self.names.len() {
            0 => return None,
            1 => (format!("slot {names} was"), "Its subscriber receives no changes. Create the slot again"),
            _ => (
                format!("slots {names} were"),
                "Their subscribers receive no changes. Create each slot again",
            ),
        };
        Some(format!(
            "the logical replication {subject} lost in a failover or a move. {advice} and resynchronize the subscriber's tables, because it may have missed changes. If a slot is no longer needed, remove its name from {} on this host",
            cluster.config_folder().join(LOST_SLOTS_FILE).display()
        ))
    }
}

fn usable_logical_slots(slots: &[ReplicationSlot]) -> BTreeSet<String> {
    let usable = slots.iter().filter(|slot| slot.plugin.is_some() && slot.is_user_slot() && slot.is_valid());
    usable.map(|slot| slot.slot_name.clone()).collect()
}

fn read_list(config: &Path) -> Result<BTreeSet<String>, String> {
    Ok(file::read_text_or_empty(&config.join(LOST_SLOTS_FILE))?
        .split_whitespace()
        .map(str::to_owned)
        .collect())
}

fn write_list(config: &Path, names: &BTreeSet<String>) -> Result<(), String> {
    let path = config.join(LOST_SLOTS_FILE);
    if names.is_empty() {
        return GeneratedFiles(config).remove(&path).map_err(with_path(&path));
    }
    let lines: String = names.iter().flat_map(|name| [name, "\n"]).collect();
    write_if_changed(&path, &lines, 0o644)
}
