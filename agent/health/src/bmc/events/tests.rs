//! Tests the event log reader against a fake log.

use super::super::BmcCache;
use super::*;

/// The type of the sensor, the type of the event, and the offset.
type Event = (u8, u8, u8);
const UNCORRECTABLE: Event = (0x0c, 0x6f, 1);
const CORRECTED: Event = (0x0c, 0x6f, 0);
const HARMLESS: Event = (0x12, 0x6f, 1);
const CAPACITY: usize = 400;
const VALID_TIMESTAMP: u32 = 1_800_000_000;

#[derive(Clone, Copy, Default, PartialEq)]
enum WhenFull {
    #[default]
    Drops,
    Overwrites,
    Renumbers,
}

#[derive(Default)]
struct FakeLog {
    when_full: WhenFull,
    entries: Vec<[u8; 16]>,
    has_overflowed: bool,
    time: u32,
    cache: BmcCache,
}

impl FakeLog {
    fn add(&mut self, (sensor_type, event_type, offset): Event, times: usize) {
        for _ in 0..times {
            if self.entries.len() == CAPACITY {
                self.has_overflowed = true;
                if self.when_full == WhenFull::Drops {
                    return;
                }
                self.entries.remove(0);
            }
            if self.when_full == WhenFull::Renumbers {
                for (id, entry) in (1_u16..).zip(&mut self.entries) {
                    entry[..2].copy_from_slice(&id.to_le_bytes());
                }
            }
            self.time += 1;
            let id = self.entries.last().map_or(0, |last| Entry(*last).id()) + 1;
            let event = [0x01, 0, 4, sensor_type, 2, event_type, 0xa0 | offset, 0, 0];
            let entry = [&id.to_le_bytes()[..], &[SYSTEM_EVENT], &self.time.to_le_bytes(), &event].concat();
            self.entries.push(entry.try_into().unwrap());
        }
    }

    fn read(&mut self) -> String {
        let entries = &self.entries;
        let mut send = |request: &Message, _| {
            let index = match u16::from_le_bytes([request.data()[2], request.data()[3]]) {
                FIRST_ENTRY_ID => Some(0),
                LAST_ENTRY_ID => Some(entries.len() - 1),
                id => entries.iter().position(|entry| Entry(*entry).id() == id),
            };
            let Some(index) = index else { return Ok(IpmiResponse::Refused(NOT_PRESENT)) };
            let next = entries.get(index + 1).map_or(LAST_ENTRY_ID, |next| Entry(*next).id());
            Ok(IpmiResponse::Data([&next.to_le_bytes()[..], &entries[index]].concat()))
        };
        let info = LogInfo {
            entries: entries.len().try_into().unwrap(),
            bytes_free: (16 * (CAPACITY - entries.len())).try_into().unwrap(),
            has_overflowed: self.has_overflowed,
        };
        let parts = self.cache.event_log.read(&mut send, info).unwrap();
        self.cache.is_log_read = self.cache.event_log.is_at_end();
        crate::format_states(&parts.into_iter().map(|part| part.reading).collect::<Vec<_>>())
    }

    fn reboot(&mut self) {
        let stored = std::mem::take(&mut self.cache).progress().memory;
        self.cache.restore(&stored);
    }
}

#[test]
fn memory_processor_and_bus_errors_are_reported() {
    for (event, expected) in [
        (CORRECTED, ", event-12.0 warning"),
        ((0x0c, 0x07, 2), ", event-12.7.2 fault"),
        ((0x10, 0x6f, 0), ", event-16.0 warning"),
        ((0x07, 0x6f, 12), ", event-7.12 warning"),
        ((0x07, 0x07, 6), ", event-7.7.6 failing"),
        ((0x13, 0x6f, 10), ", event-19.10 fault"),
        ((0x13, 0x71, 3), ", event-19.113 warning"),
        // These are harmless: a deassertion, a return to OK, the presence of a memory module, and the NMI
        // button. The last event is about a power supply, which is monitored through its sensor instead.
        ((0x0c, 0xef, 1), ""),
        ((0x0c, 0x07, 0), ""),
        ((0x0c, 0x6f, 6), ""),
        ((0x13, 0x6f, 0), ""),
        ((0x08, 0x6f, 3), ""),
    ] {
        let mut log = FakeLog::default();
        log.read();
        log.add(event, 3);
        assert_eq!(log.read(), format!("event-log ok{expected}"), "{event:x?}");
    }
}

/// The entry is found even if more entries precede it than one round reads.
#[test]
fn error_logged_before_a_reboot_is_reported_afterwards() {
    let mut log = FakeLog::default();
    log.add(CORRECTED, 1);
    assert!(!log.cache.progress().is_log_pending);
    assert_eq!(log.read(), "event-log ok");
    log.add(HARMLESS, MAX_ENTRIES_PER_ROUND);
    log.add(UNCORRECTABLE, 1);
    log.reboot();
    assert_eq!(log.read(), "event-log ok");
    assert!(log.cache.progress().is_log_pending);
    assert_eq!(log.read(), "event-log ok, event-12.1 failing");
    assert!(!log.cache.progress().is_log_pending);
}

#[test]
fn a_cleared_log_is_read_from_its_beginning_whatever_the_clock_says() {
    for (before, after) in [(500, 3), (VALID_TIMESTAMP, 3), (VALID_TIMESTAMP, VALID_TIMESTAMP - 3600)] {
        let mut log = FakeLog { time: before, ..FakeLog::default() };
        log.add(CORRECTED, 2);
        log.read();
        log.entries.clear();
        log.time = after;
        log.add(UNCORRECTABLE, 1);
        log.add(HARMLESS, 2);
        log.reboot();
        assert_eq!(log.read(), "event-log ok, event-12.1 failing", "{before} {after}");
    }
}

#[test]
fn circular_log_reports_only_new_entries() {
    for (when_full, time, new_entries) in [
        (WhenFull::Overwrites, 0, 3),
        (WhenFull::Renumbers, 0, 3),
        (WhenFull::Renumbers, VALID_TIMESTAMP, 100),
    ] {
        let mut log = FakeLog { when_full, time, ..FakeLog::default() };
        log.add(UNCORRECTABLE, CAPACITY);
        assert_eq!(log.read(), "event-log ok");
        log.add(HARMLESS, new_entries);
        log.add(CORRECTED, 1);
        log.read();
        assert_eq!(log.read(), "event-log ok, event-12.0 warning");
    }
}

#[test]
fn an_overflow_is_a_finding_unless_the_log_has_wrapped() {
    for (when_full, expected) in
        [(WhenFull::Drops, "event-log warning"), (WhenFull::Overwrites, "event-log ok")]
    {
        let mut log = FakeLog { when_full, ..FakeLog::default() };
        log.add(HARMLESS, CAPACITY + 1);
        assert_eq!(log.read(), expected);
    }
}

#[test]
fn a_supply_is_remembered_across_a_reboot_and_a_healthy_fan_is_not() {
    let mut log = FakeLog::default();
    let part = |name, role| BmcPart { reading: PartReading::ok(PartGroup::Power, name, ""), role };
    log.cache
        .update_persistent_parts(&[part("PS2", SensorRole::PowerSupply), part("FAN1", SensorRole::Plain)]);
    log.reboot();
    assert_eq!(Vec::from_iter(log.cache.seen_part_ids), ["PS2"]);
}
