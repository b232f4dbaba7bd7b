//! Encodes the JSON messages for central monitoring. `manual/reference/metrics.md` documents them, and a test
//! compares its examples with the output of this module.
//!
//! Each event has an id of the form `HOST/INCARNATION/MICROSECONDS`, by which consumers detect duplicates. An
//! *incarnation* is one membership of a host in the cluster, and is called `life` in JSON. The last part is
//! the time since boot at which the agent submitted the event, adjusted to increase strictly. An incarnation
//! never outlasts a boot, so ids are unique even across restarts of the agent.
//!
//! Ids do not use the line numbers of the journal (the audit log), because those are unavailable while the
//! journal's disk is failing. The matching journal line has the same `life`, and the same time in `boot_ms`.
//!
//! A *gap* is a message that takes the place of events that were lost.
//!
//! Tags such as SAFE-11 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::time::SystemTime;

use palisade_client::readiness::Readiness;
use palisade_client::verdict::{ClusterVerdict, StatusWithVerdict};
use palisade_core::health::{HealthLevelReport, ProbeReport};
use palisade_core::record::Event;
use palisade_core::status::Status;
use palisade_os::time::unix_ms;
use serde::{Deserialize, Serialize};

use super::spool_index::EventGap;

/// The version of the message format, which is incremented when a field is removed or changes its meaning,
/// but not when one is added.
pub(crate) const SCHEMA_VERSION: u32 = 1;
/// The maximum size of an event message. This is twice the journal's limit, because a message contains both
/// the event and its description. A larger message is sent without the event's fields.
pub(super) const MAX_MESSAGE_BYTES: usize = 2 * palisade_journal::MAX_EVENT_BYTES;

/// Encodes the events of one incarnation of a host.
#[derive(Clone, Debug)]
pub(crate) struct EventEncoder {
    /// The host's configured name.
    pub(crate) host: String,
    /// The id of the incarnation, as sixteen hexadecimal digits.
    pub(crate) incarnation: String,
}

impl EventEncoder {
    /// Returns the id of the event that was submitted `boot_us` microseconds after boot.
    pub(super) fn event_id(&self, boot_us: u64) -> String {
        format!("{}/{}/{boot_us}", self.host, self.incarnation)
    }

    pub(super) fn encode_event(&self, id: &str, boot_us: u64, time: SystemTime, event: &Event) -> Vec<u8> {
        let text = event.to_string();
        let encode = |event: EventBody<'_>| {
            let message = EventMessage {
                schema: SCHEMA_VERSION,
                id,
                host: &self.host,
                life: &self.incarnation,
                boot_us,
                time_ms: unix_ms(time),
                event,
                text: truncate_text(&text),
            };
            // Serializing strings and numbers cannot fail.
            serde_json::to_vec(&message).unwrap_or_default()
        };
        let complete = encode(EventBody::Record(event));
        if complete.len() <= MAX_MESSAGE_BYTES {
            complete
        } else {
            encode(EventBody::Substitute(SubstituteEvent::TooLong))
        }
    }

    /// Encodes a gap. A gap keeps its id if it is sent again.
    pub(super) fn encode_gap(&self, gap: &EventGap, boot_us: u64, time: SystemTime) -> Vec<u8> {
        let id = match &gap.last_id {
            Some(last) => format!("{last}/gap"),
            // The ids of the lost events could not be read. Use the unique number that the spool (the queue
            // on disk) gave to the last of them instead.
            None => format!("{}/{}/gap", self.host, gap.last_number),
        };
        let range = match (&gap.first_id, &gap.last_id) {
            (Some(first), Some(last)) => format!(", from {first} to {last}"),
            (Some(first), None) => format!(", from {first} on"),
            (None, Some(last)) => format!(", to {last}"),
            (None, None) => String::new(),
        };
        let lost = gap.lost_count;
        let text = format!("{lost} events for central monitoring were lost{range}. The audit log has them");

        let message = EventMessage {
            schema: SCHEMA_VERSION,
            id: &id,
            host: &self.host,
            life: &self.incarnation,
            boot_us,
            time_ms: unix_ms(time),
            event: EventBody::Substitute(SubstituteEvent::TelemetryGap {
                lost,
                first: gap.first_id.as_deref(),
                last: gap.last_id.as_deref(),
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
    Substitute(SubstituteEvent<'a>),
}

/// An event that telemetry itself generates, as a substitute for events that it cannot deliver.
#[derive(Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
enum SubstituteEvent<'a> {
    /// One or more events were lost. `first` and `last` are their ids, if known.
    TelemetryGap { lost: u64, first: Option<&'a str>, last: Option<&'a str> },
    /// The event is too large to send. The journal still has it.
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

/// The MQTT last will, which the broker publishes when it loses the connection to the agent. This is only for
/// monitoring: no host takes it as evidence of a failure (SAFE-11).
#[derive(Serialize)]
pub(super) struct LastWillMessage<'a> {
    pub(super) schema: u32,
    pub(super) agent: &'static str,
    pub(super) cluster: &'a str,
    pub(super) host: &'a str,
}

pub(super) fn encode_state(
    StatusWithVerdict { verdict, status }: &StatusWithVerdict,
    time: SystemTime,
) -> Vec<u8> {
    let message = StateMessage {
        schema: SCHEMA_VERSION,
        agent: "running",
        time_ms: unix_ms(time),
        readiness: Readiness::from_status(status),
        verdict,
        status,
    };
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

pub(super) fn encode_level(level: &HealthLevelReport, time: SystemTime) -> Vec<u8> {
    serde_json::to_vec(&LevelMessage { schema: SCHEMA_VERSION, time_ms: unix_ms(time), level })
        .unwrap_or_default()
}

/// Whether two reports are equal, ignoring the times and measured values of their samples.
pub(super) fn is_same_report(left: &HealthLevelReport, right: &HealthLevelReport) -> bool {
    let compared_fields =
        |probe: &ProbeReport| (probe.name.clone(), probe.verdict, probe.reason.clone(), probe.policy);
    left.verdict == right.verdict
        && left.probes.iter().map(compared_fields).eq(right.probes.iter().map(compared_fields))
}

pub(super) fn encode_last_will(cluster: &str, host: &str) -> Vec<u8> {
    let message = LastWillMessage { schema: SCHEMA_VERSION, agent: "gone", cluster, host };
    serde_json::to_vec(&message).unwrap_or_default()
}

/// Returns the gap to report if the message `payload` is dropped. If that message is itself a gap, the result
/// covers the same events.
pub(super) fn gap_if_dropped(number: u64, payload: &[u8]) -> EventGap {
    // These types pick out the few fields that are needed.
    #[derive(Deserialize)]
    struct PartialMessage {
        id: String,
        event: PartialEvent,
    }
    #[derive(Deserialize)]
    struct PartialEvent {
        kind: EventKind,
        lost: Option<u64>,
        first: Option<String>,
        last: Option<String>,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "snake_case")]
    enum EventKind {
        TelemetryGap,
        #[serde(other)]
        Other,
    }

    match serde_json::from_slice(payload) {
        Ok(PartialMessage {
            event: PartialEvent { kind: EventKind::TelemetryGap, lost: Some(lost), first, last },
            ..
        }) => EventGap { last_number: number, lost_count: lost, first_id: first, last_id: last },
        Ok(PartialMessage { id, .. }) => EventGap::for_event(number, &id),
        Err(_) => EventGap::without_ids(number, 1),
    }
}

/// Truncates an event's description to a length that a person would still read.
fn truncate_text(text: &str) -> &str {
    const MAX_TEXT_BYTES: usize = 4096;
    text.get(..text.floor_char_boundary(MAX_TEXT_BYTES)).unwrap_or_default()
}
