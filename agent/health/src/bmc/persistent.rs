//! The part of the BMC's cache that outlives a reboot. The agent stores it, and sends it back with each
//! request.

use std::collections::BTreeSet;
use std::time::Duration;

use palisade_client::health::BmcProgress;
use serde::{Deserialize, Serialize};

use super::events::EventLogCursor;
use super::redfish_log::LogPosition;
use super::{BmcCache, BmcPart, HostCheckError, RETRY_AFTER_FAILURE, SensorRole};

/// The delay after the first failures following a boot. It is short because a BMC is often busy then, and
/// workloads do not move back to this host until the event log has been read.
const QUICK_RETRY_DELAY: Duration = Duration::from_secs(30);
const MAX_QUICK_RETRIES: u8 = 8;

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct PersistentState {
    ipmi_log: EventLogCursor,
    redfish_log: Option<LogPosition>,
    part_ids: BTreeSet<String>,
}

impl BmcCache {
    /// Restores the state from an earlier boot, except where this boot has already recorded something newer.
    pub(super) fn restore(&mut self, stored: &str) {
        let Ok(stored) = serde_json::from_str::<PersistentState>(stored) else { return };
        if !self.event_log.has_begun() {
            self.event_log = stored.ipmi_log;
        }
        if self.redfish_log.position.is_none() {
            self.redfish_log.position = stored.redfish_log;
        }
        if self.seen_part_ids.is_empty() {
            self.seen_part_ids.clone_from(&stored.part_ids);
            self.persistent_part_ids = stored.part_ids;
        }
    }

    /// Updates the set of parts that are remembered across a reboot. Otherwise a power supply that was pulled
    /// out, or a failed fan without a reading, would look like an empty socket after the reboot.
    pub(super) fn update_persistent_parts(&mut self, parts: &[BmcPart]) {
        for BmcPart { reading, role } in parts {
            if *role == SensorRole::PowerSupply || reading.state.is_finding() {
                self.persistent_part_ids.insert(reading.id.clone());
            } else if !matches!(role, SensorRole::EmptySupplyBay | SensorRole::NoReading) {
                self.persistent_part_ids.remove(&reading.id);
            }
        }
    }

    /// Shortens the delay after a failed reading, until the log has been read in this boot. A refused login
    /// keeps its long delay.
    pub(super) fn retry_soon_after_boot(
        &mut self,
        mut result: Result<Vec<BmcPart>, HostCheckError>,
    ) -> Result<Vec<BmcPart>, HostCheckError> {
        if !self.is_log_pending() {
            self.quick_retry_count = MAX_QUICK_RETRIES;
        }
        if let Err(error) = &mut result
            && error.retry_delay == RETRY_AFTER_FAILURE
            && self.quick_retry_count < MAX_QUICK_RETRIES
        {
            self.quick_retry_count += 1;
            error.retry_delay = QUICK_RETRY_DELAY;
        }
        result
    }

    /// Whether the event log may have entries that have not been read yet. This is false if the log has never
    /// been read, because the very first reading skips all existing entries.
    fn is_log_pending(&self) -> bool {
        (self.event_log.has_begun() || self.redfish_log.position.is_some()) && !self.is_log_read
    }

    pub(super) fn progress(&self) -> BmcProgress {
        let state = PersistentState {
            ipmi_log: self.event_log.clone(),
            redfish_log: self.redfish_log.position.clone(),
            part_ids: self.persistent_part_ids.clone(),
        };
        let memory = if state == PersistentState::default() {
            String::new()
        } else {
            serde_json::to_string(&state).unwrap_or_default()
        };
        BmcProgress { memory, is_log_pending: self.is_log_pending() }
    }
}
