//! A spool on a disk of memory that fails, tears and forgets as the test wants.

mod disk;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use proptest::prelude::*;

use super::*;
use crate::telemetry::spool_index::MAX_IN_FLIGHT;
use crate::telemetry::store::SpoolContents;

const LIMITS: SpoolLimits = SpoolLimits { disk_bytes: 4096, segment_bytes: 1024, memory_bytes: 1024 };

fn teller() -> EventEncoder {
    EventEncoder { host: "a".to_owned(), incarnation: "00000000000000aa".to_owned() }
}

/// An event with its number as its id.
fn payload(n: u64) -> Vec<u8> {
    let padding = "x".repeat(usize::try_from(n % 40).unwrap());
    format!("{{\"id\":\"{n}\",\"event\":{{\"kind\":\"test\"}},\"text\":\"{padding}\"}}").into_bytes()
}

/// The disk outlives the spool, as a real one does.
#[derive(Clone, Default)]
struct Model(Arc<Mutex<Files>>);

#[derive(Default)]
struct Files {
    segments: BTreeMap<u64, Vec<(u64, Vec<u8>)>>,
    position: Option<SpoolPosition>,
    full: bool,
    most_bytes: usize,
}

impl Model {
    fn with<T>(&self, f: impl FnOnce(&mut Files) -> T) -> T {
        f(&mut self.0.lock().unwrap())
    }
}

impl Files {
    fn refuse(&self) -> io::Result<()> {
        if self.full { Err(io::Error::from(io::ErrorKind::StorageFull)) } else { Ok(()) }
    }
}

impl SpoolStorage for Model {
    fn open(&mut self) -> io::Result<SpoolContents> {
        self.with(|files| {
            files.refuse()?;
            let bytes = |lines: &[(u64, Vec<u8>)]| lines.iter().map(|(_, line)| line.len() as u64).sum();
            let segments = files.segments.iter().map(|(first, lines)| (*first, bytes(lines))).collect();
            let last = files.segments.last_key_value();
            let end = last.map_or(0, |(first, lines)| lines.last().map_or(*first, |(number, _)| number + 1));
            Ok(SpoolContents { segments, next_number: end, position: files.position.clone(), torn_bytes: 0 })
        })
    }

    fn create_segment(&mut self, segment: u64) -> io::Result<()> {
        self.with(|files| {
            files.refuse()?;
            files.segments.insert(segment, Vec::new());
            Ok(())
        })
    }

    fn write(&mut self, segment: u64, at: u64, line: &[u8]) -> io::Result<()> {
        self.with(|files| {
            files.refuse()?;
            let lines = files.segments.get_mut(&segment).unwrap();
            assert_eq!(lines.iter().map(|(_, line)| line.len() as u64).sum::<u64>(), at, "written elsewhere");
            let text = std::str::from_utf8(line).unwrap();
            let number = text.split(' ').nth(1).unwrap().parse().unwrap();
            assert!(lines.last().is_none_or(|(last, _)| *last < number), "numbers rise");
            lines.push((number, line.to_vec()));
            let total = files.segments.values().flatten().map(|(_, line)| line.len()).sum();
            files.most_bytes = files.most_bytes.max(total);
            Ok(())
        })
    }

    fn remove_segment(&mut self, segment: u64) -> io::Result<()> {
        self.with(|files| files.segments.remove(&segment));
        Ok(())
    }

    fn read(&mut self, segment: u64, from: u64) -> io::Result<SpoolRead> {
        self.with(|files| {
            let found = files.segments[&segment].iter().find(|(number, _)| *number >= from);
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
        self.with(|files| {
            files.refuse()?;
            files.position = Some(position.clone());
            Ok(())
        })
    }
}

/// A consumer of events: it notes their ids in the order of their arrival, and the ids that gaps stand for.
#[derive(Default)]
struct Consumer {
    heard: Vec<u64>,
    gaps: Vec<(u64, u64, u64)>,
}

impl Consumer {
    fn hear(&mut self, payload: &[u8]) {
        let message: serde_json::Value = serde_json::from_slice(payload).unwrap();
        if message["event"]["kind"] == "telemetry_gap" {
            let id = |name: &str| message["event"][name].as_str().unwrap().parse().unwrap();
            self.gaps.push((id("first"), id("last"), message["event"]["lost"].as_u64().unwrap()));
            return;
        }
        let id = message["id"].as_str().unwrap().parse().unwrap();
        if !self.heard.contains(&id) {
            self.heard.push(id);
        }
    }

    /// Every event came, in order, or a gap stands for it; and no gap counts more than it spans.
    fn check(&self, events: u64) {
        assert!(self.heard.is_sorted(), "out of order: {:?}", self.heard);
        for (first, last, lost) in &self.gaps {
            assert!(*lost >= 1 && *lost <= last - first + 1, "{lost} lost from {first} to {last}");
        }
        for id in 0..events {
            let told = self.heard.contains(&id);
            let missing = self.gaps.iter().any(|(first, last, _)| (*first..=*last).contains(&id));
            assert!(told || missing, "{id} of {events} is lost without a word: {:?}", self.gaps);
        }
    }
}

/// Hands over all that the window takes and has it acknowledged, until nothing is left.
fn drain<S: SpoolStorage>(spool: &mut Spool<S>, consumer: &mut Consumer) {
    spool.flush();
    spool.begin_session();
    let mut rounds = 0;
    while let Some(item) = spool.next_message() {
        spool.mark_sent(&item);
        consumer.hear(&item.payload);
        spool.mark_acknowledged(item.number);
        rounds += 1;
        assert!(rounds < 10_000, "no end");
    }
    spool.save_position();
    assert_eq!(spool.unacknowledged_events(), 0);
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Events(u8),
    Full(bool),
    Session,
    Tell(u8),
    Acknowledge(u8),
    /// The agent's process ends, and another one begins.
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (1_u8..30).prop_map(Step::Events),
        1 => any::<bool>().prop_map(Step::Full),
        2 => Just(Step::Session),
        4 => (1_u8..20).prop_map(Step::Tell),
        4 => (1_u8..20).prop_map(Step::Acknowledge),
        1 => Just(Step::Restart),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::default())]

    #[test]
    fn every_event_comes_in_order_or_a_gap_stands_for_it_and_what_is_kept_is_bounded(
        steps in proptest::collection::vec(step(), 1..80)
    ) {
        let model = Model::default();
        let mut spool = Spool::new(model.clone(), LIMITS, teller());
        let (mut consumer, mut events) = (Consumer::default(), 0);
        let mut under_way: Vec<u64> = Vec::new();
        for step in steps {
            match step {
                Step::Events(count) => for _ in 0..count {
                    spool.push(payload(events));
                    events += 1;
                    prop_assert!(spool.used_bytes().1 <= LIMITS.memory_bytes, "memory: {:?}", spool.used_bytes());
                },
                Step::Full(full) => model.with(|files| files.full = full),
                Step::Session => {
                    under_way.clear();
                    spool.begin_session();
                }
                Step::Tell(count) => for _ in 0..count {
                    let Some(item) = spool.next_message() else { break };
                    spool.mark_sent(&item);
                    consumer.hear(&item.payload);
                    under_way.push(item.number);
                    prop_assert!(under_way.len() <= MAX_IN_FLIGHT);
                },
                // The broker acknowledges what it likes first.
                Step::Acknowledge(which) => if !under_way.is_empty() {
                    let at = usize::from(which) % under_way.len();
                    spool.mark_acknowledged(under_way.remove(at));
                    spool.save_position();
                },
                // Events that only memory holds would be lost, so the disk works again before the agent ends.
                Step::Restart => {
                    model.with(|files| files.full = false);
                    spool.flush();
                    spool.save_position();
                    under_way.clear();
                    spool = Spool::new(model.clone(), LIMITS, teller());
                }
            }
        }
        model.with(|files| files.full = false);
        drain(&mut spool, &mut consumer);
        consumer.check(events);
        // SAFE-12: the bound holds at every moment.
        let most = model.with(|files| files.most_bytes) as u64;
        prop_assert!(most <= LIMITS.disk_bytes, "{most} bytes on the disk");
    }
}

#[test]
fn an_event_leaves_only_once_it_and_all_before_it_are_acknowledged() {
    let mut spool = Spool::new(Model::default(), LIMITS, teller());
    (0..3).for_each(|n| spool.push(payload(n)));
    spool.begin_session();
    let items: Vec<OutgoingMessage> = std::iter::from_fn(|| {
        let item = spool.next_message()?;
        spool.mark_sent(&item);
        Some(item)
    })
    .collect();
    assert_eq!(items.len(), 3);
    spool.mark_acknowledged(items[1].number);
    assert_eq!(spool.unacknowledged_events(), 3);
    spool.begin_session();
    assert_eq!(spool.next_message().as_ref(), items.first(), "told again from the first one on");
}

#[test]
fn safe_12_a_full_spool_sheds_the_oldest_and_names_them() {
    let model = Model::default();
    let mut spool = Spool::new(model.clone(), LIMITS, teller());
    let events = 500;
    (0..events).for_each(|n| spool.push(payload(n)));
    // The process ends before the broker is back: the gap is remembered.
    drop(spool);
    let mut spool = Spool::new(model, LIMITS, teller());
    let mut consumer = Consumer::default();
    drain(&mut spool, &mut consumer);
    let [(0, last, lost)] = consumer.gaps[..] else {
        panic!("one gap from the first on: {:?}", consumer.gaps)
    };
    assert_eq!((lost, consumer.heard[0]), (last + 1, last + 1), "the gap ends where the events begin");
    assert_eq!(*consumer.heard.last().unwrap(), events - 1);
    assert_eq!(consumer.heard.len() as u64 + lost, events);
}

#[test]
fn a_disk_that_takes_nothing_leaves_the_newest_events_in_memory() {
    let model = Model::default();
    model.with(|files| files.full = true);
    let mut spool = Spool::new(model.clone(), LIMITS, teller());
    (0..100).for_each(|n| spool.push(payload(n)));
    assert!(spool.disk_error().is_some() && spool.used_bytes().0 == 0);
    // Told from memory while the disk still refuses.
    spool.begin_session();
    let first = spool.next_message().unwrap();
    assert!(String::from_utf8_lossy(&first.payload).contains("telemetry_gap"));
    model.with(|files| files.full = false);
    let mut consumer = Consumer::default();
    drain(&mut spool, &mut consumer);
    consumer.check(100);
    assert_eq!((spool.disk_error(), consumer.gaps.len()), (None, 1));
}

#[test]
fn a_disk_is_well_again_once_it_takes_something_and_not_because_nothing_waits() {
    let model = Model::default();
    let mut spool = Spool::new(model.clone(), LIMITS, teller());
    model.with(|files| files.full = true);
    spool.push(payload(0));
    let mut consumer = Consumer::default();
    drain(&mut spool, &mut consumer);
    assert_eq!((consumer.heard, spool.used_bytes().1), (vec![0], 0), "told from memory");
    spool.flush();
    assert!(spool.disk_error().is_some());
    model.with(|files| files.full = false);
    spool.flush();
    assert_eq!(spool.disk_error(), None);
}

#[test]
fn what_the_run_loop_had_no_room_for_is_told_in_its_place() {
    let mut spool = Spool::new(Model::default(), LIMITS, teller());
    spool.push(payload(0));
    spool.push_gap(7, 100, 200);
    spool.push(payload(1));
    spool.begin_session();
    let kinds: Vec<String> = std::iter::from_fn(|| {
        let item = spool.next_message()?;
        spool.mark_sent(&item);
        Some(String::from_utf8(item.payload).unwrap())
    })
    .collect();
    assert_eq!(kinds.len(), 3);
    let gap: serde_json::Value = serde_json::from_str(&kinds[1]).unwrap();
    let expected = serde_json::json!({
        "kind": "telemetry_gap", "lost": 7, "first": "a/00000000000000aa/100", "last": "a/00000000000000aa/200"
    });
    assert_eq!(gap["event"], expected);
    assert_eq!(gap["id"], "a/00000000000000aa/200/gap");
}
