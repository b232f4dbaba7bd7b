//! What an entry of the event log means (IPMI 2.0, tables 42-2 and 42-3).
//!
//! Only errors of the memory, the processors and the buses count. Supplies, fans, temperatures and drives have sensors, which also tell when
//! a fault is over.

use palisade_client::health::PartHealth::{Fault, HostFailing, Warning};
use palisade_client::health::{LOG_ENTRY_ID_PREFIX, PartGroup, PartHealth, PartReading, PartTracking};

/// The types of sensors.
pub(in crate::bmc) const PROCESSOR: u8 = 0x07;
pub(in crate::bmc) const MEMORY: u8 = 0x0c;
const LOGGING: u8 = 0x10;
pub(in crate::bmc) const BUS: u8 = 0x13;
const CHIPSET: u8 = 0x19;

/// The types of events. The end of a state has the highest bit set, and so matches none of them.
const PREDICTIVE: u8 = 0x04;
pub(in crate::bmc) const SEVERITY: u8 = 0x07;
pub(in crate::bmc) const REDUNDANCY: u8 = 0x0b;
pub(in crate::bmc) const SPECIFIC: u8 = 0x6f;
/// Intel's boards log fatal and corrected errors of PCI Express with these.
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
    pub(super) const LOG_CLEARED: Self = Self { sensor_type: LOGGING, event_type: SPECIFIC, offset: 2 };
    pub(super) const LOG_FULL: Self = Self { sensor_type: LOGGING, event_type: SPECIFIC, offset: 4 };

    /// `key` tells this entry from others of its kind, and `details` ends the first sentence. `None`: the event does not matter.
    pub(in crate::bmc) fn finding(self, key: &str, details: &str) -> Option<PartReading> {
        let Self { sensor_type, event_type, offset } = self;
        let (state, words) = self.meaning()?;
        let (group, subject) = match (sensor_type, offset) {
            (MEMORY, _) | (LOGGING, 0) => (PartGroup::Memory, "a memory module"),
            (BUS, _) => (PartGroup::Board, "a PCI device or bus"),
            (CHIPSET, _) => (PartGroup::Board, "the chipset"),
            _ => (PartGroup::Board, "a processor"),
        };
        let id = match event_type {
            SPECIFIC => format!("{LOG_ENTRY_ID_PREFIX}{sensor_type}.{offset}"),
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
        let finding = format!("{subject} {words}, says the BMC's event log ({details}). {consequence}");
        let part =
            PartReading { id, tracking: PartTracking::LogEntry, ..PartReading::ok(group, subject, "") };
        Some(part.with_finding(state, key, &finding))
    }

    fn meaning(self) -> Option<(PartHealth, &'static str)> {
        Some(match (self.sensor_type, self.event_type, self.offset) {
            // Firmware logs corrected errors only when they have reached its threshold.
            (MEMORY, SPECIFIC, 0) | (PROCESSOR, SPECIFIC, 12) => (Warning, "has had corrected errors"),
            (MEMORY, SPECIFIC, 1) | (PROCESSOR, SPECIFIC, 6) => {
                (HostFailing, "has had an uncorrectable error")
            }
            (MEMORY, SPECIFIC, 2) => (HostFailing, "has had a parity error"),
            (MEMORY, SPECIFIC, 3) => (HostFailing, "has a stuck bit"),
            (MEMORY, SPECIFIC, 4) => (Warning, "is disabled"),
            (MEMORY, SPECIFIC, 5) | (LOGGING, SPECIFIC, 0 | 6) => {
                (Warning, "has had too many corrected errors")
            }
            (MEMORY, SPECIFIC, 7) | (PROCESSOR, SPECIFIC, 5) => (Fault, "is configured wrongly"),
            (MEMORY, SPECIFIC, 10) | (PROCESSOR | CHIPSET, SPECIFIC, 1) => (HostFailing, "has overheated"),
            (MEMORY, REDUNDANCY, 1 | 5) => (Fault, "has lost its mirror or spare"),
            (PROCESSOR, SPECIFIC, 0) => (HostFailing, "has had an internal error"),
            (PROCESSOR, SPECIFIC, 2) => (Fault, "has failed its self-test"),
            (PROCESSOR, SPECIFIC, 3) => (Fault, "hung during the boot"),
            (PROCESSOR, SPECIFIC, 4) => (Fault, "has not started"),
            (PROCESSOR, SPECIFIC, 11) | (PROCESSOR, SEVERITY, 3 | 6) => {
                (HostFailing, "has had an uncorrectable machine check")
            }
            (BUS, SPECIFIC, 4 | 5 | 8) | (BUS, VENDOR_BUS_ERROR, _) => {
                (Fault, "has had an uncorrectable error")
            }
            (BUS, SPECIFIC, 9 | 10) => (Fault, "has had a fatal error"),
            (BUS, SPECIFIC, 7) | (BUS, VENDOR_BUS_WARNING, _) => (Warning, "has had corrected errors"),
            (BUS, SPECIFIC, 11) => (Warning, "runs at a reduced speed"),
            (MEMORY | PROCESSOR, PREDICTIVE, 1) => (Warning, "expects to fail"),
            // Dell logs the rate of corrected errors in this way, so "critical" does not yet move workloads.
            (MEMORY | PROCESSOR | BUS, SEVERITY, 1) => (Warning, "has reached a warning level"),
            (MEMORY | PROCESSOR | BUS, SEVERITY, 2 | 3 | 6) => (Fault, "has reached a critical level"),
            _ => return None,
        })
    }
}
