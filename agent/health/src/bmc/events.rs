//! The entries of the BMC's event log since this host has booted. Many servers tell a memory error only there, and in no sensor.

use ipmi_rs_core::connection::{Message, NetFn};
use serde::{Deserialize, Serialize};

use super::ipmi::{IpmiResponse, IpmiTransport, NOT_PRESENT, invalid_response};
use super::{BmcPart, HostCheckError, sensor_interpretation};

/// IPMI 2.0, 31.5.
const GET_SEL_ENTRY: u8 = 0x43;
const FIRST: u16 = 0;
const LAST: u16 = 0xffff;
/// The most entries that one round reads (SAFE-12). The next round goes on there.
const ENTRIES_MAX: usize = 64;
/// "System event record" (32.1).
const SYSTEM_EVENT: u8 = 0x02;
/// Records of this type and above have no time (32.3).
const WITHOUT_TIME: u8 = 0xe0;

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Entry([u8; 16]);

/// How far the log has been read.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct EventLogCursor {
    /// What was in the log at the first reading may be years old, and the BMC's clock may be wrong.
    has_begun: bool,
    newest: Option<Entry>,
    /// After `newest` has been deleted, the log is read from its beginning. Only entries after this time are new then.
    known_until: u32,
    /// The last entry of each kind that matters. A cleared log does not end them, but a reboot does.
    events: Vec<Entry>,
}

impl EventLogCursor {
    pub(super) fn read_findings(
        &mut self,
        ask: IpmiTransport<'_>,
        entries: u16,
    ) -> Result<Vec<BmcPart>, HostCheckError> {
        if entries > 0 && !self.has_begun {
            self.newest = Some(entry(ask, LAST)?.ok_or_else(invalid_response)?.1);
        } else if entries > 0 {
            self.read_on(ask)?;
        }
        self.has_begun = true;
        Ok(self.events.iter().filter_map(|entry| entry.finding()).collect())
    }

    fn read_on(&mut self, ask: IpmiTransport<'_>) -> Result<(), HostCheckError> {
        let mut next = FIRST;
        if let Some(newest) = self.newest {
            match entry(ask, newest.id())? {
                Some((after, entry)) if entry == newest => next = after,
                Some(_) | None => self.known_until = self.known_until.max(newest.time()),
            }
        }
        for _ in 0..ENTRIES_MAX {
            if next == LAST {
                break;
            }
            let Some((after, entry)) = entry(ask, next)? else { break };
            if let Some(new) =
                entry.finding().filter(|_| entry.time() > self.known_until || self.known_until == 0)
            {
                self.events
                    .retain(|known| known.finding().is_some_and(|known| known.reading.id != new.reading.id));
                self.events.push(entry);
            }
            (self.newest, next) = (Some(entry), after);
        }
        Ok(())
    }
}

impl Entry {
    fn id(self) -> u16 {
        let [low, high, ..] = self.0;
        u16::from_le_bytes([low, high])
    }

    fn time(self) -> u32 {
        let [_, _, kind, first, second, third, fourth, ..] = self.0;
        if kind < WITHOUT_TIME { u32::from_le_bytes([first, second, third, fourth]) } else { 0 }
    }

    /// The highest bit of the reading type marks the end of a state, so such an event has another type.
    fn finding(self) -> Option<BmcPart> {
        let [
            _,
            _,
            SYSTEM_EVENT,
            ..,
            kind,
            _,
            sensor_interpretation::READING_TYPE_SENSOR_SPECIFIC,
            data,
            _,
            _,
        ] = self.0
        else {
            return None;
        };
        sensor_interpretation::interpret_event(kind, data & 0x0f, self.id(), self.time())
    }
}

/// The id of the next entry, and this one. `None`: the log does not have it.
fn entry(ask: IpmiTransport<'_>, id: u16) -> Result<Option<(u16, Entry)>, HostCheckError> {
    let [low, high] = id.to_le_bytes();
    match ask(&Message::new_request(NetFn::Storage, GET_SEL_ENTRY, vec![0, 0, low, high, 0, 0xff]), 0)? {
        IpmiResponse::Data(data) => {
            let (next, entry) = data.split_first_chunk::<2>().ok_or_else(invalid_response)?;
            Ok(Some((u16::from_le_bytes(*next), Entry(*entry.first_chunk().ok_or_else(invalid_response)?))))
        }
        IpmiResponse::Refused(NOT_PRESENT) => Ok(None),
        // A BMC that is busy must not make old entries look new.
        IpmiResponse::Refused(code) => {
            Err(format!("the BMC does not read its event log: completion code {code:#04x}").into())
        }
    }
}
