//! The part of the BMC's cache that outlives a reboot. The agent stores it, and sends it back with each request.

use std::collections::BTreeSet;
use std::time::Duration;

use palisade_client::health::BmcProgress;
use serde::{Deserialize, Serialize};

use super::events::EventLogCursor;
use super::redfish_log::LogPosition;
use super::{AFTER_FAILURE, BmcCache, BmcPart, HostCheckError, SensorRole};

/// A BMC is often busy after a boot, while failback waits for its log. So the first failures are followed by this short pause.
const QUICK_RETRY_DELAY: Duration = Duration::from_secs(30);
const QUICK_RETRIES_MAX: u8 = 8;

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

    /// Shortens the pause after a failed reading, until the log has been read in this boot. A refused login keeps its long pause.
    pub(super) fn retry_soon_after_boot(
        &mut self,
        mut result: Result<Vec<BmcPart>, HostCheckError>,
    ) -> Result<Vec<BmcPart>, HostCheckError> {
        if !self.is_log_pending() {
            self.quick_retries = QUICK_RETRIES_MAX;
        }
        if let Err(error) = &mut result
            && error.retry_delay == AFTER_FAILURE
            && self.quick_retries < QUICK_RETRIES_MAX
        {
            self.quick_retries += 1;
            error.retry_delay = QUICK_RETRY_DELAY;
        }
        result
    }

    /// The very first reading starts at the end of the log, so there is nothing to wait for before it.
    fn is_log_pending(&self) -> bool {
        (self.event_log.has_begun() || self.redfish_log.position.is_some()) && !self.is_log_read
    }

    pub(super) fn progress(&self) -> BmcProgress {
        let lasting = LastingMemory {
            ipmi_log: self.event_log.clone(),
            redfish_log: self.redfish_log.position.clone(),
            part_ids: self.lasting_part_ids.clone(),
        };
        let memory = if lasting == LastingMemory::default() {
            String::new()
        } else {
            serde_json::to_string(&lasting).unwrap_or_default()
        };
        BmcProgress { memory, is_log_pending: self.is_log_pending() }
    }
}
