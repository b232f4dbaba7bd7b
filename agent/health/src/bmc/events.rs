//! Reads the new entries of the BMC's system event log (SEL) through IPMI. Many servers report a memory error
//! only there, and not through a sensor. Section numbers refer to the IPMI 2.0 specification.
//!
//! The position in the log is remembered as the last entry that was read, because the BMC's clock is often
//! not set. The very first reading starts at the end of the log, because older entries may be years old.

pub(super) mod meaning;
#[cfg(test)]
mod tests;

use ipmi_rs_core::connection::{Message, NetFn};
use serde::{Deserialize, Serialize};

use super::ipmi::{IpmiResponse, IpmiTransport, NOT_PRESENT, invalid_response};
use super::{BmcPart, HostCheckError, PartGroup, PartHealth, PartReading, SensorRole};
use crate::MeasureKind;
use meaning::EventKind;

/// IPMI 2.0, 31.5.
const GET_SEL_ENTRY: u8 = 0x43;
const FIRST_ENTRY_ID: u16 = 0;
const LAST_ENTRY_ID: u16 = 0xffff;
/// Bounds the work of one round of health checks (SAFE-12). The next round continues where this one stopped.
const MAX_ENTRIES_PER_ROUND: usize = 256;
/// How many lower IDs are searched for a renumbered entry, which bounds the work of a round (SAFE-12).
const MAX_RENUMBERING_DISTANCE: u16 = 64;
/// "System event record" (32.1).
const SYSTEM_EVENT: u8 = 0x02;
/// Records of this type and above have no timestamp (32.3).
const FIRST_TYPE_WITHOUT_TIME: u8 = 0xe0;
/// Timestamps up to this value count from the start of the BMC, because its clock is not set (37.1).
const UNSET_CLOCK_MAX: u32 = 0x2000_0000;
/// The size of an entry (32.1).
const ENTRY_BYTES: u64 = 16;
/// From this percentage on, a log counts as full.
const FULL_PERCENT: u64 = 90;

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Entry([u8; 16]);

/// The answer to Get SEL Info.
#[derive(Clone, Copy)]
pub(super) struct LogInfo {
    pub(super) entries: u16,
    pub(super) bytes_free: u16,
    pub(super) has_overflowed: bool,
}

/// How far the log has been read.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct EventLogCursor {
    /// Whether the log has ever been read.
    has_begun: bool,
    /// The last entry that was read.
    newest: Option<Entry>,
    /// The first entry of the log when `newest` was read.
    oldest: Option<Entry>,
    /// Whether entries were left for the next round.
    has_unread_entries: bool,
    /// If `newest` disappears, the log is read again from its beginning. Entries with a timestamp up to this
    /// one are then skipped as already seen.
    known_until: u32,
    /// While the log is read again from its beginning, entries with an ID below this one are also skipped.
    known_below_id: u16,
    /// Whether the full log has been seen to overwrite its oldest entry.
    is_circular: bool,
    /// The latest entry of each kind that indicates a hardware problem. These are kept here, so that clearing
    /// the log does not clear their alarms.
    events: Vec<Entry>,
}

impl EventLogCursor {
    pub(super) fn has_begun(&self) -> bool {
        self.has_begun
    }

    pub(super) fn is_at_end(&self) -> bool {
        !self.has_unread_entries
    }

    /// Reads the new entries. Returns one reading for the log itself, and one for each hardware problem found
    /// in it.
    pub(super) fn read(
        &mut self,
        send: IpmiTransport<'_>,
        info: LogInfo,
    ) -> Result<Vec<BmcPart>, HostCheckError> {
        if info.entries == 0 {
            self.mark_fully_read();
        } else if self.has_begun {
            self.read_new_entries(send, info)?;
        } else {
            let newest = read_entry(send, LAST_ENTRY_ID)?.ok_or_else(invalid_response)?.1;
            self.oldest = read_oldest(send)?;
            self.newest = Some(newest);
        }
        self.has_begun = true;
        let findings = self.events.iter().filter_map(|entry| entry.finding());
        let parts = [log_part(info.entries.into(), self.drops_events(info))].into_iter().chain(findings);
        Ok(parts.map(|reading| BmcPart { reading, role: SensorRole::Plain }).collect())
    }

    fn read_new_entries(&mut self, send: IpmiTransport<'_>, info: LogInfo) -> Result<(), HostCheckError> {
        let mut next = match self.newest {
            Some(newest) => self.find_next_id(send, newest, info)?,
            None => FIRST_ENTRY_ID,
        };
        if next != LAST_ENTRY_ID {
            let oldest = read_oldest(send)?;
            self.is_circular |= info.is_full() && self.oldest.is_some() && oldest != self.oldest;
            self.oldest = oldest;
        }
        for _ in 0..MAX_ENTRIES_PER_ROUND {
            if next == LAST_ENTRY_ID {
                break;
            }
            self.has_unread_entries = true;
            // The log has changed meanwhile, so the next round looks for the position again.
            let Some((next_id, entry)) = read_entry(send, next)? else { return Ok(()) };
            if let Some(new) = entry.finding()
                && !self.is_known(entry)
            {
                self.events.retain(|known| known.finding().is_some_and(|known| known.id != new.id));
                self.events.push(entry);
            }
            self.newest = Some(entry);
            next = next_id;
        }
        if next == LAST_ENTRY_ID {
            self.mark_fully_read();
        }
        Ok(())
    }

    /// Returns the ID of the entry that follows `newest`, or [`FIRST_ENTRY_ID`] if `newest` is gone from the
    /// log.
    fn find_next_id(
        &mut self,
        send: IpmiTransport<'_>,
        newest: Entry,
        info: LogInfo,
    ) -> Result<u16, HostCheckError> {
        if let Some((next_id, entry)) = read_entry(send, newest.id())?
            && entry == newest
        {
            return Ok(next_id);
        }
        if self.oldest.is_some() && read_oldest(send)? == self.oldest {
            // The log was neither cleared nor overwritten, so an operator has deleted the entry.
            self.known_below_id = newest.id();
        } else if info.is_full() {
            // Some circular logs renumber their entries whenever they drop the oldest one.
            for id in (1..newest.id()).rev().take(MAX_RENUMBERING_DISTANCE.into()) {
                let Some((next_id, entry)) = read_entry(send, id)? else { break };
                if entry.content() == newest.content() {
                    self.newest = Some(entry);
                    return Ok(next_id);
                }
            }
            self.known_until = self.known_until.max(newest.time());
        }
        Ok(FIRST_ENTRY_ID)
    }

    fn is_known(&self, entry: Entry) -> bool {
        entry.id() < self.known_below_id
            || (entry.time() > UNSET_CLOCK_MAX && entry.time() <= self.known_until)
    }

    fn mark_fully_read(&mut self) {
        self.has_unread_entries = false;
        self.known_until = 0;
        self.known_below_id = 0;
    }

    /// Whether the log is full and discards new events. IPMI does not say whether a log is circular, and a
    /// circular log is always full, so further evidence is needed.
    fn drops_events(&self, info: LogInfo) -> bool {
        let has_overwritten_first_entry = self
            .oldest
            .is_some_and(|oldest| oldest.id() > 1 && oldest.kind() != Some(EventKind::LOG_CLEARED));
        let ends_with_log_full_event =
            self.newest.is_some_and(|newest| newest.kind() == Some(EventKind::LOG_FULL));
        info.is_full()
            && !self.is_circular
            && (ends_with_log_full_event || (info.has_overflowed && !has_overwritten_first_entry))
    }
}

impl LogInfo {
    fn is_full(self) -> bool {
        let used_bytes = u64::from(self.entries) * ENTRY_BYTES;
        is_full(used_bytes, used_bytes + u64::from(self.bytes_free))
    }
}

pub(super) fn is_full(used: u64, capacity: u64) -> bool {
    used.saturating_mul(100) / capacity.max(1) >= FULL_PERCENT
}

/// Builds the reading of the event log itself, with a warning if it discards new events.
pub(super) fn log_part(entries: u32, drops_events: bool) -> PartReading {
    let part = PartReading::ok(PartGroup::Board, "event log", &format!("{entries} entries"))
        .with_measurement("bmc event log entries", entries.into(), MeasureKind::Plain);
    if !drops_events {
        return part;
    }
    part.with_finding(
        PartHealth::Warning,
        "full",
        "the BMC's event log is full, or nearly so. Later events may be lost: clear it, for example with `ipmitool sel clear`",
    )
}

impl Entry {
    fn id(self) -> u16 {
        let [low, high, ..] = self.0;
        u16::from_le_bytes([low, high])
    }

    /// Everything but the id.
    fn content(self) -> [u8; 14] {
        let [_, _, content @ ..] = self.0;
        content
    }

    fn time(self) -> u32 {
        let [_, _, kind, first, second, third, fourth, ..] = self.0;
        if kind < FIRST_TYPE_WITHOUT_TIME { u32::from_le_bytes([first, second, third, fourth]) } else { 0 }
    }

    /// Returns `None` for an entry in a vendor's own format.
    fn kind(self) -> Option<EventKind> {
        let [_, _, SYSTEM_EVENT, .., sensor_type, _, event_type, data, _, _] = self.0 else { return None };
        Some(EventKind { sensor_type, event_type, offset: data & 0x0f })
    }

    fn finding(self) -> Option<PartReading> {
        let id = self.id();
        self.kind()?.finding(&format!("{id} {}", self.time()), &format!("see `ipmitool sel get {id}`"))
    }
}

fn read_oldest(send: IpmiTransport<'_>) -> Result<Option<Entry>, HostCheckError> {
    Ok(read_entry(send, FIRST_ENTRY_ID)?.map(|(_, entry)| entry))
}

/// Returns the ID of the following entry together with entry `id`, or `None` if there is no such entry.
fn read_entry(send: IpmiTransport<'_>, id: u16) -> Result<Option<(u16, Entry)>, HostCheckError> {
    let [low, high] = id.to_le_bytes();
    match send(&Message::new_request(NetFn::Storage, GET_SEL_ENTRY, vec![0, 0, low, high, 0, 0xff]), 0)? {
        IpmiResponse::Data(data) => {
            let (next, entry) = data.split_first_chunk::<2>().ok_or_else(invalid_response)?;
            Ok(Some((u16::from_le_bytes(*next), Entry(*entry.first_chunk().ok_or_else(invalid_response)?))))
        }
        IpmiResponse::Refused(NOT_PRESENT) => Ok(None),
        // Any other refusal is an error. Treating it as a missing entry would make old entries look new.
        IpmiResponse::Refused(code) => {
            Err(format!("the BMC cannot read its event log: completion code {code:#04x}").into())
        }
    }
}
