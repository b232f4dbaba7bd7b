//! The part of the BMC's cache that outlives a reboot. The agent stores it, and sends it back with each request.

use std::collections::BTreeSet;

use palisade_client::health::BmcProgress;
use serde::{Deserialize, Serialize};

use super::events::EventLogCursor;
use super::redfish_log::LogPosition;
use super::{BmcCache, BmcPart, SensorRole};

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct LastingMemory {
    ipmi_log: EventLogCursor,
    redfish_log: Option<LogPosition>,
    part_ids: BTreeSet<String>,
}

impl BmcCache {
    /// Takes over the memory of an earlier boot. What this boot has noted is newer, and so is kept.
    pub(super) fn recall(&mut self, stored: &str) {
        let Ok(stored) = serde_json::from_str::<LastingMemory>(stored) else { return };
        if !self.event_log.has_begun() {
            self.event_log = stored.ipmi_log;
        }
        if self.redfish_log.position.is_none() {
            self.redfish_log.position = stored.redfish_log;
        }
        if self.seen_part_ids.is_empty() {
            self.seen_part_ids.clone_from(&stored.part_ids);
            self.lasting_part_ids = stored.part_ids;
        }
    }

    /// A supply that was pulled out, or a failed fan without a reading, must not look like an empty socket after a reboot.
    pub(super) fn note_lasting_parts(&mut self, parts: &[BmcPart]) {
        for BmcPart { reading, role } in parts {
            if *role == SensorRole::PowerSupply || reading.state.is_finding() {
                self.lasting_part_ids.insert(reading.id.clone());
            } else if !matches!(role, SensorRole::EmptySupplyBay | SensorRole::NoReading) {
                self.lasting_part_ids.remove(&reading.id);
            }
        }
    }

    pub(super) fn progress(&self) -> BmcProgress {
        let lasting = LastingMemory {
            ipmi_log: self.event_log.clone(),
            redfish_log: self.redfish_log.position.clone(),
            part_ids: self.lasting_part_ids.clone(),
        };
        let knows_log = lasting.ipmi_log.has_begun() || lasting.redfish_log.is_some();
        let memory = if lasting == LastingMemory::default() {
            String::new()
        } else {
            serde_json::to_string(&lasting).unwrap_or_default()
        };
        // The very first reading starts at the end of the log, so there is nothing to wait for.
        BmcProgress { memory, is_log_pending: knows_log && !self.is_log_read }
    }
}
