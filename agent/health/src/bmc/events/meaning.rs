//! Decides which entries of the event log are *findings*, that is, hardware problems to report (IPMI 2.0,
//! tables 42-2 and 42-3).
//!
//! Only errors of the memory, the processors and the buses count. Power supplies, fans, temperatures and
//! drives have sensors, which are better because they also show when a fault has ended.

use palisade_client::health::PartHealth::{Fault, HostFailing, Warning};
use palisade_client::health::{LOG_ENTRY_ID_PREFIX, PartGroup, PartHealth, PartReading, PartTracking};

// Sensor types.
pub(in crate::bmc) const PROCESSOR: u8 = 0x07;
pub(in crate::bmc) const MEMORY: u8 = 0x0c;
const LOGGING: u8 = 0x10;
pub(in crate::bmc) const BUS: u8 = 0x13;
const CHIPSET: u8 = 0x19;

// Event types. A deassertion has the highest bit set, and so matches none of them.
const PREDICTIVE: u8 = 0x04;
pub(in crate::bmc) const SEVERITY: u8 = 0x07;
pub(in crate::bmc) const REDUNDANCY: u8 = 0x0b;
pub(in crate::bmc) const SENSOR_SPECIFIC: u8 = 0x6f;
/// Intel's boards log fatal and corrected errors of PCI Express with these event types.
const VENDOR_BUS_ERROR: u8 = 0x70;
const VENDOR_BUS_WARNING: u8 = 0x71;

/// The three numbers by which IPMI classifies an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::bmc) struct EventKind {
    pub(in crate::bmc) sensor_type: u8,
    pub(in crate::bmc) event_type: u8,
    pub(in crate::bmc) offset: u8,
}

impl EventKind {
    pub(super) const LOG_CLEARED: Self =
        Self { sensor_type: LOGGING, event_type: SENSOR_SPECIFIC, offset: 2 };
    pub(super) const LOG_FULL: Self = Self { sensor_type: LOGGING, event_type: SENSOR_SPECIFIC, offset: 4 };

    /// Returns the finding for this event, or `None` if it is harmless. `key` distinguishes the entry from
    /// others of its kind, and `details` is appended to the first sentence.
    pub(in crate::bmc) fn finding(self, key: &str, details: &str) -> Option<PartReading> {
        let Self { sensor_type, event_type, offset } = self;
        let (state, description) = self.meaning()?;
        let (group, subject) = match (sensor_type, offset) {
            (MEMORY, _) | (LOGGING, 0) => (PartGroup::Memory, "a memory module"),
            (BUS, _) => (PartGroup::Board, "a PCI device or bus"),
            (CHIPSET, _) => (PartGroup::Board, "the chipset"),
            _ => (PartGroup::Board, "a processor"),
        };
        let id = match event_type {
            SENSOR_SPECIFIC => format!("{LOG_ENTRY_ID_PREFIX}{sensor_type}.{offset}"),
            VENDOR_BUS_ERROR | VENDOR_BUS_WARNING => {
                format!("{LOG_ENTRY_ID_PREFIX}{sensor_type}.{event_type}")
            }
            _ => format!("{LOG_ENTRY_ID_PREFIX}{sensor_type}.{event_type}.{offset}"),
        };
        let consequence = if state == HostFailing {
            "The host may crash at any moment"
        } else {
            "It may be failing, and this alarm stays until you accept it"
        };
        let finding =
            format!("{subject} {description}, according to the BMC's event log ({details}). {consequence}");
        let part =
            PartReading { id, tracking: PartTracking::LogEntry, ..PartReading::ok(group, subject, "") };
        Some(part.with_finding(state, key, &finding))
    }

    fn meaning(self) -> Option<(PartHealth, &'static str)> {
        Some(match (self.sensor_type, self.event_type, self.offset) {
            // Firmware logs corrected errors only when they have reached its threshold.
            (MEMORY, SENSOR_SPECIFIC, 0) | (PROCESSOR, SENSOR_SPECIFIC, 12) => {
                (Warning, "has had corrected errors")
            }
            (MEMORY, SENSOR_SPECIFIC, 1) | (PROCESSOR, SENSOR_SPECIFIC, 6) => {
                (HostFailing, "has had an uncorrectable error")
            }
            (MEMORY, SENSOR_SPECIFIC, 2) => (HostFailing, "has had a parity error"),
            (MEMORY, SENSOR_SPECIFIC, 3) => (HostFailing, "has a stuck bit"),
            (MEMORY, SENSOR_SPECIFIC, 4) => (Warning, "is disabled"),
            (MEMORY, SENSOR_SPECIFIC, 5) | (LOGGING, SENSOR_SPECIFIC, 0 | 6) => {
                (Warning, "has had too many corrected errors")
            }
            (MEMORY, SENSOR_SPECIFIC, 7) | (PROCESSOR, SENSOR_SPECIFIC, 5) => (Fault, "is misconfigured"),
            (MEMORY, SENSOR_SPECIFIC, 10) | (PROCESSOR | CHIPSET, SENSOR_SPECIFIC, 1) => {
                (HostFailing, "has overheated")
            }
            (MEMORY, REDUNDANCY, 1 | 5) => (Fault, "has lost its mirror or spare"),
            (PROCESSOR, SENSOR_SPECIFIC, 0) => (HostFailing, "has had an internal error"),
            (PROCESSOR, SENSOR_SPECIFIC, 2) => (Fault, "has failed its self-test"),
            (PROCESSOR, SENSOR_SPECIFIC, 3) => (Fault, "hung during boot"),
            (PROCESSOR, SENSOR_SPECIFIC, 4) => (Fault, "has not started"),
            (PROCESSOR, SENSOR_SPECIFIC, 11) | (PROCESSOR, SEVERITY, 3 | 6) => {
                (HostFailing, "has had an uncorrectable machine check")
            }
            (BUS, SENSOR_SPECIFIC, 4 | 5 | 8) | (BUS, VENDOR_BUS_ERROR, _) => {
                (Fault, "has had an uncorrectable error")
            }
            (BUS, SENSOR_SPECIFIC, 9 | 10) => (Fault, "has had a fatal error"),
            (BUS, SENSOR_SPECIFIC, 7) | (BUS, VENDOR_BUS_WARNING, _) => (Warning, "has had corrected errors"),
            (BUS, SENSOR_SPECIFIC, 11) => (Warning, "is running at a reduced speed"),
            (MEMORY | PROCESSOR, PREDICTIVE, 1) => (Warning, "is predicted to fail"),
            // Dell uses these events for the rate of corrected errors. So even "critical" is only a `Fault`,
            // and not `HostFailing`, which would move workloads away.
            (MEMORY | PROCESSOR | BUS, SEVERITY, 1) => (Warning, "has reached a warning level"),
            (MEMORY | PROCESSOR | BUS, SEVERITY, 2 | 3 | 6) => (Fault, "has reached a critical level"),
            _ => return None,
        })
    }
}
