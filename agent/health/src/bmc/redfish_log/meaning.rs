//! Decides which entries of a Redfish log are *findings*, that is, hardware problems to report. Each vendor
//! has its own message IDs, so an entry is classified by keywords in its message, and mapped to the IPMI
//! event for the same error.

use palisade_client::health::{PartReading, sanitize_device_text};
use serde_json::Value;

use super::super::events::meaning::{
    BUS, EventKind, MEMORY, PROCESSOR, REDUNDANCY, SENSOR_SPECIFIC, SEVERITY,
};
use super::{field, hpe_field, id_of, repeat_count, text};

/// Keywords which show that a condition has ended.
const ENDED: &[&str] = &["deassert", "deasserted", "deassertion", "de asserted", "operating correctly"];
/// Keywords of a repair. In a critical entry, they only describe how the host has survived the error.
const REPAIRED: &[&str] = &["recovered", "repaired"];
/// Parts with a memory or a processor of their own, whose errors do not crash the host.
const OTHER_PARTS: &[&str] = &["battery", "drive", "disk", "raid", "smart array", "perc", "flash", "gpu"];
const UNCORRECTABLE: &[&str] =
    &["uncorrectable", "uncorrected", "un correctable", "non correctable", "multi bit", "unrecoverable"];
const CORRECTED: &[&str] = &["correctable", "corrected", "single bit"];

/// The words of an entry in lower case, each between spaces.
struct Words(String);

impl Words {
    fn from_entry(entry: &Value) -> Self {
        let combined =
            ["SensorType", "Message", "EntryCode"].map(|name| text(entry, name)).join(" ").to_lowercase();
        let words: Vec<&str> =
            combined.split(|c: char| !c.is_alphabetic()).filter(|word| !word.is_empty()).collect();
        Self(format!(" {} ", words.join(" ")))
    }

    fn has_any(&self, phrases: &[&str]) -> bool {
        phrases.iter().any(|phrase| self.0.contains(&format!(" {phrase} ")))
    }
}

/// Returns the finding for an entry, or `None` if it is harmless.
pub(super) fn finding(entry: &Value) -> Option<PartReading> {
    let words = Words::from_entry(entry);
    let is_critical = text(entry, "Severity").eq_ignore_ascii_case("critical");
    let is_repaired = hpe_field(entry, "Repaired") == true || (words.has_any(REPAIRED) && !is_critical);
    if words.has_any(ENDED) || is_repaired || field(entry, "Resolved") == true {
        return None;
    }
    let id = id_of(entry);
    let mut key = sanitize_device_text(&format!("{id} {}", text(entry, "Created")));
    if repeat_count(entry) > 0 {
        key = format!("{key} repeated {}", repeat_count(entry));
    }
    // Make the message a single sentence, because `palisade why` quotes only the first sentence of a finding.
    let message = sanitize_device_text(text(entry, "Message")).trim_end_matches('.').replace(". ", "; ");
    let details = format!("entry {id}: {message}");
    let by_code = kind_by_code(entry).and_then(|kind| kind.finding(&key, &details));
    by_code.or_else(|| kind_by_words(entry, &words)?.finding(&key, &details))
}

/// Classifies an entry by its `MessageId`. For an entry that the BMC has copied from its IPMI log, this may
/// hold the event type and the three bytes of event data.
fn kind_by_code(entry: &Value) -> Option<EventKind> {
    let sensor_type = match text(entry, "SensorType") {
        "Memory" => MEMORY,
        "Processor" => PROCESSOR,
        "Critical Interrupt" => BUS,
        _ => return None,
    };
    let digits = text(entry, "MessageId").strip_prefix("0x").filter(|digits| digits.len() == 8)?;
    let [event_type, data, ..] = u32::from_str_radix(digits, 16).ok()?.to_be_bytes();
    Some(EventKind { sensor_type, event_type, offset: data & 0x0f })
}

fn kind_by_words(entry: &Value, words: &Words) -> Option<EventKind> {
    let severity = text(entry, "Severity").to_lowercase();
    // Some BMCs rate each entry that comes from IPMI's log as OK.
    if severity == "ok" && text(entry, "EntryType") != "SEL" {
        return None;
    }
    let is_uncorrectable = words.has_any(UNCORRECTABLE);
    let is_corrected = !is_uncorrectable && words.has_any(CORRECTED);
    let specific = |sensor_type, offset| Some(EventKind { sensor_type, event_type: SENSOR_SPECIFIC, offset });

    let sensor_type = sensor_type_by_words(words)?;
    // The numbers are IPMI event offsets, which `EventKind::meaning` interprets.
    match sensor_type {
        BUS if is_corrected || words.has_any(&["non fatal", "nonfatal"]) => specific(BUS, 7),
        BUS if words.has_any(&["fatal"]) => specific(BUS, 10),
        BUS if is_uncorrectable || words.has_any(&["perr", "serr", "parity error", "system error"]) => {
            specific(BUS, 8)
        }
        MEMORY if is_uncorrectable => specific(MEMORY, 1),
        MEMORY if is_corrected => specific(MEMORY, 0),
        MEMORY if words.has_any(&["mapped out", "device disabled"]) => specific(MEMORY, 4),
        MEMORY if words.has_any(&["redundancy is lost", "redundancy lost"]) => {
            Some(EventKind { sensor_type, event_type: REDUNDANCY, offset: 1 })
        }
        PROCESSOR if words.has_any(&["self test", "bist"]) && words.has_any(&["failed", "failure"]) => {
            specific(PROCESSOR, 2)
        }
        PROCESSOR if is_corrected => specific(PROCESSOR, 12),
        PROCESSOR if words.has_any(&["ierr", "caterr", "internal error"]) => specific(PROCESSOR, 0),
        PROCESSOR if words.has_any(&["thermal trip"]) => specific(PROCESSOR, 1),
        PROCESSOR if is_uncorrectable || (severity == "critical" && words.has_any(&["machine check"])) => {
            specific(PROCESSOR, 11)
        }
        // Temperatures and voltages have sensors, which also tell when the fault is over.
        _ if words.has_any(&["temperature", "temp", "voltage"]) => None,
        _ if !words.has_any(&["error", "errors", "ecc", "failed", "failure", "predictive", "degraded"]) => {
            None
        }
        _ if severity == "critical" => Some(EventKind { sensor_type, event_type: SEVERITY, offset: 2 }),
        _ if severity == "warning" => Some(EventKind { sensor_type, event_type: SEVERITY, offset: 1 }),
        _ => None,
    }
}

fn sensor_type_by_words(words: &Words) -> Option<u8> {
    if words.has_any(&["pci", "pcie", "bus", "critical interrupt"]) && !words.has_any(&["dimm"]) {
        Some(BUS)
    } else if words.has_any(OTHER_PARTS) {
        None
    } else if words.has_any(&["memory", "dimm", "dimms", "ecc"]) {
        Some(MEMORY)
    } else if words.has_any(&["cpu", "processor", "machine check", "ierr", "caterr"]) {
        Some(PROCESSOR)
    } else if words.has_any(&["io error", "i o error"]) {
        Some(BUS)
    } else {
        None
    }
}
