//! Tests of the spool (the disk queue of telemetry events) on an in-memory disk, which can be made to fail as
//! if it were full.
//!
//! A tag such as SAFE-12, or the test prefix `safe_12`, refers to a safety rule in `agent/ARCHITECTURE.md`.

mod disk;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use proptest::prelude::*;

use super::*;
use crate::telemetry::spool_index::{MAX_IN_FLIGHT, Segment};
use crate::telemetry::store::SpoolContents;

const LIMITS: SpoolLimits = SpoolLimits { disk_bytes: 4096, segment_bytes: 1024, memory_bytes: 1024 };

fn encoder() -> EventEncoder {
    EventEncoder { host: "a".to_owned(), incarnation: "00000000000000aa".to_owned() }
}

/// Returns an encoded event with the given id. The length varies with the id.
fn payload(id: u64) -> Vec<u8> {
    let padding = "x".repeat(usize::try_from(id % 40).unwrap());
    format!("{{\"id\":\"{id}\",\"event\":{{\"kind\":\"test\"}},\"text\":\"{padding}\"}}").into_bytes()
}

fn push_events<S: SpoolStorage>(spool: &mut Spool<S>, ids: std::ops::Range<u64>) {
    for id in ids {
        spool.push(payload(id));
    }
}

/// An in-memory disk. Clones share their files, so the files survive when a test recreates the spool.
#[derive(Clone, Default)]
struct FakeDisk(Arc<Mutex<Files>>);

#[derive(Default)]
struct Files {
    /// The lines of each segment, with their event numbers.
    segments: BTreeMap<u64, Vec<(u64, Vec<u8>)>>,
    position: Option<SpoolPosition>,
    is_full: bool,
    /// The largest total size that the segments have ever had.
    peak_bytes: usize,
}

impl FakeDisk {
    fn with_files<T>(&self, action: impl FnOnce(&mut Files) -> T) -> T {
        action(&mut self.0.lock().unwrap())
    }
}

impl Files {
    fn fail_if_full(&self) -> io::Result<()> {
        if self.is_full { Err(io::Error::from(io::ErrorKind::StorageFull)) } else { Ok(()) }
    }
}

impl SpoolStorage for FakeDisk {
    fn open(&mut self) -> io::Result<SpoolContents> {
        self.with_files(|files| {
            files.fail_if_full()?;
            let bytes = |lines: &[(u64, Vec<u8>)]| lines.iter().map(|(_, line)| line.len() as u64).sum();
            let segments = files
                .segments
                .iter()
                .map(|(start, lines)| Segment { start: *start, bytes: bytes(lines) })
                .collect();
            let last = files.segments.last_key_value();
            let end = last.map_or(0, |(first, lines)| lines.last().map_or(*first, |(number, _)| number + 1));
            Ok(SpoolContents { segments, next_number: end, position: files.position.clone(), torn_bytes: 0 })
        })
    }

    fn create_segment(&mut self, segment: u64) -> io::Result<()> {
        self.with_files(|files| {
            files.fail_if_full()?;
            files.segments.insert(segment, Vec::new());
            Ok(())
        })
    }

    fn write(&mut self, segment: u64, offset: u64, line: &[u8]) -> io::Result<()> {
        self.with_files(|files| {
            files.fail_if_full()?;
            let lines = files.segments.get_mut(&segment).unwrap();
            assert_eq!(
                lines.iter().map(|(_, line)| line.len() as u64).sum::<u64>(),
                offset,
                "a line must be written at the end of its segment"
            );
            let text = std::str::from_utf8(line).unwrap();
            let number = text.split(' ').nth(1).unwrap().parse().unwrap();
            assert!(lines.last().is_none_or(|(last, _)| *last < number), "event numbers must increase");
            lines.push((number, line.to_vec()));
            let total = files.segments.values().flatten().map(|(_, line)| line.len()).sum();
            files.peak_bytes = files.peak_bytes.max(total);
            Ok(())
        })
    }

    fn remove_segment(&mut self, segment: u64) -> io::Result<()> {
        self.with_files(|files| files.segments.remove(&segment));
        Ok(())
    }

    fn read(&mut self, segment: u64, min_number: u64) -> io::Result<SpoolRead> {
        self.with_files(|files| {
            let found = files.segments[&segment].iter().find(|(number, _)| *number >= min_number);
            Ok(found.map_or(SpoolRead::End { damaged_lines: 0 }, |(number, line)| {
                let text = line.splitn(3, |byte| *byte == b' ').nth(2).unwrap();
                SpoolRead::Event {
                    number: *number,
                    payload: text.strip_suffix(b"\n").unwrap().to_vec(),
                    damaged_lines: 0,
                }
            }))
        })
    }

    fn save_position(&mut self, position: &SpoolPosition) -> io::Result<()> {
        self.with_files(|files| {
            files.fail_if_full()?;
            files.position = Some(position.clone());
            Ok(())
        })
    }
}

/// A stand-in for central monitoring, which records the ids of the events in order of arrival, without
/// duplicates, and the gaps that report lost events.
#[derive(Default)]
struct Consumer {
    received: Vec<u64>,
    gaps: Vec<ReceivedGap>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ReceivedGap {
    first: u64,
    last: u64,
    lost: u64,
}

impl Consumer {
    fn receive(&mut self, payload: &[u8]) {
        let message: serde_json::Value = serde_json::from_slice(payload).unwrap();
        if message["event"]["kind"] == "telemetry_gap" {
            let id = |name: &str| message["event"][name].as_str().unwrap().parse().unwrap();
            self.gaps.push(ReceivedGap {
                first: id("first"),
                last: id("last"),
                lost: message["event"]["lost"].as_u64().unwrap(),
            });
            return;
        }
        let id = message["id"].as_str().unwrap().parse().unwrap();
        if !self.received.contains(&id) {
            self.received.push(id);
        }
    }

    /// Asserts that each event either arrived in order or is covered by a gap, and that no gap counts more
    /// events than its range contains.
    fn assert_complete(&self, event_count: u64) {
        assert!(self.received.is_sorted(), "out of order: {:?}", self.received);
        for ReceivedGap { first, last, lost } in &self.gaps {
            assert!(*lost >= 1 && *lost <= last - first + 1, "{lost} lost from {first} to {last}");
        }
        for id in 0..event_count {
            let was_received = self.received.contains(&id);
            let is_in_gap = self.gaps.iter().any(|gap| (gap.first..=gap.last).contains(&id));
            assert!(
                was_received || is_in_gap,
                "event {id} of {event_count} is neither delivered nor reported as lost: {:?}",
                self.gaps
            );
        }
    }
}

/// Delivers and acknowledges messages until the spool is empty.
fn drain<S: SpoolStorage>(spool: &mut Spool<S>, consumer: &mut Consumer) {
    spool.flush();
    spool.begin_session();
    let mut rounds = 0;
    while let Some(message) = spool.next_message() {
        spool.mark_sent(&message);
        consumer.receive(&message.payload);
        spool.mark_acknowledged(message.number);
        rounds += 1;
        assert!(rounds < 10_000, "the spool never runs out of messages");
    }
    spool.save_position();
    assert_eq!(spool.unacknowledged_events(), 0);
}

#[derive(Clone, Copy, Debug)]
enum Step {
    PushEvents(u8),
    SetDiskFull(bool),
    BeginSession,
    Send(u8),
    Acknowledge(u8),
    /// The agent restarts.
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (1_u8..30).prop_map(Step::PushEvents),
        1 => any::<bool>().prop_map(Step::SetDiskFull),
        2 => Just(Step::BeginSession),
        4 => (1_u8..20).prop_map(Step::Send),
        4 => (1_u8..20).prop_map(Step::Acknowledge),
        1 => Just(Step::Restart),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::default())]

    #[test]
    fn every_event_arrives_in_order_or_is_reported_as_lost(
        steps in proptest::collection::vec(step(), 1..80)
    ) {
        let disk = FakeDisk::default();
        let mut spool = Spool::new(disk.clone(), LIMITS, encoder());
        let mut consumer = Consumer::default();
        let mut event_count = 0;
        let mut in_flight: Vec<u64> = Vec::new();
        for step in steps {
            match step {
                Step::PushEvents(count) => for _ in 0..count {
                    spool.push(payload(event_count));
                    event_count += 1;
                    prop_assert!(spool.memory_bytes() <= LIMITS.memory_bytes, "memory: {:?}", spool.memory_bytes());
                },
                Step::SetDiskFull(is_full) => disk.with_files(|files| files.is_full = is_full),
                Step::BeginSession => {
                    in_flight.clear();
                    spool.begin_session();
                }
                Step::Send(count) => for _ in 0..count {
                    let Some(message) = spool.next_message() else { break };
                    spool.mark_sent(&message);
                    consumer.receive(&message.payload);
                    in_flight.push(message.number);
                    prop_assert!(in_flight.len() <= MAX_IN_FLIGHT);
                },
                // The broker may acknowledge messages in any order.
                Step::Acknowledge(choice) => if !in_flight.is_empty() {
                    let index = usize::from(choice) % in_flight.len();
                    spool.mark_acknowledged(in_flight.remove(index));
                    spool.save_position();
                },
                // Events that are only in memory would be lost, so repair the disk before the restart.
                Step::Restart => {
                    disk.with_files(|files| files.is_full = false);
                    spool.flush();
                    spool.save_position();
                    in_flight.clear();
                    spool = Spool::new(disk.clone(), LIMITS, encoder());
                }
            }
        }
        disk.with_files(|files| files.is_full = false);
        drain(&mut spool, &mut consumer);
        consumer.assert_complete(event_count);
        // SAFE-12: the size limit was never exceeded, not even briefly.
        let peak_bytes = disk.with_files(|files| files.peak_bytes) as u64;
        prop_assert!(peak_bytes <= LIMITS.disk_bytes, "{peak_bytes} bytes on the disk");
    }
}

#[test]
fn an_event_is_kept_until_all_earlier_events_are_acknowledged() {
    let mut spool = Spool::new(FakeDisk::default(), LIMITS, encoder());
    push_events(&mut spool, 0..3);
    spool.begin_session();
    let messages: Vec<OutgoingMessage> = std::iter::from_fn(|| {
        let message = spool.next_message()?;
        spool.mark_sent(&message);
        Some(message)
    })
    .collect();
    assert_eq!(messages.len(), 3);
    spool.mark_acknowledged(messages[1].number);
    assert_eq!(spool.unacknowledged_events(), 3);
    spool.begin_session();
    assert_eq!(spool.next_message().as_ref(), messages.first(), "resending must start at the first event");
}

#[test]
fn safe_12_a_full_spool_drops_the_oldest_events_and_reports_their_ids() {
    let disk = FakeDisk::default();
    let mut spool = Spool::new(disk.clone(), LIMITS, encoder());
    let event_count = 500;
    push_events(&mut spool, 0..event_count);
    // The gap must survive a restart of the agent while the broker is still unreachable.
    drop(spool);
    let mut spool = Spool::new(disk, LIMITS, encoder());
    let mut consumer = Consumer::default();
    drain(&mut spool, &mut consumer);
    let [ReceivedGap { first: 0, last, lost }] = consumer.gaps[..] else {
        panic!("expected one gap that starts at the first event: {:?}", consumer.gaps)
    };
    assert_eq!(
        (lost, consumer.received[0]),
        (last + 1, last + 1),
        "the gap must end where the delivered events begin"
    );
    assert_eq!(*consumer.received.last().unwrap(), event_count - 1);
    assert_eq!(consumer.received.len() as u64 + lost, event_count);
}

#[test]
fn the_newest_events_are_kept_in_memory_while_the_disk_is_full() {
    let disk = FakeDisk::default();
    disk.with_files(|files| files.is_full = true);
    let mut spool = Spool::new(disk.clone(), LIMITS, encoder());
    push_events(&mut spool, 0..100);
    assert!(spool.disk_error().is_some() && spool.disk_bytes() == 0);
    // Messages are sent from memory while the disk is still full.
    spool.begin_session();
    let first = spool.next_message().unwrap();
    assert!(String::from_utf8_lossy(&first.payload).contains("telemetry_gap"));
    disk.with_files(|files| files.is_full = false);
    let mut consumer = Consumer::default();
    drain(&mut spool, &mut consumer);
    consumer.assert_complete(100);
    assert_eq!((spool.disk_error(), consumer.gaps.len()), (None, 1));
}

#[test]
fn a_disk_error_is_cleared_only_by_a_successful_write() {
    let disk = FakeDisk::default();
    let mut spool = Spool::new(disk.clone(), LIMITS, encoder());
    disk.with_files(|files| files.is_full = true);
    spool.push(payload(0));
    let mut consumer = Consumer::default();
    drain(&mut spool, &mut consumer);
    assert_eq!((consumer.received, spool.memory_bytes()), (vec![0], 0), "the event must be sent from memory");
    spool.flush();
    assert!(spool.disk_error().is_some());
    disk.with_files(|files| files.is_full = false);
    spool.flush();
    assert_eq!(spool.disk_error(), None);
}

#[test]
fn events_dropped_before_the_spool_are_reported_as_a_gap_in_order() {
    let mut spool = Spool::new(FakeDisk::default(), LIMITS, encoder());
    spool.push(payload(0));
    spool.push_gap(7, 100, 200);
    spool.push(payload(1));
    spool.begin_session();
    let payloads: Vec<String> = std::iter::from_fn(|| {
        let message = spool.next_message()?;
        spool.mark_sent(&message);
        Some(String::from_utf8(message.payload).unwrap())
    })
    .collect();
    assert_eq!(payloads.len(), 3);
    let gap: serde_json::Value = serde_json::from_str(&payloads[1]).unwrap();
    let expected = serde_json::json!({
        "kind": "telemetry_gap", "lost": 7, "first": "a/00000000000000aa/100", "last": "a/00000000000000aa/200"
    });
    assert_eq!(gap["event"], expected);
    assert_eq!(gap["id"], "a/00000000000000aa/200/gap");
}
