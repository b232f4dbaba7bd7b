//! The JSON of each topic for central monitoring, with its schema version. `manual/reference/metrics.md` documents it, and the examples
//! beside it are checked against what is written here.
//!
//! **The id of an event** is `HOST/LIFE/MICROSECONDS`: the configured name, the life's name of sixteen hexadecimal digits, and the
//! time since boot at which the run loop passed the record on, made to rise strictly. A life never outlasts its boot, so no two
//! records share an id, over restarts of the agent neither; and the id does not need the journal, whose own numbers are given by a
//! disk that may be failing just then. The journal's line of the same record has the same `life`, and its `boot_ms` is these
//! microseconds in whole milliseconds.

use std::time::SystemTime;

use palisade_client::readiness::Readiness;
use palisade_client::verdict::{ClusterVerdict, StatusWithVerdict};
use palisade_core::health::{HealthLevelReport, ProbeReport};
use palisade_core::record::Event;
use palisade_core::status::Status;
use palisade_os::time::unix_ms;
use serde::{Deserialize, Serialize};

use super::spool_index::EventGap;

/// Rises when a field changes its meaning or goes; a new field does not raise it.
pub(crate) const SCHEMA_VERSION: u32 = 1;
/// The longest event as it is sent, twice the journal's: the record and its sentence. A longer one goes without its record.
pub(super) const EVENT_BYTES_MAX: usize = 2 * palisade_journal::MAX_EVENT_BYTES;

/// Whose events these are.
#[derive(Clone, Debug)]
pub(crate) struct EventEncoder {
    /// The host's configured name.
    pub(crate) host: String,
    /// The life's name.
    pub(crate) incarnation: String,
}

impl EventEncoder {
    /// The id of the record that was passed on so many microseconds after the boot.
    pub(super) fn event_id(&self, boot_us: u64) -> String {
        format!("{}/{}/{boot_us}", self.host, self.incarnation)
    }

    /// A record as consumers read it.
    pub(super) fn encode_event(&self, id: &str, boot_us: u64, time: SystemTime, event: &Event) -> Vec<u8> {
        let text = event.to_string();
        let told = |event: EventBody<'_>| {
            let message = EventMessage {
                schema: SCHEMA_VERSION,
                id,
                host: &self.host,
                life: &self.incarnation,
                boot_us,
                time_ms: unix_ms(time),
                event,
                text: shortened(&text),
            };
            // Strings and numbers always serialise.
            serde_json::to_vec(&message).unwrap_or_default()
        };
        let whole = told(EventBody::Record(event));
        if whole.len() <= EVENT_BYTES_MAX { whole } else { told(EventBody::Own(Own::TooLong)) }
    }

    /// That events are missing. The same gap has the same id each time that it is told.
    pub(super) fn encode_gap(&self, gap: &EventGap, boot_us: u64, time: SystemTime) -> Vec<u8> {
        let id = match &gap.last_id {
            Some(last) => format!("{last}/gap"),
            // Its events could not be read any more; numbers of the spool never come again.
            None => format!("{}/{}/gap", self.host, gap.last_number),
        };
        let named = match (&gap.first_id, &gap.last_id) {
            (Some(first), Some(last)) => format!(", from {first} to {last}"),
            (Some(first), None) => format!(", from {first} on"),
            (None, Some(last)) => format!(", to {last}"),
            (None, None) => String::new(),
        };
        let EventGap { lost_count: lost, first_id: first, last_id: last, last_number: _ } = gap;
        let text = format!("{lost} events for central monitoring were lost{named}. The audit log has them");
        let message = EventMessage {
            schema: SCHEMA_VERSION,
            id: &id,
            host: &self.host,
            life: &self.incarnation,
            boot_us,
            time_ms: unix_ms(time),
            event: EventBody::Own(Own::TelemetryGap {
                lost: *lost,
                first: first.as_deref(),
                last: last.as_deref(),
            }),
            text: &text,
        };
        serde_json::to_vec(&message).unwrap_or_default()
    }
}

/// A message of `palisade/<cluster>/event`.
#[derive(Serialize)]
struct EventMessage<'a> {
    schema: u32,
    id: &'a str,
    host: &'a str,
    life: &'a str,
    boot_us: u64,
    time_ms: u64,
    event: EventBody<'a>,
    text: &'a str,
}

#[derive(Serialize)]
#[serde(untagged)]
enum EventBody<'a> {
    Record(&'a Event),
    Own(Own<'a>),
}

/// An event about telemetry itself, in the place of a record.
#[derive(Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
enum Own<'a> {
    /// Events were not kept.
    TelemetryGap { lost: u64, first: Option<&'a str>, last: Option<&'a str> },
    /// A record that is too long to be sent; the journal has it.
    TooLong,
}

/// A message of `palisade/<cluster>/host/<host>/state`.
#[derive(Serialize)]
pub(super) struct StateMessage<'a> {
    pub(super) schema: u32,
    pub(super) agent: &'static str,
    pub(super) time_ms: u64,
    pub(super) readiness: Readiness,
    pub(super) verdict: &'a ClusterVerdict,
    #[serde(flatten)]
    pub(super) status: &'a Status,
}

/// The last will: the broker publishes it once the agent has fallen silent. No host acts on it (SAFE-11).
#[derive(Serialize)]
pub(super) struct GoneMessage<'a> {
    pub(super) schema: u32,
    pub(super) agent: &'static str,
    pub(super) cluster: &'a str,
    pub(super) host: &'a str,
}

/// The state as it is told.
pub(super) fn encode_state(
    StatusWithVerdict { verdict, status }: &StatusWithVerdict,
    time: SystemTime,
) -> Vec<u8> {
    let (time_ms, readiness) = (unix_ms(time), Readiness::from_status(status));
    let message =
        StateMessage { schema: SCHEMA_VERSION, agent: "running", time_ms, readiness, verdict, status };
    serde_json::to_vec(&message).unwrap_or_default()
}

/// A message of `palisade/<cluster>/host/<host>/health/<level>`.
#[derive(Serialize)]
struct LevelMessage<'a> {
    schema: u32,
    time_ms: u64,
    #[serde(flatten)]
    level: &'a HealthLevelReport,
}

/// A level as it is told.
pub(super) fn encode_level(level: &HealthLevelReport, time: SystemTime) -> Vec<u8> {
    serde_json::to_vec(&LevelMessage { schema: SCHEMA_VERSION, time_ms: unix_ms(time), level })
        .unwrap_or_default()
}

/// Whether two reports say the same, whenever they were sampled.
pub(super) fn is_same_report(one: &HealthLevelReport, other: &HealthLevelReport) -> bool {
    let said = |probe: &ProbeReport| (probe.name.clone(), probe.verdict, probe.reason.clone(), probe.policy);
    one.verdict == other.verdict && one.probes.iter().map(said).eq(other.probes.iter().map(said))
}

/// The last will.
pub(super) fn encode_last_will(cluster: &str, host: &str) -> Vec<u8> {
    let message = GoneMessage { schema: SCHEMA_VERSION, agent: "gone", cluster, host };
    serde_json::to_vec(&message).unwrap_or_default()
}

/// The gap that a lost message leaves: the message itself, or the gap that it stood for.
pub(super) fn gap_if_dropped(number: u64, payload: &[u8]) -> EventGap {
    #[derive(Deserialize)]
    struct Head {
        id: String,
        event: Kind,
    }
    #[derive(Deserialize)]
    struct Kind {
        kind: KindName,
        lost: Option<u64>,
        first: Option<String>,
        last: Option<String>,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "snake_case")]
    enum KindName {
        TelemetryGap,
        #[serde(other)]
        Other,
    }
    match serde_json::from_slice(payload) {
        Ok(Head { event: Kind { kind: KindName::TelemetryGap, lost: Some(lost), first, last }, .. }) => {
            EventGap { last_number: number, lost_count: lost, first_id: first, last_id: last }
        }
        Ok(Head { id, .. }) => EventGap::for_event(number, &id),
        Err(_) => EventGap { last_number: number, lost_count: 1, first_id: None, last_id: None },
    }
}

/// A sentence is for people; the longest that any of them reads.
fn shortened(text: &str) -> &str {
    const TEXT_BYTES_MAX: usize = 4096;
    text.get(..text.floor_char_boundary(TEXT_BYTES_MAX)).unwrap_or_default()
}
